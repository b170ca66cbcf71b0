"""Works out a stream's segments from its restored list, its labels and the entries on the bookies. Changes nothing.

A label *claims* a segment number. The number of a segment that recovery found empty is used again, so the newest claim
wins. A label also repeats its completed predecessor, which fixes that one's end and the offsets across any gap.

A compacted or merged copy may never have been published, so copies are used only if some source is gone. All of them
are used then, because an original could hold a value whose tombstone a later copy has dropped. For the same
reason, the segments that their labels name as emptied are emptied again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import NamedTuple

from ..errors import StreamStateError
from ..metadata.stores.id_blocks import BLOCK_BITS
from ..runtime.concurrency import gather_bounded
from ..streams.dlsn import DLSN
from ..streams.formats.kinds import is_content
from ..streams.formats.label import Kind, last_record
from ..streams.formats.segment import CUT_SHORT, MAX_RECORDS, NO_LEDGER, TAGGED, Cleaned, SegmentMetadata, Survivors
from ..streams.ledgers import MAX_TRAILING_CONTROLS
from ..streams.reading.segment_list import retained
from ..streams.retention.policies import COMPACTION
from ..streams.segments.store import start_sequence_id
from ..streams.segments.tags import ledger_ids
from .ledgers import HeldLedger, HeldLedgers
from .lineages import Lineage

SEGMENTS_AT_ONCE = 16


class _Claim(NamedTuple):
    order: int
    """The id of the label's ledger."""
    segment: SegmentMetadata


class Chain:
    """The segments of one stream. `build` raises `StreamStateError` if the labels do not continue the stored ones."""

    def __init__(self, lineage: Lineage, stored: Sequence[SegmentMetadata], ledgers: HeldLedgers, now_ms: int) -> None:
        self.segments = [each for each in stored if each.completed]
        self.ends: dict[int, int] = {}
        """The last entry of each ledger that may need metadata."""
        self.rivals: set[int] = set()
        """Ledgers whose numbers a writer has taken after a restore. They may hold acknowledged records."""
        runs = {run for one in lineage.sightings for run in one.label.emptied or ()}
        self._emptied = reduce(or_, ((2 << last) - (1 << first) for first, last in runs), 0)
        self._ledgers = ledgers
        self._now_ms = now_ms
        self._is_new = lineage.saved is None
        self._claims = [_Claim(each.ledger_id, each) for each in stored if not each.completed]
        self._known = {each.number: each for one in lineage.sightings for each in one.completed()}
        self._copies: list[SegmentMetadata] = []
        for one in lineage.sightings:
            if one.label.kind is Kind.COPY:
                self._copies += one.segments
            else:
                self._claims += [_Claim(one.label.ledger_id, each) for each in one.segments]
        self._compacts = any(COMPACTION in one.stream.settings for one in lineage.sightings)

    async def build(self) -> None:
        last = self.segments[-1].last_number if self.segments else 0
        if last and last in self._known and self._known[last].ledger_id != self.segments[-1].ledger_of(last):
            raise StreamStateError(f"another writer has used the number of segment {last}")
        if (
            self.segments
            and self._is_new
            and not self._ledger_ids().intersection(dict(ledger_ids(self.segments)).values())
        ):
            raise StreamStateError("another stream has its name")
        new = {number: each for number, each in self._known.items() if number > last}
        completed = await gather_bounded(self._completed, self._winners(last), SEGMENTS_AT_ONCE)
        new |= {each.number: each for each in completed if each is not None}
        for number in sorted(new):
            self._append(new[number])
        if self._copies or (self._compacts and any(each.ledger_id not in self.ends for each in new.values())):
            await self._use_copies()

    def _ledger_ids(self) -> set[int]:
        return {each.ledger_id for each in (*self._known.values(), *(claim.segment for claim in self._claims))}

    def _winners(self, last: int) -> list[SegmentMetadata]:
        """Return the claimed segments after number `last` that no newer claim or completed segment contradicts."""
        taken = {number: each.ledger_id for number, each in self._known.items()} | dict(ledger_ids(self.segments))
        winners: list[SegmentMetadata] = []
        for _, segment in sorted(self._claims, key=lambda each: (each.order, each.segment.number), reverse=True):
            overtaken = winners and winners[-1].number <= segment.number
            owner = winners[-1].ledger_id if overtaken else taken.get(segment.number, segment.ledger_id)
            if owner >> BLOCK_BITS != segment.ledger_id >> BLOCK_BITS:
                self.rivals.add(segment.ledger_id)
            elif owner == segment.ledger_id and not overtaken and segment.number > last:
                winners.append(segment)
        return winners

    async def _completed(self, segment: SegmentMetadata) -> SegmentMetadata | None:
        """Find the end of a claimed segment. Return None if it is empty."""
        ledger = await self._ledgers.get(segment.ledger_id)
        known = segment if segment.completed else self._known.get(segment.number)
        if (end := await ledger.end()) < 0 or not ledger.held:
            return known
        if known is not None:  # recovery may have ended it before some entries that were never acknowledged
            end = max(min(end, known.last_entry + MAX_TRAILING_CONTROLS), known.last_entry)
            while end > known.last_entry and await _count(ledger, segment, end) != known.records:
                end -= 1
        self.ends[ledger.id] = end
        if known is not None and (segment.completed or not self._copies):
            return known
        if (found := await self._counted(ledger, segment, end)) is None and known is None:
            raise StreamStateError(f"no bookie can read the last entries of ledger {ledger.id}")
        if found is None or known is None:
            return found or known
        return replace(known, first_txid=found.first_txid, last_txid=found.last_txid)  # a merge forgets these

    async def _counted(self, ledger: HeldLedger, segment: SegmentMetadata, end: int) -> SegmentMetadata | None:
        for entry_id in range(end, max(end - MAX_TRAILING_CONTROLS, 0) - 1, -1):
            if (records := await ledger.records(entry_id, enveloped=segment.enveloped)) is None:
                return None
            if entry_id == end:
                final = records[-1]
            if is_content((last := last_record(records)).flags):
                break
        position = DLSN(segment.number, entry_id, last.slot)
        if ledger.is_cut_short:
            segment = replace(segment, status=segment.status | CUT_SHORT)
            position = DLSN(segment.number, end, final.slot)
        return segment.complete(
            last_txid=final.txid,
            records=last.position,
            last=position,
            completed_ms=self._now_ms,
            start_sequence_id=-1,
        )

    def _append(self, segment: SegmentMetadata) -> None:
        before = self.segments[-1:]
        follows = segment.number == (before[0].last_number if before else 0) + 1
        if segment.start_sequence_id == -1 and not follows:
            raise StreamStateError(f"segment {segment.number - 1} is lost, and nothing tells how many records it had")
        if segment.start_sequence_id == -1:
            segment = replace(segment, start_sequence_id=start_sequence_id(before, segment.number))
        if before and not follows:
            self.segments += _placeholders(before[0], segment)
        self.segments.append(segment)

    async def is_readable(self, segment: SegmentMetadata) -> bool:
        """Return whether all records of a segment have a replica, in a ledger that has or gets metadata."""
        if segment.stored_ledger_id is None:
            return True
        ledger = await self._ledgers.get(segment.stored_ledger_id)
        last = segment.last_entry if segment.survivors is None else segment.survivors.blocks - 1
        return ledger.has_all(max(last, self.ends.get(ledger.id, last))) and (ledger.closed or ledger.id in self.ends)

    async def is_gone(self, segment: SegmentMetadata) -> bool:
        """Return whether the segment has a ledger, of which certainly no bookie holds an entry."""
        if segment.stored_ledger_id is None or self._ledgers.may_miss_ledgers:
            return False
        return not (await self._ledgers.get(segment.stored_ledger_id)).held

    async def was_collected(self, segment: SegmentMetadata) -> bool:
        """Return whether the segment's ledger is gone because it was deleted, and not with its bookies."""
        ledger_id = segment.stored_ledger_id
        return ledger_id is not None and await (await self._ledgers.get(ledger_id)).was_collected()

    @property
    def has_copies(self) -> bool:
        """Whether bookies may have begun to delete the sources of a copy."""
        return bool(self._copies)

    def was_emptied(self, segment: SegmentMetadata) -> bool:
        """Return whether a copy's label says that no record of the segment survives compaction."""
        return not ~(self._emptied >> segment.number) & (2 << segment.last_number - segment.number) - 1

    async def _use_copies(self) -> None:
        if all(await gather_bounded(self.is_readable, retained(self.segments), SEGMENTS_AT_ONCE)):
            return
        for copy in sorted(self._copies, key=lambda each: each.stored_ledger_id or 0):
            parts = [at for at, each in enumerate(self.segments) if copy.holds(each)]
            old = [self.segments[at] for at in parts]
            if not retained(old) or (old[0].number, old[-1].last_number) != (copy.number, copy.last_number):
                continue
            ledger = await self._ledgers.get(copy.stored_ledger_id or 0)
            is_newer = all((each.stored_ledger_id or 0) < ledger.id for each in old)
            if is_newer and ledger.has_all(ledger.highest):
                self.ends[ledger.id] = ledger.highest
                self.segments[parts[0] : parts[-1] + 1] = [copy]
        for at, segment in enumerate(self.segments):
            if segment.stored_ledger_id is None or not retained([segment]):
                continue
            if self.was_emptied(segment) or (self._compacts and await self.was_collected(segment)):
                self.segments[at] = _emptied(segment, self._now_ms)


