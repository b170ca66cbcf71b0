"""Encodes and searches the index of one file's keys (spec streams §18.9).

An index has the sorted hashes of the keys, each with its row's number, and a copy of the columns that order a key's
records. Both are in small blocks, because Parquet can only be read by whole row groups.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pandas.util import hash_array

from ..errors import BookKeeperError
from ..record_format import RecordFormat, Style
from .columns import KEY
from .serde.keys import IDENTITY, is_raw, raw_identities

BLOCK_HASHES, BLOCK_ROWS = 512, 1024
BOUND_BYTES, MAX_RANGES = 128, 256
_WORD, _HEADER_BYTES = np.dtype("<u8"), 1024

KeyRange = tuple[bytes, bytes]
"""The least and the greatest of some identities. Each starts with its length, so that numbers in text are in order."""
ALL_KEYS: KeyRange = b"", b"\xff"


class DamagedIndexError(BookKeeperError):
    """An index is incomplete, corrupt or another file's."""


class _Header(NamedTuple):
    name: str
    rows: int
    key_range: tuple[str, str]
    hash_blocks: int
    row_blocks: int


_HEADER = RecordFormat(_Header, "key index", Style.CHECKSUMMED, DamagedIndexError)


def hashes_of(rows: pa.RecordBatch) -> tuple[np.ndarray, np.ndarray]:
    """Return the hashes of keys, and each one's row. A framed key also has the hash of its bytes, because its identity
    changes if the registry gains or loses its schema."""
    keyed = pc.indices_nonzero(rows[KEY].is_valid())
    framed = pc.indices_nonzero(pc.and_not(pc.starts_with(rows[KEY], b"\0"), is_raw(rows[IDENTITY])))
    values = pa.concat_arrays([rows[IDENTITY].drop_null(), raw_identities(rows[KEY].take(framed))])
    return hash_array(values.to_numpy(zero_copy_only=False), categorize=False), np.concatenate([keyed, framed])


def ranges_of(batches: Sequence[pa.RecordBatch], *, registry: bool) -> list[KeyRange]:
    """Return ranges that have all keys: one for each of a few, and otherwise one for all."""
    keys, identities = (pa.chunked_array([each[name] for each in batches], pa.binary()) for name in (KEY, IDENTITY))
    if registry and pc.any(pc.and_(pc.starts_with(keys, b"\0"), is_raw(identities))).as_py():
        return [ALL_KEYS]
    if len(identities := identities.drop_null()) <= MAX_RANGES:
        return [(each, each) for each in map(_bound, identities.to_pylist())]
    lengths = pc.binary_length(identities)
    least, greatest = (end(identities.filter(pc.equal(lengths, end(lengths)))).as_py() for end in (pc.min, pc.max))
    return [(_bound(least), _bound(greatest))]


def _bound(identity: bytes) -> bytes:
    return len(identity).to_bytes(4) + identity[:BOUND_BYTES]


class KeyRanges:
    """The union of some ranges."""

    def __init__(self, ranges: Sequence[KeyRange]) -> None:
        self._starts, self._ends = list[bytes](), list[bytes]()
        for start, end in sorted(ranges):
            if self._ends and start <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def overlaps(self, other: KeyRange) -> bool:
        return (at := bisect_left(self._ends, other[0])) < len(self._ends) and self._starts[at] <= other[1]


class IndexBuilder:
    """Collects all rows of a file in order. Their last column is `IDENTITY`."""

    def __init__(self, *, registry: bool) -> None:
        self._registry, self._starts, self._blocks, self._bounds = registry, [0], list[bytes](), list[bytes]()
        self._hashes: list[tuple[np.ndarray, np.ndarray]] = []

    def add(self, rows: pa.RecordBatch) -> None:
        hashes, numbers = hashes_of(rows)
        self._hashes.append((hashes, numbers + np.uint64(self._starts[-1])))
        bounds = sorted([*self._bounds, *(end for each in ranges_of([rows], registry=self._registry) for end in each)])
        self._bounds = bounds[:1] + bounds[-1:]
        decoded = pc.if_else(is_raw(rows[IDENTITY]), None, np.arange(len(rows)))  # the others follow from their keys
        rows = _with_identities(rows, rows[IDENTITY].take(decoded))
        for start in range(0, len(rows), BLOCK_ROWS):
            data = (some := rows.slice(start, BLOCK_ROWS)).serialize()
            self._blocks.append(_sealed(data.size.to_bytes(8) + pa.compress(data, "zstd", asbytes=True)))
            self._starts.append(self._starts[-1] + len(some))

    def encode(self, name: str) -> bytes:
        mask = _row_mask(count := self._starts[-1])
        entries = np.concatenate(
            [np.empty(0, _WORD), *(each & ~mask | rows for each, rows in self._hashes)], dtype=_WORD
        )
        entries.sort()
        hashes = [_sealed(entries[at : at + BLOCK_HASHES].tobytes()) for at in range(0, len(entries), BLOCK_HASHES)]
        offsets = np.cumsum([0, *map(len, hashes), *map(len, self._blocks)])
        parts = entries[::BLOCK_HASHES], self._starts, offsets
        directory = _sealed(b"".join(np.asarray(each, _WORD).tobytes() for each in parts))
        least, greatest = self._bounds or ALL_KEYS
        header = _HEADER.encode(_Header(name, count, (least.hex(), greatest.hex()), len(hashes), len(self._blocks)))
        return b"".join([header.ljust(_HEADER_BYTES, b"\0"), directory, *hashes, *self._blocks])


