"""The records and batches that stream readers return."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import repeat
from operator import itemgetter
from typing import Any, NamedTuple

from ..dlsn import DLSN, UNTAGGED, position_text, position_type
from ..errors import SchemaError
from ..formats.keyed import Headers
from ..formats.keyed_fields import headers_of, key_of, time_of, value_of
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords
from ..rows.schema import StreamSchema

_UNTAGGED_POSITION = position_type(UNTAGGED)

address_of = itemgetter(3, 4, 5)
"""Returns a `Record`'s segment, entry and slot. They sort like its position, and are much cheaper to get."""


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
        return _UNTAGGED_POSITION(self.segment, self.entry, self.slot)

    @property
    def value(self) -> bytes | None:
        """The value; None for a tombstone. Equal to `payload` unless the stream is keyed."""
        return self.payload

    @property
    def key(self) -> bytes | None:
        """The key, or None."""
        return None

    @property
    def headers(self) -> Headers:
        """The (name, value) pairs, in order."""
        return ()

    @property
    def timestamp(self) -> int | None:
        """The timestamp passed to `append`, in milliseconds since 1970, or None."""
        return None

    @property
    def schema(self) -> StreamSchema | None:
        """The stream's schema, or None if it is not typed."""
        return None

    @property
    def row(self) -> dict[str, Any] | None:
        """The columns of a typed record, decoded on each access; None for a tombstone. Raises `SchemaError`."""
        schema, value = self.schema, self.value
        if schema is None:
            raise SchemaError("the stream has no schema; use record.value")
        try:
            return None if value is None else schema.decode(value)
        except SchemaError as error:
            raise SchemaError(_undecodable(self, error)) from None


class DecodedRecord(Record):
    """A record of a keyed stream. Its fields are decoded on access."""

    __slots__ = ()

    @property
    def value(self) -> bytes | None:
        return value_of(self.payload)

    @property
    def key(self) -> bytes | None:
        return key_of(self.payload)

    @property
    def headers(self) -> Headers:
        return headers_of(self.payload)

    @property
    def timestamp(self) -> int | None:
        return time_of(self.payload)


def _undecodable(record: Record, error: Exception) -> str:
    return (
        f"record {position_text(record.position)}: {error}; read its stored bytes with record.payload (--raw), or "
        f"continue at {position_text(record.position.next())} (--from)"
    )


class RecordBatch(NamedTuple):
    """One or more consecutive records of an entry."""

    segment: SegmentMetadata
    entry: int
    stored: StoredRecords

    @property
    def next_position(self) -> DLSN:
        """The position at which to resume after this batch."""
        return self.segment.position_type(self.segment.number, self.entry, self.stored.slots[-1] + 1)

    def before(self, position: DLSN) -> RecordBatch | None:
        """Return a batch of only the records before `position`, or None if there are no such records."""
        if self.next_position <= position:
            return self
        if (self.segment.number, self.entry) != position[:2]:
            return None
        stored = self.stored.where(slot < position.slot for slot in self.stored.slots)
        return self._replace(stored=stored) if stored else None

    def payloads(self) -> list[bytes]:
        return list(self.stored.payloads)

    @staticmethod
    def _record_type() -> type[Record]:
        return Record

    def records(self) -> Iterator[Record]:
        stored, before = self.stored, self.segment.sequence_id - 1
        return map(
            tuple.__new__,  # much faster than a call of the class
            repeat(self._record_type()),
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
    """A batch of records read from a stream that stores a key, headers and a timestamp with each value."""

    __slots__ = ()

    @staticmethod
    def _record_type() -> type[Record]:
        return DecodedRecord


@lru_cache(maxsize=256)
def batch_type(keyed: bool, schema: StreamSchema | None, tag: int | None = None) -> type[RecordBatch]:
    """Return the `RecordBatch` class for a segment's records. Records are tuples with fixed fields, so a generated
    subclass holds what they share: the row schema, and `tag`, the ledger id used to detect stale positions."""
    batch, record = (KeyedBatch, DecodedRecord) if keyed else (RecordBatch, Record)
    if schema is None and tag is None:
        return batch
    kind = position_type(UNTAGGED if tag is None else tag)
    record_type = _subclass(
        record,
        schema=schema,
        position=property(lambda self: kind(self.segment, self.entry, self.slot)),
        __reduce__=lambda self: (_typed_record, (keyed, schema, *self, tag)),
    )
    return _subclass(
        batch,
        _record_type=staticmethod(lambda: record_type),
        __reduce__=lambda self: (_typed_batch, (keyed, schema, *self)),
    )


def _typed_batch(keyed: bool, schema: StreamSchema | None, segment: SegmentMetadata, *fields: Any) -> RecordBatch:
    return batch_type(keyed, schema, segment.tag)(segment, *fields)


def _typed_record(keyed: bool, schema: StreamSchema | None, *fields: Any) -> Record:
    """Rebuild a pickled record, including its schema and any ledger id that its position carried."""
    count = len(Record._fields)
    return batch_type(keyed, schema, *fields[count:])._record_type()(*fields[:count])


class Origin:
    """Marks the records that one reader returns, so that `ack` can refuse those of another reader.

    A record is a tuple with fixed fields, and two streams can hold equal ones. The mark is therefore a private
    subclass, which costs nothing per record. Copies and pickles are unmarked.
    """

    def __init__(self) -> None:
        self._plain = self._marked = RecordBatch
        """The class of the latest batch, and its marked subclass."""

    def mark(self, batch: RecordBatch) -> RecordBatch:
        if type(batch) is not self._plain or self._marked is RecordBatch:
            record_type = _subclass(batch._record_type(), _origin=self)
            self._plain = type(batch)
            self._marked = _subclass(self._plain, _record_type=staticmethod(lambda: record_type))
        return self._marked(*batch)

    def owns(self, record: Record) -> bool:
        return getattr(record, "_origin", None) is self


def _subclass(base: type, **methods: object) -> type[Any]:
    reduce = vars(base).get("__reduce__", lambda self: (base, tuple(self)))
    return type(base.__name__, (base,), {"__slots__": (), "__reduce__": reduce, **methods})
