"""The schema versions of a stream, and the Avro encoding and decoding of single rows. No I/O.

A row starts with `c3 01` and the CRC-64-AVRO fingerprint of its writer's schema, so writers need not agree on version
numbers. A version is stored before any of its rows is visible, and is never removed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial, reduce
from io import BytesIO
from typing import Any

from ...errors import StreamMetadataError
from ..errors import SchemaError
from .evolution import changes, check_not_renamed, check_storable, conform, merge
from .types import DataType, from_avro, leaves, to_avro
from .values import adapt, from_python, to_python

SCHEMA = "schema"
"""The key in a stream's policy record."""
FORMAT, WIDENED_FORMAT = 1, 2
"""The second is stored once the versions differ in the type of a column."""
MAGIC = b"\xc3\x01"
HEADER_SIZE = 10


@lru_cache(maxsize=256)
def header_of(row: DataType) -> bytes:
    """Return the prefix of every encoded row of this type: Avro's magic bytes and the schema's fingerprint."""
    from fastavro.schema import fingerprint, to_parsing_canonical_form

    return MAGIC + bytes.fromhex(fingerprint(to_parsing_canonical_form(to_avro(row)), "CRC-64-AVRO"))


@dataclass(frozen=True)
class StreamSchema:
    """The columns of a typed stream, returned by `Namespace.schema`."""

    versions: tuple[DataType, ...]
    """The row types that records may have."""

    @classmethod
    def of(cls, row: DataType) -> StreamSchema:
        """Return the schema of a new stream. Raises `SchemaError` for a type that cannot be stored."""
        check_storable(row)
        return cls((row,))

    @cached_property
    def row(self) -> DataType:
        """The stream's current columns as a struct type, merged from all its schema versions."""
        return reduce(partial(merge, convert=True), self.versions)

    @property
    def columns(self) -> dict[str, str]:
        """The Spark SQL type of each column, in order. All columns are nullable."""
        return {name: str(kind) for name, kind in self.row.fields}

    @property
    def avro(self) -> list[Any]:
        """The Avro schema of each version, as parsed JSON. The last one has all columns and can read every row."""
        versions = [to_avro(version) for version in sorted(self.versions, key=self.row.__eq__)]
        reader = to_avro(self.row, earlier=self.versions)
        return versions if reader == versions[-1] else [*versions, reader]

    @cached_property
    def by_header(self) -> dict[bytes, DataType]:
        """A map from the Avro header that starts an encoded row to the schema that decodes the row."""
        found: dict[bytes, DataType] = {}
        for version in self.versions:
            header = header_of(version)
            found[header] = merge(found.get(header, version), version)
        return found

    def encode(self, row: Mapping[str, Any]) -> bytes:
        """Encode a row as an Avro record payload. Omitted columns are null. Raises `SchemaError`."""
        from fastavro import schemaless_writer

        out = BytesIO()
        schemaless_writer(out, self._parsed[self._header], from_python(self.row, dict(row)))
        return self._header + out.getvalue()

    def decode(self, value: bytes) -> dict[str, Any]:
        """Return the row in a record's value, with all columns. Raises `SchemaError`."""
        row: dict[str, Any] = to_python(self.row, self.primitives(value, self.row if self._widened else None))
        return row

    def primitives(self, value: bytes, wanted: DataType | None = None) -> Any:
        """Decode a record's value into a row of raw Avro values, such as integers for timestamps. If `wanted` is given,
        convert the values to the column types that it specifies. Raises `SchemaError`."""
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
        return row if wanted is None else adapt(self.by_header[value[:HEADER_SIZE]], wanted, row)

    @cached_property
    def _widened(self) -> bool:
        return any(any(changes(version, self.row, added=False)) for version in self.versions)

    @cached_property
    def _header(self) -> bytes:
        return header_of(self.row)

    @cached_property
    def _parsed(self) -> dict[bytes, Any]:
        from fastavro import parse_schema

        return {header: parse_schema(to_avro(version, primitive=True)) for header, version in self.by_header.items()}

    def recognises(self, value: bytes) -> bool:
        """Return whether a record's value starts with the fingerprint of one of the stream's schema versions."""
        return value[:HEADER_SIZE] in self._parsed

    def __reduce__(self) -> tuple[Any, ...]:
        return StreamSchema, (self.versions,)

    def conform(self, row: DataType) -> DataType:
        """Return a writer's columns, `row`, with their types widened to match the stream's. Raises `SchemaError`."""
        return conform(self.row, row)

    def evolve(self, row: DataType, *, convert: bool = False) -> StreamSchema:
        """Return a copy of this schema with the row type `row` merged in as a new version. Raises `SchemaError`.

        - `convert`: also let a bigint column become double, and an integer column become string. The caller must check
          that the stored values fit a double exactly, because readers refuse to round them.
        """
        check_not_renamed(self.versions, row)
        merged = merge(self.row, row, convert=convert)
        known = dict(self.row.fields)
        for name, kind in row.fields:
            if kind != known.get(name):  # earlier releases accepted more
                check_storable(kind, f"{name}.", 1)
        evolved = StreamSchema(tuple(dict.fromkeys((*self.versions, row, merged))))
        encodings: dict[str, tuple[int, int]] = {}
        for path, kind in (leaf for version in evolved.versions for leaf in leaves(version)):
            named_by_path = kind.name == "decimal" and not kind.renamed
            if named_by_path and encodings.setdefault(path, (kind.width, kind.scale)) != (kind.width, kind.scale):
                raise SchemaError(f"another writer has just added the column {path} as another decimal; write again")
        return evolved

    def with_columns(self, row: DataType) -> StreamSchema:
        """Return the schema with these columns added or widened. Raises `SchemaError`."""
        return self.evolve(merge(self.row, self.conform(row)))

    def to_json(self) -> dict[str, Any]:
        """Return all schema versions as the JSON object that is stored in the stream's settings."""
        return {"v": WIDENED_FORMAT if self._widened else FORMAT, "avro": [to_avro(each) for each in self.versions]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> StreamSchema:
        """Parse the schema stored in a stream's settings. Raises `StreamMetadataError`."""
        try:
            schema = cls(tuple(map(from_avro, stored["avro"])))
            if schema.to_json() != stored or schema.row not in schema.versions:
                raise ValueError("unknown format")
        except (ValueError, LookupError, TypeError, SchemaError) as error:
            raise StreamMetadataError(f"the stored schema is damaged or from a newer release: {error}") from None
        return schema
