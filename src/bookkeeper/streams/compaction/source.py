"""Reads the segments to compact in small steps, so that other tasks on the event loop are not delayed."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager

from ...client.entry import LedgerEntry
from ...errors import BKError, StreamStateError
from ..formats.blocks import Block, decode_block
from ..formats.codec import CODEC_BITS, Compression
from ..formats.decoding import decode_stored
from ..formats.entry import HEADER, encode_entry, producer_codec
from ..formats.records import encode_record
from ..formats.segment import SegmentMetadata
from ..producer_state import state_records
from ..reading.compacted import Blocks
from ..reading.history import History
from ..reading.original import known_end

STEP_RECORDS = 256
STEP_BYTES = 64 << 10

AHEAD_BYTES = 256 << 10
"""The read-ahead is small, because large responses would delay the acknowledgements of a broker's producers."""

REPLAY_ENTRIES = 8

Pause = Callable[[int], Awaitable[object]]
"""Awaited after each step of work, with the bytes read since the previous call."""


class Source:
    """Reads the input segments of a compaction. Unlike a stream reader, it never switches to a rewritten segment."""

    def __init__(self, history: History, pause: Pause) -> None:
        self.bytes_read = 0
        self._compression = Compression.NONE
        self._producer_codec = 0
        self._history = history
        self._pause = pause
        self._paused_at = 0
        self._records = 0

    @asynccontextmanager
    async def unless_truncated(self, segment: SegmentMetadata) -> AsyncIterator[None]:
        """Suppress read errors if retention has deleted the segment meanwhile, so that a long compaction can finish."""
        try:
            yield
        except BKError:
            if await self._history.is_listed(segment):
                raise

    async def blocks(self, segment: SegmentMetadata) -> Blocks:
        """Yield a segment's retained records. Raises `StreamStateError` if they do not match its metadata."""
        if segment.survivors is not None and not segment.survivors.records:
            return
        first, kept = segment.address(segment.first), segment.survivors
        expected = 0 if kept or not first[0] else None
        async with await self._history.cursor(segment).open() as ledger:
            bounds = first[0] if kept is None else 0, known_end(ledger, segment) - 1
            if not ledger.closed or (bounds[0] > bounds[1] and segment.records):
                raise _inconsistent(segment)
            if bounds[0] > bounds[1]:
                return
            async with aclosing(ledger.entries(*bounds, window_bytes=AHEAD_BYTES)) as entries:
                async for entry in entries:
                    block = self._decode(segment, entry)
                    end = block.before + len(block.entries)
                    if block.entries and (expected not in (None, block.before) or end > segment.stored_records):
                        raise _inconsistent(segment)
                    expected = end if block.entries else expected
                    for start in range(block.index_of(*first), len(block.entries), STEP_RECORDS):
                        await self._step(min(len(block.entries) - start, STEP_RECORDS))
                        yield block.part(start, start + STEP_RECORDS)
                    await self._step(8)  # an entry costs about as much as this many records
        if expected not in (None, segment.stored_records):
            raise _inconsistent(segment)

    async def aborted(self, segment: SegmentMetadata, block: Block) -> list[int]:
        """Return the indexes of a block's aborted records."""
        visible = await self._history.cursor(segment).visible(segment, block.records)
        if len(visible) == len(block.records):
            return []
        shown = set(visible.positions)
        return [index for index, number in enumerate(block.records.positions) if number not in shown]

    def _decode(self, segment: SegmentMetadata, entry: LedgerEntry) -> Block:
        stored = decode_stored(segment, entry)
        self.bytes_read += len(entry.data)
        if HEADER.unpack_from(entry.data)[1] & CODEC_BITS == Compression.LZ4 or producer_codec(entry.data):
            self._compression = Compression.LZ4
        self._producer_codec = producer_codec(entry.data) or self._producer_codec
        if segment.survivors is not None:
            return decode_block(stored)
        users = stored.users()
        return Block(users.positions[0] - 1 if users else 0, [entry.entry_id] * len(users), users)

    def encode_alike(self, records: bytes) -> bytes:
        """Wrap encoded records in a ledger entry, compressing it if any source entry read so far was compressed."""
        return encode_entry(records, self._compression, self._producer_codec)

    async def _step(self, records: int) -> None:
        self._records += records
        if (size := self.bytes_read - self._paused_at) >= STEP_BYTES or self._records >= STEP_RECORDS:
            self._paused_at, self._records = self.bytes_read, 0
            await self._pause(size)

    async def producer_state(self, segment: SegmentMetadata) -> list[bytes]:
        """Return a segment's last snapshot of Kafka producer state and all later updates, as control records."""
        if segment.stored_ledger_id is None:
            return []
        records = await state_records(self._history.cursor(segment), REPLAY_ENTRIES, lambda: self._step(STEP_RECORDS))
        return [encode_record(each.payload, each.txid, each.position, each.flags) for each in records]


def _inconsistent(segment: SegmentMetadata) -> StreamStateError:
    return StreamStateError(
        f"cannot rewrite segment {segment.number}: ledger {segment.stored_ledger_id} does not match its metadata; run "
        "`bookkeeper stream verify`"
    )