async def _count(ledger: HeldLedger, segment: SegmentMetadata, entry_id: int) -> int | None:
    """Return the number of user records up to the end of an entry, if it is readable."""
    records = await ledger.records(entry_id, enveloped=segment.enveloped)
    return None if records is None else records[-1].position


def _placeholders(before: SegmentMetadata, after: SegmentMetadata) -> Iterator[SegmentMetadata]:
    """Yield segments that keep the numbers and offsets of a gap. Their ledger ids are never issued."""
    offset, txid = start_sequence_id([before], before.last_number + 1), before.last_txid
    for number in range(before.last_number + 1, after.number):
        records = min(max(after.sequence_id - offset, 0), MAX_RECORDS)
        ledger_id = (after.ledger_id | (1 << BLOCK_BITS) - 1) - (after.ledger_id * 1009 + number) % (1 << 30)
        segment = SegmentMetadata(ledger_id=ledger_id, first_txid=txid, number=number, status=before.status & TAGGED)
        yield segment.complete(
            last_txid=txid,
            records=records,
            last=DLSN(number, 0, max(records - 1, 0)),
            completed_ms=after.completed_ms,
            start_sequence_id=offset,
        )
        offset += records


def _emptied(segment: SegmentMetadata, now_ms: int) -> SegmentMetadata:
    """Return a segment as compaction leaves it when no record survives, in which case it writes no copy."""
    kept = segment.survivors or Survivors(NO_LEDGER, 0, 0, segment.last_entry + 1, 0, 0, 0)
    return replace(
        segment, cleaned=Cleaned(now_ms, 0, 0), survivors=kept._replace(ledger_id=NO_LEDGER, blocks=0, records=0)
    )
