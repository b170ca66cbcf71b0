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

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be, write_i64_le
from mypy_extensions import i32, i64, u8

from .kafka_header import HEADER_SIZE as BATCH_HEADER
from .kinds import FIRST_CLOCK_TXID, FLAGS, LAST_CLOCK_TXID, SET

MAX_TIMESTAMP: Final = 1 << 60
"""Of either sign. Differences of such timestamps fit a 63-bit varint."""

ROW_PREFIX_BYTES: Final = 10

_NO_TIMESTAMP: Final = -1
_RECORD_HEADER: Final = 20
_KV1: Final = 0x4B560100
_KEY: Final = 1
_HEADERS: Final = 2
_TIME: Final = 4
_NULL: Final = 8
_KV1_VARINT_BYTES: Final = 5
_NO_BOUND: Final = 1 << 40


@final
class _Cursor:
    """Reads varints and byte strings from `data[at:end]`. Raises `ValueError` for malformed input."""

    def __init__(self, data: bytes, at: i64) -> None:
        self.data = data
        self.at = at
        self.end: i64 = len(data)

    def unsigned(self) -> i64:
        value: i64 = 0
        shift: i64 = 0
        while shift < 63 and self.at < self.end:
            byte: i64 = self.data[self.at]
            self.at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                return value
            shift += 7
        raise ValueError("a varint is truncated or too long")

    def kv1_size(self) -> i64:
        start = self.at
        value = self.unsigned()
        if self.at - start > _KV1_VARINT_BYTES:
            raise ValueError("a varint is too long")
        return value

    def signed(self) -> i64:
        value: i64 = self.data[self.at] if self.at < self.end else 128
        if value < 128:
            self.at += 1
        else:
            value = self.unsigned()
        return (value >> 1) ^ -(value & 1)

    def skip(self, size: i64) -> i64:
        """Advance by `size` bytes and return the previous offset."""
        start = self.at
        if size < 0 or size > self.end - start:
            raise ValueError("a length exceeds the record")
        self.at = start + size
        return start

    def skip_nullable(self) -> i64:
        """Skip a Kafka length and its bytes, and return the length."""
        size = self.signed()
        if size != -1:
            self.skip(size)
        return size

    def take(self, size: i64) -> bytes:
        start = self.skip(size)
        return self.data[start : start + size]


def write_varint(out: BytesWriter, value: i64) -> None:
    """Append an unsigned varint."""
    byte: u8  # mypyc inlines `append` only for this type
    while value > 127:
        byte = int(value & 127 | 128)
        out.append(byte)
        value >>= 7
    byte = int(value)
    out.append(byte)


def _zigzag(value: i64) -> i64:
    return (value << 1) ^ (value >> 63)


def _varint_size(value: i64) -> i64:
    size: i64 = 1
    while value > 127:
        size += 1
        value >>= 7
    return size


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
        self._source = _Cursor(data, start)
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
                source.take(source.signed()).decode()  # readers of the stream treat other names as corruption
                source.skip_nullable()
            if source.at != end or headers < 0:
                raise ValueError("the length of a record is wrong")
            stored = 12 + max(value, 0) + (end - headers_start if headers else 0)
            summary.largest = max(summary.largest, stored if key < 0 else stored + _varint_size(key) + key)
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
    source, prefixes = _Cursor(data, start), set()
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
class _Records:
    """Iterates over Kafka records: finds the fields of each, and encodes them as a payload. Raises `ValueError`.

    With `same_time`, all records get the timestamp `base_time`.
    """

    def __init__(self, data: bytes, start: i64, base_time: i64, same_time: bool) -> None:
        self.source = _Cursor(data, start)
        self._base_time = base_time
        self._same_time = same_time
        self._headers = b""
        self.flags: i64 = 0
        """Those of `kv1`."""
        self.time: i64 = 0
        self.key_at: i64 = 0
        self.key_size: i64 = 0
        self.value_at: i64 = 0
        self.value_size: i64 = 0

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
        count = source.signed()
        if count:
            self._headers = _headers_to_kv1(source, count)
        flags: i64 = (_KEY if key >= 0 else 0) | (_HEADERS if count else 0) | (_NULL if value < 0 else 0)
        self.flags = flags | _TIME
        return True

    def keyed_size(self) -> i64:
        size: i64 = 12 + self.value_size
        if self.flags & _KEY:
            size += _varint_size(self.key_size) + self.key_size
        return size + len(self._headers) if self.flags & _HEADERS else size

    def write_keyed(self, out: BytesWriter) -> None:
        write_i32_be(out, i32(_KV1 | self.flags))
        write_i64_be(out, self.time)
        if self.flags & _KEY:
            write_varint(out, self.key_size)
            out.write(self.source.data[self.key_at : self.key_at + self.key_size])
        if self.flags & _HEADERS:
            out.write(self._headers)
        self.write_value(out)

    def write_value(self, out: BytesWriter) -> None:
        out.write(self.source.data[self.value_at : self.value_at + self.value_size])


