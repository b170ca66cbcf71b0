"""Encodes and decodes Avro rows a whole column at a time, which avoids creating a Python object per value.

The encoding is identical to fastavro's. The decoder advances through all rows together, field by field. It raises an
error for unusual or malformed data, and the caller then falls back to fastavro.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import pyarrow as pa

from ..formats import buffers
from ..formats.buffers import Bytes, Int64s
from .types import DataType

ARROW: dict[str, pa.DataType] = {
    "void": pa.null(),
    "boolean": pa.bool_(),
    "tinyint": pa.int8(),
    "smallint": pa.int16(),
    "int": pa.int32(),
    "bigint": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "string": pa.string(),
    "binary": pa.binary(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us", tz="UTC"),
    "timestamp_ntz": pa.timestamp("us"),
    "interval day to second": pa.duration("us"),
}
PRESENT = 2
"""The union index of a value that is not null, as a zigzag varint."""
_VARIABLE_WIDTH = ("string", "binary", "tinyint", "smallint", "int", "bigint", "date", "timestamp", "timestamp_ntz")
BYTES_PER_STEP = 200
"""fastavro decodes about this much in the time of one vectorised step, so it gets few rows and very long arrays."""

Parts = list[pa.Array | bytes]
Read = Callable[[Int64s], tuple[pa.Array, Int64s]]
"""Decodes one value at each byte offset, and also returns the offsets at which they end."""


def arrow_type(kind: DataType) -> pa.DataType:
    fields = [pa.field(name, arrow_type(child)) for name, child in kind.fields]
    match kind.name:
        case "struct":
            return pa.struct(fields)
        case "array":
            return pa.list_(fields[0])
        case "map":
            return pa.map_(fields[0].type, fields[1].type)
        case "decimal":
            return pa.decimal128(kind.precision, kind.scale)
    return ARROW[kind.name]


def structs(kind: DataType, children: list[pa.Array], count: int) -> pa.Array:
    return pa.Array.from_buffers(arrow_type(kind), count, [None], children=children)


def collections(kind: DataType, children: list[pa.Array], counts: Int64s) -> pa.Array:
    """Build an Arrow list or map column, as `kind` specifies, from flattened elements and each row's element count."""
    make = pa.MapArray if kind.name == "map" else pa.ListArray
    return make.from_arrays(buffers.wrap(buffers.offsets_of(counts)), *children, type=arrow_type(kind))


