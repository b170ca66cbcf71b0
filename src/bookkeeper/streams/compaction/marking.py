"""Finds the records that a later record with the same key supersedes, in bounded memory (spec streams §10.7).

A pass fills a table with the keys of consecutive records that were never compacted, and then checks all earlier records
against it. The result is one bit per record, so several passes cost further reads, but no further writes.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from hashlib import sha256

from ..formats.blocks import Block
from ..formats.keyed import is_tombstone
from ..formats.keyed_fields import key_of
from ..formats.segment import SegmentMetadata
from .source import Source

KEY_BYTES = 200
"""The memory to allow for each key in the table."""

DIGEST_BYTES = 32
"""A key of at least this length is replaced by its SHA-256, which therefore equals no shorter key."""

TABLES = 256
"""The keys are spread over this many dictionaries, because resizing or freeing a large one stalls the event loop."""

BITMAP_RECORDS = 1 << 27
"""The records of the segments that are marked together. Their bitmap takes 16 MiB."""


def groups(segments: Sequence[SegmentMetadata]) -> Iterator[Sequence[SegmentMetadata]]:
    """Group consecutive segments to bound the size of compaction's bitmap of records to keep. A group has at most
    `BITMAP_RECORDS` records, unless it is a single segment."""
    start = records = 0
    for index, segment in enumerate(segments):
        if records and records + segment.stored_records > BITMAP_RECORDS:
            yield segments[start:index]
            start, records = index, 0
        records += segment.stored_records
    if segments:
        yield segments[start:]


class Superseded:
    """A bitmap of the superseded records in a group of consecutive segments."""

    def __init__(self, source: Source, group: Sequence[SegmentMetadata]) -> None:
        self.passes = 0
        self.tombstones: Counter[int] = Counter()
        """The tombstones in each of the segments given to `find`, by segment number."""
        self._source = source
        self._group = group
        self._starts: dict[int, int] = {}
        """The bit of each segment's first record, by segment number."""
        self._end = 0
        for segment in group:
            self._starts[segment.number] = self._end
            self._end += (segment.stored_records + 7) & ~7
        self._bits = bytearray(self._end >> 3)
        self._tables: list[dict[bytes, int]] = [{} for _ in range(TABLES)]

    def count(self, segment: SegmentMetadata) -> int:
        """Return the number of superseded records in a segment."""
        start = self._starts[segment.number]
        return int.from_bytes(self._bits[start >> 3 : (start + segment.stored_records + 7) >> 3]).bit_count()

    def survivors(self, segment: SegmentMetadata, block: Block) -> list[bool]:
        """Return a mask of the block's records that compaction keeps because no later record supersedes them."""
        start, bits = self._starts[segment.number] + block.before, self._bits
        return [not bits[bit >> 3] >> (bit & 7) & 1 for bit in range(start, start + len(block.entries))]

    async def find(self, dirty: Sequence[SegmentMetadata], memory: int) -> None:
        """Flag the records whose key recurs later in the `dirty` (uncompacted) segments. Uses about `memory` bytes."""
        keys = first = 0
        for segment in dirty:
            if segment.number < self._group[0].number:
                continue
            async with self._source.unless_truncated(segment), aclosing(self._source.blocks(segment)) as blocks:
                async for block in blocks:
                    bit = self._starts.get(segment.number, self._end) + block.before
                    first = first if keys else bit
                    keys += self._add(await self._committed(segment, block, bit), bit)
                    self.tombstones[segment.number] += sum(map(is_tombstone, block.records.payloads))
                    if keys and keys * KEY_BYTES >= memory:
                        await self._end_pass(first, keys)
                        keys = 0
        if keys:
            await self._end_pass(first, keys)

    async def _committed(self, segment: SegmentMetadata, block: Block, start: int) -> Sequence[bytes]:
        """Flag a block's aborted records, and return its payloads with those emptied so that they supersede no key."""
        payloads = [*block.records.payloads]
        for index in await self._source.aborted(segment, block):
            payloads[index] = b""
            if (bit := start + index) < self._end:
                self._bits[bit >> 3] |= 1 << (bit & 7)
        return payloads

    def _add(self, payloads: Sequence[bytes], start: int) -> int:
        """Index records by key, and flag earlier records with those keys as superseded. Return the new key count."""
        tables, bits, end, added = self._tables, self._bits, self._end, 0
        for bit, key in enumerate(_keys(payloads), start):
            if key is not None:
                table = tables[(hash(key) >> 24) % TABLES]
                old, table[key] = table.get(key), bit
                if old is None:
                    added += 1
                elif old < end:
                    bits[old >> 3] |= 1 << (old & 7)
        return added

    async def _end_pass(self, first: int, keys: int) -> None:
        """Finish a pass over a batch of records that starts at bitmap index `first`: mark earlier records with the same
        keys as superseded, then forget the batch's keys to free memory."""
        self.passes += 1
        for segment in self._group:
            if self._starts[segment.number] < first and self.count(segment) < segment.stored_records:
                await self._check(segment, first)
        for table in self._tables:
            table.clear()
            if keys > 16 * TABLES:
                await asyncio.sleep(0)

    async def _check(self, segment: SegmentMetadata, stop: int) -> None:
        tables, bits = self._tables, self._bits
        async with self._source.unless_truncated(segment), aclosing(self._source.blocks(segment)) as blocks:
            async for block in blocks:
                if (start := self._starts[segment.number] + block.before) >= stop:
                    return
                for bit, key in enumerate(_keys(block.records.payloads[: stop - start]), start):
                    if key is not None and key in tables[(hash(key) >> 24) % TABLES]:
                        bits[bit >> 3] |= 1 << (bit & 7)


def _keys(payloads: Sequence[bytes]) -> list[bytes | None]:
    return [key if key is None or len(key) < DIGEST_BYTES else sha256(key).digest() for key in map(key_of, payloads)]
