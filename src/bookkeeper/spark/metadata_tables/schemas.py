"""The schemas of the metadata tables, and the options for reading them (spec streams §17.2).

Values that are not known yet, such as the last entry of an open ledger, are null.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Self

import pyarrow as pa
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    BooleanType,
    DataType,
    IntegerType,
    LongType,
    MapType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from ..errors import OptionError
from ..option_table import Operation, OptionValues
from ..options import ReadOptions

_LONG = (LongType(), pa.int64())
_INT = (IntegerType(), pa.int32())
_TEXT = (StringType(), pa.string())
_FLAG = (BooleanType(), pa.bool_())
_TIME = (TimestampType(), pa.timestamp("us", tz="UTC"))
_NAMES = (ArrayType(StringType()), pa.list_(pa.field("element", pa.string())))
_MAP = (MapType(StringType(), BinaryType()), pa.map_(pa.string(), pa.binary()))

Columns = Mapping[str, tuple[DataType, pa.DataType]]

TABLES: Mapping[str, Columns] = {
    "ledgers": {
        "ledger_id": _LONG,
        "state": _TEXT,
        "entries": _LONG,
        "bytes": _LONG,
        "ensemble_size": _INT,
        "write_quorum": _INT,
        "ack_quorum": _INT,
        "digest": _TEXT,
        "created": _TIME,
        "fragments": _INT,
        "custom_metadata": _MAP,
    },
    "fragments": {
        "ledger_id": _LONG,
        "fragment": _INT,
        "first_entry": _LONG,
        "last_entry": _LONG,
        "bookies": _NAMES,
    },
    "bookies": {"bookie": _TEXT, "state": _TEXT, "disk_total": _LONG, "disk_free": _LONG},
    "streams": {
        "stream": _TEXT,
        "segments": _LONG,
        "records": _LONG,
        "last_txid": _LONG,
        "sealed": _FLAG,
        "owner": _TEXT,
    },
    "segments": {
        "stream": _TEXT,
        "segment": _LONG,
        "ledger_id": _LONG,
        "state": _TEXT,
        "records": _LONG,
        "sequence_id": _LONG,
        "first_txid": _LONG,
        "last_txid": _LONG,
        "completed": _TIME,
        "truncation": _TEXT,
        "first_dlsn": _TEXT,
        "version": _INT,
    },
    "sinks": {
        "sink": _TEXT,
        "epoch": _LONG,
        "query": _TEXT,
        "state": _TEXT,
        "streams": _NAMES,
        "published": _TIME,
    },
}
NAMESPACE_TABLES = ("streams", "segments", "sinks")
"""The tables whose `uri` is a namespace URI. The others take the metadata service URI."""


@dataclass(frozen=True)
class TableOptions:
    """The validated options of a read of a metadata table."""

    table: str
    reads: ReadOptions
    """The URI, the ledgers to list and the client settings."""
    columns: tuple[str, ...]

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> Self:
        """Validate the options of a table read. Raises `OptionError`."""
        given = OptionValues(options)
        name = given["table"]
        operation = Operation.LEDGER_TABLE if name in ("ledgers", "fragments") else Operation.OTHER_TABLE
        given.validate(operation, f"not supported with table={name}")
        reads = ReadOptions.common(given, namespace=name in ("streams", "segments", "sinks"))
        parsed = cls(name, reads, tuple(TABLES[name]))
        return parsed.with_columns(given["columns"]) if "columns" in given else parsed

    def with_columns(self, names: tuple[str, ...]) -> Self:
        """Return a copy that reads these columns. Raises `OptionError` for unknown or repeated names."""
        every = TABLES[self.table]
        for name in names:
            if name not in every:
                raise OptionError(f"table={self.table} has no column {name!r}; the columns are {', '.join(every)}")
        if not names or len(set(names)) < len(names):
            raise OptionError("columns must list at least one column, without duplicates")
        return replace(self, columns=names)

    def adopt(self, schema: StructType) -> Self:
        """Return a copy that reads the columns of a user's schema. Raises `OptionError` if their types differ."""
        made = self.with_columns(tuple(field.name for field in schema.fields))
        for ours, theirs in zip(made.spark_schema.fields, schema.fields, strict=True):
            if ours.dataType != theirs.dataType or not theirs.nullable:
                raise OptionError(
                    f"the column {ours.name} is {ours.dataType.simpleString()} and nullable: declare that type and "
                    "cast in the query"
                )
        return made

    @property
    def spark_schema(self) -> StructType:
        """The Spark schema of the selected columns."""
        every = TABLES[self.table]
        return StructType([StructField(name, every[name][0], nullable=True) for name in self.columns])

    @property
    def arrow_schema(self) -> pa.Schema:
        """The Arrow schema of the batches that tasks return."""
        every = TABLES[self.table]
        return pa.schema([pa.field(name, every[name][1]) for name in self.columns])


def selects_table(options: Mapping[str, str]) -> bool:
    """Whether these options ask for a metadata table."""
    return any(key.lower() == "table" for key in options)
