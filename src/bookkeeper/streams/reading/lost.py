"""Determines which entries of a segment are lost for good, and which records they held (spec streams §9.5).

An entry is lost only if no replica can ever serve it. A bookie that does not respond proves nothing, unless it has been
removed from the cluster and the bucket lacks the entry too. Every record stores its number in the segment, so the
neighbours of a gap give its size.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from ...client.reader import LedgerReader
from ...client.reads.replicas import Copy, Replicas
from ...client.wire.results import EXPLICIT_NEGATIVES
from ...errors import BKError, DataUnknownError
from ...metadata.api import Mode
from ...metadata.cluster_state import lost_entries as accepted_losses
from ...metadata.cluster_state.tier_record import is_tiered, tier_record
from ...types import BookieId
from ..dlsn import DLSN, position_text
from ..errors import CorruptEntryError
from ..formats.blocks import Block, decode_block
from ..formats.decoding import decode_stored
from ..formats.entry import decode_entry
from ..formats.segment import SegmentMetadata
from ..segments.tags import tagged_in
from .original import visible_end

MAX_PROBES = 256
"""Entries that are examined concurrently."""


@dataclass(frozen=True, slots=True)
class LostRecords:
    """A range of permanently unreadable records that a reader skipped because of `skip_lost=True`."""

    start: DLSN
    """The first position that could not be read."""
    end: DLSN
    """The position at which reading continued."""
    sequence_ids: range | None
    """The sequence ids of the lost records; None if what would tell them is lost too."""
    ledger_id: int
    """The ledger that held them."""
    reason: str
    """Why they cannot be read."""

    def __str__(self) -> str:
        ids = self.sequence_ids
        what = "an unknown number of records" if ids is None else f"sequence ids {ids.start} to {ids.stop - 1}"
        return (
            f"{what}, from {position_text(self.start)} to before {position_text(self.end)} "
            f"(ledger {self.ledger_id}): {self.reason}"
        )


def lost_ledger(
    segment: SegmentMetadata, start: DLSN, before: int | None, reason: str = "the ledger does not exist"
) -> LostRecords:
    """Describe the records lost from `start` to the end of a segment whose whole ledger is lost. `before` is the
    number of the segment's records that precede `start`, if known."""
    through = segment.records if segment.completed else None
    return _lost(segment, start, segment.following, before, through, reason)


async def lost_entries(
    ledger: LedgerReader, segment: SegmentMetadata, start: DLSN, before: int | None
) -> LostRecords | None:
    """Describe the consecutive lost entries from `start` on. Return None if the first may still be readable."""
    await ledger.refresh_metadata()
    metadata, end = ledger.metadata, await visible_end(ledger, segment)
    replicas, members = Replicas(ledger._context, metadata, ledger._digest), await _members(ledger)
    entry, width = start.entry, 1
    through = segment.records if segment.completed else None
    while entry < end:
        wanted = range(entry, min(entry + width, end))
        lost = await asyncio.gather(*(_is_lost(replicas, members, segment, each) for each in wanted))
        entry += lost.index(False) if False in lost else len(lost)
        if False in lost:
            break
        width = min(2 * width, MAX_PROBES)
    await ledger.refresh_metadata()
    if entry == start.entry or ledger.metadata.ensembles != metadata.ensembles:  # re-replicated meanwhile
        return None
    if before is None and (earlier := await _records_through(ledger, segment, start.entry - 1)) is not None:
        before = earlier + start.slot
    if entry < end:
        following = decode_stored(segment, await ledger.read_entry(entry))
        users = following.users()
        through = users.positions[0] - 1 if users else following.positions[-1]
    reason = f"no bookie has a valid copy of entries {start.entry} to {entry - 1}"
    return _lost(segment, start, DLSN(segment.number, entry, 0), before, through, reason)


async def salvage(
    ledger: LedgerReader, segment: SegmentMetadata, start: DLSN
) -> AsyncGenerator[Block | LostRecords, None]:
    """Yield a compacted segment's readable records from `start` on, and the ranges of permanently lost records.

    The whole ledger is scanned, since a binary search could hit a lost entry. Errors that may be temporary are raised.
    """
    assert segment.survivors is not None
    members, before, is_lost = await _members(ledger), segment.survivors.truncated, False
    reason = "no bookie has a valid copy of the records that compaction had kept of these"
    for entry in range(segment.survivors.blocks):
        try:
            block = decode_block(decode_stored(segment, await ledger.read_entry(entry)))
        except (BKError, CorruptEntryError):
            metadata = ledger.metadata
            is_lost = await _is_lost(Replicas(ledger._context, metadata, ledger._digest), members, segment, entry)
            await ledger.refresh_metadata()
            if not is_lost or ledger.metadata.ensembles != metadata.ensembles:
                raise
            continue
        records = block.records
        if is_lost and (first := segment.position(block.entries[0], records.slots[0])) > start:
            yield _lost(segment, start, first, before, records.positions[0] - 1, reason)
        yield block.since(*segment.address(start))
        start = max(start, segment.position(block.entries[-1], records.slots[-1] + 1))
        before, is_lost = records.positions[-1], False
    if is_lost:
        yield _lost(segment, start, segment.following, before, segment.records, reason)


def _lost(
    segment: SegmentMetadata, start: DLSN, end: DLSN, before: int | None, through: int | None, reason: str
) -> LostRecords:
    base = segment.sequence_id
    ids = None if before is None or through is None else range(base + before, base + through)
    return LostRecords(
        tagged_in(segment, start), tagged_in(segment, end), ids, (segment.survivors or segment).ledger_id, reason
    )


async def _members(ledger: LedgerReader) -> set[BookieId]:
    """Return the bookies whose silence proves nothing. With an upload, those are all, as their successors serve it."""
    discovery = ledger._context.driver.discovery
    listings = [await discovery.list_all(), *[await discovery.list(mode) for mode in Mode]]
    members = {bookie for listing in listings for bookie in listing.value}
    if is_tiered(ledger.metadata):
        members.update(*ledger.metadata.ensembles.values())
    return members


async def _is_lost(replicas: Replicas, members: set[BookieId], segment: SegmentMetadata, entry: int) -> bool:
    is_given_up = entry in (accepted_losses.lost_entries(replicas.metadata) or ())
    is_uploaded = tier_record(replicas.metadata) is not None and not is_given_up
    for bookie in replicas.bookies(entry):
        reply = await replicas.one(bookie, entry)
        if isinstance(copy := replicas.examine(entry, reply), Copy):
            try:
                decode_entry(copy.payload, enveloped=segment.enveloped)
            except CorruptEntryError:
                continue
            return False
        denied = reply.code in EXPLICIT_NEGATIVES or reply.code == DataUnknownError.code
        if not reply.ok and (is_uploaded or (not denied and bookie in members)):
            return False
    return True


async def _records_through(ledger: LedgerReader, segment: SegmentMetadata, entry: int) -> int | None:
    if entry < 0:
        return 0
    try:
        return decode_stored(segment, await ledger.read_entry(entry)).positions[-1]
    except (BKError, CorruptEntryError):
        return None
