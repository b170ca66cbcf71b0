"""Entries that hold a Kafka producer's batch as it came, and their conversion to records (spec streams §5.9).

After the envelope (`entry`), whose uncompressed size is that of the batch's records, such an entry has:

    a control record    the records before the batch, the lowest txid, and the batch's marker or no payload
    the batch           in Kafka's format 2 (`kafka_header`), whose offset and leader epoch mean nothing

The libraries for this are loaded at the first such entry.
"""

from __future__ import annotations

from functools import cache
from itertools import count
from typing import Any, NamedTuple

from ...runtime.heap import unfilled_buffer
from ..errors import CorruptEntryError
from .kafka_header import CODEC_BITS, GZIP, LOG_APPEND_TIME, LZ4, SNAPPY, ZSTD, read_fields
from .kafka_header import HEADER_SIZE as BATCH_HEADER
from .records import HEADER, HEADER_SIZE, decode_records, leading_control_size
from .stored import StoredRecords

MAX_BYTES, MAX_RECORDS = 1 << 20, 1 << 14
"""The limits on a stored batch's uncompressed records. Converted, they take at most 1.5 MiB."""

_XERIAL_MAGIC, _XERIAL_HEADER_SIZE = b"\x82SNAPPY\0", 16
_TINY_BLOCKS = 4096


def locate(stored: bytes | memoryview) -> tuple[int, int, int]:
    """Return where the batch starts, the number of the segment's records before it, and the number of its own."""
    start = leading_control_size(stored)
    if not start or len(stored) < start + BATCH_HEADER:
        raise CorruptEntryError("the header of a Kafka batch is cut off", len(stored))
    return start, HEADER.unpack_from(stored)[0] >> 16, read_fields(stored, start).record_count


class Batch(NamedTuple):
    """A stored batch, decompressed."""

    marker: bytes
    """The encoded control record, or nothing if it has no payload."""
    records: bytes | memoryview
    expected: int
    position: int
    txid: int
    base_time: int
    same_time: bool

    def encoded(self) -> bytes:
        """Return the records of a stream, encoded, after the marker. Raises `CorruptEntryError`."""
        builder = _transcode().EntryBuilder(True, self.position, self.txid, self.marker, 1 << 30)
        try:
            [(body, found)] = builder.convert(bytes(self.records), 0, 0, self.base_time, self.same_time)
            self.check_count(found)
        except (ValueError, OverflowError) as error:
            raise _damaged(error) from None
        return bytes(body)

    def decoded(self) -> StoredRecords:
        """Return the same records without encoding them in between."""
        try:
            txids, values = _transcode().keyed_payloads(bytes(self.records), self.txid, self.base_time, self.same_time)
            self.check_count(len(values))
        except (ValueError, OverflowError) as error:
            raise _damaged(error) from None
        first = self.position + 1
        records = StoredRecords(range(len(values)), None, range(first, first + len(values)), txids, values)
        return records.after(decode_records(self.marker)[0]) if self.marker else records

    def check_count(self, found: int) -> None:
        if found != self.expected:
            raise ValueError(f"it has {found} records instead of {self.expected}")


def open_batch(stored: memoryview, size: int) -> Batch:
    """Decompress a stored batch whose records have `size` bytes. Raises `CorruptEntryError`."""
    start, position, expected = locate(stored)
    fields = read_fields(stored, start)
    try:
        records = _records(fields.attributes & CODEC_BITS, stored[start + BATCH_HEADER :], size)
    except (ValueError, OverflowError) as error:
        raise _damaged(error) from None
    marker, txid = bytes(stored[:start]) if start > HEADER_SIZE else b"", HEADER.unpack_from(stored)[1]
    return Batch(marker, records, expected, position, txid, fields.base_time, bool(fields.attributes & LOG_APPEND_TIME))


@cache
def _transcode() -> Any:
    from . import transcode

    return transcode


def _damaged(error: Exception) -> CorruptEntryError:
    return CorruptEntryError(f"a Kafka batch is damaged: {error}", HEADER_SIZE)


def _records(codec: int, data: memoryview, size: int) -> bytes | memoryview:
    if not 0 <= size <= MAX_BYTES:
        raise ValueError(f"its records cannot have {size} bytes")
    records: bytes | memoryview = data
    if codec:
        buffer = unfilled_buffer(size)
        with buffer.getbuffer() as view:
            filled = decompress_into(codec, data, view)
        records = buffer.getvalue()[:filled]
    if len(records) != size:
        raise ValueError(f"its records have {len(records)} bytes instead of {size}")
    return records


def decompress_into(codec: int, data: memoryview, buffer: memoryview) -> int:
    """Decompress the records of a batch, and return their size.

    Raises `OverflowError` if they do not fit the buffer, and `ValueError` if they are malformed.
    """
    import cramjam

    libraries: Any = cramjam
    try:
        if codec == SNAPPY:
            return _snappy(libraries.snappy, data, buffer)
        if codec not in (GZIP, LZ4, ZSTD):
            raise ValueError(f"unknown compression type {codec}")
        library = libraries.gzip if codec == GZIP else libraries.lz4 if codec == LZ4 else libraries.zstd
        return int(library.decompress_into(data, buffer))
    except libraries.DecompressionError as error:
        raise (OverflowError if "failed to write whole buffer" in str(error) else ValueError)(str(error)) from None


def _snappy(snappy: Any, data: memoryview, buffer: memoryview) -> int:
    """Java uses Xerial's framing, and librdkafka one raw block."""
    framed = data[: len(_XERIAL_MAGIC)] == _XERIAL_MAGIC
    at, size = _XERIAL_HEADER_SIZE * framed, 0
    for block in count():
        if block > _TINY_BLOCKS + size // 256:  # real blocks hold at least 1 KiB
            break
        start, end = (at + 4, at + 4 + int.from_bytes(data[at : at + 4])) if framed else (0, len(data))
        if snappy.decompress_raw_len(data[start:end]) > len(buffer) - size:
            break
        at, size = end, size + int(snappy.decompress_raw_into(data[start:end], buffer[size:]))
        if at >= len(data):
            return size
    raise OverflowError("its blocks are too large or too many")
