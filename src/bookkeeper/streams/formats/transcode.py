"""Converts between Kafka's records and the records of a stream (spec broker §3.1). Compiled.

A Kafka record of batch format 2 has these fields. Numbers are zigzag varints, and a length of -1 means null:

    length, attributes (one byte), timestamp delta, offset delta, key length, key, value length, value,
    header count, and for each header: name length, name, value length, value

A stream record is a 20-byte header (spec streams §5.2) and a payload, which on a keyed stream is in the format `kv1`
(spec streams §15.8).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be
from mypy_extensions import i32, i64

from .kafka_header import HEADER_SIZE as BATCH_HEADER
from .keyed_fields import HAS_HEADERS, HAS_KEY, HAS_TIME, HEAD, NO_VALUE, KeyedFields
from .kinds import FIRST_CLOCK_TXID, FLAGS, LAST_CLOCK_TXID, SET
from .varints import ByteCursor, varint_size, write_varint, zigzag

MAX_TIMESTAMP: Final = 1 << 60
"""Of either sign. Differences of such timestamps fit a 63-bit varint."""

ROW_PREFIX_BYTES: Final = 10

_NO_TIMESTAMP: Final = -1
_RECORD_HEADER: Final = 20
_NO_BOUND: Final = 1 << 40


@final
class Summary:
    """The result of validating the records of a batch."""

    def __init__(self) -> None:
        self.first_time: i64 = 0
        self.min_time: i64 = MAX_TIMESTAMP
        """Of the records that have a timestamp, since only those are subject to a topic's limits."""
        self.max_time: i64 = -MAX_TIMESTAMP
        self.largest: i64 = 0
        """An upper bound for the size of each kv1 payload."""
        self.values_only = True
        """Whether there are no keys, headers or null values."""
        self.all_keyed = True
        """Whether every record has a key, which may be empty."""


def validate(data: bytes, start: int, count: int, base_time: int) -> Summary:
    """Check that `data[start:]` consists of `count` records. Raises `ValueError`."""
    validator = Validator(data, start, count, base_time)
    validator.advance(len(data))
    return validator.summary


@final
class Validator:
    """Does the work of `validate` in steps."""

    def __init__(self, data: bytes, start: int, count: int, base_time: int) -> None:
        if not -MAX_TIMESTAMP < base_time < MAX_TIMESTAMP:
            raise ValueError("the timestamp is out of range")
        self.summary = Summary()
        """Of the records so far."""
        self._source = ByteCursor(data, start)
        self._count: i64 = count
        self._checked: i64 = 0
        self._base_time: i64 = base_time

    def advance(self, step_bytes: i64) -> bool:
        """Check about `step_bytes` of further records, and return whether any are left. Raises `ValueError`."""
        source, summary = self._source, self.summary
        stop = source.at + step_bytes
        for index in range(self._checked, self._count):
            if source.at > stop:
                self._checked = index
                return True
            size = source.signed()
            source.at = source.skip(size)
            end = source.at + size
            source.skip(1)
            time = self._base_time + source.signed()
            if source.signed() != index:
                raise ValueError("the offset deltas are not consecutive")
            key, value = source.skip_nullable(), source.skip_nullable()
            headers_start = source.at
            headers = source.signed()
            for _ in range(headers):
                source.skip_text(source.signed())  # readers of the stream treat other names as corruption
                source.skip_nullable()
            if source.at != end or headers < 0:
                raise ValueError("the length of a record is wrong")
            stored = 12 + max(value, 0) + (end - headers_start if headers else 0)
            summary.largest = max(summary.largest, stored if key < 0 else stored + varint_size(key) + key)
            summary.first_time = summary.first_time if index else time
            summary.max_time = max(summary.max_time, time)
            if time != _NO_TIMESTAMP:
                summary.min_time = min(summary.min_time, time)
            summary.values_only = summary.values_only and key < 0 and value >= 0 and not headers
            summary.all_keyed = summary.all_keyed and key >= 0
        if source.at != source.end:
            raise ValueError("the record count is wrong")
        if summary.min_time <= -MAX_TIMESTAMP or summary.max_time >= MAX_TIMESTAMP:
            raise ValueError("a timestamp is out of range")
        return False