Blocks = Iterator[tuple[np.ndarray, pa.RecordBatch]]
"""Rows after their numbers. They are already read and verified, and are decompressed on demand."""


class IndexReader:
    """Reads blocks in one request if they are at most `gap` bytes apart. Raises `DamagedIndexError`."""

    def __init__(self, source: pa.NativeFile, name: str, schema: pa.Schema, gap: int) -> None:
        self._source, self._schema, self._gap = source, schema, gap
        self._header = header = _HEADER.decode(self._read(0, _HEADER_BYTES).rstrip(b"\0"), name)
        if header.name != name:
            raise DamagedIndexError(f"it was written as {header.name}")
        self.rows = header.rows
        self.key_range = bytes.fromhex(header.key_range[0]), bytes.fromhex(header.key_range[1])

    def _read(self, start: int, stop: int) -> bytes:
        if stop > self._source.size():
            raise DamagedIndexError("it is incomplete")
        return bytes(self._source.read_at(stop - start, start))

    def _load_directory(self) -> None:
        hashes, rows = self._header.hash_blocks, self._header.row_blocks
        end = _HEADER_BYTES + 16 * (hashes + rows + 1) + 4
        words = np.frombuffer(_verified(self._read(_HEADER_BYTES, end)), _WORD)
        self._firsts, starts, offsets = np.split(words, [hashes, hashes + rows + 1])
        self._starts, self._offsets = starts.astype(np.int64), offsets.astype(np.int64) + end

    def _blocks(self, numbers: np.ndarray) -> list[bytes]:
        spans, found = np.column_stack([self._offsets[numbers], self._offsets[numbers + 1]]), list[bytes]()
        for run in filter(len, np.split(spans, np.flatnonzero(spans[1:, 0] - spans[:-1, 1] > self._gap) + 1)):
            data = self._read(int(run[0, 0]), int(run[-1, 1]))
            found += (_verified(data[start:stop]) for start, stop in (run - run[0, 0]).tolist())
        return found

    def scan(self) -> Blocks:
        self._load_directory()
        return self._rows(np.arange(self.rows))

    def search(self, hashes: np.ndarray) -> Blocks:
        """Return the rows with these sorted hashes, and rarely another."""
        self._load_directory()
        mask = _row_mask(self.rows)
        lasts = np.append(self._firsts[1:], ~np.uint64(0))[: len(self._firsts)]
        is_needed = np.searchsorted(hashes, self._firsts & ~mask) < np.searchsorted(hashes, lasts | mask, "right")
        entries = np.frombuffer(b"".join(self._blocks(np.flatnonzero(is_needed))), _WORD)
        nearest = hashes[np.minimum(np.searchsorted(hashes, entries & ~mask), len(hashes) - 1)]
        return self._rows(np.unique(entries[(nearest ^ entries) <= mask] & mask).astype(np.int64))

    def _rows(self, numbers: np.ndarray) -> Blocks:
        cuts = np.searchsorted(numbers, self._starts)
        wanted = np.flatnonzero(np.diff(cuts))
        blocks = list(zip(wanted.tolist(), self._blocks(wanted + self._header.hash_blocks), strict=True))

        def decoded(some: Sequence[tuple[int, bytes]]) -> tuple[np.ndarray, pa.RecordBatch]:
            parts = [self._decoded(data).take(numbers[cuts[at] : cuts[at + 1]] - self._starts[at]) for at, data in some]
            (rows,) = pa.Table.from_batches(parts).combine_chunks().to_batches()
            rows = _with_identities(rows, pc.coalesce(rows[IDENTITY], raw_identities(rows[KEY])))
            return numbers[cuts[some[0][0]] : cuts[some[-1][0] + 1]], rows

        return (decoded(blocks[at : at + 256]) for at in range(0, len(blocks), 256))

    def _decoded(self, block: bytes) -> pa.RecordBatch:
        return pa.ipc.read_record_batch(pa.decompress(block[8:], int.from_bytes(block[:8]), "zstd"), self._schema)


def _with_identities(rows: pa.RecordBatch, identities: pa.Array) -> pa.RecordBatch:
    return rows.set_column(rows.num_columns - 1, IDENTITY, identities)


def _row_mask(rows: int) -> np.uint64:
    return np.uint64((1 << rows.bit_length()) - 1)


def _sealed(data: bytes) -> bytes:
    return data + zlib.crc32(data).to_bytes(4)


def _verified(block: bytes) -> bytes:
    if zlib.crc32(data := block[:-4]).to_bytes(4) != block[-4:]:
        raise DamagedIndexError("a block has a wrong checksum")
    return data
