"""Reads and searches the ledger in which a segment was written (spec streams §9.1), for `cursor.SegmentCursor`.

Each step of a search reads one entry (see `interpolation`). Java probes several at once, and finds the same record.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing

from ...client.reader import LedgerReader
from ...errors import StreamStateError
from ..dlsn import DLSN
from ..formats.decoding import decode_stored
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords
from ..segments.store import SegmentStore
from .interpolation import find_value
from .ranges import Snapshot

Original = tuple[SegmentMetadata, int, StoredRecords]
"""The segment and entry in which records were first written, and these records."""
Originals = AsyncGenerator[Original, None]

Select = Callable[[SegmentMetadata, StoredRecords], Awaitable[StoredRecords]]
"""Returns the visible ones of a segment's user records."""

WINDOW_BYTES = 4 << 20
"""How far a read goes ahead by default, as in the ledger client."""


class StillOpen(Exception):
    """Raised when a non-tailing read reaches the last visible entry of a ledger that is still open."""


def known_end(ledger: LedgerReader | Snapshot, segment: SegmentMetadata) -> int:
    """Return the exclusive end of the entries that hold a segment's readable records, as far as `ledger` knows."""
    return ledger.last_add_confirmed + 1 if segment.survivors is None else segment.survivors.blocks


async def visible_end(ledger: LedgerReader, segment: SegmentMetadata) -> int:
    """Like `known_end`, but first ask the bookies how far an open segment has grown."""
    if not segment.completed:
        await ledger.read_last_add_confirmed()
    return known_end(ledger, segment)


async def last_selected(entries: Originals, select: Select) -> Original | None:
    """Read entries of user records to their end, and return the last with visible records."""
    found = None
    async with aclosing(entries):
        async for member, entry, users in entries:
            if visible := await select(member, users):
                found = member, entry, visible
    return found


class OriginalSegment:
    """Looks up records in a segment's own ledger. Calls raise client errors once that ledger is deleted."""

    def __init__(self, store: SegmentStore, segment: SegmentMetadata) -> None:
        self._store = store
        self._segment = segment

    async def entries(
        self, start: DLSN, tail: bool, on_wait: Callable[[], None], window_bytes: int = WINDOW_BYTES
    ) -> Originals:
        segment = self._segment
        async with await self._store.open(segment) as ledger:
            closed = ledger.closed
            if segment.completed and not closed:
                raise StreamStateError(
                    f"segment {segment.number} is completed, but its ledger is open; recover ledger {ledger.id}"
                )
            if not closed and start.entry >= known_end(ledger, segment):
                on_wait()
            if tail or start.entry < known_end(ledger, segment):
                entries = ledger.tail(start.entry) if tail else ledger.entries(start.entry, window_bytes=window_bytes)
                async with aclosing(entries):
                    async for entry in entries:
                        yield segment, entry.entry_id, decode_stored(segment, entry)
                        if not closed and entry.entry_id + 1 >= known_end(ledger, segment):
                            on_wait()
        if not (closed or tail):
            raise StillOpen

    async def last(self, select: Select) -> Original | None:
        segment, first = self._segment, self._segment.first
        async with await self._store.open(segment) as ledger:
            for entry in reversed(range(first.entry, await visible_end(ledger, segment))):
                stored = decode_stored(segment, await ledger.read_entry(entry))
                if visible := await select(segment, stored.users(first.slot if entry == first.entry else 0)):
                    return segment, entry, visible
        return None

    async def records_before(self, position: DLSN) -> int:
        segment = self._segment
        async with await self._store.open(segment) as ledger:
            if not (end := await visible_end(ledger, segment)):
                return 0
            beyond = position.segment > segment.number or position.entry >= end
            stored = decode_stored(segment, await ledger.read_entry(end - 1 if beyond else position.entry))
        later = None if beyond else stored.users(position.slot)
        return later.positions[0] - 1 if later else stored.positions[-1]

    async def find_record(self, number: int) -> DLSN:
        return await self._search(lambda stored: stored.positions, number, 1, self._segment.records)

    async def find_txid(self, txid: int) -> DLSN:
        return await self._search(lambda stored: stored.txids, txid, self._segment.first_txid, self._segment.last_txid)

    async def _search(
        self, column: Callable[[StoredRecords], Sequence[int]], least: int, first: int, last: int
    ) -> DLSN:
        """Return the position of the first retained record with at least this value in an ascending column, or else the
        position after the last visible entry. `first` and `last` are the values in the segment's metadata."""
        segment = self._segment
        async with await self._store.open(segment) as ledger:

            async def read(entry: int) -> Sequence[int]:
                return column(decode_stored(segment, await ledger.read_entry(entry)))

            entries = range(segment.first.entry, await visible_end(ledger, segment))
            found = await find_value(read, entries, least, first - 1, last + 1 if segment.completed else None)
        return max(DLSN(segment.number, *found), segment.first)
