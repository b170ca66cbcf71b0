"""The encoding of a segment's metadata in the metadata store (spec streams §4.2).

Decimal numbers with `;` between them. The first one packs four fields:

    bits 0-7    version of the layout, 1 to 8
    bits 8-15   status; its two lowest bits say how far the segment is truncated, the others are the flags below
    bits 28-31  region
    bits 32-63  number of records; 0 while the segment is being written

The others, by version; those in brackets are there once the segment is completed. The number of fields tells which:

    1     ledger, first txid [, last txid, completion time]
    2     ledger, first txid [, last txid, completion time], number [, last entry, last slot]
    3, 4  as 2, and: first entry and slot that are left
    5     as 4, and: sequence id of the first record
    6     as 5, in a stream with Kafka's transactions. Java and earlier releases refuse it
    7, 8  as 5 and 6, and entries may hold Kafka's batches (`kafka_batch`). Java and releases up to 0.6.0 refuse them

From version 4 on entries have envelopes (`entry`).

Compaction appends `;compacted;` and the fields of `Cleaned`, then those of `Survivors` if it has rewritten the segment.
Merging then appends `;merged;` and the fields of `Merged` and `Survivors`, which compaction omits in that case.
Java and earlier releases cannot parse such a record, so they fail instead of misreading the segment.
"""

from __future__ import annotations

import builtins
import re
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple, Self

from ..dlsn import DLSN, UNTAGGED, position_type
from ..errors import SegmentFormatError, UnsupportedVersionError
from .kinds import CLOCK_TXIDS
from .members import Members, confirms_times, decode_members

LATEST_VERSION = 5
FIRST_NUMBERED = 2
FIRST_WITH_TRUNCATION = 3
FIRST_ENVELOPED = 4
FIRST_WITH_SEQUENCE = 5
TRANSACTIONAL = 6
WITH_BATCHES = 7
TRANSACTIONAL_WITH_BATCHES = 8

NO_TXID = -999
"""The last txid of a segment that has none yet."""

TAGGED = 0x04
"""In the status: the segment's number may have been used before. Java and earlier releases keep and ignore it."""

TIME_CONFIRMED = 0x08
"""In the status: the bookies agreed with the clock that gave the completion time."""

PRODUCER_STATE = 0x10
"""In the status: a broker wrote the segment, and its control records hold the state of Kafka producers."""

TIMES_BOUNDED = 0x20
"""In the status: the transaction ids are times, and no record's timestamp exceeds its id by more than `MAX_LEAD_MS`."""

CUT_SHORT = 0x40
"""In the status: a site was recovered while the segment was open, so the earlier site may have had further records in
it. `last_entry` is then the ledger's last entry, even if that has only control records."""

MAX_LEAD_MS = 10_000

NO_LEAD = 0x80
"""In the status, beside `TIMES_BOUNDED`: no record's timestamp exceeds its id. It says nothing of a merged segment."""

MAX_RECORDS = (1 << 31) - 1

NO_LEDGER = -1
_COMPACTED = b";compacted;"
_MERGED = b";merged;"

_FIELDS = {1: (3, 5), 2: (4, 8), 3: (6, 10), 4: (6, 10), 5: (7, 11), 6: (7, 11), 7: (7, 11), 8: (7, 11)}
"""The field counts of an in-progress and of a completed segment, by version."""
_NUMBER = re.compile(r"-?[0-9]{1,19}", re.ASCII)
_NUMBERS = re.compile(r"-?[0-9]{1,18}(?:;-?[0-9]{1,18})*", re.ASCII)
"""Matches a record whose fields are all short enough to need no range check."""
_INT64 = range(-(1 << 63), 1 << 63)


class Truncation(IntEnum):
    """How far a segment is truncated."""

    ACTIVE = 0
    PARTLY = 1
    """Before (`min_entry`, `min_slot`)."""
    TRUNCATED = 2


