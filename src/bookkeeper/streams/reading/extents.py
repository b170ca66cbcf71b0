"""Finds the records of undecided transactions in a completed segment (spec broker §10.3).

It reads backwards to the last extent list, and then only the linked lists. Release 0.5.0 wrote no lists, so its
segments are read back to the decided records.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from ...client.reader import LedgerReader
from ...errors import StreamStateError
from ..formats.entry import open_unconverted
from ..formats.extents import EXTENT_LIST, Extent, Extents, decode_extent_list
from ..formats.producers import MARKER, BatchMarker
from ..formats.records import HEADER, HEADER_SIZE, leading_control_size
from ..formats.segment import SegmentMetadata
from ..formats.transactions import TransactionKey

READ_ENTRIES = 256
READ_BYTES = 512 << 10


class Head(NamedTuple):
    """The first record of an entry."""

    entry: int
    position: int
    control: bytes
    """Its payload if it is a control record."""

    @classmethod
    def of(cls, entry: int, data: bytes) -> Head:
        body = open_unconverted(memoryview(data))
        return cls(entry, HEADER.unpack_from(body)[0] >> 16, bytes(body[HEADER_SIZE : leading_control_size(body)]))

    def batch(self) -> tuple[TransactionKey, int] | None:
        """Return the transaction and the record count of the transactional batch that starts here, if any."""
        if self.control.startswith(MARKER) and (marker := BatchMarker.decode(self.control)).serial:
            return TransactionKey(marker.producer_id, marker.serial), marker.size - marker.skipped
        return None


async def read_extents(ledger: LedgerReader, segment: SegmentMetadata, decided: int) -> list[Extent]:
    """Return extents with at least all undecided records, by first record. The first `decided` records have none."""
    found: list[Extent] = []
    async with aclosing(_backwards(ledger, segment.last_entry + 1)) as reads:
        async for heads in reads:
            last_list = next((each for each in reversed(heads) if each.control.startswith(EXTENT_LIST)), None)
            extents = Extents()
            for each in heads if last_list is None else heads[heads.index(last_list) :]:
                if each.position < segment.records and (batch := each.batch()):  # the last one may be torn
                    extents.add(batch[0], each.entry, each.position, min(each.position + batch[1], segment.records))
            found += extents.values()
            if last_list is not None:
                found += await _listed(ledger, last_list, decided)
            if last_list is not None or heads[0].position < decided:
                break
    return sorted((each for each in found if each.bounds[-1] > decided), key=lambda each: each.entry)


async def _backwards(ledger: LedgerReader, end: int) -> AsyncGenerator[list[Head], None]:
    """Yield the entries before `end` in ascending runs, the last run first."""
    count = 4
    while end > 0:
        entries = await ledger.read(start := max(end - count, 0), end - 1)
        yield [Head.of(each.entry_id, each.data) for each in entries]
        fitting = READ_BYTES * count // sum(len(each.data) for each in entries)
        end, count = start, min(fitting + 1, 4 * count, READ_ENTRIES)


async def _listed(ledger: LedgerReader, head: Head, decided: int) -> list[Extent]:
    found = []
    while head.position > decided:
        link, extents = decode_extent_list(head.control)
        found += extents
        if not link:
            break
        linked = Head.of(link, (await ledger.read_entry(link)).data)
        if link >= head.entry or not linked.control.startswith(EXTENT_LIST):
            raise StreamStateError(f"entry {head.entry} of ledger {ledger.id} has an invalid list of transactions")
        head = linked
    return found
