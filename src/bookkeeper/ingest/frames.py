"""Makes a DataFrame of each batch of files, with partitions in file order."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import chain
from typing import TypeVar

import pyarrow as pa
from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.pandas.types import from_arrow_schema, from_arrow_type

from .. import StreamSchema
from ..spark.errors import JobError, OptionError
from ..spark.jobs.running import map_tasks, parallelism, task_rows
from ..streams.rows.arrow import arrow_schema
from . import direct, native
from .checkpoint import Decisions
from .files.listing import SourceFile
from .files.rotation import natural_key
from .kinds.rule import Delivery, Rule
from .parsing.columns import Columns
from .parsing.csv_rows import CsvLayout
from .parsing.matching import FileColumns, Matcher
from .parsing.scanning import ORIGIN, PROBLEM, TEXT, Scanner, needs_hadoop_codec
from .parsing.survey import Part, Survey
from .reader_options import TIME_FORMATS, ReaderOptions
from .records import RecordShape, with_parsed_time

MIN_TASK_BYTES, MAX_TASK_BYTES, MAX_TASK_FILES = 4 << 20, 128 << 20, 250
WARNING = "__ingest_warning"
_FILE_FUNCTIONS = re.compile(r"\b(_metadata|input_file_(?:name|block_start|block_length))\b", re.IGNORECASE)

T = TypeVar("T")
S = TypeVar("S", bound=SourceFile | Delivery | Part)


def native_reasons(options: ReaderOptions, shape: RecordShape, files: Iterable[SourceFile]) -> list[str]:
    """List the reasons why ingest must use Spark's file reader instead of its own parsers. Each is the name of an
    option, an SQL function or a compressed file that only Spark supports."""
    packed = [file.name for file in files if options.format != "parquet" and needs_hadoop_codec(file)]
    return [*options.spark_only(), *_FILE_FUNCTIONS.findall(" ".join(shape.expressions)), *packed[-1:]]


def survey_files(spark: SparkSession, scanner: Scanner, rule: Rule) -> list[Survey]:
    """Fingerprint the files that the checkpoint does not recognise, in Spark tasks."""
    files, probes = rule.unrecognised, rule.probes()
    lengths = {file.name: found for file in files if (found := rule.lengths(file))}

    def survey(some: list[SourceFile]) -> list[Survey]:
        return [scanner.survey(file, probes, lengths.get(file.name, ())) for file in some]

    return list(chain.from_iterable(_in_tasks(spark, files, survey)))


class FileFrames:
    """Splits an ingest run's new rows into batches, and reads each batch as a DataFrame. Raises `JobError`.

    The known columns come from the target stream's row schema (`stored`), or without one from previous runs
    (`earlier`).
    """

    def __init__(
        self,
        spark: SparkSession,
        deliveries: Sequence[Delivery],
        scanner: Scanner,
        shape: RecordShape,
        stored: StreamSchema | None,
        earlier: pa.Schema,
        decisions: Decisions,
    ) -> None:
        self._spark, self._scanner, self._shape = spark, scanner, shape
        options, files = scanner.options, [each.file for each in deliveries]
        reasons = native_reasons(options, shape, files)
        found = Columns() if reasons or options.format == "orc" else self._inspect(_parts(deliveries))
        reasons += [found.needs_spark] if found.needs_spark else []
        if reasons and any(each.only is not None for each in deliveries):
            raise JobError(f"Spark's own reader is needed because of {reasons[0]}, and cannot read a part of a file")
        _require_consent(options, reasons)
        self._native, self._stored, self._before = bool(reasons) or options.format == "orc", stored, decisions
        self.schema = earlier if stored is None else arrow_schema(stored)
        self._files: Mapping[str, FileColumns] = found.files
        if self._native:
            self._files = native.file_columns(spark, files, scanner) if shape.typed else {}
        else:
            types, json = {each.name: each.type for each in self.schema}, options.format == "json"
            self.schema = found.schema(scanner.declared, types, json=json, typed=shape.typed, inferred=scanner.inferred)
        limit = min(options.batch_files, native.MAX_FILES) if self._native else options.batch_files
        batches = _grouped(deliveries, limit, options.batch_bytes)
        self.batches = [(batch, self._compare(batch, found.warnings)) for batch in batches]
        """The files of each batch, and the dialect and columns to checkpoint with it."""
        found.warnings += [
            f"the option {key} does not apply to the format {options.format}" for key in options.ignored()
        ]
        self._warnings = set(found.warnings)
        self._observed: Observation | None = None

    @property
    def warnings(self) -> list[str]:
        """The warnings so far. Waits until the rows of the current batch have been read."""
        self._warnings.update(self._observed.get[WARNING] if self._observed else ())
        return sorted(self._warnings, key=natural_key)

    def write_directly(self, batch: Sequence[Delivery], options: Mapping[str, str]) -> tuple[int, int] | None:
        """Write a batch from the tasks that parse its files, bypassing DataFrames, and return the total and invalid row
        counts. Return None without writing if the batch needs Spark SQL or Spark's file reader."""
        scanner, schema, shape = self._scanner, self.schema, self._shape
        if self._native or self._time_patterns() or not direct.supports(scanner.options.format, schema, shape):
            return None
        self._observed, tasks = None, _tasks(self._spark, _parts(batch))
        rows, bad, warnings = direct.write(self._spark, tasks, scanner, schema, shape, options)
        self._warnings |= warnings
        return rows, bad

    def _compare(self, batch: Sequence[Delivery], warnings: list[str]) -> Decisions:
        """Compare a batch's columns with those of earlier files, and return the parser settings for the checkpoint.

        A mismatch, such as a renamed column, raises `JobError` if rows are stored with a schema and `checkColumns` is
        on. Otherwise the mismatch is added to `warnings`.
        """
        scanner, before, stored = self._scanner, self._before, self._stored
        options, declared = scanner.options, {name.lower() for name in scanner.declared}
        positional = options.format == "csv" and not options.flag("header")
        columns = {name.lower() for name in stored.columns} if stored is not None else set()
        partitions = {name.lower() for each in batch for name, _ in each.file.partition}
        expected = before.expected
        if expected is None and stored is not None and options.format != "json":
            expected = [name.lower() for name, _ in stored.versions[0].fields if name.lower() not in partitions]
        matcher = Matcher((columns | set(before.seen)) - partitions, expected, declared, positional)
        for each in batch if positional and stored is not None and options.get("header") is None else ():
            first = each.survey.layout.first.fields if isinstance(each.survey.layout, CsvLayout) else ()
            if first and all(field.strip().lower() in columns for field in first):
                raise JobError(f"{each.file.name}: the first row has the stream's column names; set header=true")
        files = {each.file.name: self._files[each.file.name] for each in batch if each.file.name in self._files}
        for reason in matcher.compare(files):
            if self._shape.typed and options.flag("checkColumns", True):
                raise JobError(reason)
            warnings.append(reason.rpartition("; ")[0])
        widest = max((list(each.names) for each in files.values()), key=len, default=[]) if positional else []
        self._before = Decisions(
            options.get("header") if options.format == "csv" else before.header,
            scanner.escape,
            scanner.array_lines,
            widest if len(widest) >= len(before.names) else before.names,
            sorted(declared.union(before.declared)),
            sorted((matcher.known - columns - declared).union(before.inferred)) if self._shape.typed else [],
            sorted(matcher.known),
            matcher.expected,
            scanner.delimiter,
        )
        return self._before

    def rows(self, batch: Sequence[Delivery]) -> DataFrame:
        """Read a batch of source files into a DataFrame that has each row's payload, key and event time."""
        shape, options = self._shape, self._scanner.options
        if self._native:
            stored = self.schema if shape.typed else pa.schema([])
            return native.read_files(self._spark, [each.file for each in batch], self._scanner, shape, stored)
        patterns = self._time_patterns()
        texts = pa.schema([each.with_type(pa.string()) if each.name in patterns else each for each in self.schema])
        rows = self._scan(_parts(batch), texts)
        for name, (kind, option) in patterns.items():
            rows = with_parsed_time(rows, name, kind, option, options.given[option.lower()])
        if options.format == "text":
            rows = rows.withColumn("value", F.when(F.isnull(PROBLEM), F.col(TEXT).cast("string")))
        return shape.evaluate(rows, verbatim=options.format in ("text", "json"))

    def _time_patterns(self) -> dict[str, tuple[str, str]]:
        """Return the columns to parse with a user's date or time pattern. Each column name maps to its SQL type and the
        name of the option that holds the pattern, such as `dateFormat`."""
        kinds = {each.name: from_arrow_type(each.type, True).simpleString() for each in self.schema}
        given = {kind: option for kind, option in TIME_FORMATS.items() if self._scanner.options.get(option)}
        return {name: (kind, given[kind]) for name, kind in kinds.items() if kind in given}

    def _inspect(self, parts: Sequence[Part]) -> Columns:
        if not any(map(self._scanner.must_read, parts)):
            return self._scanner.inspect(parts)
        return reduce(Columns.merge, _in_tasks(self._spark, parts, self._scanner.inspect))

    def _scan(self, parts: Sequence[Part], schema: pa.Schema) -> DataFrame:
        """Read file splits as a DataFrame. Tasks report warnings in extra rows, which are collected and filtered out
        here, because Spark Connect has no accumulators."""
        scanner, result = self._scanner, pa.schema([*schema, *ORIGIN, (WARNING, pa.string())])

        def scan(some: Sequence[Part]) -> Iterator[pa.RecordBatch]:
            warnings = set[str]()
            for batch in scanner.scan(some, schema, warnings.add):
                yield batch.append_column(WARNING, pa.nulls(len(batch), pa.string()))
            yield from (pa.RecordBatch.from_pylist([{WARNING: each}], result) for each in warnings)

        self._observed = Observation()
        rows = task_rows(self._spark, _tasks(self._spark, parts), scan, from_arrow_schema(result, True))
        rows = rows.observe(self._observed, F.collect_set(WARNING).alias(WARNING))
        return rows.where(F.isnull(WARNING)).drop(WARNING)


