"""Gives each key an identity. Connect's and framed keys are decoded, because their bytes change with their schema.

`key_kinds.py` says which encodings give a key the same identity. Between others, the job stops.
"""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ... import SchemaError
from ...ingest.parsing.json_rows import Number
from ...streams.formats import buffers
from .connect_values import START, Wrappers
from .json_columns import read_json
from .json_values import parse_json
from .key_columns import filled_in, has_plain_fields, json_layout, marked_fields
from .key_kinds import BYTES, FRAMED, Comparison, KeyKind
from .layouts import BAD_VALUE, ReadColumns
from .logical_types import Decoder, Shape
from .registry import FRAME_BYTES, Decoded, Registry

IDENTITY = "identity"
"""The column by which keys are compared. Key indexes store it, so a change needs a new version of those."""
SMALLEST_BULK = 64
"""About as many keys as can be decoded singly in the time that any attempt in bulk takes."""
BULK_ATTEMPTS = 3
_RAW, _DECODED = b"r", b"d"
_UNDECODABLE = (ValueError, ArithmeticError, RecursionError, SchemaError)
_OBJECT = r'(?s)^\s*\{\s*"[^"]*"\s*:.*\}\s*$'
"""Strict enough that random bytes do not match."""
_FRAME = r"^\x00"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class _Key(NamedTuple):
    encoding: str
    shape: Shape | None
    value: Any


def raw_identities(keys: pa.Array) -> pa.Array:
    """Return the identities that keys have if they are not decoded."""
    return pc.binary_join_element_wise(_RAW, keys, b"")


def is_raw(identities: pa.Array) -> pa.Array:
    return pc.starts_with(identities, _RAW)


