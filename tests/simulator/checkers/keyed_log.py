"""A model of one keyed stream: every record that was ever stored in it, and which of them compaction has removed.

The records come from the entries that bookies received, so the model also knows those that were never acknowledged.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from bookkeeper.protocol.entry import HEADER_SIZE
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.entry import decode_entry
from bookkeeper.streams.formats.keyed import KeyedRecord
from bookkeeper.streams.formats.records import CONTROL
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation
from bookkeeper.streams.formats.stored import StoredRecord

from .records import Stream

CRC32_SIZE = 8


class Row(NamedTuple):
    """A record, with the offset, position and transaction id that it was first stored with."""

    offset: int
    position: DLSN
    txid: int
    record: KeyedRecord

    def __str__(self) -> str:
        kind = "tombstone" if self.record.value is None else "value"
        return f"the {kind} of {self.record.key!r} at offset {self.offset} in segment {self.position.segment}"


class LedgerContents:
    """The entries that were sent to bookies. Those of streams are decoded on demand."""

    def __init__(self) -> None:
        self._entries: dict[int, dict[int, bytes]] = {}
        self._decoded: dict[bytes, list[tuple[StoredRecord, KeyedRecord]]] = {}

    def add(self, ledger_id: int, entry_id: int, entry: bytes) -> None:
        self._entries.setdefault(ledger_id, {}).setdefault(entry_id, bytes(entry[HEADER_SIZE + CRC32_SIZE :]))

    def rows(self, ledger_id: int | None, segment: int, base_offset: int) -> Iterator[Row]:
        """Yield the user records that were sent to a ledger, numbered as in this segment."""
        for entry_id, entry in sorted(self._entries.get(ledger_id, {}).items()) if ledger_id is not None else ():
            if entry not in self._decoded:
                records = [each for each in decode_entry(entry) if not each.flags & CONTROL]
                self._decoded[entry] = [(each, KeyedRecord.decode(each.payload)) for each in records]
            for stored, record in self._decoded[entry]:
                yield Row(base_offset + stored.position - 1, DLSN(segment, entry_id, stored.slot), stored.txid, record)


@dataclass(eq=False)
class KeyedLog:
    """The history of one keyed stream, and what its operator and clients have done with it."""

    stream: Stream
    contents: LedgerContents
    compacts: bool
    """Whether the operator has ever begun to enable compaction for it."""
    segments: dict[int, SegmentMetadata] = field(default_factory=dict)
    """The last known metadata of each segment by number, including deleted segments."""
    ledger_ids: set[int] = field(default_factory=set)
    """The original ledgers of all segments that it ever had. Nothing else is followed once it is being deleted."""
    completed: list[Row] = field(default_factory=list)
    """The original records of the completed segments. The index is the offset."""
    completed_at: dict[int, float] = field(default_factory=dict)
    """When each segment was completed, by number."""
    removed_at: dict[int, float] = field(default_factory=dict)
    """When compaction removed each record, by offset."""
    acknowledged: dict[int, KeyedRecord] = field(default_factory=dict)
    truncated_to: int = 0
    """The highest offset before which the operator has begun to truncate it."""
    unread: int | None = None
    """The offset from which its subscriber must get every record; None without a subscriber."""
    checkpoints: list[tuple[str, int]] = field(default_factory=list)
    """Positions that readers have saved, as text, each with the offset at which it resumes."""
    last_batch: tuple[bytes, list[KeyedRecord]] | None = None
    """The newest acknowledged batch of the Kafka producer, encoded and as records."""

    def rows(self) -> dict[int, Row]:
        """Return all original records by offset. Those of the open segment may not be durable yet."""
        rows = list(self.completed)
        for segment in self.segments.values():
            if not segment.completed:
                rows += self.contents.rows(segment.ledger_id, segment.number, len(rows))
        return {row.offset: row for row in rows}

    def original_rows(self, segment: SegmentMetadata) -> list[Row]:
        """Return the records that were written to a completed segment, or to the members of a merged one."""
        rows: list[Row] = []
        for member in map(segment.member, range(segment.number, segment.last_number + 1)):
            written = self.contents.rows(member.ledger_id, member.number, len(self.completed) + len(rows))
            rows += [*written][: member.records]
        return rows

    def sent(self) -> set[KeyedRecord]:
        """Return all records that a writer has tried to store."""
        return {row.record for ledger_id in self.ledger_ids for row in self.contents.rows(ledger_id, 0, 0)}

    def rows_of(self, segment: SegmentMetadata) -> list[Row]:
        """Return the records of a completed segment that compaction has not removed."""
        rows = self.completed[segment.sequence_id : segment.sequence_id + segment.records]
        return [row for row in rows if row.offset not in self.removed_at]

    def visible(self) -> list[Row]:
        """Return the records of completed segments that are neither compacted away nor truncated."""
        return [
            row
            for segment in self.stream.segments
            if segment.completed and segment.truncation is not Truncation.TRUNCATED
            for row in self.rows_of(segment)
            if row.position >= segment.first
        ]

    def newest(self) -> dict[bytes | None, Row]:
        """Return the last original record of each key in the completed segments."""
        return {row.record.key: row for row in self.completed}

    def obsolete(self) -> list[Row]:
        """Return the visible records that compaction must remove in the end: superseded values, and tombstones.

        The last record is never among them.
        """
        newest, keyed = self.newest(), (row for row in self.visible() if row.record.key is not None)
        keyed = (row for row in keyed if row.offset < len(self.completed) - 1)
        return [row for row in keyed if row.record.value is None or newest[row.record.key] != row]

    @property
    def may_be_truncated(self) -> bool:
        return self.truncated_to > 0 or self.stream.max_age is not None