class Cleaned(NamedTuple):
    """The state of a segment that compaction has processed."""

    time_ms: int
    """The time of its first compaction, from which its tombstones expire."""
    tombstones: int
    bytes: int
    """The size of the ledger that holds it."""


class Survivors(NamedTuple):
    """The ledger into which compaction has copied a segment's remaining records."""

    ledger_id: int
    """`NO_LEDGER` if nothing remains."""
    blocks: int
    """The number of its entries that hold user records. They come first."""
    records: int
    entries: int
    """The number of entries in the original ledger."""
    first_entry: int
    first_slot: int
    """With `first_entry`, the original position at which the copy starts."""
    truncated: int
    """The number of original records before that position."""


class Merged(NamedTuple):
    """The state of a segment that replaces several consecutive ones, its members."""

    members: int
    level: int
    """How many rounds of merging by count it has passed, which bounds how often its records are copied."""
    first_completed_ms: int
    """The earliest completion time of a member."""
    bytes: int
    """The size of the ledger that holds it."""
    member_bytes: int
    """The total size of the members' own ledgers, which size limits count if it is lower."""
    table: builtins.bytes
    """The encoded `Members`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentMetadata:
    """One segment of a stream. Times are milliseconds since 1970."""

    ledger_id: int
    first_txid: int
    number: int = 0
    """The segment's sequence number in the stream; 0 for version 1, which has none."""
    completed: bool = False
    """Nothing is added to it any more, and its ledger is closed."""
    version: int = LATEST_VERSION
    status: int = 0
    region: int = 0
    records: int = 0
    """User records; 0 until it is completed."""
    last_txid: int = NO_TXID
    completed_ms: int = 0
    last_entry: int = -1
    last_slot: int = -1
    """With `last_entry`, the last record's position. It is only a hint: reading ends with the ledger (§4.3)."""
    min_entry: int = 0
    min_slot: int = 0
    start_sequence_id: int = -1
    """Number of the first record in the whole stream; -1 unless known (see `sequence_id`)."""
    cleaned: Cleaned | None = None
    """Set once compaction has processed the segment."""
    survivors: Survivors | None = None
    """Set once compaction or merging has copied the records. The other fields still describe the original segment."""
    merged: Merged | None = None
    """Set if it replaces several segments. `number` and `ledger_id` are then the first one's, and the fields count
    entries and records through all of them. Positions do not change: `position` and `address` convert."""

    @property
    def last_number(self) -> int:
        """The highest segment number that it stands for; `number` unless it is merged."""
        return self.number if self.merged is None else self.number + self.merged.members - 1

    @property
    def following(self) -> DLSN:
        """The position at which the next segment starts."""
        return DLSN(self.last_number + 1, 0, 0)

    @property
    def members(self) -> Members:
        """The table of a merged segment. Raises `SegmentFormatError`."""
        assert self.merged is not None
        return decode_members(self.merged.table, self.merged.members)

    def position(self, entry: int, slot: int = 0) -> DLSN:
        """Return the untagged position of one of the segment's entries and slots."""
        if self.merged is None or not entry:
            return DLSN(self.number, entry, slot)
        index = (members := self.members).at_entry(entry)
        return DLSN(self.number + index, entry - members.entries[index], slot)

    def address(self, position: DLSN) -> tuple[int, int]:
        """Return the segment's entry and slot at a position; the inverse of `position`. Unless the segment is merged,
        the position must not be in a later one."""
        if position.segment < self.number:
            return 0, 0
        if self.merged is None or position == (self.number, 0, 0):
            return position.entry, position.slot
        starts, index = self.members.entries, position.segment - self.number
        if index >= self.merged.members:
            return starts[-1], 0
        entry = starts[index] + position.entry
        return min(max((entry, position.slot), (starts[index], 0)), (starts[index + 1], 0))

    def ledger_of(self, number: int) -> int:
        """Return the id of the ledger in which a segment that this one stands for was written, which identifies it."""
        return self.ledger_id if number == self.number else self.members.ledger_ids[number - self.number]

    def member(self, number: int) -> Self:
        """Return one of the segments that this one stands for, as it was written. If this one is merged, the result has
        the times and transaction ids of the whole, and its ledger may be deleted."""
        if self.merged is None:
            return self
        index, members = number - self.number, self.members
        return replace(
            self,
            number=number,
            ledger_id=members.ledger_ids[index],
            records=members.records[index + 1] - members.records[index],
            start_sequence_id=self.start_sequence_id + members.records[index],
            status=self.status & ~3 & ~TIMES_BOUNDED,
            last_entry=members.last_entries[index],
            last_slot=members.last_slots[index],
            cleaned=None,
            survivors=None,
            merged=None,
        )

    def holds(self, other: SegmentMetadata) -> bool:
        """Return whether this is a version of the segment `other`, or has absorbed it by a merge."""
        if self.merged is None:
            return self.ledger_id == other.ledger_id and other.merged is None
        within = self.number <= other.number and other.last_number <= self.last_number
        return within and self.ledger_of(other.number) == other.ledger_id

    @property
    def stored_bytes(self) -> int | None:
        """The size of the ledger that holds it; None unless compaction or merging has recorded that."""
        known = self.cleaned or self.merged
        return None if known is None else known.bytes

    @property
    def counted_bytes(self) -> int | None:
        """`stored_bytes` for size limits, which ignore any growth by merging so that nothing expires earlier."""
        size = self.stored_bytes
        return size if size is None or self.merged is None else min(size, self.merged.member_bytes)

    @property
    def stored_ledger_id(self) -> int | None:
        """The ledger that holds the segment now; None if compaction has left nothing."""
        if self.survivors is None:
            return self.ledger_id
        return None if self.survivors.ledger_id == NO_LEDGER else self.survivors.ledger_id

    @property
    def stored_records(self) -> int:
        """The user records that compaction has not removed; 0 until the segment is completed."""
        return self.records if self.survivors is None else self.survivors.records

    @property
    def truncation(self) -> Truncation:
        """How far the segment is truncated. Raises `SegmentFormatError` for an unknown status."""
        try:
            return Truncation(self.status & 3)
        except ValueError:
            raise SegmentFormatError(f"segment {self.number} has no known status: {self.status}") from None

    @property
    def tag(self) -> int | None:
        """The ledger id if this segment's number may have been used before, else None. Record positions include this
        id, so that a position in an earlier segment with the same number is detected as stale."""
        return self.ledger_id if self.status & TAGGED else None

    @property
    def is_cut_short(self) -> bool:
        return bool(self.status & CUT_SHORT)

    @property
    def time_confirmed(self) -> bool:
        """Whether the segment's completion time is trusted because the writer's clock agreed with the bookies'."""
        return bool(self.status & TIME_CONFIRMED)

    @property
    def position_type(self) -> type[DLSN]:
        """The `DLSN` class for this segment. Its instances carry the ledger id if the segment number may be reused."""
        return position_type(self.ledger_id if self.status & TAGGED else UNTAGGED)

    @property
    def transactional(self) -> bool:
        """Whether this segment or an earlier one may have records of Kafka's transactions."""
        return self.version in (TRANSACTIONAL, TRANSACTIONAL_WITH_BATCHES)

    @property
    def holds_batches(self) -> bool:
        """Whether entries may hold the batches of Kafka's producers as they came."""
        return self.version >= WITH_BATCHES

    @property
    def enveloped(self) -> bool:
        """Whether the segment's entries start with a header that gives their compression and size."""
        return self.version >= FIRST_ENVELOPED

    @property
    def sequence_id(self) -> int:
        """The sequence id of the first record. If none was stored, a negative number that only preserves order."""
        if self.version >= FIRST_WITH_SEQUENCE and self.start_sequence_id != -1:
            return self.start_sequence_id
        return -(1 << 63) + (self.number << 32)

    @property
    def first(self) -> DLSN:
        """The position of the segment's first retained record."""
        if self.truncation is Truncation.ACTIVE:
            return DLSN(self.number, 0, 0)
        return self.position(self.min_entry, self.min_slot)

    @property
    def end(self) -> DLSN:
        """A position after all records of a completed segment."""
        if self.last_entry < 0:
            return self.following
        return self.position(self.last_entry, self.last_slot + 1)

    @property
    def order(self) -> tuple[int, int, bool]:
        """The key that sorts segments by number, with an open segment before a completed one of the same number.
        Segments in metadata format 1 have no number; they are the oldest, and sort first by transaction id."""
        return (self.number, self.first_txid if self.number == 0 else 0, self.completed)

    def complete(
        self, *, last_txid: int, records: int, last: DLSN | None, completed_ms: int, start_sequence_id: int
    ) -> Self:
        """Return the metadata of the completed segment. `last` is the position of its last record."""
        entry, slot = (last.entry, last.slot) if last is not None else (-1, -1)
        return replace(
            self,
            completed=True,
            last_txid=last_txid,
            records=records,
            last_entry=entry,
            last_slot=slot,
            completed_ms=completed_ms,
            start_sequence_id=start_sequence_id,
        )

    def truncate(self, before: DLSN | None) -> Self:
        """Return a copy marked as truncated up to the position `before`, or as fully truncated if `before` is None."""
        if before is None:
            return replace(self, status=self.status & ~3 | Truncation.TRUNCATED)
        entry, slot = self.address(before)
        return replace(self, status=self.status & ~3 | Truncation.PARTLY, min_entry=entry, min_slot=slot)