class Keys:
    """Computes identities. A primary key of one column keeps its identity if that is renamed or becomes text."""

    def __init__(self, registry: Registry | None, comparison: Comparison) -> None:
        self._registry = registry
        self._is_exact = comparison is Comparison.EXACT
        self._is_primary = comparison is Comparison.PRIMARY
        self._wrappers = Wrappers(keys=True)
        self._seen: dict[tuple[str, int, bool], Shape | None] = {}
        """The shapes whose kind is known. Holding them keeps their ids unique."""
        self.columns: set[tuple[str, ...]] = set()
        """The column names of each primary key that was decoded."""
        self.kinds: set[KeyKind] = set()

    def identities(self, keys: pa.Array) -> pa.Array:
        """Return values that are equal where the keys are. Raises the errors of an unavailable registry."""
        raw = raw_identities(keys)
        pattern = START if self._is_exact else _OBJECT
        if self._is_primary or self._registry is not None:
            pattern += f"|{_FRAME}"
        coded = pc.match_substring_regex(keys, pattern).fill_null(False)
        others = len(keys) - keys.null_count - coded.true_count
        if others and self._is_exact:
            for encoding, start in ("json", _OBJECT), (FRAMED, _FRAME):
                if count := pc.and_not(pc.match_substring_regex(keys, start), coded).true_count:
                    self.kinds.add(KeyKind(encoding))
                    others -= count
        if others:
            self.kinds.add(KeyKind(BYTES))
        if not coded.true_count:
            return raw
        return pc.replace_with_mask(raw, coded, self._coded_identities(keys.filter(coded)))

    def _coded_identities(self, keys: pa.Array) -> pa.Array:
        """Compute the identities of keys like the first in bulk, repeat that for the rest, and finish singly."""
        found = []
        done = []
        left = np.arange(len(keys))
        for _ in range(BULK_ATTEMPTS):
            if len(left) < SMALLEST_BULK:
                break
            identities = self._like_first(keys.take(buffers.wrap(left)))
            is_known = buffers.validity(identities)
            found.append(identities.drop_null())
            done.append(left[is_known])
            left = left[~is_known]
        found.append(pa.array(map(self._identity, keys.take(buffers.wrap(left)).to_pylist()), pa.binary()))
        return pa.concat_arrays(found).take(buffers.wrap(np.argsort(np.concatenate([*done, left]), kind="stable")))

    def _like_first(self, keys: pa.Array) -> pa.Array:
        """Return the identities of the first key and of those that differ from it only in integers and plain text. The
        others are null. The identity of a key with markers for its values shows where those belong."""
        first = keys[0].as_py()
        identity = pa.array([self._identity(first)], pa.binary())
        with suppress(*BAD_VALUE, TypeError):
            key = self._decoded(first)
            if key is not None and has_plain_fields(key.value) and (reading := self._in_bulk(first, key)) is not None:
                marked = self._decoded_identity(key._replace(value=marked_fields(key.value)))
                if marked is not None:
                    identities = filled_in(marked, key.value, keys, *reading, quotes_numbers=self._is_primary)
                    if identities[:1].equals(identity):
                        return identities
        return pa.concat_arrays([identity, pa.nulls(len(keys) - 1, pa.binary())])

    def _in_bulk(self, data: bytes, key: _Key) -> tuple[bytes, ReadColumns] | None:
        """Return the prefix of keys like this one, and what decodes the rest of many such."""
        if (wrapper := self._wrappers.of(data)) is not None:
            layout = json_layout(key.value) if wrapper.field is None else wrapper.field.layout
            return wrapper.prefix, partial(read_json, layout, closes=True)
        if key.shape is None:
            frame = data[:FRAME_BYTES] if data[0] == 0 else b""
            return None if "schema" in key.value else (frame, partial(read_json, json_layout(key.value)))
        decoder = self._decoder(data)
        found = None if decoder is None else decoder.in_bulk(data[FRAME_BYTES:])
        return None if found is None else (data[:FRAME_BYTES] + found[0], found[1])

    def _decoder(self, key: bytes) -> Decoder | None:
        assert self._registry is not None
        use = Decoded.SPARSE_KEY if self._is_exact else Decoded.KEY
        return self._registry.decoder(int.from_bytes(key[:FRAME_BYTES]), use)

    def value(self, key: bytes) -> Any:
        """Return a key decoded, or else as text."""
        try:
            if (found := self._decoded(key)) is not None:
                return found.value
        except _UNDECODABLE:
            pass
        return key.decode(errors="replace")

    def _decoded(self, key: bytes) -> _Key | None:
        if (wrapper := self._wrappers.of(key)) is not None:
            if wrapper.field:
                return _Key("connect", *wrapper.decode(key))
            return _Key("null schema", None, parse_json(wrapper.payload(key)))
        if key[:1] != b"\0":
            return _Key("json", None, parse_json(key))
        if self._registry is None or len(key) <= FRAME_BYTES:
            return None
        if (decode := self._decoder(key)) is None:
            return _Key("json schema", None, parse_json(key[FRAME_BYTES:]))
        shape, value = decode(key[FRAME_BYTES:])
        assert shape is not None
        return _Key(shape.encoding, shape, value)

    def _identity(self, key: bytes) -> bytes:
        try:
            if (found := self._decoded(key)) is not None:
                identity = self._decoded_identity(found) or _RAW + key
                self._add_kind(found)
                return identity
        except _UNDECODABLE:
            pass
        self.kinds.add(KeyKind(FRAMED if key[0] == 0 else BYTES))
        return _RAW + key

    def _decoded_identity(self, key: _Key) -> bytes | None:
        value = key.value
        if self._is_exact and key.encoding in ("json", "null schema"):
            return None
        if self._is_primary and isinstance(value, dict):
            names = tuple(sorted(value))
            self.columns.add(names)
            value = [value[name] for name in names]
        schema = key.shape.name if self._is_exact and key.shape else ""
        return _DECODED + f"{schema} {self._text(value)}".encode()

    def _add_kind(self, key: _Key) -> None:
        shape = key.shape
        is_single = not isinstance(key.value, dict)
        if (key.encoding, id(shape), is_single) in self._seen:
            return
        self._seen[key.encoding, id(shape), is_single] = shape
        if shape is None:
            self.kinds.add(KeyKind(key.encoding, is_single=is_single))
        elif self._is_primary or is_single:
            self.kinds.add(KeyKind(key.encoding, shape.form, is_single))
        else:
            columns = tuple(sorted(name for name, _ in shape.kind.fields))
            self.kinds.add(KeyKind(key.encoding, shape.form, is_single, shape.name, columns))

    def _text(self, value: Any) -> str:
        if isinstance(value, dict):
            members = (f"{name!r}:{self._text(each)}" for name, each in sorted(value.items()) if each is not None)
            return "{" + ",".join(members) + "}"
        if isinstance(value, list | tuple):
            return "[" + ",".join(map(self._text, value)) + "]"
        if not self._is_exact and isinstance(value, date | bytes):
            value = _as_in_json(value)
        if type(value) in (int, float, Decimal, Number):
            text = f"{value:f}" if isinstance(value, Decimal) else str(value)
            text = text.rstrip("0").removesuffix(".") if "." in text and "e" not in text.lower() else text
            return f'"{text}"' if self._is_primary else text
        return json.dumps(value) if isinstance(value, str) else repr(value)


def _as_in_json(value: date | bytes) -> int | str:
    """Return bytes as Base64, a date as days and a time as microseconds, as the decoder of Connect's JSON does."""
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, datetime):
        return (value.replace(tzinfo=value.tzinfo or UTC) - _EPOCH) // timedelta(microseconds=1)
    return (value - _EPOCH.date()).days