def decimals(kind: DataType, stored: Bytes) -> pa.Array:
    """Decode consecutive big-endian unscaled integers into an Arrow decimal array."""
    words = stored.view(">i8").reshape(-1, kind.width // 8)
    values = np.empty((len(words), 2), np.int64)
    values[:, 0] = words[:, -1]
    values[:, 1] = words[:, 0] if kind.width == 16 else words[:, 0] >> 63
    return buffers.wrap(values, arrow_type(kind))


def exact_cast(array: pa.Array, kind: DataType) -> pa.Array:
    """Cast an Arrow array of scalars to a column type. Raises `ValueError` where a value would change."""
    target = arrow_type(kind)
    if array.type == target:
        return array
    converted = array.cast(target)
    unchecked = array.type == pa.string() or (array.type, target) == (pa.float64(), pa.float32())
    unchecked |= pa.types.is_decimal(array.type) and pa.types.is_decimal(target)  # rescaling wraps at 128 bits
    if unchecked and not converted.cast(array.type).equals(array):
        raise ValueError(f"a value does not fit {kind}")
    return converted


def write(kind: DataType, array: pa.Array) -> Parts:
    """Avro-encode a column without nulls. Joining the returned parts row by row gives each value's bytes."""
    if not len(array):
        return []
    match kind.name:
        case "struct":
            return [part for n, child in enumerate(kind.children) for part in write_nullable(child, array.field(n))]
        case "array" | "map":
            return _write_collections(kind, array)
    array = array.cast(arrow_type(kind))
    match kind.name:
        case "string" | "binary":
            array = array.cast(pa.binary())
            return [_write_longs(np.diff(buffers.bounds_of(array))), array]
        case "boolean":
            fixed = buffers.unwrap(array.cast(pa.uint8()), np.uint8)
        case "float" | "double":
            fixed = buffers.unwrap(array, f"V{array.type.byte_width}")
        case "decimal":
            words = buffers.unwrap(array, "V16").view(np.int64).reshape(-1, 2)
            fixed = words[:, kind.width // 8 - 1 :: -1].astype(">i8").ravel()
        case _:
            return [_write_longs(buffers.unwrap(array, f"i{array.type.byte_width}").astype(np.int64))]
    return [buffers.equal_parts(fixed.view(np.uint8), len(array))]


def _write_longs(values: Int64s) -> pa.Array:
    return buffers.write_varints((values << 1 ^ values >> 63).view(np.uint64))


def write_nullable(kind: DataType, array: pa.Array) -> Parts:
    if not array.null_count:
        return [bytes([PRESENT]), *write(kind, array)]
    if array.null_count == len(array):
        return [b"\0"]
    valid, values = buffers.validity(array), array.drop_null()
    tags = buffers.equal_parts(valid.view(np.uint8) * np.uint8(PRESENT), len(array))
    return [tags, buffers.spread(buffers.join(write(kind, values), len(values)), valid)]


def _write_collections(kind: DataType, array: pa.Array) -> Parts:
    """Encode arrays or maps as one Avro block with all elements, if any, followed by the empty block."""
    bounds = buffers.bounds_of(array)
    counts, items = np.diff(bounds), array.values[int(bounds[0]) : int(bounds[-1])]
    if kind.name == "map":
        parts = write(kind.children[0], items.field(0)) + write_nullable(kind.children[1], items.field(1))
    else:
        parts = write_nullable(kind.children[0], items)
    blocks = buffers.joined_runs(buffers.join(parts, len(items)), counts)
    return [buffers.spread(_write_longs(counts[counts > 0]), counts > 0), blocks, b"\0"]


class TooManyStepsError(ValueError):
    """The values may be valid, but fastavro would decode them sooner."""


class Reader:
    """Decodes the Avro values at given byte offsets into Arrow arrays. Raises `ValueError`, `IndexError`."""

    def __init__(self, data: Bytes, steps: int) -> None:
        """Prepare to decode the Avro rows in `data`. Decoding gives up after `steps` field reads."""
        self.data = data
        self._steps = steps

    def read(self, kind: DataType, wanted: DataType, at: Int64s) -> tuple[pa.Array, Int64s]:
        """Decode one Avro value of type `kind` at each byte offset in `at`. Return the values as an Arrow array of type
        `wanted`, and the offsets at which they end."""
        self.count_step()
        if kind.name == "void":
            raise ValueError("not suited to vectorised decoding")
        if wanted.name == "void":
            return pa.nulls(len(at)), self.read(kind, kind, at)[1]
        if kind.name in ("array", "map"):
            readers = [self.read, self._nullable][-len(kind.fields) :]
            return self.collections(list(map(partial, readers, kind.children, wanted.children)), wanted, at)
        if kind.name != "struct":
            values, at = self.scalars(kind, at)
            return exact_cast(values, wanted), at
        fields, found = dict(wanted.fields), {}
        for name, child in kind.fields:
            found[name], at = self._nullable(child, fields.get(name, child), at)
        children = [found[name] if name in found else pa.nulls(len(at), arrow_type(fields[name])) for name in fields]
        return structs(wanted, children, len(at)), at

    def count_step(self) -> None:
        self._steps -= 1
        if self._steps < 0:
            raise TooManyStepsError

    def pick(self, row: DataType, wanted: DataType, at: Int64s) -> tuple[pa.Array, Int64s]:
        """Decode the `wanted` columns of Avro rows. Return an Arrow array and the offsets where reading ended."""
        names = dict(wanted.fields)
        used = [index for index, (name, _) in enumerate(row.fields) if name in names] or [0]
        for _, kind in row.fields[: used[0]]:
            at = self._skip(kind, at)
        return self.read(DataType("struct", row.fields[used[0] : used[-1] + 1]), wanted, at)

    def _skip(self, kind: DataType, at: Int64s) -> Int64s:
        """Skip an unneeded nullable field in every row, and return the byte offset at which each row continues."""
        if kind.name not in _VARIABLE_WIDTH or (self.data.take(at) != PRESENT).any():
            return self._nullable(kind, kind, at)[1]
        if kind.name in ("string", "binary"):
            lengths, at = self._longs(at + 1)
            return at + lengths
        at = at + 1
        for _ in range(10):
            if not (more := self.data.take(at) > 127).any():
                return at + 1
            at += more
        raise ValueError("a varint is too long")

    def _nullable(self, kind: DataType, wanted: DataType, at: Int64s) -> tuple[pa.Array, Int64s]:
        return self.union(partial(self.read, kind, wanted), wanted, at, (False, True))

    def union(self, read: Read, kind: DataType, at: Int64s, branches: Sequence[bool]) -> tuple[pa.Array, Int64s]:
        """Decode unions of null and at most one type. `branches` says for each branch whether it has that type."""
        tags = self.data[at]
        at = at + 1
        valid = tags == 2 * branches.index(True) if True in branches else np.zeros(len(at), np.bool_)
        if valid.all():
            return read(at)
        if False not in branches or (tags[~valid] != 2 * branches.index(False)).any():
            raise ValueError("unknown union index")
        if not valid.any():
            return pa.nulls(len(at), arrow_type(kind)), at
        values, at[valid] = read(at[valid])
        return buffers.spread(values, valid), at

    def _longs(self, at: Int64s) -> tuple[Int64s, Int64s]:
        values, at = buffers.read_varints(self.data, at)
        return (values >> np.uint64(1)).view(np.int64) ^ -(values.view(np.int64) & 1), at

    def scalars(self, kind: DataType, at: Int64s) -> tuple[pa.Array, Int64s]:
        data, arrow = self.data, arrow_type(kind)
        match kind.name:
            case "boolean":
                return pa.Array.from_buffers(arrow, len(at), [None, buffers.bitmap(data[at] != 0)]), at + 1
            case "float" | "double":
                return buffers.wrap(buffers.gather(data, at, f"<f{arrow.byte_width}")), at + arrow.byte_width
            case "decimal":
                return decimals(kind, buffers.gather(data, at, f"V{kind.width}").view(np.uint8)), at + kind.width
        numbers, at = self._longs(at)
        if kind.name in ("string", "binary"):
            return buffers.slices(data, at, at + numbers).cast(arrow), at + numbers
        narrow = numbers.astype(f"i{arrow.byte_width}", copy=False)
        if narrow is not numbers and (narrow != numbers).any():
            raise ValueError("an integer is out of range")
        return buffers.wrap(narrow, arrow), at

    def collections(self, readers: Sequence[Read], wanted: DataType, at: Int64s) -> tuple[pa.Array, Int64s]:
        """Decode arrays or maps: read every row's first element, then the second, and so on; then sort them by row."""
        counts, at = self._longs(at)
        if counts.min() < 0 or counts.max() > self._steps:  # a sized or long block
            raise TooManyStepsError
        chunks = [[pa.nulls(0, arrow_type(child))] for child in wanted.children]
        rows = filled = np.flatnonzero(counts)
        owners = [rows[:0]]
        for index in range(counts.max()):
            rows = rows[counts[rows] > index]
            owners.append(rows)
            for read, found in zip(readers, chunks, strict=True):
                values, at[rows] = read(at[rows])
                found.append(values)
        if self.data[at[filled]].any():
            raise ValueError("several blocks")
        at[filled] += 1
        order = buffers.wrap(np.argsort(np.concatenate(owners), kind="stable"))
        return collections(wanted, [pa.concat_arrays(found).take(order) for found in chunks], counts), at
