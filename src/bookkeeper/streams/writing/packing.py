"""Packs records into entries and assigns their positions (spec streams §5.4, §8.3).

A segment is one ledger with one writer, and entries get their ids in the order in which they are sent. So the position
of a record is known when it is added, before anything is sent. Records are buffered in memory, and are encoded as one
entry when together they exceed the write policy's `buffer_bytes`, when a record would make the entry too large for
readers, and when the caller says so. Control records (internal ones, which readers skip) and the end-of-stream marker
get entries of their own, unless the caller lays out the entries itself (`add_entries`). A segment's label ends
its first entry, so it is stored atomically with the first records and moves none of them.

A batch is split by a binary search on its cumulative sizes, so no Python code runs per record.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple, Protocol

from ..dlsn import DLSN
from ..errors import RecordTooLargeError
from ..formats.codec import CODEC_BITS, MAX_BODY_BYTES, Compression
from ..formats.entry import HEADER as ENVELOPE
from ..formats.entry import encode_entry, open_entry, producer_codec
from ..formats.record_set import LARGEST_SET, LENGTH_SIZE, encode_set
from ..formats.records import (
    CONTROL,
    CONTROL_PAYLOAD,
    END,
    END_PAYLOAD,
    END_TXID,
    HEADER_SIZE,
    LARGEST_PAYLOAD,
    SET,
    decode_records,
    encode_record,
    encode_records,
)
from ..policies.writing import LARGEST_BODY, WritePolicy

LABELLED_BODY = 1 << 20
"""The limit on a first entry's records with their label, which is the most that releases up to 0.2.0 read."""

LARGE_LABELLED_BODY = MAX_BODY_BYTES - (64 << 10)
"""That limit for a `LargeRecord`. It leaves room in a frame for headers and for LZ4's worst case."""

_new = tuple.__new__
"""Builds a named tuple much faster than a call of its class."""


class Entry(NamedTuple):
    """An encoded entry that is ready to be sent."""

    number: int
    """The id that the ledger will give it."""
    payload: bytes
    records: int
    """User records; 0: a control record."""


class Run(NamedTuple):
    """Consecutive records of one append call that share a ledger entry, given as first position and count."""

    first: DLSN
    records: int


EncodedEntry = tuple[bytes, int, int]
"""A ledger entry without an id: its bytes, its number of user records, and that of the control records before them."""


class EncodedRecords(Protocol):
    """A batch of records that the caller encodes into ledger entries itself."""

    count: int
    size: int
    """Bytes held in memory."""
    first_txid: int
    last_txid: int

    def encode(self, position: int, entry: int) -> Sequence[EncodedEntry]:
        """Encode the batch as ledger entries, the last of which must contain user records. Called once per batch, in
        stream order. `position` and `entry` are the numbers of user records and of entries already in the segment."""


class LargeRecord:
    """The `EncodedRecords` of one record above `LARGEST_PAYLOAD`, as only topics have (spec broker §3.1)."""

    count = 1

    def __init__(self, payload: bytes, txid: int, compression: Compression) -> None:
        self.size = len(payload)
        self.first_txid = self.last_txid = txid
        self._payload = payload
        self._compression = compression

    def encode(self, position: int, entry: int) -> Sequence[EncodedEntry]:  # noqa: ARG002
        body = encode_record(self._payload, self.last_txid, position + 1)
        return [(encode_entry(body, self._compression), 1, 0)]


def split_at_large(
    payloads: Sequence[bytes], txids: Sequence[int] | None
) -> Iterator[tuple[Sequence[bytes], Sequence[int] | None]]:
    """Split a batch so that each record above `LARGEST_PAYLOAD` is alone in its part."""
    large = [index for index, payload in enumerate(payloads) if len(payload) > LARGEST_PAYLOAD]
    for start, stop in pairwise(sorted({0, *large, *(index + 1 for index in large), len(payloads)})):
        yield payloads[start:stop], None if txids is None else txids[start:stop]