def value_prefixes(data: bytes, start: int) -> set[bytes]:
    """Return the distinct prefixes of validated records' non-null values, which identify typed rows' schemas."""
    source, prefixes = ByteCursor(data, start), set()
    while source.at < source.end:
        size = source.signed()
        end = source.at + size
        source.skip(1)
        source.signed()
        source.signed()
        source.skip_nullable()
        size = source.signed()
        if size >= 0:
            prefixes.add(source.take(min(size, ROW_PREFIX_BYTES)))
        source.at = end
    return prefixes


@final
class KafkaRecords:
    """Iterates over Kafka records: finds the fields of each, and encodes them as a payload. Raises `ValueError`.

    With `same_time`, all records get the timestamp `base_time`.
    """

    def __init__(self, data: bytes, start: i64, base_time: i64, same_time: bool) -> None:
        self.source = ByteCursor(data, start)
        self._base_time = base_time
        self._same_time = same_time
        self.flags: i64 = 0
        """Those of `kv1`."""
        self.time: i64 = 0
        self.key_at: i64 = 0
        self.key_size: i64 = 0
        self.value_at: i64 = 0
        self.value_size: i64 = 0
        self.header_count: i64 = 0
        self.headers_at: i64 = 0
        self._headers_size: i64 = 0
        """In `kv1`, with their count."""
        self.name_at: i64 = 0
        """Like the next three, of the header that `read_header` has read."""
        self.name_size: i64 = 0
        self.content_at: i64 = 0
        self.content_size: i64 = 0
        """-1 for null."""

    def advance(self) -> bool:
        source = self.source
        if source.at >= source.end:
            return False
        source.signed()
        source.at += 1
        delta = source.signed()
        source.signed()
        self.time = self._base_time if self._same_time else self._base_time + delta
        key = source.signed()
        self.key_size = max(key, 0)
        self.key_at = source.skip(self.key_size)
        value = source.signed()
        self.value_size = max(value, 0)
        self.value_at = source.skip(self.value_size)
        self.header_count = count = source.signed()
        if count:
            self._skip_headers()
        flags: i64 = (HAS_KEY if key >= 0 else 0) | (HAS_HEADERS if count else 0) | (NO_VALUE if value < 0 else 0)
        self.flags = flags | HAS_TIME
        return True

    def _skip_headers(self) -> None:
        self.headers_at = self.source.at
        size = varint_size(_at_least(0, self.header_count))
        for _ in range(self.header_count):
            self.read_header()
            size += varint_size(self.name_size) + self.name_size
            size += varint_size(self.content_size + 1) + max(self.content_size, 0)
        self._headers_size = size

    def read_header(self) -> None:
        """Locate the header at the cursor. After a record's last one, the cursor is at the next record."""
        source = self.source
        self.name_size = source.signed()
        self.name_at = source.skip(self.name_size)
        self.content_size = _at_least(-1, source.signed())
        self.content_at = source.skip(max(self.content_size, 0))

    def keyed_size(self) -> i64:
        size: i64 = 12 + self.value_size
        if self.flags & HAS_KEY:
            size += varint_size(self.key_size) + self.key_size
        return size + self._headers_size if self.header_count else size

    def write_keyed(self, out: BytesWriter) -> None:
        write_i32_be(out, i32(HEAD | self.flags))
        write_i64_be(out, self.time)
        if self.flags & HAS_KEY:
            write_varint(out, self.key_size)
            out.write(self.source.data[self.key_at : self.key_at + self.key_size])
        if self.header_count:
            self._write_headers(out)
        self.write_value(out)

    def _write_headers(self, out: BytesWriter) -> None:
        data = self.source.data
        self.source.at = self.headers_at
        write_varint(out, self.header_count)
        for _ in range(self.header_count):
            self.read_header()
            write_varint(out, self.name_size)
            out.write(data[self.name_at : self.name_at + self.name_size])
            write_varint(out, self.content_size + 1)
            if self.content_size > 0:
                out.write(data[self.content_at : self.content_at + self.content_size])

    def write_value(self, out: BytesWriter) -> None:
        out.write(self.source.data[self.value_at : self.value_at + self.value_size])


def keyed_payloads(data: bytes, txid: int, base_time: int, same_time: bool) -> tuple[list[int], list[bytes]]:
    """Return the transaction ids and payloads of the records that `EntryBuilder` would encode for a keyed stream."""
    records, out, highest = KafkaRecords(data, 0, base_time, same_time), BytesWriter(), i64(txid)
    shared: object = txid  # one object for consecutive equal ids
    txids: list[Any] = []
    payloads: list[bytes] = []
    while records.advance():
        if records.time > highest:
            highest = records.time
            shared = highest
        txids.append(shared)
        records.write_keyed(out)
        payloads.append(out.getvalue())
        out.truncate(0)
    return txids, payloads


