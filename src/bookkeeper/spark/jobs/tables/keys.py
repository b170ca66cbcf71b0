"""Gives each key an identity. Connect's and framed keys are decoded, because their bytes change with their schema.

A primary key has the same identity in every encoding that has its columns' values, plain JSON included. Where two
encodings cannot be matched, their keys are of different kinds, and the job stops instead of storing a row twice.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from .... import SchemaError
from ....streams.rows.types import leaves
from ..ingestion.json_rows import Number
from .connect_values import START, Wrappers
from .json_values import parse_json
from .logical_types import Shape
from .registry import FRAME_BYTES, Registry

IDENTITY = "identity"
"""The column by which keys are compared. Key indexes store it, so a change needs a new version of those."""
_RAW, _DECODED = b"r", b"d"
_UNDECODABLE = (ValueError, ArithmeticError, RecursionError, SchemaError)
_OBJECT = r"^\s*\{"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_AS_IN_JSON = ("int", "bigint", "boolean", "string", "date", "void")

KINDS = {
    "bytes": "text or bytes",
    "connect": "Kafka Connect's JSON",
    "registry": "values of a schema registry",
    "unknown": "framed values whose schema the job does not have",
    "json": "JSON without a schema",
    "schema": "columns with a schema",
    "typed": "columns with a schema that has times, decimals or bytes",
    "value": "single values with a schema",
}
"""The kinds of keys, by the names that the state has. The last five are those of primary keys."""
_COMPARABLE = ({"json", "schema"}, {"schema", "typed"})


def are_comparable(old: str, new: str) -> bool:
    """Return whether a primary key of the kind `new` finds its row, if that was stored under the kind `old`."""
    if "unknown" in (old, new):  # binary keys can look framed, and a stored key is decoded again with each search
        return "bytes" in (old, new) or old == "unknown"
    return old == new or {old, new} in _COMPARABLE


def conflict_among(known: Collection[str], new: Collection[str]) -> tuple[str, str] | None:
    """Return an earlier and a new kind of primary key that cannot be compared."""
    pairs = ((old, each) for each in sorted(new) if each not in known for old in (*known, *sorted(new)))
    return next((pair for pair in pairs if not are_comparable(*pair)), None)


def raw_identities(keys: pa.Array) -> pa.Array:
    """Return the identities that keys have if they are not decoded."""
    return pc.binary_join_element_wise(_RAW, keys, b"")


def is_raw(identities: pa.Array) -> pa.Array:
    return pc.starts_with(identities, _RAW)


def as_released(keys: pa.Array, identities: pa.Array) -> pa.Array:
    """Return the identities that release 0.6.0 expects in stored rows. It compares plain JSON as bytes."""
    is_plain = pc.and_not(pc.match_substring_regex(keys, _OBJECT), pc.match_substring_regex(keys, START))
    return pc.if_else(is_plain, raw_identities(keys), identities)


class Keys:
    """Computes identities. A `primary_key` of one column keeps its identity if that is renamed or becomes text."""

    def __init__(self, registry: Registry | None, *, primary_key: bool) -> None:
        self._registry, self._primary_key, self._wrappers = registry, primary_key, Wrappers(keys=True)
        self._shapes: dict[int, tuple[Shape, str]] = {}
        self.columns: set[tuple[str, ...]] = set()
        """The column names of each primary key that was decoded. They are omitted if there is only one."""
        self.kinds: set[str] = set()

    def identities(self, keys: pa.Array) -> pa.Array:
        """Return values that are equal where the keys are. Raises the errors of an unavailable registry."""
        raw, start = raw_identities(keys), _OBJECT if self._primary_key else START
        framed = self._primary_key or self._registry is not None
        coded = pc.match_substring_regex(keys, start + r"|^\x00" * framed).fill_null(False)
        if coded.true_count + keys.null_count < len(keys):
            self.kinds.add("bytes")
        if not coded.true_count:
            return raw
        return pc.replace_with_mask(raw, coded, pa.array(map(self._identity, keys.filter(coded).to_pylist()), raw.type))

    def value(self, key: bytes) -> Any:
        """Return a key decoded, even if it is plain JSON, or else as text."""
        try:
            return found[1] if (found := self._decoded(key)) else parse_json(key)
        except _UNDECODABLE:
            return key.decode(errors="replace")

    def _decoded(self, key: bytes) -> tuple[Shape | None, Any] | None:
        if (wrapper := self._wrappers.of(key)) is not None:
            if wrapper.field:
                return wrapper.decode(key)
            return (None, parse_json(wrapper.payload(key))) if self._primary_key else None
        if key[:1] != b"\0":
            return (None, parse_json(key)) if self._primary_key else None
        if self._registry is not None and len(key) > FRAME_BYTES:
            decode = self._registry.decoder(int.from_bytes(key[:FRAME_BYTES]), keys=True)
            return decode(key[FRAME_BYTES:]) if decode else (None, parse_json(key[FRAME_BYTES:]))
        return None

    def _identity(self, key: bytes) -> bytes:
        try:
            if (found := self._decoded(key)) is not None:
                return _DECODED + (self._of_primary_key(*found) if self._primary_key else self._of_key(key, *found))
        except _UNDECODABLE:
            pass
        self.kinds.add("unknown" if self._primary_key and key[0] == 0 else "bytes")
        return _RAW + key

    def _of_key(self, key: bytes, shape: Shape | None, value: Any) -> bytes:
        self.kinds.add("connect" if key[0] else "registry")
        return f"{shape.name if shape else ''} {self._text(value)}".encode()

    def _of_primary_key(self, shape: Shape | None, value: Any) -> bytes:
        if not isinstance(value, dict):
            self.kinds.add("value")
            return f" {self._text(value)}".encode()
        names = sorted(value)
        self.columns.add(tuple(names) if len(names) > 1 else ())
        self.kinds.add("json" if shape is None else self._kind_of(shape))
        return f" {self._text([value[name] for name in names])}".encode()

    def _kind_of(self, shape: Shape) -> str:
        if id(shape) not in self._shapes:
            as_in_json = not shape.converted and all(kind.name in _AS_IN_JSON for _, kind in leaves(shape.kind))
            self._shapes[id(shape)] = shape, "schema" if as_in_json else "typed"
        return self._shapes[id(shape)][1]

    def _text(self, value: Any) -> str:
        if isinstance(value, dict):
            members = (f"{name!r}:{self._text(each)}" for name, each in sorted(value.items()) if each is not None)
            return "{" + ",".join(members) + "}"
        if isinstance(value, list | tuple):
            return "[" + ",".join(map(self._text, value)) + "]"
        if self._primary_key and isinstance(value, date):  # Avro's, which Connect's JSON has as numbers
            value = _since_epoch(value)
        if type(value) in (int, float, Decimal, Number):
            text = f"{value:f}" if isinstance(value, Decimal) else str(value)
            text = text.rstrip("0").removesuffix(".") if "." in text and "e" not in text.lower() else text
            return f'"{text}"' if self._primary_key else text
        return json.dumps(value) if isinstance(value, str) else repr(value)


def _since_epoch(value: date) -> int:
    """Return the days of a date, or the microseconds of a time."""
    if isinstance(value, datetime):
        return (value.replace(tzinfo=value.tzinfo or UTC) - _EPOCH) // timedelta(microseconds=1)
    return (value - _EPOCH.date()).days
