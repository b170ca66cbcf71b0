"""Kafka's record batches (format 2): header, checksum, compression and validation. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
from struct import Struct
from typing import Any, NamedTuple

import cramjam
import google_crc32c
import lz4.frame
from isal import igzip

from ...streams.formats.summary import BatchSummary
from ...topics.admission import Admission, Fault, Violation
from ..errors import Code, KafkaError
from . import transcode

PREFIX = Struct(">qii")
"""Base offset, length of the rest after this field, and leader epoch. The checksum does not cover them."""

_CHECKSUM = Struct(">bI")
"""Magic and CRC-32C."""

_FIELDS = Struct(">hiqqqhii")
"""Attributes, last offset delta, base and maximum timestamp, producer id, epoch and sequence number, record count."""

_FIELDS_AT = PREFIX.size + _CHECKSUM.size
HEADER_SIZE = _FIELDS_AT + _FIELDS.size
assert HEADER_SIZE == transcode.BATCH_HEADER
_UNCOUNTED = 12

_NEUTRAL_START = bytes(_FIELDS_AT - 4) + bytes.fromhex("42380d41")
"""Stands in for a batch's bytes before `_FIELDS`. Its CRC-32C is 0, so it leaves that of the following bytes unchanged.
The library takes no views, so the checksum would otherwise need a copy of the records."""

MAGIC = 2
_CODEC_BITS, _LOG_APPEND_TIME, _TRANSACTIONAL, _CONTROL = 0x07, 0x08, 0x10, 0x20
GZIP, SNAPPY, LZ4, ZSTD = 1, 2, 3, 4
_XERIAL_MAGIC, _XERIAL_HEADER_SIZE = b"\x82SNAPPY\0", 16

_CODES = {
    Fault.SIZE: Code.MESSAGE_TOO_LARGE,
    Fault.TIMESTAMP: Code.INVALID_TIMESTAMP,
    Fault.RECORD: Code.INVALID_RECORD,
}


class ProducedBatch(NamedTuple):
    """A producer's batch that has passed validation."""

    data: bytes
    """The batch as consumers get it, except for its `PREFIX`."""
    records: bytes
    start: int
    """`records[start:]` are the uncompressed records."""
    record_count: int
    base_time: int
    append_time: int
    """The timestamp of all records on a topic with `LogAppendTime`, else -1."""
    summary: transcode.Summary
    producer_id: int
    """Negative unless the producer is idempotent."""
    producer_epoch: int
    sequence: int
    transactional_id: str | None = None
    """Set for a batch in a transaction. It is empty until the request's id is filled in."""
    is_oldest: bool = False
    """Whether its producer is known to have no earlier batch outstanding."""

    @property
    def size(self) -> int:
        """The bytes that the batch holds in memory, including its decompressed copy."""
        return len(self.data) if self.start else len(self.data) + len(self.records)


