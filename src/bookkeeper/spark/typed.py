"""Conversions between Spark's types and those of typed streams."""

from __future__ import annotations

from typing import Any

from pyspark.sql import types as sql

from ..streams.rows.types import DataType, array_of, map_of, struct_of
from .errors import OptionError

SOURCE_COLUMN = "bookkeeper.source"
"""Field metadata key of the columns that tell where a record was read. Spark drops it from a computed column."""

_SCALARS = {
    kind().simpleString(): kind
    for kind in (
        sql.NullType, sql.BooleanType, sql.ByteType, sql.ShortType, sql.IntegerType, sql.LongType, sql.FloatType,
        sql.DoubleType, sql.StringType, sql.BinaryType, sql.DateType, sql.TimestampType, sql.TimestampNTZType,
        sql.DayTimeIntervalType,
    )
}  # fmt: skip


def stored_type(kind: sql.DataType, path: str = "") -> DataType:
    """Convert a Spark SQL type to the equivalent type in a stream's row schema. Raises `OptionError` if there is none,
    and `SchemaError` if field names clash."""
    match kind:
        case sql.StructType():
            return struct_of((each.name, stored_type(each.dataType, f"{path}{each.name}.")) for each in kind.fields)
        case sql.ArrayType():
            return array_of(stored_type(kind.elementType, f"{path}element."))
        case sql.MapType():
            return map_of(stored_type(kind.keyType, f"{path}key."), stored_type(kind.valueType, f"{path}value."))
        case sql.DecimalType() if kind.scale >= 0:
            return DataType("decimal", (), kind.precision, kind.scale)
        case sql.CharType() | sql.VarcharType():
            return DataType("string")
    for name, scalar in _SCALARS.items():
        if type(kind) is scalar:
            return DataType(name)
    raise OptionError(
        f"the column {path[:-1]} is {kind.simpleString()}, which a stream cannot store; cast it, for example to string"
    )


def spark_type(kind: DataType) -> Any:
    """Convert a type in a stream's row schema to a Spark SQL type that is nullable at every level."""
    match kind.name:
        case "struct":
            return sql.StructType([sql.StructField(name, spark_type(child)) for name, child in kind.fields])
        case "array":
            return sql.ArrayType(*map(spark_type, kind.children))
        case "map":
            return sql.MapType(*map(spark_type, kind.children))
        case "decimal":
            return sql.DecimalType(kind.precision, kind.scale)
    return _SCALARS[kind.name]()
