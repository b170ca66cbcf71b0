"""Works out how an ingested batch changes a stream's row schema.

The sink itself adds and widens columns. This module handles type conversions, such as bigint to double, which need a
check of the stored values. The batch's rows are also checked first, because a schema change cannot be undone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from .. import SchemaError, StreamSchema
from ..spark.errors import JobError, plain_errors
from ..spark.typed import spark_type, stored_type
from ..streams.rows.arrow import encode_rows
from ..streams.rows.evolution import changes, merge
from ..streams.rows.types import DataType, leaves, struct_of
from .records import data_columns

_READING = ("uri", "profile", "metadatatimeout")


@dataclass(frozen=True)
class SchemaChange:
    stream: str
    descriptions: Sequence[str] = ()
    stored: DataType | None = None
    converted: DataType | None = None
    """The stream's new row type, if the sink cannot widen `stored` to it."""

    @classmethod
    def of(cls, stream: str, schema: StreamSchema | None, rows: DataFrame) -> SchemaChange:
        """Compare the columns of a batch with the stream's schema. Raises `JobError` if they are incompatible."""
        if schema is None:
            return cls(stream)
        given = stored_type(StructType([rows.schema[name] for name in data_columns(rows)]))
        try:
            try:
                merged, converted = merge(schema.row, schema.conform(given)), False
            except SchemaError:
                merged, converted = merge(schema.row, given, convert=True), True
                StreamSchema((merged,)).conform(given)
        except SchemaError as error:
            raise JobError(f"stream {stream}: {error}") from None
        described = [f"stream {stream}: {each}" for each in changes(schema.row, merged)]
        return cls(stream, described, schema.row, merged if converted else None)

    def check_conversion(
        self, spark: SparkSession, writing: Mapping[str, str], rows: DataFrame, streams: list[str]
    ) -> None:
        """Before a stream's column types are changed, check that the incoming rows are valid and that the new types
        would not round any value already stored. Raises `JobError`."""
        assert self.stored is not None
        assert self.converted is not None
        rows.write.format("noop").mode("append").save()
        new = dict(self.converted.fields)
        rounded = struct_of((name, kind) for name, kind in self.stored.fields if _may_round(kind, new[name]))
        for stream in streams if rounded.fields else ():
            options = {key: value for key, value in writing.items() if key in _READING or key.startswith("bk.")}
            options["stream"] = stream
            options["tombstones"] = "skip"  # they have no values to round
            options["failOnSourceChange"] = "false"  # `streams` has the other partitions
            old = spark.read.format("bookkeeper").schema(spark_type(rounded)).load(rowMode="typed", **options)
            wanted = struct_of((name, _without_new_fields(kind, new[name])) for name, kind in rounded.fields)
            old.mapInArrow(partial(_check, self.stream, wanted), "unused int").collect()


def _may_round(old: DataType, new: DataType) -> bool:
    after = dict(leaves(new))
    return any((kind.name, after.get(path, kind).name) == ("bigint", "double") for path, kind in leaves(old))


def _without_new_fields(old: DataType, new: DataType) -> DataType:
    """Return the column type `new` without the nested fields that are not in the column type `old`."""
    children = dict(new.fields)
    fields = tuple((name, _without_new_fields(kind, children[name])) for name, kind in old.fields)
    return DataType(old.name, fields) if fields else new


def _check(stream: str, row: DataType, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    with plain_errors():
        try:
            for batch in batches:
                encode_rows(batch, row)
        except SchemaError as error:
            raise JobError(
                f"stream {stream} has integers that a double would round, so name a decimal type in the schema: {error}"
            ) from None
    yield from ()
