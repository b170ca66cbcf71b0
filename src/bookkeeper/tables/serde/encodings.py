"""Decodes the values of a batch of records into columns, an encoding at a time. No I/O.

An encoding, such as one schema of the registry, is recognised by the first bytes of its values. The rules of `decoding`
add each that they have met in a single value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...ingest.parsing.json_rows import Number
from ...streams.formats import buffers
from ...streams.formats.buffers import Mask
from ...streams.formats.columns import Spans
from .connect_values import START, Wrapper
from .debezium import PLACE_FIELDS, ROW_FIELDS, TABLE_FIELDS
from .groups import Values
from .json_columns import read_json
from .json_values import JsonReader
from .layouts import BAD_VALUE, UNCOVERED, Decoded, Layout, ReadColumns
from .logical_types import Decoder, Shape

MAX_ENCODINGS = 64
MAX_ENVELOPE_FIELDS = 200
MAX_ENVELOPE_DEPTH = 8


class _Encoding(NamedTuple):
    read: ReadColumns
    from_connect: bool = False


class Encodings:
    """The encodings that a task has met, by the prefix of their values."""

    def __init__(self, json: JsonReader, *, debezium: bool) -> None:
        self._json = json
        self._debezium = debezium
        self._known: dict[bytes, _Encoding] = {}
        self._decoders: set[tuple[bytes, int]] = set()
        self._envelope = Layout("struct")
        """The fields of change events without a schema, except for their rows."""
        self._envelope_fields = 0
        self.version = 0
        """Grows whenever more values may be covered."""

    def add_json(self, prefix: bytes, *, is_wrapped: bool = False) -> None:
        self._add(prefix, lambda: _Encoding(partial(self._read_json, closes=is_wrapped)))

    def add_connect(self, wrapper: Wrapper) -> None:
        def encoding() -> _Encoding:
            assert wrapper.field is not None
            return _Encoding(partial(read_json, self._noting(wrapper.field.layout), closes=True), from_connect=True)

        self._add(wrapper.prefix, encoding)

    def add_registered(self, frame: bytes, decoder: Decoder, body: bytes, shape: Shape | None) -> None:
        if (frame, id(shape)) not in self._decoders and (found := decoder.in_bulk(body)) is not None:
            self._add(frame + found[0], lambda: _Encoding(found[1], shape is not None and shape.from_connect))
        self._decoders.add((frame, id(shape)))

    def _add(self, prefix: bytes, encoding: Callable[[], _Encoding]) -> None:
        if prefix not in self._known:
            if len(self._known) == MAX_ENCODINGS:
                del self._known[next(iter(self._known))]
            self._known[prefix] = encoding()
            self.version += 1

    def add_envelope(self, event: dict[str, Any]) -> None:
        """Learn the fields of a valid change event without a schema."""
        own = {name: each for name, each in event.items() if name not in (*ROW_FIELDS, "schema")}
        self._envelope = self._learned(self._envelope, own, ())

    def _learned(self, known: Layout, value: Any, path: tuple[str, ...]) -> Layout:
        """Return a layout, extended to cover a value. A field keeps the type of its first value that is not null."""
        if value is None or len(path) > MAX_ENVELOPE_DEPTH:
            return known
        if known.stored == "void":
            known = _first_layout(value, path)
            self.version += 1
        if (known.stored, type(value)) not in (("struct", dict), ("array", list)):
            return known
        members = dict(known.members)
        for name, each in value.items() if type(value) is dict else (("element", each) for each in value):
            if name not in members:
                if self._envelope_fields == MAX_ENVELOPE_FIELDS or not name.isascii():
                    continue
                members[name] = Layout("void")
                self._envelope_fields += 1
                self.version += 1
            members[name] = self._learned(members[name], each, (*path, name))
        return known._replace(members=members)

    def _noting(self, layout: Layout) -> Layout:
        """Make a layout note the fields of the objects in which the rules tell an absent field from null."""
        if not self._debezium:
            return layout._replace(notes_fields=layout.stored == "struct")
        noted = {name: layout.members[name] for name in (*ROW_FIELDS, "source") if name in layout.members}
        noting = {name: each._replace(notes_fields=each.stored == "struct") for name, each in noted.items()}
        return layout._replace(members={**layout.members, **noting})

    def _read_json(self, values: Spans, *, closes: bool = False) -> Decoded:
        layout = self._json.layout()
        if self._debezium:
            members = {**dict.fromkeys(ROW_FIELDS, layout), **self._envelope.members}
            layout = self._noting(self._envelope._replace(members=members))
        return read_json(layout, values, closes=closes)

    def decode(self, values: pa.Array, wanted: Mask, *, only_tombstones: bool) -> Iterator[Values]:
        """Decode the wanted values, an encoding at a time."""
        tombstones = np.flatnonzero(wanted & ~buffers.validity(values))
        if len(tombstones):
            nulls = Decoded(np.ones(len(tombstones), np.bool_), pa.nulls(len(tombstones)))
            yield Values(tombstones, nulls, debezium=False, from_connect=False)
        left = wanted & buffers.validity(values)
        if only_tombstones or not left.any():
            return
        bounds = buffers.bounds_of(values)
        data = np.frombuffer(buffers.data_of(values)[bounds[0] : bounds[-1]].tobytes(), np.uint8)
        bounds -= bounds[0]
        for prefix, encoding in [*self._known.items(), (b"", _Encoding(self._read_json))]:
            selected = left & (buffers.truth(pc.starts_with(values, prefix)) if prefix else self._is_plain(values))
            left &= ~selected
            if not len(numbers := np.flatnonzero(selected)):
                continue
            try:
                decoded = encoding.read(Spans(data, bounds[numbers] + len(prefix), bounds[numbers + 1]))
                found = Values(numbers, decoded, debezium=self._debezium, from_connect=encoding.from_connect)
            except BAD_VALUE:
                continue
            yield found

    def _is_plain(self, values: pa.Array) -> Mask:
        """Select the values that the rules would not take for Connect's, if they fit the layout of plain JSON."""
        if self._debezium or "schema" not in dict(self._json.seen.row.fields):
            return np.ones(len(values), np.bool_)
        return ~buffers.truth(pc.match_substring_regex(values, START))


def _first_layout(value: Any, path: tuple[str, ...]) -> Layout:
    """Return the layout for a field of a change event, of which only a few matter."""
    if type(value) is dict:
        return Layout("struct")
    if type(value) is list:
        return Layout("array", {"element": Layout("void")})
    is_read = path == ("op",) or (path[:-1] == ("source",) and path[-1] in (*TABLE_FIELDS, *PLACE_FIELDS))
    if not is_read:
        return Layout("ignored")
    return Layout("bigint") if type(value) is Number else Layout("string") if type(value) is str else UNCOVERED
