"""Encodes an Arrow column of record payloads as ledger entries, without a Python object per record (spec streams §5.2).

Each payload is prefixed with its record header: by NumPy if all payloads have the same size, and otherwise by Arrow.
Either way each byte is copied once.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...streams.formats import buffers
from ...streams.formats.buffers import lengths_of
from ...streams.formats.columns import FIELDS
from ...streams.formats.records import HEADER_SIZE, LARGEST_PAYLOAD
from ...streams.publishing.drafts import UNSTAMPED

MIN_BULK_BYTES = 64 << 10
"""The minimum size of a column that is encoded in bulk. Smaller ones are buffered record by record."""

_STEP = 1 << 16
"""The increment of a record header's first field, which holds its position in the segment, from record to record."""


def can_encode_in_bulk(values: pa.BinaryArray) -> bool:
    """Return whether the payloads total enough bytes for bulk encoding to pay off, and each fits in a record."""
    lengths = lengths_of(values)
    return bool(lengths.sum() >= MIN_BULK_BYTES and lengths.max() <= LARGEST_PAYLOAD)


def bodies(values: pa.BinaryArray, first_position: int, wanted: int) -> Iterator[tuple[memoryview, int]]:
    """Pack payloads into ledger entry bodies of about `wanted` bytes, and yield each body with its record count.

    No payload may be null or too large. Records are numbered from `first_position`; transaction ids are left unset.
    """
    ends = np.cumsum(lengths_of(values) + HEADER_SIZE)
    start, before = 0, 0
    while start < len(ends):
        # Split the rest evenly, to avoid a small last entry. A large record gets its own.
        parts = max(1, round((int(ends[-1]) - before) / wanted))
        goal = before + (int(ends[-1]) - before) / parts
        stop = max(start + 1, int(np.searchsorted(ends, goal, side="right")))
        yield _body(values[start:stop], first_position + start), stop - start
        start, before = stop, int(ends[stop - 1])


def _body(values: pa.BinaryArray, first_position: int) -> memoryview:
    count, lengths = len(values), lengths_of(values)
    heads = np.empty(count, FIELDS)
    heads["meta"] = np.arange(first_position, first_position + count) * _STEP
    heads["txid"] = UNSTAMPED
    heads["length"] = lengths
    length = int(lengths[0])
    if (lengths == length).all():
        rows = np.empty((count, HEADER_SIZE + length), np.uint8)
        rows[:, :HEADER_SIZE] = heads.view(np.uint8).reshape(count, HEADER_SIZE)
        rows[:, HEADER_SIZE:] = _data(values).reshape(count, length)
        return rows.ravel().data
    return _data(buffers.join([buffers.equal_parts(heads.view(np.uint8), count), values], count)).data


def _data(values: pa.BinaryArray) -> npt.NDArray[np.uint8]:
    """Return the concatenated payloads without copying them."""
    offsets = buffers.bounds_of(values)
    return buffers.data_of(values)[offsets[0] : offsets[-1]]