@final
class EntryBuilder:
    """Converts validated Kafka records to the bodies of entries.

    - `position`: the number of user records that the segment has so far.
    - `txid`: the lowest transaction id to use. Each record gets the highest timestamp so far, which makes look-up by
      time a binary search.
    - `prefix`: a control record to put first.
    - `entry_bytes`: the size at which the records are split. A larger record gets an entry of its own.
    """

    def __init__(self, keyed: bool, position: int, txid: int, prefix: bytes, entry_bytes: int) -> None:
        self._entry_bytes: i64 = entry_bytes
        self._keyed = keyed
        self._position: i64 = position
        self._txid: i64 = txid
        self._count: i64 = 0
        self._out = BytesWriter()
        self._out.write(prefix)

    def convert(self, data: bytes, start: int, skip: int, base_time: int, same_time: bool) -> list[tuple[bytes, int]]:
        """Convert a batch's records, except the first `skip`, and return each entry body with its record count."""
        return list(self.entries(data, start, skip, base_time, same_time))

    def entries(
        self, data: bytes, start: int, skip: int, base_time: int, same_time: bool
    ) -> Iterator[tuple[bytes, int]]:
        """Like `convert`, but convert the records of each entry only when that is asked for."""
        records = KafkaRecords(data, start, base_time, same_time)
        for _ in range(skip):
            records.source.skip(records.source.signed())
        has_record = records.advance()
        while True:
            has_record = has_record and self._fill(records)
            yield self._seal()
            if not has_record:
                return

    def _fill(self, records: KafkaRecords) -> bool:
        """Add the current record and those after it, until the entry is full. Return whether any are left."""
        out = self._out
        while True:
            size: i64 = records.keyed_size() if self._keyed else records.value_size
            if self._count and len(out) + _RECORD_HEADER + size > self._entry_bytes:
                return True
            self._count += 1
            self._position += 1
            self._txid = max(self._txid, records.time)
            write_i64_be(out, self._position << 16)
            write_i64_be(out, self._txid)
            write_i32_be(out, i32(size))
            if self._keyed:
                records.write_keyed(out)
            else:
                records.write_value(out)
            if not records.advance():
                return False

    def _seal(self) -> tuple[bytes, int]:
        entry = self._out.getvalue(), int(self._count)
        self._out.truncate(0)
        self._count = 0
        return entry


def _at_least(lowest: i64, length: i64) -> i64:
    if length < lowest:
        raise ValueError("a length is negative")
    return length


def _kafka_headers(fields: KeyedFields) -> bytes:
    """Encode the headers of a keyed record as Kafka does."""
    out = BytesWriter()
    write_varint(out, fields.header_count << 1)
    fields.rewind_headers()
    for _ in range(fields.header_count):
        fields.read_header()
        write_varint(out, fields.name_size << 1)
        out.write(fields.name())
        write_varint(out, zigzag(fields.content_size))
        content = fields.content()
        if content is not None:
            out.write(content)
    return out.getvalue()


def has_record_sets(body: bytes, start: int, end: int) -> bool:
    """Return whether `body[start:end]` has a record set. Raises `ValueError` if its records do not fill it exactly."""
    source, found = ByteCursor(body, start), False
    source.end = end
    while source.at < source.end:
        header = source.skip(_RECORD_HEADER)
        source.skip(i64(read_i32_be(body, header + 16)))
        found = found or read_i64_be(body, header) & SET != 0
    return found