class EntryPacker:
    """Packs the records written to one segment into ledger entries, and assigns their positions."""

    def __init__(self, segment: int, policy: WritePolicy, last_txid: int, position_type: type[DLSN] = DLSN) -> None:
        self._segment = segment
        self._position = position_type
        self._policy = policy
        self.last_txid = last_txid
        """The transaction id of the last record added."""
        self.next_entry = 0
        """The id of the entry that is filled now."""
        self.sealed_records = 0
        """User records that went into entries: the position of the last one."""
        self.last: DLSN | None = None
        """The position of the last record that is not a control record."""
        self.label = b""
        """The payload of a control record that has yet to be added to the first entry."""
        self.label_bytes = 0
        """The bytes that the label has added to the ledger."""
        self._payloads: list[bytes] = []
        self._txids: list[int] = []
        self._bytes = 0

    @property
    def records(self) -> int:
        """The number of user records added to the segment, including those not yet encoded into an entry."""
        return self.sealed_records + len(self._payloads)

    @property
    def has_buffered(self) -> bool:
        """Whether some added records are not yet encoded into an entry."""
        return bool(self._payloads)

    def add(self, payloads: Sequence[bytes], txids: Sequence[int]) -> tuple[list[Entry], list[Run]]:
        """Add one or more records, and return the entries that became full and the records' positions.

        Raises `RecordTooLargeError`; then nothing was added.
        """
        entries: list[Entry] = []
        runs: list[Run] = []
        ends = list(accumulate([len(payload) + HEADER_SIZE for payload in payloads]))
        if ends[-1] > LARGEST_PAYLOAD:
            check_size(payloads, LARGEST_PAYLOAD)
        start, before = 0, 0
        while start < len(ends):
            stop = self._cut(ends, start, before)
            if stop > start:
                runs.append(Run(self._position(self._segment, self.next_entry, len(self._payloads)), stop - start))
                self._payloads += payloads[start:stop]
                self._txids += txids[start:stop]
                self._bytes += ends[stop - 1] - before
                start, before = stop, ends[stop - 1]
            elif not self._payloads:
                entries += self._make_room(ends[start] - before)
            if start < len(ends) or self._bytes > self._policy.buffer_bytes:
                entries += self.seal()
        self.last_txid = txids[-1]
        self.last = runs[-1].first._replace(slot=runs[-1].first.slot + runs[-1].records - 1)
        return entries, runs

    def _cut(self, ends: list[int], start: int, before: int) -> int:
        """Return the index at which to split a batch of records so that those before it fill the current entry."""
        used = self._bytes - before
        stop = min(bisect_right(ends, self._policy.buffer_bytes - used, start) + 1, len(ends))
        return stop if ends[stop - 1] + used <= self._room else bisect_right(ends, self._room - used, start)

    @property
    def _room(self) -> int:
        """The most bytes of records in the current entry."""
        return min(LABELLED_BODY - HEADER_SIZE - len(self.label), LARGEST_BODY) if self.label else LARGEST_BODY

    def _make_room(self, size: int) -> list[Entry]:
        """Give the label an entry of its own if it does not fit beside `size` bytes of records."""
        room = LARGE_LABELLED_BODY - len(self.label) if size > HEADER_SIZE + LARGEST_PAYLOAD else self._room
        return [self._numbered(encode_entry(b""), 0)] if self.label and size > room else []

    def add_sets(self, payloads: Sequence[bytes], txid: int) -> tuple[list[Entry], list[Run]]:
        """Pack records into DistributedLog record sets, one per entry. Return the entries and the record positions."""
        check_size(payloads, LARGEST_SET - LENGTH_SIZE)
        entries, runs = self.seal(), []
        ends = list(accumulate(map(LENGTH_SIZE.__add__, map(len, payloads))))
        room = min(max(self._policy.buffer_bytes, 1), LARGEST_SET)
        start, before = 0, 0
        while start < len(ends):
            stop = max(bisect_right(ends, before + room, start), start + 1)
            count = stop - start
            data = encode_set(payloads[start:stop], self._policy.compression)
            entries += self._make_room(HEADER_SIZE + len(data))
            runs.append(Run(self._position(self._segment, self.next_entry, 0), count))
            self.last = DLSN(self._segment, self.next_entry, count - 1)
            entries.append(self._entry(encode_record(data, txid, self.sealed_records + 1, SET), count))
            start, before = stop, ends[stop - 1]
        self.last_txid = txid
        return entries, runs

    def add_body(self, body: bytes | memoryview, count: int) -> list[Entry]:
        """Pack already encoded records into one entry. Return the entries to send, with any buffered records first."""
        entries = self.seal()
        self.last = DLSN(self._segment, self.next_entry, count - 1)
        return [*entries, self._entry(body, count)]

    def add_encoded(self, records: EncodedRecords) -> list[Entry]:
        """Add caller-encoded records after any buffered ones. Return the entries to send."""
        entries = self.seal()
        encoded = records.encode(self.sealed_records, self.next_entry)
        return entries + self.add_entries(encoded, records.last_txid)

    def add_entries(self, encoded: Sequence[EncodedEntry], last_txid: int) -> list[Entry]:
        """Number entries that were encoded for the current position, and return them. No record may be buffered."""
        assert not self._payloads
        entries: list[Entry] = []
        for payload, count, slot in encoded:
            if self.label:
                entries += self._make_room(len(open_entry(payload)))
            if count:
                self.last = _new(DLSN, (self._segment, self.next_entry, slot + count - 1))
            entries.append(self._numbered(payload, count))
        self.last_txid = last_txid
        return entries

    def seal(self) -> list[Entry]:
        """Encode the records added since the last entry as a new entry, and return it, if there are any."""
        if not self._payloads:
            return []
        entry = self._entry(encode_records(self._payloads, self._txids, self.sealed_records + 1), len(self._payloads))
        self._payloads, self._txids, self._bytes = [], [], 0
        return [entry]

    def control(self, payload: bytes = CONTROL_PAYLOAD) -> list[Entry]:
        """Return the entries that write a control record: one for any buffered records, then the control entry."""
        return [*self.seal(), self._entry(encode_record(payload, self.last_txid, self.sealed_records, CONTROL), 0)]

    def end(self) -> list[Entry]:
        """Return an entry with the pending records, if any, followed by the end-of-stream marker."""
        entries = self.seal()
        self.last_txid = END_TXID
        self.last = DLSN(self._segment, self.next_entry, 0)
        return [*entries, self._entry(encode_record(END_PAYLOAD, END_TXID, self.sealed_records, END), 0)]

    def _entry(self, body: bytes | memoryview, records: int) -> Entry:
        return self._numbered(encode_entry(body, self._policy.compression), records)

    def _numbered(self, payload: bytes, records: int) -> Entry:
        if self.label:
            labelled = self._labelled(payload, records)
            payload, self.label_bytes = labelled, len(labelled) - len(payload)
        entry = _new(Entry, (self.next_entry, payload, records))
        self.next_entry += 1
        self.sealed_records += records
        return entry

    def _labelled(self, payload: bytes, records: int) -> bytes:
        """Append the label to an entry. It repeats the last record's txid and position, from which recovery counts."""
        assert self.next_entry == 0
        body, label, self.label = open_entry(payload), self.label, b""
        txid = decode_records(body).txids[-1] if body else self.last_txid
        body += encode_record(label, txid, records, CONTROL)
        return encode_entry(body, Compression(ENVELOPE.unpack_from(payload)[1] & CODEC_BITS), producer_codec(payload))


def check_size(payloads: Sequence[bytes], most: int) -> None:
    """Raise `RecordTooLargeError` if a payload exceeds `most` bytes."""
    largest = max(map(len, payloads), default=0)
    if largest > most:
        raise RecordTooLargeError(f"a record of {largest} bytes is too large: {most} at most")