class Decompressor:
    """Decompresses record batches into one reused buffer, whose size limits a decompressed batch."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._buffer: memoryview | None = None
        self.output_bytes = 0
        """The total decompressed bytes. A failed attempt counts as the limit, which it may have reached."""

    def decompress(self, codec: int, data: memoryview) -> bytes:
        """Decompress the records of a batch. Raises `KafkaError` if they are malformed or exceed the limit."""
        if not GZIP <= codec <= ZSTD:
            raise KafkaError(Code.UNSUPPORTED_COMPRESSION_TYPE, f"unknown compression type {codec}")
        self._buffer = buffer = self._buffer or memoryview(bytearray(self._limit))
        libraries: Any = cramjam
        size = self._limit
        try:
            if codec == SNAPPY:
                size = self._snappy(data, buffer)
            else:
                library = {GZIP: libraries.gzip, LZ4: libraries.lz4, ZSTD: libraries.zstd}[codec]
                size = library.decompress_into(data, buffer)
        except libraries.DecompressionError as error:
            if "failed to write whole buffer" in str(error):
                raise self._too_large() from None
            raise KafkaError(Code.INVALID_RECORD, f"the batch cannot be decompressed: {error}") from None
        finally:
            self.output_bytes += size
        return bytes(buffer[:size])

    def _snappy(self, data: memoryview, buffer: memoryview) -> int:
        """Decompress Snappy into `buffer` and return the size. Java uses Xerial framing, librdkafka one raw block."""
        snappy: Any = cramjam.snappy
        framed = data[: len(_XERIAL_MAGIC)] == _XERIAL_MAGIC
        at, size = _XERIAL_HEADER_SIZE * framed, 0
        for _ in range(self._limit // 256):  # real blocks hold at least 1 KiB
            start, end = (at + 4, at + 4 + int.from_bytes(data[at : at + 4])) if framed else (0, len(data))
            if snappy.decompress_raw_len(data[start:end]) > self._limit - size:
                break
            at, size = end, size + int(snappy.decompress_raw_into(data[start:end], buffer[size:]))
            if at >= len(data):
                return size
        raise self._too_large()

    def _too_large(self) -> KafkaError:
        return KafkaError(
            Code.MESSAGE_TOO_LARGE,
            f"the batch exceeds {self._limit} bytes when it is decompressed (decompressed.max.bytes); lower the "
            "producer's batch.size",
        )


def producer_of(data: bytes) -> tuple[int, int, int]:
    """Return the producer id, epoch and sequence number of a batch that was not validated, or -1 if it has none."""
    if len(data) < HEADER_SIZE or data[PREFIX.size] != MAGIC:
        return -1, -1, -1
    *_, producer_id, epoch, sequence, _ = _FIELDS.unpack_from(data, _FIELDS_AT)
    return producer_id, epoch, sequence


def parse_batch(
    data: bytes,
    admission: Admission,
    now_ms: int,
    agreed_time: Callable[[], tuple[int, int] | None],
    decompressor: Decompressor,
) -> ProducedBatch:
    """Parse one partition's batch of a Produce request and check it against the topic's rules. Raises `KafkaError`."""
    if len(data) > PREFIX.size and data[PREFIX.size] < MAGIC:
        raise KafkaError(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "only message format 2 (Kafka 0.11) is supported")
    if len(data) < HEADER_SIZE or PREFIX.unpack_from(data)[1] + _UNCOUNTED != len(data):
        raise KafkaError(Code.INVALID_RECORD, "the request must hold exactly one complete batch for each partition")
    _refuse(admission.check_size(len(data)))  # before any work that grows with it
    if _CHECKSUM.unpack_from(data, PREFIX.size) != (MAGIC, google_crc32c.value(data[_FIELDS_AT:])):
        raise KafkaError(Code.CORRUPT_MESSAGE, "the checksum of the batch is wrong")
    attributes, last_delta, base_time, _, producer_id, epoch, sequence, count = _FIELDS.unpack_from(data, _FIELDS_AT)
    name = "" if attributes & _TRANSACTIONAL else None
    if attributes & _CONTROL or count < 1 or last_delta != count - 1 or (producer_id >= 0 and min(epoch, sequence) < 0):
        raise KafkaError(Code.INVALID_RECORD, "the header of the batch is invalid")
    records, start = data, HEADER_SIZE
    if codec := attributes & _CODEC_BITS:
        records, start = decompressor.decompress(codec, memoryview(data)[HEADER_SIZE:]), 0
    try:
        summary = transcode.validate(records, start, count, base_time)
    except ValueError as error:
        raise KafkaError(Code.INVALID_RECORD, f"the batch has a malformed record: {error}") from None
    append_time = now_ms if admission.replaces_times else -1
    if append_time >= 0:
        base_time = summary.first_time = summary.max_time = now_ms
    times = None if append_time >= 0 else (summary.min_time, summary.max_time)
    _admit(admission, BatchSummary(len(data), summary.largest, times, summary.all_keyed), now_ms, agreed_time)
    if append_time >= 0 or attributes != codec:
        flags = codec | _LOG_APPEND_TIME * (append_time >= 0)
        fields = _FIELDS.pack(flags, last_delta, base_time, summary.max_time, producer_id, epoch, sequence, count)
        data = _assemble(0, 0, fields, data[HEADER_SIZE:])
    return ProducedBatch(
        data, records, start, count, base_time, append_time, summary, producer_id, epoch, sequence, name
    )


def _admit(
    admission: Admission, batch: BatchSummary, now_ms: int, agreed_time: Callable[[], tuple[int, int] | None]
) -> None:
    """Refuse timestamps only by the cluster's time, because producers drop a refused batch."""
    if (violation := admission.check(batch, (now_ms, now_ms))) and violation.fault is Fault.TIMESTAMP:
        if (bounds := agreed_time()) is None:
            message = "a timestamp is far from this broker's time, which is unconfirmed"
            raise KafkaError(Code.NOT_ENOUGH_REPLICAS, message)
        violation = admission.check(batch, bounds)
    _refuse(violation)


