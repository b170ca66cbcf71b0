"""Passes data from the tasks of one stage to those of the next, so that the driver only learns where it is.

A task writes one staged file with a numbered slot for each reader. Little data stays in the task's result instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from pyroaring import BitMap64

from .files import Storage
from .layout import staged_path

INLINE_BYTES = 64 << 10
"""The data that costs less in a task's result than in a file."""
REQUESTS = 16
"""How many pieces a task reads from an object store at a time."""


class Piece(NamedTuple):
    """Some bytes of a staged file."""

    path: str
    start: int
    size: int


class Exchange(NamedTuple):
    """The slots that one task has written."""

    place: str | bytes
    """The path of their file, or the data itself."""
    offsets: np.ndarray
    """Where each slot starts, and where the last one ends."""

    @classmethod
    def write(cls, storage: Storage, version: int, slots: Mapping[int, bytes], count: int) -> Exchange:
        sizes = np.zeros(count + 1, np.int64)
        sizes[[slot + 1 for slot in slots]] = list(map(len, slots.values()))
        if sizes.sum() <= INLINE_BYTES:
            return cls(b"".join(slots[slot] for slot in sorted(slots)), sizes.cumsum())
        with storage.create(path := staged_path(version), durable=False) as sink:
            for slot in sorted(slots):
                sink.write(slots[slot])
        return cls(path, sizes.cumsum())

    @property
    def size(self) -> int:
        return int(self.offsets[-1])


def pieces(exchanges: Iterable[Exchange], first: int, stop: int | None = None) -> list[Piece | bytes]:
    """Return what each exchange has in one slot, or in those up to `stop`."""
    found: list[Piece | bytes] = []
    for place, offsets in exchanges:
        start, end = offsets.item(first), offsets.item(first + 1 if stop is None else stop)
        if end > start:
            found.append(place[start:end] if isinstance(place, bytes) else Piece(place, start, end - start))
    return found


def read_pieces(storage: Storage, wanted: Sequence[Piece | bytes]) -> list[bytes]:
    def read(piece: Piece | bytes) -> bytes:
        if isinstance(piece, bytes):
            return piece
        with storage.open(piece.path) as source:
            data = bytes(source.read_at(piece.size, piece.start))
        if len(data) != piece.size:
            raise OSError(f"the staged file {piece.path} is incomplete")
        return data

    if sum(isinstance(each, Piece) for each in wanted) < 2 or storage.is_local:
        return list(map(read, wanted))
    with ThreadPoolExecutor(REQUESTS) as pool:
        return list(pool.map(read, wanted))


def shards_of(hashes: np.ndarray, count: int) -> np.ndarray:
    """Return the shard of each hash. A shard is a range of hashes."""
    return np.asarray((hashes >> np.uint64(32)) * np.uint64(count) >> np.uint64(32), np.int64)


def by_shard(rows: pa.Table, hashes: np.ndarray, count: int) -> dict[int, bytes]:
    """Serialize rows, each in the slot of its hash's shard."""
    if count > 1:
        shards = shards_of(hashes, count)
        order = np.argsort(shards.astype(np.uint16), kind="stable")
        rows, cuts = rows.take(order), np.searchsorted(shards[order], np.arange(count + 1)).tolist()
    else:
        cuts = [0, len(rows)]
    rows = rows.combine_chunks()
    parts = ((slot, rows.slice(cuts[slot], cuts[slot + 1] - cuts[slot])) for slot in range(count))
    return {slot: b"".join(each.serialize() for each in part.to_batches()) for slot, part in parts if len(part)}


def read_rows(storage: Storage, wanted: Sequence[Piece | bytes], schema: pa.Schema) -> list[pa.RecordBatch]:
    """Return the rows that `by_shard` has serialized."""
    messages = (each for data in read_pieces(storage, wanted) for each in pa.ipc.MessageReader.open_stream(data))
    return [pa.ipc.read_record_batch(each, schema) for each in messages]


class RowNumbers(NamedTuple):
    """Some rows of one file, as serialized bitmaps that have no row in common."""

    parts: tuple[Piece | bytes, ...] = ()
    total: int = 0

    @classmethod
    def of(cls, rows: BitMap64) -> RowNumbers:
        return cls((rows.serialize(),), len(rows)) if rows else cls()

    def joined(self, other: RowNumbers) -> RowNumbers:
        return RowNumbers(self.parts + other.parts, self.total + other.total)

    def read(self, storage: Storage) -> BitMap64:
        rows = BitMap64()
        for data in read_pieces(storage, self.parts):
            rows |= BitMap64.deserialize(data)
        assert len(rows) == self.total, "each row belongs to one shard"
        return rows
