"""Verifies a stream's integrity (spec streams §4.3, §5.4, §9.2).

The segment list is checked first, then each segment against its ledger: every record is readable, record numbers are
consecutive, transaction ids never decrease, and the metadata matches the end. An offloaded file is read whole, and
compared with the ledger while that exists. Nothing is changed or fenced.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from ...client.entry import LedgerEntry
from ...client.reader import LedgerReader
from ...errors import BKError, MetadataError, NoSuchLedgerError, NoSuchLedgerOnMetadataError
from ..archive import ArchiveError
from ..archive.contents import Contents
from ..catalog.offloads import Offloaded
from ..dlsn import DLSN
from ..errors import CorruptEntryError, SegmentFormatError
from ..formats.blocks import decode_block
from ..formats.decoding import decode_stored
from ..formats.kinds import is_user
from ..formats.records import END, END_TXID
from ..formats.segment import FIRST_NUMBERED, FIRST_WITH_SEQUENCE, SegmentMetadata, Truncation
from ..retention.offloaded import with_copies
from ..segments.store import SegmentStore
from ..segments.windows import Focus
from .archived import differs_from_ledger, file_contents, ledger_contents
from .history import History
from .original import visible_end

MAX_FINDINGS = 100
"""The limit for one segment."""


@dataclass(slots=True)
class CheckedSegment:
    """The result of verifying a segment."""

    segment: SegmentMetadata
    """The segment's metadata."""
    records: int = 0
    """User records that were read."""
    bytes: int = 0
    """The total size of their payloads."""
    findings: list[str] = field(default_factory=list)
    """One line per problem; empty if the segment is intact."""
    is_gone: bool = False
    """Whether its ledger was deleted, which is normal for a truncated or offloaded segment."""
    file: str | None = None
    """The address of its offloaded file, if it has one."""

    def find(self, what: str) -> None:
        if len(self.findings) < MAX_FINDINGS:
            self.findings.append(what)


async def verify_stream(store: SegmentStore, history: History | None = None) -> AsyncGenerator[CheckedSegment, None]:
    """Check a stream's segments against their ledgers, oldest first, and yield a result for each. With `history`, also
    check the offloaded files. A store or bookie that does not respond is reported in the segment's result.

    Raises `StreamNotFoundError`.
    """
    live = (await store.load()).segments
    copies = {} if history is None else await history.offloads.load()
    ledger_ids = {each.stored_ledger_id for each in live}
    before: SegmentMetadata | None = None
    for segment in with_copies(live, copies):
        if before is not None and before.merged is not None and before.holds(segment):
            continue  # merged meanwhile, and checked as part of that
        checked = CheckedSegment(segment, findings=check_order(before, segment))
        copy = copies.get(segment.number)
        if history is not None and copy is not None and copy.segment == segment:
            await _check_offloaded(history, copy, checked, has_ledger=segment.ledger_id in ledger_ids)
        else:
            await _check_ledger(store, checked)
        while checked.findings and (newer := await _compacted_since(store, checked.segment)):
            await _check_ledger(store, checked := CheckedSegment(newer, findings=check_order(before, segment)))
        yield checked
        before = checked.segment


async def _check_offloaded(history: History, copy: Offloaded, checked: CheckedSegment, *, has_ledger: bool) -> None:
    """Read a segment's whole file, and compare it with the metadata and with the ledger, if that still exists."""
    checked.file = copy.uri
    checked.is_gone = not has_ledger
    if has_ledger:
        await _check_ledger(history.store, checked)
    try:
        await history.check_allowed(copy)
        in_file = await file_contents(history.runtime, copy, keyed=await history.keyed())
    except ArchiveError as error:
        if await history.offloads.get(copy.segment.number) is not None:  # otherwise it has just expired
            checked.find(" ".join(str(error).split()))
        return
    if checked.is_gone:
        checked.records = in_file.records
        checked.bytes = in_file.bytes
        _compare_file(in_file, checked)
    elif not checked.findings:
        try:
            in_ledger = await ledger_contents(history.store, copy)
        except BKError as error:
            checked.find(f"its ledger {copy.segment.ledger_id} cannot be read: {error}")
            return
        if in_ledger is not None and not in_ledger.equals(in_file):
            checked.find(f"{differs_from_ledger(copy)}; run `bookkeeper spark offload` with --repair")


def _compare_file(found: Contents, checked: CheckedSegment) -> None:
    """Compare a file's records with the segment's metadata, which the file of another cluster rarely matches."""
    segment = checked.segment
    if segment.truncation is Truncation.ACTIVE and found.records != segment.records:
        checked.find(f"its file {checked.file} has {found.records} records, its metadata says {segment.records}")
    if found.first_txid is None or found.last_txid is None:
        return
    if found.first_txid < segment.first_txid or found.last_txid > segment.last_txid:
        checked.find(
            f"its file {checked.file} has the transaction ids {found.first_txid} to {found.last_txid}, its metadata "
            f"says {segment.first_txid} to {segment.last_txid}: the records may be another cluster's"
        )


async def _compacted_since(store: SegmentStore, old: SegmentMetadata) -> SegmentMetadata | None:
    with suppress(MetadataError):
        for each in await store.listed(Focus(old.number)):
            if each.holds(old) and each.survivors != old.survivors:
                return each
    return None


