"""Records of a draft's entries, made of a column of payloads without a Python object for each (spec streams §5.2).

Payloads of one size become the rows of a matrix, behind a column of headers; others are joined to their headers by
Arrow. Either way each byte is copied once.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s
from ...streams.formats.columns import FIELDS
from ...streams.formats.records import HEADER_SIZE, LARGEST_PAYLOAD
from ...streams.publishing.drafts import UNSTAMPED

WORTH = 64 << 10
"""Bytes of payloads from which on an entry of their own is made of them; fewer wait for others."""

_STEP = 1 << 16
"""From one position to the next, in the first field of a header."""


def lengths_of(values: pa.BinaryArray) -> Int64s:
    """Of each payload."""
    return np.diff(buffers.bounds_of(values))


def are_worth_it(values: pa.BinaryArray) -> bool:
    """Whether they fill entries of their own, and each fits one."""
    lengths = lengths_of(values)
    return bool(lengths.sum() >= WORTH and lengths.max() <= LARGEST_PAYLOAD)


def bodies(values: pa.BinaryArray, first_position: int, wanted: int) -> Iterator[tuple[memoryview, int]]:
    """The records of entries of about `wanted` bytes each, and how many they are; none is null, each fits an entry.

    Positions count from `first_position`; there are no transaction ids yet.
    """
    ends = np.cumsum(lengths_of(values) + HEADER_SIZE)
    start, before = 0, 0
    while start < len(ends):
        # Equal parts of what is left, so that no small one remains; a large record takes an entry for itself.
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
    """The payloads, one behind the other."""
    offsets = buffers.bounds_of(values)
    return buffers.data_of(values)[offsets[0] : offsets[-1]]