def _refuse(violation: Violation | None) -> None:
    if violation is not None:
        raise KafkaError(_CODES[violation.fault], violation.message)


def with_offset(batch: ProducedBatch, offset: int, epoch: int) -> bytes:
    """Return a produced batch with its base offset and leader epoch set for consumers, still compressed."""
    return PREFIX.pack(offset, len(batch.data) - _UNCOUNTED, epoch) + memoryview(batch.data)[PREFIX.size :]


def codec_of(batch: bytes) -> int:
    return batch[_FIELDS_AT + 1] & _CODEC_BITS


def build_batch(
    records: transcode.RecordsBuilder, offset: int, epoch: int, *, append_time: bool, codec: int = 0
) -> bytes:
    """Return a batch of records that were read from a stream. It is compressed with `codec` if that shrinks it."""
    attributes = _LOG_APPEND_TIME if append_time and records.same_time else 0
    fields = records.span - 1, records.base_time, records.max_time, -1, -1, -1, records.count
    if codec and len(compressed := compress(codec, records.out.getvalue()[HEADER_SIZE:])) < records.size:
        return _assemble(offset, epoch, _FIELDS.pack(attributes | codec, *fields), compressed)
    batch = BytesIO(records.out.getvalue())  # as their only owner, it changes the bytes in place
    batch.write(_NEUTRAL_START + _FIELDS.pack(attributes, *fields))
    checksum = _CHECKSUM.pack(MAGIC, google_crc32c.value(batch.getvalue()))
    batch.seek(0)
    batch.write(PREFIX.pack(offset, HEADER_SIZE + records.size - _UNCOUNTED, epoch) + checksum)
    return batch.getvalue()


def extend_batch(batch: bytes, end: int) -> bytes:
    """Return a batch that covers exactly the offsets up to `end`, which must lie beyond its last record."""
    offset, _, epoch = PREFIX.unpack_from(batch)
    attributes, last_delta, *others = _FIELDS.unpack_from(batch, _FIELDS_AT)
    if end - offset - 1 == last_delta or end - offset > 1 << 31:
        return batch
    return _assemble(offset, epoch, _FIELDS.pack(attributes, end - offset - 1, *others), batch[HEADER_SIZE:])


def empty_batch(offset: int, end: int, epoch: int) -> bytes:
    """Return a batch without records that covers the offsets from `offset` up to `end`, or as many as it can."""
    return _assemble(offset, epoch, _FIELDS.pack(0, min(end - offset, 1 << 31) - 1, -1, -1, -1, -1, -1, 0), b"")


def control_batch(offset: int, epoch: int) -> bytes:
    """Return a commit marker of no transaction. Consumers continue after it, and so pass the missing offsets before."""
    fields = _FIELDS.pack(_TRANSACTIONAL | _CONTROL, 0, 0, 0, 0, 0, -1, 1)
    return _assemble(offset, epoch, fields, bytes.fromhex("20 00 00 00 08 00000001 0c 000000000000 00"))


def compress(codec: int, records: bytes) -> bytes:
    """Compress the records of a batch at a fast level. Without a known codec, return them unchanged."""
    libraries: Any = cramjam
    if codec == GZIP:
        return bytes(igzip.compress(records, 1, mtime=0))
    if codec == SNAPPY:
        return bytes(libraries.snappy.compress_raw(records))
    if codec == LZ4:  # Java's consumer refuses linked blocks
        return bytes(lz4.frame.compress(records, block_linked=False, store_size=False))
    return bytes(libraries.zstd.compress(records, level=1)) if codec == ZSTD else records


def _assemble(offset: int, epoch: int, fields: bytes, records: bytes) -> bytes:
    checksum = _CHECKSUM.pack(MAGIC, google_crc32c.extend(google_crc32c.value(fields), records))
    return b"".join((PREFIX.pack(offset, HEADER_SIZE + len(records) - _UNCOUNTED, epoch), checksum, fields, records))
