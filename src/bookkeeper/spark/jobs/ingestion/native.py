"""Reads with Spark's own readers: ORC, JDBC, and files or options that `scanning` does not implement."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import unquote

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.pandas.types import from_arrow_type
from pyspark.sql.types import (
    ArrayType,
    DataType,
    MapType,
    NumericType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from ...errors import JobError, OptionError
from ...files import locate
from .columns import Types
from .csv_rows import CsvFile
from .listing import SourceFile, is_number
from .reader_options import LISTING, ReaderOptions
from .records import RecordShape, column, flagged
from .scanning import FILE, HADOOP_CODECS, LINE, PROBLEM, TEXT, chunks_of, opened
from .text import decoded, wide_encoding_of

MAX_FILES = 100
"""Per batch. Each file is a branch of the query plan, because one scan of all files would order them by size."""

_STRICT = {
    "csv": {"mode": "FAILFAST", "multiline": "true", "escape": '"'},
    "json": {"mode": "FAILFAST"},
    "parquet": {"mergeschema": "true"},
    "orc": {"mergeschema": "true"},
}


def with_origin(rows: DataFrame, name: str, declared: Types) -> DataFrame:
    """Add the origin columns, and cast to the declared types."""
    unknown = {LINE: "bigint", TEXT: "binary", PROBLEM: "string"}
    rows = rows.withColumns({FILE: F.lit(name)} | {key: F.lit(None).cast(kind) for key, kind in unknown.items()})
    present = {each.lower() for each in rows.columns}
    for key, kind in declared.items():
        given = column(key) if key.lower() in present else F.lit(None)
        value = given.try_cast(from_arrow_type(kind, prefer_timestamp_ntz=True))
        source = rows.select(given).schema[0].dataType
        kept = value.isNotNull()
        if isinstance(source, NumericType) and not pa.types.is_floating(kind):
            kept = value.try_cast(source).eqNullSafe(given)
        rows = flagged(rows, given.isNotNull() & ~kept, f"{key} does not fit {kind}", given).withColumn(key, value)
    return rows


def read_files(
    spark: SparkSession, files: Sequence[SourceFile], options: ReaderOptions, declared: Types, shape: RecordShape
) -> DataFrame:
    """Return the evaluated rows of the files, in order."""
    if options.skip_rows:
        raise OptionError("skipRows cannot be combined with options or files that need Spark's own reader")
    listing = {name.lower() for name in LISTING}
    given = {key: value for key, value in options.given.items() if key not in listing}
    strict = _STRICT.get(options.format, {})
    paths = [re.sub(r"([*?\[\]{}\\])", r"\\\1", locate(file.address).hadoop) for file in files]
    schema: StructType | None = None
    if options.format != "csv":  # whose columns a shared schema would match by position
        schema = spark.read.options(**strict | given).load(paths, options.format).schema
        if options.format == "orc":
            schema = _exact_orc_schema(spark, paths, schema, declared)
    texts = {name for file in files for name, value in file.partition if value and not is_number(value)}
    frames = []
    for file, path in zip(files, paths, strict=True):
        dialect, own = _detected(file, options, declared)
        rows = spark.read.options(**strict | dialect | given).load(path, options.format, own or schema)
        for name, value in file.partition:
            if name not in rows.columns:
                rows = rows.withColumn(name, F.lit(int(value) if value and name not in texts else value))
        rows = with_origin(rows, file.name, declared)
        if options.format == "text":
            rows = rows.withColumn(TEXT, F.col("value").cast("binary"))
        frames.append(shape.evaluate(rows, verbatim=options.format == "text"))
    while len(frames) > 1:
        pairs = zip(frames[::2], frames[1::2], strict=False)
        frames = [one.unionByName(other, allowMissingColumns=True) for one, other in pairs] + frames[len(frames) & ~1 :]
    return frames[0]


def padded(rows: DataFrame, stored: pa.Schema) -> DataFrame:
    """Add the stream's columns that the rows lack."""
    present = {each.lower() for each in rows.columns}
    missing = (each for each in stored if each.name.lower() not in present)
    return rows.select("*", *(F.lit(None).cast(from_arrow_type(each.type, True)).alias(each.name) for each in missing))


def _exact_orc_schema(spark: SparkSession, paths: list[str], schema: StructType, declared: Types) -> StructType:
    """Raises `JobError` for times with nanoseconds, unless declared as text, for which ORC keeps all digits."""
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
    """Only the timestamps within a type, as strings. None if it has none."""
    if isinstance(kind, StructType):
        fields = [StructField(each.name, text) for each in kind if (text := _times_as_text(each.dataType))]
        return StructType(fields) if fields else None
    if isinstance(kind, ArrayType):
        return ArrayType(element) if (element := _times_as_text(kind.elementType)) else None
    if isinstance(kind, MapType):
        key, value = _times_as_text(kind.keyType), _times_as_text(kind.valueType)
        return MapType(key or kind.keyType, value or kind.valueType) if key or value else None
    return StringType() if isinstance(kind, TimestampType) else None


def _detected(file: SourceFile, options: ReaderOptions, declared: Types) -> tuple[dict[str, str], StructType | None]:
    """The dialect and columns of a CSV file. Raises `JobError` for what Spark would misread."""
    if options.format not in ("csv", "text") or file.name.endswith(HADOOP_CODECS):
        return {}, None
    with opened(file) as stream:
        wide = wide_encoding_of(stream.read(4096))
        if wide and (options.format == "text" or not options.encoding):
            raise JobError(f"{file.name} is {wide}, which Spark's own reader does not detect; convert it to UTF-8")
        if options.format == "text" or {"sep", "delimiter", "quote", "linesep"} & set(options.spark_only()):
            return {}, None
        stream.seek(0)
        table = CsvFile(decoded(chunks_of(stream), options.encoding), options, lambda _: None, list(declared))
    if table.has_preamble:
        raise JobError(f"{file.name}, line 1: Spark's own reader cannot skip a title or sep= line; remove it")
    dialect = {"sep": table.dialect.delimiter, "escape": "\\" if table.dialect.backslash else table.dialect.quote}
    strings = StructType([StructField(name, StringType()) for name in table.all_columns])
    return dialect, strings if table.columns and not options.flag("inferSchema") else None