def for_transactions(segment: SegmentMetadata) -> SegmentMetadata:
    """Return a new segment with the version that it needs in a stream with Kafka's transactions."""
    return replace(segment, version=TRANSACTIONAL_WITH_BATCHES if segment.holds_batches else TRANSACTIONAL)


def has_bounded_times(segment: SegmentMetadata) -> bool:
    """Return whether `TIMES_BOUNDED` holds. Older releases give a merged segment the flag of its first member alone."""
    return bool(segment.status & TIMES_BOUNDED) and (segment.merged is None or confirms_times(segment.merged.table))


def lead_bound(segment: SegmentMetadata) -> int | None:
    """Return the most by which a timestamp can exceed its record's transaction id, or None if that is unknown."""
    if not has_bounded_times(segment):
        return None
    return 0 if segment.status & NO_LEAD and segment.merged is None else MAX_LEAD_MS


def with_lead(segment: SegmentMetadata, lead_ms: int | None) -> SegmentMetadata:
    """Set the flags that hold, given how far timestamps exceed transaction ids at most, or None if that is unknown."""
    if lead_ms is None or lead_ms > MAX_LEAD_MS or segment.first_txid not in CLOCK_TXIDS:
        return segment
    flags = TIMES_BOUNDED if lead_ms > 0 else TIMES_BOUNDED | NO_LEAD
    return replace(segment, status=segment.status | flags)


