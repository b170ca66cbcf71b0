"""Reads and searches the file of an offloaded segment (spec streams §18), for `cursor.SegmentCursor`."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass

from ...errors import BKError
from ...runtime.api import Runtime
from ..archive import find_txid, read_entries
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata
from ..retention.offloaded import Offloaded
from .original import Original, Originals, Select, last_selected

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

    async def entries(self, start: DLSN) -> Originals:
        if start < self.copy.segment.first:
            raise self.error
        async with aclosing(read_entries(self.runtime, self.copy, start, keyed=self.keyed)) as entries:
            async for entry, users in entries:
                yield self.segment, entry, users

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
