"""Kafka's record batches (format 2): header, checksum, compression and validation. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from io import BytesIO
from struct import Struct
from typing import Any

import cramjam
import google_crc32c
import lz4.frame
from isal import igzip

from ...streams.formats import transcode
from ...streams.formats.kafka_batch import CODEC_BITS, GZIP, LOG_APPEND_TIME, LZ4, SNAPPY, ZSTD, decompress_into
from ...streams.formats.summary import BatchSummary
from ...topics.admission import Admission, Clock, Fault, Violation
from ..errors import Code, KafkaError
from . import lz4_frames
from .produced import MAGIC, UNCOUNTED, ProducedBatch

PREFIX = Struct(">qii")
"""Base offset, length of the rest after this field, and leader epoch. The checksum does not cover them."""

_CHECKSUM = Struct(">bI")
"""Magic and CRC-32C."""

_FIELDS = Struct(">hiqqqhii")
"""Attributes, last offset delta, base and maximum timestamp, producer id, epoch and sequence number, record count."""

_FIELDS_AT = PREFIX.size + _CHECKSUM.size
HEADER_SIZE = _FIELDS_AT + _FIELDS.size
assert HEADER_SIZE == transcode.BATCH_HEADER

_NEUTRAL_START = bytes(_FIELDS_AT - 4) + bytes.fromhex("42380d41")
"""Stands in for a batch's bytes before `_FIELDS`. Its CRC-32C is 0, so it leaves that of the following bytes unchanged.
The library takes no views, so the checksum would otherwise need a copy of the records."""

_TRANSACTIONAL, _CONTROL = 0x10, 0x20

_new = tuple.__new__

_CODES = {
    Fault.SIZE: Code.MESSAGE_TOO_LARGE,
    Fault.TIMESTAMP: Code.INVALID_TIMESTAMP,
    Fault.RECORD: Code.INVALID_RECORD,
}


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
        size = self._limit
        try:
            size = decompress_into(codec, data, buffer)
        except OverflowError:
            raise KafkaError(
                Code.MESSAGE_TOO_LARGE,
                f"the batch exceeds {self._limit} bytes when it is decompressed (decompressed.max.bytes); lower the "
                "producer's batch.size",
            ) from None
        except ValueError as error:
            raise KafkaError(Code.INVALID_RECORD, f"the batch cannot be decompressed: {error}") from None
        finally:
            self.output_bytes += size
        return bytes(buffer[:size])


def check_batch(
    batch: ProducedBatch,
    admission: Admission,
    now_ms: int,
    agreed_time: Callable[[], tuple[int, int] | None],
    decompressor: Decompressor,
) -> None:
    """Check one partition's batch of a Produce request, also against the topic's rules. Raises `KafkaError`."""
    data, codec, size = batch.data, batch.codec, batch.size
    if size > PREFIX.size and data[PREFIX.size] < MAGIC:
        raise KafkaError(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "only message format 2 (Kafka 0.11) is supported")
    if not batch.is_complete:
        raise KafkaError(Code.INVALID_RECORD, "the request must hold exactly one complete batch for each partition")
    if violation := admission.check_size(size):  # before any work that grows with it
        raise _refusal(violation)
    if batch.checksum != google_crc32c.value(data[_FIELDS_AT:]):
        raise KafkaError(Code.CORRUPT_MESSAGE, "the checksum of the batch is wrong")
    if batch.attributes & _CONTROL or not batch.has_valid_numbers():
        raise KafkaError(Code.INVALID_RECORD, "the header of the batch is invalid")
    if codec:
        batch.records, batch.start = decompressor.decompress(codec, memoryview(data)[HEADER_SIZE:]), 0
        batch.size += len(batch.records)
    try:
        summary = batch.summary = transcode.validate(batch.records, batch.start, batch.record_count, batch.base_time)
    except ValueError as error:
        raise KafkaError(Code.INVALID_RECORD, f"the batch has a malformed record: {error}") from None
    times = None if admission.replaces_times else (summary.min_time, summary.max_time)
    totals = _new(BatchSummary, (size, summary.largest, times, summary.all_keyed))
    if violation := admission.check(totals, (now_ms, now_ms)):
        _reconsider(violation, admission, totals, agreed_time())
    if times is None:
        batch.append_time = batch.base_time = summary.first_time = summary.max_time = now_ms
        batch.reported_time = now_ms
    if not is_portable(codec, data):
        _rewrite(batch, compress(codec, batch.records))
    elif times is None or batch.attributes != codec or batch.max_time != summary.max_time:
        _rewrite(batch, data[HEADER_SIZE:])


def is_portable(codec: int, batch: bytes | memoryview) -> bool:
    """Return whether every client that knows a batch's codec can decompress it."""
    return codec != LZ4 or lz4_frames.is_portable(memoryview(batch)[HEADER_SIZE:])