def encode_segment(segment: SegmentMetadata) -> bytes:
    """Encode a segment's metadata in its own version. Raises `SegmentFormatError` for values out of range."""
    _check(segment)
    version = segment.version
    packed = version | segment.records << 32
    if version >= FIRST_NUMBERED:
        packed |= segment.status << 8 | segment.region << 28
    fields = [packed, segment.ledger_id, segment.first_txid]
    if segment.completed:
        fields += [segment.last_txid, segment.completed_ms]
    if version >= FIRST_NUMBERED:
        fields.append(segment.number)
        if segment.completed:
            fields += [segment.last_entry, segment.last_slot]
    if version >= FIRST_WITH_TRUNCATION:
        fields += [segment.min_entry, segment.min_slot]
    if version >= FIRST_WITH_SEQUENCE:
        fields.append(segment.start_sequence_id)
    data, merged, survivors = _joined(*fields), segment.merged, segment.survivors or ()
    if segment.cleaned is not None:
        data += _COMPACTED + _joined(*segment.cleaned, *(() if merged else survivors))
    return data if merged is None else data + _MERGED + _joined(*merged[:-1], *survivors) + b";" + merged.table


def _joined(*fields: int) -> bytes:
    return ";".join(map(str, fields)).encode("ascii")


def _check(segment: SegmentMetadata) -> None:
    if segment.version not in _FIELDS:
        raise UnsupportedVersionError(f"unsupported segment version {segment.version}")
    for name, value, most in (
        ("records", segment.records, MAX_RECORDS if segment.completed else 0),
        ("status", segment.status, 255),
        ("region", segment.region, 15),
    ):
        if not 0 <= value <= most:
            raise SegmentFormatError(f"segment {segment.number}: {name} cannot be {value}")


