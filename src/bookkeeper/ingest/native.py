"""Ingests with Spark's own readers: ORC, JDBC, and files or options that ingest's parsers do not support."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from urllib.parse import unquote

import pyarrow as pa
from pyspark.sql import DataFrame, DataFrameReader, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.pandas.types import from_arrow_type
from pyspark.sql.types import ArrayType, DataType, MapType, StringType, StructField, StructType, TimestampType

from ..spark.errors import JobError, OptionError, plain_errors
from ..spark.files import locate
from ..spark.typed import stored_type
from ..streams.formats.text import encoding_of
from ..streams.rows.vectors import arrow_type
from .files.listing import SourceFile, is_number
from .parsing.columns import Types
from .parsing.matching import FileColumns
from .parsing.parquet_rows import evolved_type
from .parsing.scanning import FILE, HADOOP_CODECS, LINE, PROBLEM, TEXT, Scanner, file_errors, opened
from .reader_options import LISTING, ReaderOptions
from .records import RecordShape, column, data_columns

MAX_FILES = 100
"""The most files per batch. Each is a branch of the query plan, because one scan of all would order them by size."""

_STRICT = {
    "csv": {"mode": "FAILFAST", "multiline": "true", "escape": '"'},
    "json": {"mode": "FAILFAST"},
    "parquet": {"mergeschema": "true"},
    "orc": {"mergeschema": "true"},
}


def converted(rows: DataFrame, name: str, scanner: Scanner, stored: pa.Schema) -> DataFrame:
    """Cast a DataFrame from a built-in Spark reader to the column types to ingest, and add the `ORIGIN` columns used in
    error reports. Types that the user declared take precedence over those of the target stream."""
    unknown = {LINE: "bigint", TEXT: "binary", PROBLEM: "string"}
    rows = rows.withColumns({FILE: F.lit(name)} | {key: F.lit(None).cast(kind) for key, kind in unknown.items()})
    present = {each.lower(): each for each in data_columns(rows)}
    targets: dict[str, pa.DataType] = {}
    for field in stored:
        if (key := present.get(field.name.lower())) is not None:
            with suppress(OptionError):  # unless it is declared, the sink refuses such a type
                own = arrow_type(stored_type(rows.schema[key].dataType))
                targets[key] = evolved_type(field.type, own, widen=key.lower() in scanner.inferred)
    for key, kind in scanner.declared.items():
        if key.lower() in present:
            targets[present[key.lower()]] = kind
        else:
            rows = rows.withColumn(key, F.lit(None).cast(from_arrow_type(kind, True)))
    if texts := {key: column(key).cast("string") for key, kind in targets.items() if kind == pa.string()}:
        rows = rows.withColumns(texts)
    types = {key: from_arrow_type(kind, True) for key, kind in targets.items()}
    targets = {k: v for k, v in targets.items() if types[k].simpleString() != rows.schema[k].dataType.simpleString()}
    if not targets:
        return rows
    result = StructType(
        [StructField(each.name, types[each.name]) if each.name in targets else each for each in rows.schema]
    )

    def convert(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        with plain_errors(), file_errors(name):
            for batch in batches:
                columns = dict(zip(batch.schema.names, batch.columns, strict=True))
                yield pa.RecordBatch.from_pydict(scanner.convert(columns, pa.schema(targets)))

    return rows.mapInArrow(convert, result)


def file_columns(spark: SparkSession, files: Sequence[SourceFile], scanner: Scanner) -> dict[str, FileColumns]:
    """Return the columns that Spark's own reader finds in each file, by file name."""
    found: dict[str, FileColumns] = {}
    for file in files if scanner.options.format != "text" else ():
        dialect, own = _detect_dialect(file, scanner)
        names = (own or _reader(spark, scanner.options, dialect).load(_path(file), scanner.options.format).schema).names
        found[file.name] = FileColumns(dict.fromkeys(names), set() if scanner.options.format == "json" else None)
    return found


def read_files(
    spark: SparkSession, files: Sequence[SourceFile], scanner: Scanner, shape: RecordShape, stored: pa.Schema
) -> DataFrame:
    """Read the files in order with Spark's reader, and add each row's payload, key and event time."""
    options = scanner.options
    skips = {
        "skipRows": options.skip_rows,
        "unitsRow": options.units_row == "skip",
        "totalsRow": options.totals_row == "skip",
    }
    for name, is_set in (skips | {"decimalSeparator": options.decimal_separator}).items():
        if is_set:
            raise OptionError(f"{name} cannot be combined with options or files that need Spark's own reader")
    paths = list(map(_path, files))
    schema: StructType | None = None
    if options.format != "csv":  # whose columns a shared schema would match by position
        schema = _reader(spark, options, {}).load(paths, options.format).schema
        if options.format == "orc":
            schema = _exact_orc_schema(spark, paths, schema, scanner.declared)
    texts = {name for file in files for name, value in file.partition if value and not is_number(value)}
    frames = []
    for file, path in zip(files, paths, strict=True):
        dialect, own = _detect_dialect(file, scanner)
        rows = _reader(spark, options, dialect).load(path, options.format, own or schema)
        hidden = ["_metadata"] if "_metadata" not in rows.columns and "_metadata" in " ".join(shape.expressions) else []
        for name, value in file.partition:
            if name not in rows.columns:
                rows = rows.withColumn(name, F.lit(int(value) if value and name not in texts else value))
        rows = converted(rows.select("*", *hidden), file.name, scanner, stored)
        if options.format == "text":
            rows = rows.withColumn(TEXT, F.col("value").cast("binary"))
        frames.append(shape.evaluate(rows, verbatim=options.format == "text", hidden=hidden))
    while len(frames) > 1:
        pairs = zip(frames[::2], frames[1::2], strict=False)
        frames = [one.unionByName(other, allowMissingColumns=True) for one, other in pairs] + frames[len(frames) & ~1 :]
    return padded(frames[0], stored)


