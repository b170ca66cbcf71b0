"""Locates the fields of many keyed records in one buffer, so that `columns` can copy them in bulk. Compiled."""

from __future__ import annotations

from typing import Final, final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, read_i64_le, write_i64_le
from mypy_extensions import i64

from .keyed_fields import KeyedFields
from .kinds import FLAGS, SET
from .transcode import KafkaRecords
from .varints import ByteCursor

IRREGULAR: Final = 0x10
"""Beside the flags of `kv1`: encoding the fields again would not give the stored payload."""

_RECORD_HEADER: Final = 20


@final
class FieldTable:
    """Describes the user records in `data`, which may hold both Kafka's records and those of a keyed stream.

    Each of the tables has a row for each record or header, in the layout of the same name in `columns`. Only
    `add_batch` and `add_body` fill `places`. They raise `ValueError` for malformed input, for record sets, and for
    irregular payloads, which the fields alone do not describe.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._keyed = KeyedFields(data)
        self.places = BytesWriter()
        self.ranges = BytesWriter()
        self.header_ranges = BytesWriter()

    def add_batch(
        self, start: int, end: int, entry: int, slot: int, position: int, txid: int, base_time: int, same_time: bool
    ) -> int:
        """Add the records that `EntryBuilder` would encode, from `slot` on, and return their number."""
        records = KafkaRecords(self._data, start, base_time, same_time)
        records.source.end = end
        names = ByteCursor(self._data, 0)
        highest = i64(txid)
        count: i64 = 0
        while records.advance():
            highest = max(highest, records.time)
            self._add_place(entry, i64(slot) + count, i64(position) + count + 1, highest)
            self._add_head(records.flags, records.header_count, records.time)
            _add_range(self.ranges, records.key_at, records.key_size)
            _add_range(self.ranges, records.value_at, records.value_size)
            if records.header_count:
                records.source.at = records.headers_at
            for _ in range(records.header_count):
                records.read_header()
                names.at = records.name_at
                _add_range(self.header_ranges, names.skip_text(records.name_size), records.name_size)
                _add_range(self.header_ranges, records.content_at, records.content_size)
            count += 1
        return count

    def add_body(self, start: int, end: int, entry: int) -> None:
        """Add the records of an ordinary entry."""
        data = self._data
        source = ByteCursor(data, start)
        source.end = end
        slot: i64 = 0
        while not slot or source.at < source.end:
            header = source.skip(_RECORD_HEADER)
            payload = source.skip(i64(read_i32_be(data, header + 16)))
            metadata = read_i64_be(data, header)
            if metadata & SET:
                raise ValueError("a record set")
            if not metadata & FLAGS:
                self._add_payload(payload, source.at)
                if not self._keyed.is_canonical:
                    raise ValueError("an irregular payload")
                self._add_place(entry, slot, metadata >> 16 & 0x7FFFFFFF, read_i64_be(data, header + 8))
            slot += 1

    def add_payloads(self, starts: bytes, ends: bytes) -> None:
        """Add the payloads between pairs of offsets, which are little-endian 64-bit integers."""
        size: i64 = len(starts)
        at: i64 = 0
        while at < size:
            self._add_payload(read_i64_le(starts, at), read_i64_le(ends, at))
            at += 8

    def _add_payload(self, start: i64, end: i64) -> None:
        fields = self._keyed
        fields.locate(start, end)
        self._add_head(
            fields.flags if fields.is_canonical else fields.flags | IRREGULAR, fields.header_count, fields.time
        )
        _add_range(self.ranges, fields.key_at, fields.key_size)
        _add_range(self.ranges, fields.value_at, fields.value_size)
        fields.rewind_headers()
        for _ in range(fields.header_count):
            fields.read_header()
            _add_range(self.header_ranges, fields.name_at, fields.name_size)
            _add_range(self.header_ranges, fields.content_at, fields.content_size)

    def _add_place(self, entry: i64, slot: i64, position: i64, txid: i64) -> None:
        places = self.places
        write_i64_le(places, txid)
        write_i64_le(places, entry)
        write_i64_le(places, position)
        write_i64_le(places, slot)

    def _add_head(self, flags: i64, header_count: i64, time: i64) -> None:
        write_i64_le(self.ranges, time)
        write_i64_le(self.ranges, flags | header_count << 32)


def _add_range(table: BytesWriter, at: i64, size: i64) -> None:
    write_i64_le(table, at | size << 32)
