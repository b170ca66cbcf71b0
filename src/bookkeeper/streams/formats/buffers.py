"""Vectorised operations on byte buffers, shared by the columnar codecs. Needs numpy and pyarrow.

Arrays are built from buffers because `pyarrow.array` imports pandas on first use.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

Bytes = npt.NDArray[np.uint8]
Int64s = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


def bitmap(mask: Mask) -> pa.Buffer:
    return pa.py_buffer(np.packbits(mask, bitorder="little"))


def wrap(values: npt.NDArray[Any], kind: pa.DataType | None = None, valid: Mask | None = None) -> pa.Array:
    """View fixed-width values as an Arrow array."""
    buffers = [None if valid is None or valid.all() else bitmap(valid), pa.py_buffer(np.ascontiguousarray(values))]
    return pa.Array.from_buffers(pa.from_numpy_dtype(values.dtype) if kind is None else kind, len(values), buffers)


def unwrap(array: pa.Array, dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    """Return a fixed-width Arrow array as a NumPy array without copying. Null elements have arbitrary values."""
    return np.frombuffer(array.buffers()[1] or b"", dtype, array.offset + len(array))[array.offset :]


def validity(array: pa.Array) -> Mask:
    if array.null_count in (0, len(array)):
        return np.full(len(array), not array.null_count)
    bits = np.unpackbits(np.frombuffer(array.buffers()[0], np.uint8), bitorder="little")
    return bits[array.offset : array.offset + len(array)].view(np.bool_)


def truth(booleans: pa.Array) -> Mask:
    """Return an Arrow array of booleans as a mask, with false for null."""
    is_true: Mask = unwrap(booleans.cast(pa.uint8()), np.bool_) & validity(booleans)
    return is_true


def spread(values: pa.Array, valid: Mask) -> pa.Array:
    """Return an array as long as `valid`, with the values in order where it is true and nulls elsewhere."""
    if len(values) == len(valid):
        return values
    return values.take(wrap(np.maximum(np.cumsum(valid) - 1, 0), valid=valid))


def with_nulls(values: pa.Array, valid: Mask) -> pa.Array:
    """Make the elements of a new, flat array null where `valid` is false."""
    if valid.all():
        return values
    assert not values.offset
    assert not values.null_count
    return pa.Array.from_buffers(values.type, len(values), [bitmap(valid), *values.buffers()[1:]])


def offsets_of(lengths: npt.NDArray[Any]) -> npt.NDArray[np.int32]:
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, out=offsets[1:])
    assert offsets[-1] < 1 << 31
    return offsets.astype(np.int32)


def binary(data: Bytes | bytes, offsets: npt.NDArray[np.int32]) -> pa.Array:
    return pa.Array.from_buffers(pa.binary(), len(offsets) - 1, [None, pa.py_buffer(offsets), pa.py_buffer(data)])


def equal_parts(data: Bytes | bytes, count: int) -> pa.Array:
    """Split a buffer into `count` binary values."""
    return binary(data, np.arange(count + 1, dtype=np.int32) * np.int32(len(data) // max(count, 1)))


def bounds_of(array: pa.Array) -> Int64s:
    """Return the offsets that delimit the elements of an Arrow binary, string, list or map array."""
    if not len(array):
        return np.zeros(1, np.int64)
    return np.frombuffer(array.buffers()[1], np.int32, len(array) + 1, 4 * array.offset).astype(np.int64)


def lengths_of(array: pa.Array) -> Int64s:
    """Return the length of each element of an Arrow binary, string, list or map array, with 0 for null."""
    lengths = np.diff(bounds_of(array))
    return lengths * validity(array) if array.null_count else lengths


def bytes_of(data: Bytes) -> bytes:
    """Return a buffer as `bytes`, for compiled code. This copies it unless it is a view of all of such an object."""
    base: object = data.base
    return base if isinstance(base, bytes) and len(base) == len(data) else data.tobytes()


def data_of(array: pa.Array) -> Bytes:
    """Return the buffer that the offsets of a binary array refer to."""
    return np.frombuffer(array.buffers()[2] or b"", np.uint8)


def slices(data: Bytes, starts: Int64s, ends: Int64s) -> pa.Array:
    """Return each `data[start:end]` in an Arrow array. Raises `ValueError` for unordered or out-of-bounds ranges."""
    bounds = np.zeros(2 * len(starts) + 1, np.int64)
    bounds[1::2], bounds[2::2] = starts, ends
    if bounds[-1] > len(data) or (bounds[1:] < bounds[:-1]).any():
        raise ValueError("a length is out of range")
    lengths = ends - starts
    if len(lengths) and lengths[0] and (lengths == lengths[0]).all():
        return equal_parts(gather(data, starts, f"V{lengths[0]}").view(np.uint8), len(starts))
    return binary(data, bounds.astype(np.int32)).take(wrap(np.arange(1, len(bounds), 2)))


def joined_runs(values: pa.Array, counts: Int64s) -> pa.Array:
    """Concatenate consecutive binary values, `counts[n]` of them for element `n` of the result, without copying."""
    return binary(data_of(values), bounds_of(values)[offsets_of(counts)].astype(np.int32))


def gather(data: Bytes, starts: Int64s, dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    """Read a fixed-width value at each offset. Raises `IndexError`."""
    size = np.dtype(dtype).itemsize
    windows: npt.NDArray[Any] = np.ndarray(max(len(data) - size + 1, 0), f"V{size}", data.data, strides=(1,))
    return windows[starts].view(dtype)


def read_varints(data: Bytes, starts: Int64s) -> tuple[npt.NDArray[np.uint64], Int64s]:
    """Return the varint at each offset, and the offset after it. Raises `IndexError`, `ValueError`."""
    byte, ends = data[starts], starts + 1
    values = (byte & 127).astype(np.uint64)
    for shift in range(7, 71, 7):
        more = byte > 127
        if not more.any():
            return values, ends
        ends += more
        byte = data[ends - 1] * more
        values |= (byte & 127).astype(np.uint64) << np.uint64(shift)
    raise ValueError("a varint is too long")


def write_varints(values: npt.NDArray[np.uint64]) -> pa.Array:
    width = max(1, (int(values.max(initial=0)).bit_length() + 6) // 7)
    matrix = np.empty((len(values), width), np.uint8)
    lengths = np.ones(len(values), np.int64)
    for index in range(width):
        more = values > 127
        matrix[:, index] = values.astype(np.uint8) | more.view(np.uint8) * np.uint8(128)
        lengths += more
        values = values >> np.uint64(7)
    if (lengths == width).all():
        return equal_parts(matrix.ravel(), len(lengths))
    starts = np.arange(len(lengths)) * width
    return slices(matrix.ravel(), starts, starts + lengths)


def scalar(value: bytes) -> pa.Scalar:
    return equal_parts(value, 1)[0]


def join(parts: Sequence[pa.Array | bytes], count: int) -> pa.Array:
    """Concatenate binary arrays of `count` rows, row by row. A null counts as empty; plain bytes go into every row."""
    import pyarrow.compute as pc

    if all(isinstance(part, bytes) for part in parts):
        return equal_parts(b"".join(parts) * count, count)
    columns = [scalar(part) if isinstance(part, bytes) else part for part in parts]
    return pc.binary_join_element_wise(*columns, scalar(b""), null_handling="replace")
