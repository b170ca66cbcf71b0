"""The per-entry loops of journal writes, flushes and batch reads.

Compiled loops never release the interpreter lock, so callers pass at most a chunk of entries at a time.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable, Sequence
from typing import Final

from librt.strings import BytesWriter, write_i64_be

SIZE_PREFIX: Final = 4
"""Bytes before the entry in a record."""

JOIN_BELOW: Final = 4096
"""Pieces of a write up to this size on average are copied into one: each piece costs more than that, all the way to
the disk."""

CHUNK: Final = 2048
"""Entries that a worker handles between two offers of the interpreter to the loop (`Runtime.give_way`): about 1 ms of
work that can be interrupted anywhere. An offer costs up to 30 µs of CPU, and the threads' changes: with 512, which is
what a chunk was once, a tenth of what a bookie does for an entry."""

INDEX_CHUNK = 1024
"""Entries in a batch of the location index: about 0.5 ms, up to 1 ms, in which nothing else can run (`RocksStore`)."""

READ_CHUNK = 512
"""Entries of which a batch read looks at the sizes at once, on the loop: of large ones it takes a few only."""

_PREFIXES: Final = [size.to_bytes(SIZE_PREFIX, "big") for size in range(JOIN_BELOW)]


def big_endian(values: array[int]) -> bytes:
    """The array's bytes in big-endian order. Changes the array."""
    if sys.byteorder == "little":
        values.byteswap()
    return values.tobytes()


def encode_records(entries: list[bytes]) -> list[bytes]:
    """Each entry after its int32 size, as journals, entry logs and batch reads have it. Large ones are not copied."""
    pieces: list[bytes] = []
    total = 0
    for entry in entries:
        size = len(entry)
        pieces.append(_PREFIXES[size] if size < JOIN_BELOW else size.to_bytes(SIZE_PREFIX, "big"))
        pieces.append(entry)
        total += size
    return [b"".join(pieces)] if total < JOIN_BELOW * len(entries) else pieces


def fit(entries: list[bytes], limit: int, overhead: int, at_least: int) -> tuple[int, int]:
    """How many leading entries fit in `limit` bytes with `overhead` bytes added to each, and the bytes they take."""
    count = used = 0
    for entry in entries:
        size = len(entry) + overhead
        if used + size > limit and count >= at_least:
            break
        used += size
        count += 1
    return count, used


def locate(ledger_ids: list[int], entries: list[bytes], start: int, ledger_sizes: dict[int, int]) -> list[int]:
    """The location of each entry if the first record is at `start`. Adds the records' sizes to `ledger_sizes`."""
    assert len(ledger_ids) == len(entries)
    locations: list[int] = []
    position = counted = start
    for row, ledger_id in enumerate(ledger_ids):
        locations.append(position + SIZE_PREFIX)
        position += SIZE_PREFIX + len(entries[row])
        if row + 1 == len(entries) or ledger_ids[row + 1] != ledger_id:
            ledger_sizes[ledger_id] = ledger_sizes.get(ledger_id, 0) + position - counted
            counted = position
    return locations


def cut(data: bytes, width: int) -> list[bytes]:
    """Cut into pieces of `width` bytes."""
    return [data[index * width : (index + 1) * width] for index in range(len(data) // width)]


def longs(values: Iterable[int]) -> list[bytes]:
    """Each value as int64."""
    return cut(big_endian(array("q", values)), 8)


def pairs(firsts: Sequence[int], seconds: Sequence[int]) -> bytes:
    """Each two of them as two int64, in one piece."""
    assert len(firsts) == len(seconds)
    out = BytesWriter()
    for first, second in zip(firsts, seconds):  # noqa: B905 - mypyc inlines zip only without `strict`
        write_i64_be(out, first)
        write_i64_be(out, second)
    return out.getvalue()
