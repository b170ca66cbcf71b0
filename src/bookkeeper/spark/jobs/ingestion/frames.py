"""Makes a DataFrame of each batch of files, with partitions in file order."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, tzinfo
from functools import reduce
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import pyarrow as pa
from pyspark import AccumulatorParam
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.pandas.types import from_arrow_schema, from_arrow_type

from ...errors import OptionError, plain_errors
from . import native
from .columns import Columns, Types
from .listing import SourceFile, grouped, natural_key
from .reader_options import TIME_FORMATS, ReaderOptions
from .records import RecordShape, column, flagged
from .scanning import ORIGIN, PROBLEM, TEXT, Scanner

MIN_TASK_BYTES, MAX_TASK_BYTES, MAX_TASK_FILES = 4 << 20, 128 << 20, 250
_FILE_FUNCTIONS = re.compile(r"\b(_metadata|input_file_(?:name|block_start|block_length))\b", re.IGNORECASE)


class _Union(AccumulatorParam[set[str]]):
    def zero(self, _value: set[str]) -> set[str]:
        return set()

    def addInPlace(self, value1: set[str], value2: set[str]) -> set[str]:  # noqa: N802
        value1 |= value2
        return value1


class FileFrames:
    """Inspects the new files of a run, so that all its batches have the same columns.

    `earlier` is the schema of a typed stream, or else the columns of earlier runs. Raises `JobError`.
    """

    def __init__(
        self,
        spark: SparkSession,
        files: Sequence[SourceFile],
        options: ReaderOptions,
        shape: RecordShape,
        declared: Types,
        earlier: pa.Schema,
    ) -> None:
        self._spark, self._files, self._options, self._shape = spark, files, options, shape
        parse = bool(shape.typed or shape.expressions or declared)
        zone = _zone(spark.conf.get("spark.sql.session.timeZone") or "UTC")
        self._scanner = Scanner(options, declared, zone, parse_json=parse, require_utf8=shape.typed)
        reasons = [*options.spark_only(), *_FILE_FUNCTIONS.findall(" ".join(shape.expressions))]
        found = Columns() if reasons or options.format == "orc" else self._inspect()
        reasons += [found.needs_spark] if found.needs_spark else []
        self._native = bool(reasons) or options.format == "orc"
        self.schema = earlier
        if not self._native:
            types = {each.name: each.type for each in earlier}
            self.schema = found.schema(declared, types, json=options.format == "json", typed=shape.typed)
        found.warnings += [
            f"the option {key} does not apply to the format {options.format}" for key in options.ignored()
        ]
        if reasons:
            found.warnings.append(f"Spark's own reader is used because of {', '.join(reasons)}; it may alter values")
        self._warnings = spark.sparkContext.accumulator(set(found.warnings), _Union())

    @property
    def warnings(self) -> list[str]:
        return sorted(self._warnings.value, key=natural_key)

    def batches(self) -> list[list[SourceFile]]:
        files, size = self._options.batch_limits
        return grouped(self._files, min(files, native.MAX_FILES) if self._native else files, size)

    def rows(self, files: Sequence[SourceFile]) -> DataFrame:
        """Return the evaluated rows of a batch."""
        shape, format = self._shape, self._options.format
        if self._native:
            rows = native.read_files(self._spark, files, self._options, self._scanner.declared, shape)
            return native.padded(rows, self.schema) if shape.typed else rows
        patterns = self._time_patterns()
        rows = self._scan(
            files, pa.schema([f.with_type(pa.string()) if f.name in patterns else f for f in self.schema])
        )
        for name, (kind, option) in patterns.items():
            given, pattern = column(name), self._options.given[option.lower()]
            parsing = {option: pattern, "enableDateTimeParsingFallback": "false"}
            value = F.from_json(F.to_json(F.struct(given.alias("v"))), f"v {kind}", parsing)["v"]
            rows = flagged(rows, given.isNotNull() & value.isNull(), f"{name} does not match {pattern}", given)
            rows = rows.withColumn(name, value)
        if format == "text":
            rows = rows.withColumn("value", F.when(F.isnull(PROBLEM), F.col(TEXT).cast("string")))
        return shape.evaluate(rows, verbatim=format in ("text", "json"))

    def _time_patterns(self) -> dict[str, tuple[str, str]]:
        """The columns that Spark parses with a date pattern, with their type and option."""
        kinds = {each.name: from_arrow_type(each.type, True).simpleString() for each in self.schema}
        given = {kind: option for kind, option in TIME_FORMATS.items() if self._options.get(option)}
        return {name: (kind, given[kind]) for name, kind in kinds.items() if kind in given}

    def _tasks(self, files: Sequence[SourceFile]) -> list[list[SourceFile]]:
        share = sum(file.size for file in files) // (2 * self._spark.sparkContext.defaultParallelism)
        return grouped(files, MAX_TASK_FILES, min(max(share, MIN_TASK_BYTES), MAX_TASK_BYTES))

    def _inspect(self) -> Columns:
        tasks, scanner = self._tasks(self._files), self._scanner
        if len(tasks) == 1 or self._options.format == "text":
            return scanner.inspect(self._files)
        found = self._spark.sparkContext.parallelize(tasks, len(tasks)).map(scanner.inspect).collect()
        return reduce(Columns.merge, found)

    def _scan(self, files: Sequence[SourceFile], schema: pa.Schema) -> DataFrame:
        tasks, scanner, warnings = self._tasks(files), self._scanner, self._warnings

        def scan(numbers: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            with plain_errors():
                for number in [number for batch in numbers for number in batch.column(0).to_pylist()]:
                    for file in tasks[number]:
                        yield from scanner.batches(file, schema, lambda message: warnings.add({message}))

        result = from_arrow_schema(pa.schema([*schema, *ORIGIN]), prefer_timestamp_ntz=True)
        return self._spark.range(0, len(tasks), 1, len(tasks)).mapInArrow(scan, result)


def _zone(name: str) -> tzinfo:
    """The session's time zone: a region or an offset."""
    if offset := re.fullmatch(r"(?:UTC?|GMT|Z)?(?:([-+])(\d\d?):?(\d\d)?)?", name):
        zone = datetime.strptime(f"{offset[1] or '+'}{offset[2] or 0:0>2}{offset[3] or '00'}", "%z").tzinfo
        assert zone is not None
        return zone
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError):
        raise OptionError(f"spark.sql.session.timeZone={name} is unknown: use a region such as Europe/Paris") from None