@final
class RecordsBuilder:
    """Converts consecutive entries of a segment to the records of one Kafka batch.

    - `position`: the position in the segment of the first record to include, counted from 1.
    - `min_txid`: the segment's first transaction id, which replaces lower ones.
    - `sparse`: whether positions may be missing, because compaction has removed their records.
    - `out`: the buffer of an earlier builder. A new one would be copied each time that it grows.
    - `bounds`: `Visibility.bounds` as positions. The batch covers the offsets of hidden records, but omits them.
    """

    def __init__(
        self,
        keyed: bool,
        position: int,
        min_txid: int,
        sparse: bool = False,
        out: BytesWriter | None = None,
        bounds: tuple[int, ...] = (),
    ) -> None:
        self._bounds = bounds
        self._passed: i64 = 0
        self._shown_until: i64 = 0
        self._sparse = sparse
        self._keyed = keyed
        self._position: i64 = position
        self._min_txid: i64 = min_txid
        self.out = BytesWriter() if out is None else out
        """Room for the batch's header, followed by the records."""
        self.out.truncate(0)
        self.out.write(bytes(BATCH_HEADER))
        self.count: i64 = 0
        self.record_span: i64 = 0
        """The offsets up to and including that of the last record."""
        self.span: i64 = 0
        """The number of offsets that the batch covers: those of its records, and the missing ones."""
        self.base_time: i64 = -1
        self.max_time: i64 = -MAX_TIMESTAMP
        self.same_time = True

    @property
    def size(self) -> int:
        """The bytes of the records."""
        return len(self.out) - BATCH_HEADER

    def add(self, body: bytes, start: int, end: int, limit: int = 1 << 40) -> bool:
        """Add the user records of a range that passed `has_record_sets`. Raises `ValueError` if any is missing.

        Return False at the first record that would make `size` exceed `limit`, unless it is the batch's first.
        """
        most = i64(limit) + BATCH_HEADER
        source, size = ByteCursor(body, start), i64(end)
        fields = KeyedFields(body)
        while source.at < size:
            header = source.at
            metadata, txid = read_i64_be(body, header), max(read_i64_be(body, header + 8), self._min_txid)
            source.at = header + _RECORD_HEADER
            source.end = source.at + i64(read_i32_be(body, header + 16))
            ahead = (metadata >> 16 & 0x7FFFFFFF) - (self._position + self.span)
            if not metadata & FLAGS and ahead >= 0:
                if ahead and not self._sparse:
                    raise ValueError("the positions of its records are not consecutive")
                self.span += ahead
                if self._position + self.span >= self._shown_until and self._is_hidden(self._position + self.span):
                    self.span += 1
                    source.at = source.end
                    continue
                time = txid if FIRST_CLOCK_TXID <= txid <= LAST_CLOCK_TXID else i64(-1)
                length, max_time = len(self.out), self.max_time
                if self._keyed:
                    fields.locate(source.at, source.end)
                    self._add_keyed(body, fields, source.end, time)
                else:
                    self._write(time, 0, b"", source.take(source.end - source.at), b"\0")
                if self.count and len(self.out) > most:
                    self.out.truncate(length)
                    self.max_time = max_time
                    self.span -= ahead
                    return False
                self.count += 1
                self.span += 1
                self.record_span = self.span
            source.at = source.end
        return True

    def _is_hidden(self, position: i64) -> bool:
        while self._passed < len(self._bounds) and self._bounds[self._passed] <= position:
            self._passed += 1
        if self._passed & 1:
            return True
        self._shown_until = self._bounds[self._passed] if self._passed < len(self._bounds) else _NO_BOUND
        return False

    def _add_keyed(self, body: bytes, fields: KeyedFields, end: i64, time: i64) -> None:
        """Add a record from the located fields of a keyed stream's payload, which stops at `end`."""
        if fields.flags & HAS_TIME:
            time = fields.time if -MAX_TIMESTAMP < fields.time < MAX_TIMESTAMP else i64(-1)
        key = body[fields.key_at : fields.key_at + fields.key_size] if fields.key_size else b""
        headers = _kafka_headers(fields) if fields.header_count else b"\0"
        self._write(time, fields.flags, key, body[fields.value_at : end], headers)

    def _write(self, time: i64, flags: i64, key: bytes, value: bytes, headers: bytes) -> None:
        if not self.count:
            self.base_time = time
        self.max_time = max(self.max_time, time)
        self.same_time = self.same_time and time == self.base_time
        out, time_delta, offset_delta = self.out, zigzag(time - self.base_time), self.span << 1
        key_size: i64 = len(key) << 1 if flags & HAS_KEY else 1
        value_size: i64 = 1 if flags & NO_VALUE else len(value) << 1
        size = varint_size(time_delta) + varint_size(offset_delta) + varint_size(key_size) + varint_size(value_size)
        write_varint(out, (1 + size + len(key) + len(value) + len(headers)) << 1)
        write_varint(out, 0)  # the attributes
        write_varint(out, time_delta)
        write_varint(out, offset_delta)
        write_varint(out, key_size)
        out.write(key)
        write_varint(out, value_size)
        out.write(value)
        out.write(headers)
