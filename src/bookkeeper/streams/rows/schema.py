"""The schema versions of a stream, and single rows. Pure.

A row starts with `c3 01` and the CRC-64-AVRO fingerprint of its writer's schema, so writers need not agree on version
numbers. A version is stored before any of its rows is visible, and is never removed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache, reduce
from io import BytesIO
from typing import Any

from ...errors import StreamMetadataError
from ..errors import SchemaError
from .types import DataType, from_avro, merge, to_avro
from .values import from_python, to_python

SCHEMA = "schema"
"""The key in a stream's policy record."""
FORMAT = 1
MAGIC = b"\xc3\x01"
HEADER_SIZE = 10


@lru_cache(maxsize=256)
def header_of(row: DataType) -> bytes:
    """Return the first bytes of every row of this type."""
    from fastavro.schema import fingerprint, to_parsing_canonical_form

    return MAGIC + bytes.fromhex(fingerprint(to_parsing_canonical_form(to_avro(row)), "CRC-64-AVRO"))


@dataclass(frozen=True)
class StreamSchema:
    """The columns of a typed stream, returned by `Namespace.schema`."""

    versions: tuple[DataType, ...]
    """The row types that records may have."""

    @cached_property
    def row(self) -> DataType:
        """The type that holds the rows of all versions."""
        return reduce(merge, self.versions)

    @property
    def columns(self) -> dict[str, str]:
        """The Spark SQL type of each column, in order. All columns are nullable."""
        return {name: str(kind) for name, kind in self.row.fields}

    @property
    def avro(self) -> list[Any]:
        """The Avro schema of each version, as parsed JSON. The last one has all columns."""
        return [to_avro(version) for version in sorted(self.versions, key=self.row.__eq__)]

    def encode(self, row: Mapping[str, Any]) -> bytes:
        """Return the value to append for a row. Omitted columns are null. Raises `SchemaError`."""
        from fastavro import schemaless_writer

        out = BytesIO()
        schemaless_writer(out, self._parsed[self._header], from_python(self.row, dict(row)))
        return self._header + out.getvalue()

    def decode(self, value: bytes) -> dict[str, Any]:
        """Return the row in a record's value, with all columns. Raises `SchemaError`."""
        row: dict[str, Any] = to_python(self.row, self.primitives(value))
        return row

    def primitives(self, value: bytes) -> Any:
        """Decode a value without applying logical types. Raises `SchemaError`."""
        from fastavro import schemaless_reader

        parsed, body = self._parsed.get(value[:HEADER_SIZE]), BytesIO(value[HEADER_SIZE:])
        if parsed is None:
            raise SchemaError("the value was not encoded with a schema of this stream")
        try:
            row = schemaless_reader(body, parsed, None)
        except (EOFError, ValueError, IndexError, OverflowError) as error:
            raise SchemaError(f"the row is malformed: {str(error) or 'it is cut off'}") from None
        if body.read(1):
            raise SchemaError("the row is malformed: bytes follow its last column")
        return row

    @cached_property
    def _header(self) -> bytes:
        return header_of(self.row)

    @cached_property
    def _parsed(self) -> dict[bytes, Any]:
        from fastavro import parse_schema

        return {header_of(version): parse_schema(to_avro(version, primitive=True)) for version in self.versions}

    def recognises(self, value: bytes) -> bool:
        """Return whether a value starts like a row of one of the versions."""
        return value[:HEADER_SIZE] in self._parsed

    def __reduce__(self) -> tuple[Any, ...]:
        return StreamSchema, (self.versions,)

    def evolve(self, row: DataType) -> StreamSchema:
        """Return the schema after a write of such rows. Raises `SchemaError` for an incompatible change."""
        return StreamSchema(tuple(dict.fromkeys((*self.versions, row, merge(self.row, row)))))

    def to_json(self) -> dict[str, Any]:
        """Return the stored form."""
        return {"v": FORMAT, "avro": [to_avro(version) for version in self.versions]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> StreamSchema:
        """Invert `to_json`. Raises `StreamMetadataError`."""
        try:
            schema = cls(tuple(map(from_avro, stored["avro"])))
            if schema.to_json() != stored or schema.row not in schema.versions:
                raise ValueError("unknown format")
        except (ValueError, LookupError, TypeError, SchemaError) as error:
            raise StreamMetadataError(f"the stored schema is damaged or from a newer release: {error}") from None
        return schema
