"""What readers return: records, and the records of an entry as a batch."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import NamedTuple

from ..dlsn import DLSN
from ..formats.keyed import Headers, KeyedRecord
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords


class Record(NamedTuple):
    """A record of a stream."""

    payload: bytes
    """The stored bytes. On a keyed stream they encode the key, value, headers and timestamp."""
    txid: int
    """The transaction id, never lower than that of the previous record."""
    sequence_id: int
    """The record's number in the stream, from 0; negative in old segments without sequence ids."""
    segment: int
    """The number of its segment."""
    entry: int
    """The id of its entry in the segment's ledger."""
    slot: int
    """Its index in the entry."""

    @property
    def position(self) -> DLSN:
        """The record's position. Resume at `position.next()` to continue after it."""
        return DLSN(self.segment, self.entry, self.slot)

    @property
    def value(self) -> bytes | None:
        """The value; None for a tombstone. Equal to `payload` unless the stream is keyed."""
        return self._decoded().value

    @property
    def key(self) -> bytes | None:
        """The key, or None."""
        return self._decoded().key

    @property
    def headers(self) -> Headers:
        """The (name, value) pairs, in order."""
        return self._decoded().headers

    @property
    def timestamp(self) -> int | None:
        """The timestamp passed to `append`, in milliseconds since 1970, or None."""
        return self._decoded().event_ms

    def _decoded(self) -> KeyedRecord:
        return KeyedRecord(self.payload)


class DecodedRecord(Record):
    """A record of a keyed stream. Its fields are decoded on access, which can raise `CorruptEntryError`."""

    __slots__ = ()

    def _decoded(self) -> KeyedRecord:
        return KeyedRecord.decode(self.payload)


class RecordBatch(NamedTuple):
    """One or more consecutive records of an entry."""

    segment: SegmentMetadata
    entry: int
    stored: StoredRecords

    @property
    def next_position(self) -> DLSN:
        """The position at which to resume after this batch."""
        return DLSN(self.segment.number, self.entry, self.stored.slots[-1] + 1)

    def before(self, position: DLSN) -> RecordBatch | None:
        """Return the part before a position, or None."""
        if self.next_position <= position:
            return self
        if (self.segment.number, self.entry) != position[:2]:
            return None
        stored = self.stored.where(slot < position.slot for slot in self.stored.slots)
        return self._replace(stored=stored) if stored else None

    def payloads(self) -> list[bytes]:
        return list(self.stored.payloads)

    def records(self) -> Iterator[Record]:
        stored, before = self.stored, self.segment.sequence_id - 1
        return map(
            tuple.__new__,  # much faster than a call of the class
            repeat(DecodedRecord if isinstance(self, KeyedBatch) else Record),
            zip(
                stored.payloads,
                stored.txids,
                map(before.__add__, stored.positions),
                repeat(self.segment.number),
                repeat(self.entry),
                stored.slots,
                strict=False,
            ),
        )


class KeyedBatch(RecordBatch):
    """A batch of a keyed stream."""

    __slots__ = ()
