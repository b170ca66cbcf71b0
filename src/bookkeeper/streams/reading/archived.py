"""Reads and searches the file of an offloaded segment (spec streams §18), for `cursor.SegmentCursor`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass

from ...errors import BKError, NoSuchLedgerOnMetadataError
from ...runtime.api import Runtime
from ..archive import ArchiveError, find_txid, read_entries
from ..archive.contents import Contents
from ..catalog.offloads import Offloaded
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata
from ..segments.store import SegmentStore
from .original import Original, Originals, OriginalSegment, Select, last_selected

SEEK_ENTRIES = 32
"""A search stops this close to its target, because each probe decodes a row group."""


@dataclass(frozen=True, slots=True)
class ArchivedSegment:
    """Looks up records in the file that stands in for a segment's ledger. Calls raise `ArchiveError`."""

    runtime: Runtime
    segment: SegmentMetadata
    copy: Offloaded
    keyed: bool
    error: BKError
    """The ledger's failure. It is raised again for truncated records, which the file does not replace."""
    is_retained: Callable[[], Awaitable[bool]]
    """Returns whether the copy is still part of the stream. If not, its file may have been deleted."""

    async def entries(self, start: DLSN) -> Originals:
        if start < self.copy.segment.first:
            raise self.error
        try:
            async with aclosing(read_entries(self.runtime, self.copy, start, keyed=self.keyed)) as entries:
                async for entry, users in entries:
                    yield self.segment, entry, users
        except ArchiveError:
            if await self.is_retained():
                raise
            raise self.error from None

    async def entries_near(self, number: int) -> Originals:
        """Return an iterator over the entries from at or shortly before the segment's `number`-th record."""
        segment = self.segment
        low, high = segment.first.entry, segment.last_entry + 1
        while high - low > SEEK_ENTRIES and number > 1:
            middle = (low + high) // 2
            before = await self.records_before(DLSN(segment.number, middle, 0))
            low, high = (middle, high) if before < number else (low, middle)
        return self.entries(max(DLSN(segment.number, low, 0), segment.first))

    async def last(self, select: Select) -> Original | None:
        return await last_selected(self.entries(self.segment.first), select)

    async def records_before(self, position: DLSN) -> int:
        async with aclosing(self.entries(position)) as entries:
            found = await anext(entries, None)
        return self.segment.records if found is None else found[2].positions[0] - 1

    async def find_record(self, number: int) -> DLSN:
        async with aclosing(await self.entries_near(number)) as entries:
            async for _, entry, users in entries:
                if users.positions[-1] >= number:
                    return DLSN(self.segment.number, entry, users.slots[max(number - users.positions[0], 0)])
        return self.segment.end

    async def find_txid(self, txid: int) -> DLSN:
        return await find_txid(self.runtime, self.copy, txid) or self.segment.end


async def file_contents(runtime: Runtime, copy: Offloaded, *, keyed: bool) -> Contents:
    """Read and summarise the retained records in an offloaded segment's file. Raises `ArchiveError`."""
    found = Contents()
    async with aclosing(read_entries(runtime, copy, copy.segment.first, keyed=keyed)) as entries:
        async for entry, users in entries:
            found.add(entry, users)
    return found


async def ledger_contents(store: SegmentStore, copy: Offloaded) -> Contents | None:
    """Like `file_contents`, from the segment's ledger. Return None if that is deleted. Raises the errors of a read."""
    found, start = Contents(), copy.segment.first
    try:
        async with aclosing(OriginalSegment(store, copy.segment).entries(start, False, lambda: None)) as entries:
            async for _, entry, stored in entries:
                found.add(entry, stored.users(start.slot if entry == start.entry else 0))
    except NoSuchLedgerOnMetadataError:
        return None
    return found


def differs_from_ledger(copy: Offloaded) -> ArchiveError:
    return ArchiveError(f"{copy.uri} does not have the records of ledger {copy.segment.ledger_id}")