def check_order(before: SegmentMetadata | None, segment: SegmentMetadata) -> list[str]:
    """Return the inconsistencies between a segment and its predecessor."""
    if before is None:
        return []
    found = []
    if min(before.version, segment.version) >= FIRST_NUMBERED and segment.number != before.last_number + 1:
        found.append(f"follows segment {before.last_number}: segments between them are missing")
    if segment.first_txid < before.last_txid and before.completed:
        found.append(
            f"begins with transaction id {segment.first_txid}, and the one before ends with {before.last_txid}"
        )
    numbered = min(before.version, segment.version) >= FIRST_WITH_SEQUENCE and before.completed and segment.completed
    if numbered and segment.sequence_id != before.sequence_id + before.records:
        found.append(
            f"begins with record {segment.sequence_id} of the stream, not {before.sequence_id + before.records}"
        )
    if segment.completed and not before.completed:
        found.append(f"is completed, and segment {before.number} before it is not")
    if segment.truncation is not Truncation.ACTIVE and before.truncation is not Truncation.TRUNCATED:
        found.append(f"is truncated, and segment {before.number} before it is not")
    return found


async def _check_ledger(store: SegmentStore, checked: CheckedSegment) -> None:
    segment = checked.segment
    try:
        if segment.merged is not None and segment.members.records[-1] != segment.records:
            checked.find(f"its members have {segment.members.records[-1]} records, its metadata says {segment.records}")
    except SegmentFormatError as error:
        checked.find(str(error))
        return
    if segment.stored_ledger_id is None:
        return
    try:
        async with await store.open(segment) as ledger:
            if segment.completed and not ledger.closed:
                checked.find(f"is completed, but its ledger {segment.stored_ledger_id} is open")
            await (_check_records if segment.survivors is None else _check_survivors)(ledger, checked)
    except (NoSuchLedgerError, NoSuchLedgerOnMetadataError):
        checked.is_gone = True
        if segment.truncation is not Truncation.TRUNCATED and checked.file is None:
            checked.find(f"its ledger {segment.stored_ledger_id} does not exist")
    except BKError as error:
        checked.find(f"its ledger {segment.stored_ledger_id} cannot be read: {error}")


async def _check_records(ledger: LedgerReader, checked: CheckedSegment) -> None:
    segment = checked.segment
    seen = _RecordCheck(segment)
    last = await visible_end(ledger, segment) - 1
    if last >= 0:
        async with aclosing(ledger.entries(0, last)) as entries:
            async for entry in entries:
                try:
                    seen.add(entry, checked)
                except CorruptEntryError as error:
                    checked.find(str(error))
    if segment.completed:
        seen.compare(checked)


async def _check_survivors(ledger: LedgerReader, checked: CheckedSegment) -> None:
    """Check that a compacted segment's records are complete, in order, and within the original segment."""
    segment, previous, number = checked.segment, DLSN(0, 0, 0), 0
    if segment.survivors is None or not segment.survivors.blocks:
        return
    async with aclosing(ledger.entries(0, segment.survivors.blocks - 1)) as entries:
        async for entry in entries:
            try:
                block = decode_block(decode_stored(segment, entry))
            except CorruptEntryError as error:
                checked.find(str(error))
                continue
            for original, record in zip(block.entries, block.records, strict=True):
                at = segment.position(original, record.slot)
                member = segment.number + (segment.members.at_record(record.position) if segment.merged else 0)
                if not (previous < at and number < record.position <= segment.records and at.segment == member):
                    checked.find(f"entry {entry.entry_id}: record {record.position} of the segment is out of order")
                previous, number = at, record.position
                checked.records += 1
                checked.bytes += len(record.payload)
    if checked.records != segment.stored_records:
        checked.find(f"has {checked.records} records, its metadata says {segment.stored_records}")


class _RecordCheck:
    """Checks the order of a segment's records as they are read."""

    def __init__(self, segment: SegmentMetadata) -> None:
        self._segment = segment
        self._position = 0
        self._txid = segment.first_txid
        self._last: DLSN | None = None
        self._end: DLSN | None = None
        """The last record of any kind: a recovered segment's metadata may name a control record."""

    def add(self, entry: LedgerEntry, checked: CheckedSegment) -> None:
        """Check and count the records of the next entry. Raises `CorruptEntryError`."""
        for record in decode_stored(self._segment, entry):
            at = DLSN(self._segment.number, entry.entry_id, record.slot)
            place = f"entry {entry.entry_id}, slot {record.slot}"
            if record.txid < self._txid:
                checked.find(f"{place}: transaction id {record.txid} after {self._txid}")
            self._txid = max(self._txid, record.txid)
            self._end = at
            if record.flags & END:
                self._last = at
            elif is_user(record.flags):
                if record.position != self._position + 1:
                    checked.find(f"{place}: record {record.position} of the segment after record {self._position}")
                self._position, self._last = record.position, at
                checked.records += 1
                checked.bytes += len(record.payload)

    def compare(self, checked: CheckedSegment) -> None:
        """Compare the records that were read with the segment's metadata."""
        segment = self._segment
        if checked.records != segment.records:
            checked.find(f"has {checked.records} records, its metadata says {segment.records}")
        if self._last is None or self._end is None or segment.version < FIRST_NUMBERED:
            return
        if (segment.last_entry, segment.last_slot) not in (self._last[1:], self._end[1:]):
            said = f"{segment.last_entry}, slot {segment.last_slot}"
            checked.find(f"ends at entry {self._last.entry}, slot {self._last.slot}, its metadata says entry {said}")
        if self._txid != segment.last_txid and segment.last_txid != END_TXID:
            checked.find(f"ends with transaction id {self._txid}, its metadata says {segment.last_txid}")
