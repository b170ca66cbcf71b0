"""Reads JSON values of one layout as Arrow arrays, with `json_scanner`. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s
from ...streams.formats.columns import Spans
from ..columns import EXACT_IN_DOUBLE
from . import json_scanner as scanner
from .layouts import Decoded, Layout, finished

_TOKENS = {
    "void": scanner.NULL, "uncovered": scanner.NULL, "boolean": scanner.BOOLEAN, "int": scanner.INTEGER,
    "bigint": scanner.INTEGER, "double": scanner.DOUBLE, "string": scanner.TEXT, "binary": scanner.BASE64,
    "scalar": scanner.SCALAR, "ignored": scanner.IGNORED, "struct": scanner.STRUCT, "array": scanner.ARRAY,
    "map": scanner.MAP,
}  # fmt: skip
_LIMITS = {"int": (1 << 31) - 1, "bigint": (1 << 63) - 1, "double": EXACT_IN_DOUBLE}


def read_json(layout: Layout, values: Spans, *, closes: bool = False) -> Decoded:
    """Decode the values that fit a layout. With `closes`, each is the last member of an object, whose brace follows."""
    root = _column("", layout)
    starts, ends = (each.astype("<i8").tobytes() for each in (values.starts, values.ends))
    scanned = np.frombuffer(scanner.scan(root, buffers.bytes_of(values.data), starts, ends, closes), np.bool_)
    if not scanned.any():
        return Decoded(scanned, pa.nulls(len(scanned)))
    converted, covered = finished(layout, _array(root, layout, len(scanned)))
    return Decoded(scanned & covered, converted, list(_field_lists(root, len(scanned))))


def _column(name: str, layout: Layout) -> scanner.Column:
    children = [_column(*each) for each in layout.members.items()]
    limit = layout.limit or _LIMITS.get(layout.stored, 0)
    return scanner.Column(name, _TOKENS[layout.stored], children, limit, layout.keeps_nulls, layout.notes_fields)


def _view(numbers: Any) -> Int64s:
    return np.frombuffer(numbers, np.int64)


def _numbers(column: scanner.Column, count: int) -> Int64s:
    """Return a column's number for each row, with 0 for null."""
    numbers = _view(column.numbers)
    if len(numbers) == count:
        return numbers
    spread = np.zeros(count, np.int64)
    spread[_view(column.rows)] = numbers
    return spread


def _offsets(column: scanner.Column, count: int) -> pa.Buffer:
    rows = _view(column.rows)
    offsets = np.zeros(len(rows) + 1, np.int32)
    offsets[1:] = _view(column.numbers)
    if len(rows) < count:
        offsets = np.repeat(offsets, np.diff(rows, prepend=-1, append=count))
    return pa.py_buffer(offsets)


def _validity(column: scanner.Column, count: int) -> pa.Buffer | None:
    if len(column.rows) == count:
        return None
    valid = np.zeros(count, np.bool_)
    valid[_view(column.rows)] = True
    return buffers.bitmap(valid)


def _array(column: scanner.Column, layout: Layout, count: int) -> pa.Array:
    if column.token in (scanner.NULL, scanner.IGNORED):
        return pa.nulls(count)
    validity = _validity(column, count)
    if column.token >= scanner.STRUCT:
        return _nested(column, layout, count, validity)
    if column.token == scanner.BOOLEAN:
        return pa.Array.from_buffers(pa.bool_(), count, [validity, buffers.bitmap(_numbers(column, count) != 0)])
    if column.token == scanner.INTEGER:
        numbers = _numbers(column, count).astype(np.int32 if layout.stored == "int" else np.int64, copy=False)
        return pa.Array.from_buffers(pa.from_numpy_dtype(numbers.dtype), count, [validity, pa.py_buffer(numbers)])
    kind = pa.binary() if column.token == scanner.BASE64 else pa.string()
    texts = pa.Array.from_buffers(
        kind, count, [validity, _offsets(column, count), pa.py_buffer(column.text.getvalue())]
    )
    return texts.cast(pa.float64()) if column.token == scanner.DOUBLE else texts


def _nested(column: scanner.Column, layout: Layout, count: int, validity: pa.Buffer | None) -> pa.Array:
    rows = count if column.token == scanner.STRUCT else column.elements
    members = zip(column.children, layout.members.values(), strict=True)
    children = [_array(child, member, rows) for child, member in members]
    fields = [pa.field(name, child.type) for name, child in zip(layout.members, children, strict=True)]
    if column.token == scanner.STRUCT:
        return pa.Array.from_buffers(pa.struct(fields), count, [validity], children=children)
    if column.token == scanner.MAP:
        kind = pa.map_(fields[0].type, fields[1].type)
        children = [pa.StructArray.from_arrays(children, fields=[kind.key_field, kind.item_field])]
    else:
        kind = pa.list_(fields[0])
    return pa.Array.from_buffers(kind, count, [validity, _offsets(column, count)], children=children)


def _field_lists(column: scanner.Column, count: int) -> Iterator[Int64s]:
    if column.notes_fields:
        yield _numbers(column, count)
    if column.token == scanner.STRUCT:
        for child in column.children:
            yield from _field_lists(child, count)