def _reconsider(violation: Violation, admission: Admission, batch: BatchSummary, agreed: Clock | None) -> None:
    """Raise the violation, but refuse timestamps only by the cluster's time, because producers drop a refused batch."""
    if violation.fault is not Fault.TIMESTAMP:
        raise _refusal(violation)
    if agreed is None:
        raise KafkaError(Code.NOT_ENOUGH_REPLICAS, "a timestamp is far from this broker's time, which is unconfirmed")
    if confirmed := admission.check(batch, agreed):
        raise _refusal(confirmed)


def _refusal(violation: Violation) -> KafkaError:
    return KafkaError(_CODES[violation.fault], violation.message)


def _rewrite(batch: ProducedBatch, body: bytes) -> None:
    """Give a batch this body, and the attributes and times that consumers get. They never see a transaction."""
    batch.transactional_id = "" if batch.attributes & _TRANSACTIONAL else None
    flags = batch.codec | (LOG_APPEND_TIME if batch.append_time >= 0 else 0)
    times = batch.base_time, batch.summary.max_time
    identity = batch.producer_id, batch.producer_epoch, batch.sequence, batch.record_count
    batch.data = _assemble(0, 0, _FIELDS.pack(flags, batch.last_delta, *times, *identity), body)
    if batch.start:
        batch.records = batch.data


def with_offset(batch: bytes | memoryview, offset: int, epoch: int) -> bytes:
    """Return a produced batch with its base offset and leader epoch set for consumers, still compressed."""
    return PREFIX.pack(offset, len(batch) - UNCOUNTED, epoch) + memoryview(batch)[PREFIX.size :]


def codec_of(batch: bytes) -> int:
    return batch[_FIELDS_AT + 1] & CODEC_BITS


def build_batch(
    records: transcode.RecordsBuilder, offset: int, epoch: int, *, append_time: bool, codec: int = 0
) -> bytes:
    """Return a batch of records that were read from a stream. It is compressed with `codec` if that shrinks it."""
    attributes = LOG_APPEND_TIME if append_time and records.same_time else 0
    fields = records.span - 1, records.base_time, records.max_time, -1, -1, -1, records.count
    if codec and len(compressed := compress(codec, records.out.getvalue()[HEADER_SIZE:])) < records.size:
        return _assemble(offset, epoch, _FIELDS.pack(attributes | codec, *fields), compressed)
    batch = BytesIO(records.out.getvalue())  # as their only owner, it changes the bytes in place
    batch.write(_NEUTRAL_START + _FIELDS.pack(attributes, *fields))
    checksum = _CHECKSUM.pack(MAGIC, google_crc32c.value(batch.getvalue()))
    batch.seek(0)
    batch.write(PREFIX.pack(offset, HEADER_SIZE + records.size - UNCOUNTED, epoch) + checksum)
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
    return b"".join((PREFIX.pack(offset, HEADER_SIZE + len(records) - UNCOUNTED, epoch), checksum, fields, records))
