"""The header of a Kafka record batch in format 2. No other module knows its layout.

offset  size
0       8     base offset
8       4     length of the rest of the batch
12      4     leader epoch
16      1     magic, which is the format's number
17      4     CRC-32C of the rest of the batch
21      2     attributes: the codec, and flags
23      4     last offset delta
27      8, 8  base timestamp, highest timestamp
43      8, 2  producer id, producer epoch
53      4     base sequence number
57      4     record count
61      ...   records, perhaps compressed
"""

from __future__ import annotations

from io import BytesIO
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c

HEADER_SIZE: Final = 61
MAGIC: Final = 2

CODEC_BITS: Final = 0x07
LOG_APPEND_TIME: Final = 0x08
TRANSACTIONAL: Final = 0x10
CONTROL: Final = 0x20

GZIP: Final = 1
SNAPPY: Final = 2
LZ4: Final = 3
ZSTD: Final = 4

MAX_OFFSETS: Final = 1 << 31
"""The most offsets that one batch can cover."""

_PLACEMENT = Struct(">qii")
"""Base offset, length and leader epoch, which a broker can change without computing a checksum."""
_CHECKSUM = Struct(">bI")
"""Magic and CRC-32C."""
_FIELDS = Struct(">hiqqqhii")
"""The rest, which is `BatchFields`."""
_LENGTH_AND_CHECKSUM = Struct(">8xi4xBI")

_MAGIC_AT = _PLACEMENT.size
_FIELDS_AT = _PLACEMENT.size + _CHECKSUM.size
_UNCOUNTED = 12
"""The bytes of a batch that its length field omits."""

assert _FIELDS_AT + _FIELDS.size == HEADER_SIZE

_NEUTRAL_START = bytes(_FIELDS_AT - 4) + bytes.fromhex("42380d41")
"""Stands in for the bytes before `_FIELDS`. Its CRC-32C is 0, so it leaves that of the following bytes unchanged."""

_new = tuple.__new__
"""Builds a named tuple much faster than a call of its class."""


class BatchFields(NamedTuple):
    """The fields of a header that describe the batch's records and their producer."""

    attributes: int
    last_offset_delta: int
    base_time: int
    max_time: int
    producer_id: int = -1
    """Negative unless the producer is idempotent."""
    producer_epoch: int = -1
    sequence: int = -1
    record_count: int = 0


_NO_FIELDS = BatchFields(attributes=0, last_offset_delta=0, base_time=0, max_time=0)


def read_fields(data: bytes | memoryview, start: int = 0) -> BatchFields:
    """Return the fields of the batch that begins at `start`, whose header must be complete."""
    return _new(BatchFields, _FIELDS.unpack_from(data, start + _FIELDS_AT))


def read_unchecked_fields(data: bytes) -> BatchFields:
    """Return the fields of a batch from a client, or defaults if it has no header of this format."""
    if len(data) < HEADER_SIZE or data[_MAGIC_AT] != MAGIC:
        return _NO_FIELDS
    return _new(BatchFields, _FIELDS.unpack_from(data, _FIELDS_AT))


def has_older_format(data: bytes) -> bool:
    return len(data) > _MAGIC_AT and data[_MAGIC_AT] < MAGIC


def is_one_batch(data: bytes) -> bool:
    """Return whether the bytes are exactly one batch of format 2 or later, going by its header's length field."""
    if len(data) < HEADER_SIZE:
        return False
    length, magic, _checksum = _LENGTH_AND_CHECKSUM.unpack_from(data)
    return bool(magic >= MAGIC and length + _UNCOUNTED == len(data))


def has_valid_checksum(batch: bytes) -> bool:
    _length, magic, checksum = _LENGTH_AND_CHECKSUM.unpack_from(batch)
    return bool(magic == MAGIC and checksum == google_crc32c.value(batch[_FIELDS_AT:]))


def codec_of(batch: bytes) -> int:
    low_attribute_byte = batch[_FIELDS_AT + 1]  # the attributes are the first field: two bytes, big-endian
    return low_attribute_byte & CODEC_BITS


def with_offset(batch: bytes | memoryview, offset: int, epoch: int) -> bytes:
    """Return a copy of a batch with another base offset and leader epoch."""
    return _PLACEMENT.pack(offset, len(batch) - _UNCOUNTED, epoch) + memoryview(batch)[_PLACEMENT.size :]


def assemble(fields: BatchFields, records: bytes, *, offset: int, epoch: int) -> bytes:
    """Return a batch of these records, which must be compressed as `fields.attributes` says."""
    encoded_fields = _FIELDS.pack(*fields)
    checksum = google_crc32c.extend(google_crc32c.value(encoded_fields), records)
    placement = _PLACEMENT.pack(offset, HEADER_SIZE + len(records) - _UNCOUNTED, epoch)
    return b"".join((placement, _CHECKSUM.pack(MAGIC, checksum), encoded_fields, records))


def fill_in_header(batch: BytesIO, fields: BatchFields, *, offset: int, epoch: int) -> bytes:
    """Write a header into a buffer and return the finished batch. Unlike `assemble`, this copies no record.

    The buffer must be at position 0, and hold `HEADER_SIZE` spare bytes followed by the records.
    """
    # The checksum covers only the fields and the records. The library takes no views, and a slice would be a copy.
    # So it gets the whole buffer, with a placeholder at the start that does not affect the result.
    batch.write(_NEUTRAL_START + _FIELDS.pack(*fields))
    checksum = google_crc32c.value(batch.getvalue())

    # Replace the placeholder with the real start of the header.
    length = len(batch.getvalue()) - _UNCOUNTED
    batch.seek(0)
    batch.write(_PLACEMENT.pack(offset, length, epoch) + _CHECKSUM.pack(MAGIC, checksum))
    return batch.getvalue()


def extend_batch(batch: bytes, end: int) -> bytes:
    """Return the batch with its last offset set to `end - 1`, so that a consumer's next fetch starts at `end`.

    This takes a consumer past offsets that have no records for it, such as those that compaction has removed. `end`
    must lie beyond the last record. The batch is returned unchanged if a header cannot cover that many offsets.
    """
    offset, _length, epoch = _PLACEMENT.unpack_from(batch)
    fields = read_fields(batch)
    offset_count = end - offset
    already_ends_there = offset_count == fields.last_offset_delta + 1
    if already_ends_there or offset_count > MAX_OFFSETS:
        return batch
    extended = fields._replace(last_offset_delta=offset_count - 1)
    return assemble(extended, batch[HEADER_SIZE:], offset=offset, epoch=epoch)
