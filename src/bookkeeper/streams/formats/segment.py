"""The encoding of a segment's metadata in the metadata store (spec streams §4.2).

Decimal numbers with `;` between them. The first one packs four fields:

    bits 0-7    version of the layout, 1 to 5
    bits 8-15   status; its two lowest bits say how far the segment is truncated, the others are the flags below
    bits 28-31  region
    bits 32-63  number of records; 0 while the segment is being written

The others, by version; those in brackets are there once the segment is completed. The number of fields tells which:

    1     ledger, first txid [, last txid, completion time]
    2     ledger, first txid [, last txid, completion time], number [, last entry, last slot]
    3, 4  as 2, and: first entry and slot that are left
    5     as 4, and: sequence id of the first record

From version 4 on entries have envelopes (`entry`).

Compaction appends `;compacted;` and the fields of `Cleaned`, then those of `Survivors` if it has rewritten the segment.
Java and earlier releases cannot parse such a record, so they fail instead of misreading the segment.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple, Self

from ..dlsn import DLSN, UNTAGGED, position_type
from ..errors import SegmentFormatError, UnsupportedVersionError

LATEST_VERSION = 5
FIRST_NUMBERED = 2
FIRST_WITH_TRUNCATION = 3
FIRST_ENVELOPED = 4
FIRST_WITH_SEQUENCE = 5

NO_TXID = -999
"""The last txid of a segment that has none yet."""

TAGGED = 0x04
"""In the status: the segment's number may have been used before. Java and earlier releases keep and ignore it."""

TIME_CONFIRMED = 0x08
"""In the status: the bookies agreed with the clock that gave the completion time."""

PRODUCER_STATE = 0x10
"""In the status: a broker wrote the segment, and its control records hold the state of Kafka producers."""

MAX_RECORDS = (1 << 31) - 1

NO_LEDGER = -1
_COMPACTED = b";compacted;"

_FIELDS = {1: (3, 5), 2: (4, 8), 3: (6, 10), 4: (6, 10), 5: (7, 11)}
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
    """Set once compaction has removed records. The other fields still describe the original segment."""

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
    def time_confirmed(self) -> bool:
        """Whether the segment's completion time is trusted because the writer's clock agreed with the bookies'."""
        return bool(self.status & TIME_CONFIRMED)

    @property
    def position_type(self) -> type[DLSN]:
        """The `DLSN` class for this segment. Its instances carry the ledger id if the segment number may be reused."""
        return position_type(self.ledger_id if self.status & TAGGED else UNTAGGED)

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
        return DLSN(self.number, self.min_entry, self.min_slot)

    @property
    def end(self) -> DLSN:
        """A position after all records of a completed segment."""
        if self.last_entry < 0:
            return DLSN(self.number + 1, 0, 0)
        return DLSN(self.number, self.last_entry, self.last_slot + 1)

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
        status = self.status & ~3 | Truncation.PARTLY
        return replace(self, status=status, min_entry=before.entry, min_slot=before.slot)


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
    parts = [fields] if segment.cleaned is None else [fields, [*segment.cleaned, *(segment.survivors or ())]]
    return _COMPACTED.join(";".join(map(str, part)).encode("ascii") for part in parts)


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
    return SegmentMetadata(version=version, completed=completed, cleaned=cleaned, survivors=survivors, **found)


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