def decode_segment(data: bytes) -> SegmentMetadata:
    """Parse a segment's metadata record. Raises `SegmentFormatError`, `UnsupportedVersionError`."""
    data, is_merged, merging = data.partition(_MERGED)
    data, compacted, extension = data.partition(_COMPACTED)
    fields = _numbers(data)
    packed = fields[0]
    version, records = packed & 0xFF, packed >> 32
    if version not in _FIELDS:
        raise UnsupportedVersionError(f"unsupported segment version {version}")
    if len(fields) not in _FIELDS[version]:
        raise SegmentFormatError(f"invalid segment metadata: version {version} cannot have {len(fields)} fields")
    completed = len(fields) == _FIELDS[version][1]
    if records < 0:
        raise SegmentFormatError(f"a segment cannot have {records} records")
    rest = iter(fields[1:])
    found = {"ledger_id": next(rest), "first_txid": next(rest)}
    if completed:
        found |= {"records": records, "last_txid": next(rest), "completed_ms": next(rest)}
    if version >= FIRST_NUMBERED:
        found |= {"status": packed >> 8 & 0xFF, "region": packed >> 28 & 0xF, "number": next(rest)}
        if completed:
            found |= {"last_entry": next(rest), "last_slot": next(rest)}
    if version >= FIRST_WITH_TRUNCATION:
        found |= {"min_entry": next(rest), "min_slot": next(rest)}
    if version >= FIRST_WITH_SEQUENCE:
        found["start_sequence_id"] = next(rest)
    cleaned, survivors = _compaction(_numbers(extension), completed) if compacted else (None, None)
    merged, survivors = _merging(merging, completed) if is_merged else (None, survivors)
    return SegmentMetadata(
        version=version, completed=completed, cleaned=cleaned, survivors=survivors, merged=merged, **found
    )


def _merging(data: bytes, completed: bool) -> tuple[Merged, Survivors]:
    numbers, _, table = data.rpartition(b";")
    fields = _numbers(numbers)
    if not completed or len(fields) != len(Merged._fields) - 1 + len(Survivors._fields) or fields[0] < 2:
        raise SegmentFormatError("the metadata of a merged segment is damaged, or needs a newer client")
    members, level, first_completed_ms, size, member_bytes, *survivors = fields
    return Merged(members, level, first_completed_ms, size, member_bytes, table), Survivors(*survivors)


def _compaction(fields: list[int], completed: bool) -> tuple[Cleaned, Survivors | None]:
    size = len(Cleaned._fields)
    if not completed or len(fields) not in (size, size + len(Survivors._fields)):
        raise SegmentFormatError("the metadata of a compacted segment is damaged, or needs a newer client")
    return Cleaned(*fields[:size]), Survivors(*fields[size:]) if fields[size:] else None


def _numbers(data: bytes) -> list[int]:
    """Split segment metadata into integers. Raises `SegmentFormatError` with the offset of an invalid field."""
    text = data.decode("latin-1")
    if _NUMBERS.fullmatch(text):
        return list(map(int, text.split(";")))
    at = 0
    found: list[int] = []
    for field in text.split(";"):
        if not _NUMBER.fullmatch(field) or int(field) not in _INT64:
            raise SegmentFormatError(f"invalid segment metadata: expected an integer at byte {at}, not {field[:40]!r}")
        found.append(int(field))
        at += len(field) + 1
    return found