def _require_consent(options: ReaderOptions, reasons: Sequence[str]) -> None:
    """Raise `OptionError` if Spark's own reader would parse text or apply unchecked options without being asked to."""
    may_alter = options.format in ("csv", "json") or bool(options.spark_only())
    if reasons and may_alter and not options.flag("allowSparkReader"):
        raise OptionError(
            f"{', '.join(reasons)} needs Spark's own reader, which may alter values and sets no bad rows aside; do "
            "without it, or set allowSparkReader=true"
        )


def _parts(deliveries: Iterable[Delivery]) -> list[Part]:
    return [part for each in deliveries for part in each.parts]


def _grouped(items: Sequence[S], max_items: int, max_bytes: int) -> list[list[S]]:
    """Group consecutive files or file parts within the count and size limits. An oversized item gets its own group."""
    groups: list[list[S]] = []
    size = 0
    for item in items:
        if not groups or len(groups[-1]) >= max_items or size + item.size > max_bytes:
            groups.append([])
            size = 0
        groups[-1].append(item)
        size += item.size
    return groups


def _tasks(spark: SparkSession, items: Sequence[S]) -> list[list[S]]:
    size = sum(each.size for each in items)
    share = size // (2 * parallelism(spark)) if size > MIN_TASK_BYTES else 0
    return _grouped(items, MAX_TASK_FILES, min(max(share, MIN_TASK_BYTES), MAX_TASK_BYTES))


def _in_tasks(spark: SparkSession, items: Sequence[S], work: Callable[[list[S]], T]) -> list[T]:
    """Run `work` on groups of files or splits, in Spark tasks if there are several groups, and return the results."""
    tasks = _tasks(spark, items)
    return map_tasks(spark, tasks, work) if len(tasks) > 1 else list(map(work, tasks))