@final
class FieldTable:
    """Locates the fields of the user records in `data`, which holds both Kafka's records and those of a keyed stream.

    `rows` gets a row for each, in the layout `columns.ROW`. Both methods raise `ValueError` for malformed input, and
    for what a row cannot describe: headers, record sets, and payloads that `join_keyed` would not reproduce.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.rows = BytesWriter()

    def add_batch(
        self, start: int, end: int, entry: int, slot: int, position: int, txid: int, base_time: int, same_time: bool
    ) -> int:
        """Add the records that `EntryBuilder` would encode, from `slot` on, and return their number."""
        records, highest, count = _Records(self._data, start, base_time, same_time), i64(txid), i64(0)
        records.source.end = end
        while records.advance():
            highest = max(highest, records.time)
            self._add(records, entry, i64(slot) + count, i64(position) + count + 1, highest)
            count += 1
        return count

    def add_body(self, start: int, end: int, entry: int) -> None:
        """Add the records of an ordinary entry."""
        found, data, stop, slot = _Records(self._data, start, 0, False), self._data, i64(end), i64(0)
        source = found.source
        while not slot or source.at < stop:
            source.end = stop
            header = source.skip(_RECORD_HEADER)
            source.end = source.skip(i64(read_i32_be(data, header + 16))) + i64(read_i32_be(data, header + 16))
            metadata = read_i64_be(data, header)
            if metadata & SET:
                raise ValueError("a record set")
            if not metadata & FLAGS:
                source.at = header + _RECORD_HEADER
                found.flags = flags = i64(read_i32_be(data, source.skip(4))) ^ _KV1
                found.time = read_i64_be(data, source.skip(8)) if flags & _TIME else 0
                before = source.at
                found.key_size = source.kv1_size() if flags & _KEY else 0
                if flags & _KEY and source.at - before != _varint_size(found.key_size):
                    raise ValueError("a padded length")
                found.key_at = source.skip(found.key_size)
                found.value_size = source.end - source.at
                found.value_at = source.skip(0 if flags & _NULL else found.value_size)
                if source.at != source.end:
                    raise ValueError("a tombstone with a value")
                self._add(found, entry, slot, metadata >> 16 & 0x7FFFFFFF, read_i64_be(data, header + 8))
            slot += 1

    def _add(self, record: _Records, entry: i64, slot: i64, position: i64, txid: i64) -> None:
        if record.flags & ~(_KEY | _TIME | _NULL):
            raise ValueError("headers, or no kv1 framing")
        rows = self.rows
        write_i64_le(rows, txid)
        write_i64_le(rows, record.time)
        write_i64_le(rows, entry)
        write_i64_le(rows, position)
        write_i64_le(rows, slot | record.flags << 32)
        write_i64_le(rows, record.key_at | record.key_size << 32)
        write_i64_le(rows, record.value_at | record.value_size << 32)


def keyed_payloads(data: bytes, txid: int, base_time: int, same_time: bool) -> tuple[list[int], list[bytes]]:
    """Return the transaction ids and payloads of the records that `EntryBuilder` would encode for a keyed stream."""
    records, out, highest = _Records(data, 0, base_time, same_time), BytesWriter(), i64(txid)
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
        records = _Records(data, start, base_time, same_time)
        for _ in range(skip):
            records.source.skip(records.source.signed())
        has_record = records.advance()
        while True:
            has_record = has_record and self._fill(records)
            yield self._seal()
            if not has_record:
                return

    def _fill(self, records: _Records) -> bool:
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


def _headers_to_kv1(source: _Cursor, count: i64) -> bytes:
    out = BytesWriter()
    write_varint(out, _at_least(0, count))
    for _ in range(count):
        name = source.take(source.signed())
        write_varint(out, len(name))
        out.write(name)
        size = source.signed()
        write_varint(out, _at_least(-1, size) + 1)
        if size > 0:
            out.write(source.take(size))
    return out.getvalue()


def _headers_from_kv1(source: _Cursor) -> bytes:
    out, count = BytesWriter(), source.kv1_size()
    write_varint(out, min(count, source.end) << 1)
    for _ in range(count):
        name = source.take(source.kv1_size())
        name.decode()
        write_varint(out, len(name) << 1)
        out.write(name)
        size = source.kv1_size() - 1
        value = source.take(size) if size > 0 else b""
        write_varint(out, _zigzag(size))
        out.write(value)
    return out.getvalue()


def has_record_sets(body: bytes, start: int, end: int) -> bool:
    """Return whether `body[start:end]` has a record set. Raises `ValueError` if its records do not fill it exactly."""
    source, found = _Cursor(body, start), False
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
        source, size = _Cursor(body, start), i64(end)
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
                time = txid if FIRST_CLOCK_TXID <= txid <= LAST_CLOCK_TXID else -1
                length, max_time = len(self.out), self.max_time
                if not (self._keyed and self._add_keyed(source, time)):
                    source.at = header + _RECORD_HEADER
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

    def _add_keyed(self, source: _Cursor, time: i64) -> bool:
        """Add a record from a keyed (kv1) payload. Returns False if it is invalid; it is then served as a value."""
        if source.end - source.at < 4:
            return False
        flags = i64(read_i32_be(source.data, source.skip(4))) ^ _KV1
        if not 0 <= flags < 16:
            return False
        try:
            if flags & _TIME:
                time = read_i64_be(source.data, source.skip(8))
            key = source.take(source.kv1_size()) if flags & _KEY else b""
            headers = _headers_from_kv1(source) if flags & _HEADERS else b"\0"
        except ValueError:
            return False
        if flags & _NULL and source.at != source.end:
            return False
        time = time if -MAX_TIMESTAMP < time < MAX_TIMESTAMP else -1
        self._write(time, flags, key, source.take(source.end - source.at), headers)
        return True

    def _write(self, time: i64, flags: i64, key: bytes, value: bytes, headers: bytes) -> None:
        if not self.count:
            self.base_time = time
        self.max_time = max(self.max_time, time)
        self.same_time = self.same_time and time == self.base_time
        out, time_delta, offset_delta = self.out, _zigzag(time - self.base_time), self.span << 1
        key_size: i64 = len(key) << 1 if flags & _KEY else 1
        value_size: i64 = 1 if flags & _NULL else len(value) << 1
        size = _varint_size(time_delta) + _varint_size(offset_delta) + _varint_size(key_size) + _varint_size(value_size)
        write_varint(out, (1 + size + len(key) + len(value) + len(headers)) << 1)
        write_varint(out, 0)  # the attributes
        write_varint(out, time_delta)
        write_varint(out, offset_delta)
        write_varint(out, key_size)
        out.write(key)
        write_varint(out, value_size)
        out.write(value)
        out.write(headers)