def padded(rows: DataFrame, stored: pa.Schema) -> DataFrame:
    """Add null columns for those of the target stream's columns that the rows lack."""
    present = {each.lower() for each in rows.columns}
    missing = (each for each in stored if each.name.lower() not in present)
    return rows.select("*", *(F.lit(None).cast(from_arrow_type(each.type, True)).alias(each.name) for each in missing))


def _reader(spark: SparkSession, options: ReaderOptions, dialect: Mapping[str, str]) -> DataFrameReader:
    own = {name.lower() for name in (*LISTING, "skipRows", "allowShortRows", "unitsRow", "totalsRow")}
    given = {key: value for key, value in options.given.items() if key not in own}
    return spark.read.options(**{**_STRICT.get(options.format, {}), **dialect, **given})


def _path(file: SourceFile) -> str:
    return re.sub(r"([*?\[\]{}\\])", r"\\\1", locate(file.address).hadoop)


def _exact_orc_schema(spark: SparkSession, paths: list[str], schema: StructType, declared: Types) -> StructType:
    """Return a schema that reads ORC files without rounding their timestamps. Raises `JobError` if a column has
    nanoseconds, which Spark would drop, unless the user declared that column as a string."""
    texts = {name.lower() for name, kind in declared.items() if kind == pa.string()}
    exact = {each.name for each in schema if each.name.lower() in texts and each.dataType == TimestampType()}
    schema = StructType([StructField(each.name, StringType()) if each.name in exact else each for each in schema])
    times = _times_as_text(schema)
    if isinstance(times, StructType):
        cut = (F.when(column(name).cast("string").rlike(r":\d\d\.\d{6}0*[1-9]"), name) for name in times.names)
        rows = spark.read.load(paths, "orc", times).select(F.input_file_name(), F.coalesce(*cut).alias("name"))
        if found := rows.where("name is not null").first():
            raise JobError(
                f"{unquote(found[0])}: the column {found[1]} has nanoseconds, which a Spark timestamp cannot hold; "
                "declare it as string in the schema, or convert it if it is nested"
            )
    return schema


def _times_as_text(kind: DataType) -> DataType | None:
    """Return a Spark type reduced to its timestamp fields, with each typed as a string; None if it has no timestamps.
    Reading ORC with the result reveals nanoseconds that Spark would otherwise drop."""
    if isinstance(kind, StructType):
        fields = [StructField(each.name, text) for each in kind if (text := _times_as_text(each.dataType))]
        return StructType(fields) if fields else None
    if isinstance(kind, ArrayType):
        return ArrayType(element) if (element := _times_as_text(kind.elementType)) else None
    if isinstance(kind, MapType):
        key, value = _times_as_text(kind.keyType), _times_as_text(kind.valueType)
        return MapType(key or kind.keyType, value or kind.valueType) if key or value else None
    return StringType() if isinstance(kind, TimestampType) else None


def _detect_dialect(file: SourceFile, scanner: Scanner) -> tuple[dict[str, str], StructType | None]:
    """Detect the reader options and columns of a CSV file. Raises `JobError` if Spark would misread the file."""
    options = scanner.options
    if options.format not in ("csv", "text") or file.name.endswith(HADOOP_CODECS):
        return {}, None
    with opened(file) as stream:
        encoding = encoding_of(stream.read(4), options.encoding)
    if encoding != "utf-8" and (options.format == "text" or not options.encoding):
        raise JobError(f"{file.name} is {encoding}, which Spark's own reader takes for UTF-8; convert it to UTF-8")
    if options.format == "text" or scanner.has_spark_dialect:
        return {}, None
    table = scanner.csv_layout(file)
    if table.has_preamble:
        raise JobError(f"{file.name}, line 1: Spark's own reader cannot skip a title or sep= line; remove it")
    if table.doubt is not None:
        raise JobError(table.doubt.describe(file.name))
    dialect = {"sep": table.dialect.delimiter, "escape": scanner.escape_of(table, file)}
    strings = StructType([StructField(name, StringType()) for name in scanner.column_names(table)])
    return dialect, strings if table.used and not options.flag("inferSchema") else None
