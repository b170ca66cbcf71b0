"""Validates the record batches of producers, and builds those for consumers. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from io import BytesIO
from typing import Any

import cramjam
from isal import igzip

from ...streams.formats import kafka_header, transcode
from ...streams.formats.kafka_batch import decompress_into
from ...streams.formats.kafka_header import (
    CONTROL,
    GZIP,
    HEADER_SIZE,
    LOG_APPEND_TIME,
    LZ4,
    MAX_OFFSETS,
    SNAPPY,
    TRANSACTIONAL,
    ZSTD,
    BatchFields,
)
from ...streams.formats.summary import BatchSummary
from ...topics.admission import Admission, Clock, Fault, Violation
from ..errors import Code, KafkaError
from . import lz4_frames
from .produced import ProducedBatch

STEP_BYTES = 1 << 20
"""So many bytes of records are validated at once, which takes about half a millisecond if each has 100."""

_COMMIT_MARKER = bytes.fromhex("20 00 00 00 08 00000001 0c 000000000000 00")
"""A control record: its length, attributes and two deltas; the key "commit"; a value of zeros; no headers."""

_new = tuple.__new__
"""Builds a named tuple much faster than a call of its class."""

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
        if self._buffer is None:
            self._buffer = memoryview(bytearray(self._limit))
        size = self._limit  # what `output_bytes` counts if the attempt fails
        try:
            size = decompress_into(codec, data, self._buffer)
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
        return bytes(self._buffer[:size])


def check_batch(
    batch: ProducedBatch,
    admission: Admission,
    now_ms: int,
    agreed_time: Callable[[], tuple[int, int] | None],
    decompressor: Decompressor,
) -> None:
    """Check one partition's batch of a Produce request, and rewrite it in place to the form that consumers get.

    `admission` has the topic's rules. `agreed_time` returns the earliest and latest value of the current time on which
    the cluster's machines agree, or None if that is unknown. Raises `KafkaError` if the batch is refused.
    """
    # Decompress and validate the records, unless the caller has done so with `unpack_batch` and `validate_in_steps`.
    if not batch.has_valid_records:
        unpack_batch(batch, admission, decompressor)
        try:
            batch.summary = transcode.validate(batch.records, batch.start, batch.record_count, batch.base_time)
        except ValueError as error:
            raise _malformed(error) from None
        batch.has_valid_records = True
    data = batch.data
    codec = batch.codec
    summary = batch.summary

    # Apply the topic's rules. With `LogAppendTime`, the producer's timestamps are replaced, and so are not checked.
    uses_append_time = admission.replaces_times
    time_range = None if uses_append_time else (summary.min_time, summary.max_time)
    # What the rules apply to: the batch's size, its largest record, its timestamps, and whether all records have keys.
    totals = _new(BatchSummary, (len(data), summary.largest, time_range, summary.all_keyed))
    own_clock = (now_ms, now_ms)  # the earliest and the latest value of the current time
    violation = admission.check(totals, own_clock)
    if violation:
        _raise_if_confirmed(violation, admission, totals, agreed_time())
    if uses_append_time:
        _set_append_time(batch, now_ms)

    # Compress the records again if some consumer cannot decompress them. Otherwise keep them, and replace the header
    # only if it needs the append time, has flags to drop, or misstates the highest timestamp of the records.
    has_flags = batch.attributes != codec  # any bit besides the codec's, such as TRANSACTIONAL
    if not is_portable(codec, data):
        _rewrite(batch, compress(codec, batch.records))
    elif uses_append_time or has_flags or batch.max_time != summary.max_time:
        _rewrite(batch, data[HEADER_SIZE:])


def unpack_batch(batch: ProducedBatch, admission: Admission, decompressor: Decompressor) -> None:
    """Check a batch's size, checksum and header, and decompress its records. Raises `KafkaError`."""
    data = batch.data
    if not kafka_header.is_one_batch(data):
        raise _framing_error(data)
    violation = admission.check_size(len(data))  # before any work that grows with it
    if violation:
        raise _refusal(violation)
    if not kafka_header.has_valid_checksum(data):
        raise KafkaError(Code.CORRUPT_MESSAGE, "the checksum of the batch is wrong")
    is_control_batch = batch.attributes & CONTROL  # only brokers write those
    if is_control_batch or not batch.has_valid_numbers():
        raise KafkaError(Code.INVALID_RECORD, "the header of the batch is invalid")

    if batch.codec:
        batch.records = decompressor.decompress(batch.codec, memoryview(data)[HEADER_SIZE:])
        batch.start = 0  # the byte position of the first record in `records`, which now has no header
        batch.size += len(batch.records)  # the batch now holds both copies in memory


def validate_in_steps(batch: ProducedBatch) -> Iterator[None]:
    """Validate an unpacked batch's records ahead of `check_batch`. Raises `KafkaError`.

    A step covers about `STEP_BYTES`. If there is more than one, this yields before each, so that the caller can let
    other clients run.
    """
    try:
        validator = transcode.Validator(batch.records, batch.start, batch.record_count, batch.base_time)
        is_large = len(batch.records) > STEP_BYTES
        if is_large:
            yield  # unpacking so large a batch has already taken a step's time
        while validator.advance(STEP_BYTES):  # True while records are left
            yield
    except ValueError as error:
        raise _malformed(error) from None
    batch.summary = validator.summary
    batch.has_valid_records = True


def _malformed(error: ValueError) -> KafkaError:
    return KafkaError(Code.INVALID_RECORD, f"the batch has a malformed record: {error}")


def is_portable(codec: int, batch: bytes | memoryview) -> bool:
    """Return whether every client that knows a batch's codec can decompress it."""
    return codec != LZ4 or lz4_frames.is_portable(memoryview(batch)[HEADER_SIZE:])


def _framing_error(data: bytes) -> KafkaError:
    if kafka_header.has_older_format(data):
        return KafkaError(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "only message format 2 (Kafka 0.11) is supported")
    return KafkaError(Code.INVALID_RECORD, "the request must hold exactly one complete batch for each partition")


def _raise_if_confirmed(violation: Violation, admission: Admission, batch: BatchSummary, agreed: Clock | None) -> None:
    """Raise the error for a violation of a topic's rules, unless only this broker's clock has caused it.

    This broker's clock may be wrong, and producers drop a refused batch. So after a bad timestamp, the `batch` is
    checked again, against the time on which the cluster's machines have `agreed`. If that time is unknown (None), the
    error is NOT_ENOUGH_REPLICAS, only because producers retry on it.
    """
    if violation.fault is not Fault.TIMESTAMP:
        raise _refusal(violation)
    if agreed is None:
        raise KafkaError(Code.NOT_ENOUGH_REPLICAS, "a timestamp is far from this broker's time, which is unconfirmed")
    violation_at_agreed_time = admission.check(batch, agreed)
    if violation_at_agreed_time:
        raise _refusal(violation_at_agreed_time)


def _refusal(violation: Violation) -> KafkaError:
    return KafkaError(_CODES[violation.fault], violation.message)


def _set_append_time(batch: ProducedBatch, now_ms: int) -> None:
    """Give all records of a batch the broker's time, as a topic with `LogAppendTime` asks."""
    batch.append_time = now_ms  # also marks the batch as having such a time
    batch.reported_time = now_ms  # for the Produce response
    # The times from which the new header and the stream's transaction ids are derived.
    batch.base_time = now_ms
    batch.summary.first_time = now_ms
    batch.summary.max_time = now_ms


def _rewrite(batch: ProducedBatch, records: bytes) -> None:
    """Replace `batch.data` with a new header for consumers, followed by `records`, which are in the batch's codec.

    The broker itself leaves aborted records out of a fetch, so consumers get no batch with the flag `TRANSACTIONAL`.
    From here on, only `transactional_id` shows that the batch is in a transaction.
    """
    if batch.attributes & TRANSACTIONAL:
        batch.transactional_id = ""  # not None, so in a transaction; the request's id is filled in later
    attributes = batch.codec
    if batch.append_time >= 0:  # it is -1 unless the topic has `LogAppendTime`
        attributes |= LOG_APPEND_TIME
    fields = BatchFields(
        attributes,
        batch.last_offset_delta,
        batch.base_time,
        batch.summary.max_time,
        batch.producer_id,
        batch.producer_epoch,
        batch.sequence,
        batch.record_count,
    )
    batch.data = kafka_header.assemble(fields, records, offset=0, epoch=0)  # neither is known until it is appended
    # Without compression, `batch.records` still refers to the old `batch.data`. Replace it, so that those bytes are
    # freed.
    if not batch.codec:
        batch.records = batch.data


def build_batch(
    records: transcode.RecordsBuilder, offset: int, epoch: int, *, append_time: bool, codec: int = 0
) -> bytes:
    """Return a batch of records that were read from a stream. It is compressed with `codec` if that shrinks it.

    `offset` is its base offset, and `epoch` its leader epoch. `append_time` says that the topic has `LogAppendTime`.
    Codec 0 means no compression.
    """
    # With the flag `LOG_APPEND_TIME`, consumers give every record the batch's `max_time`. So the flag is set only if
    # all records have the same time.
    has_one_append_time = append_time and records.same_time
    attributes = LOG_APPEND_TIME if has_one_append_time else 0
    last_offset_delta = records.span - 1  # `span` counts all offsets covered, even those without a record
    fields = BatchFields(attributes, last_offset_delta, records.base_time, records.max_time, record_count=records.count)
    # `records.out` has room for the header, followed by the records.
    if codec:
        compressed = compress(codec, records.out.getvalue()[HEADER_SIZE:])
        if len(compressed) < records.size:
            fields = fields._replace(attributes=attributes | codec)
            return kafka_header.assemble(fields, compressed, offset=offset, epoch=epoch)
    # Nothing else refers to the result of `getvalue`, so `BytesIO` writes the header into it without another copy.
    buffer = BytesIO(records.out.getvalue())
    return kafka_header.fill_in_header(buffer, fields, offset=offset, epoch=epoch)


def empty_batch(offset: int, end: int, epoch: int) -> bytes:
    """Return a batch without records that covers the offsets from `offset` up to `end`, or as many as it can."""
    offset_count = min(end - offset, MAX_OFFSETS)
    fields = BatchFields(attributes=0, last_offset_delta=offset_count - 1, base_time=-1, max_time=-1)
    return kafka_header.assemble(fields, b"", offset=offset, epoch=epoch)


def control_batch(offset: int, epoch: int) -> bytes:
    """Return a batch with a commit marker that belongs to no transaction, and that applications never see.

    A fetch uses it to move consumers past offsets without records, because some clients mishandle an `empty_batch`.
    """
    fields = BatchFields(
        attributes=TRANSACTIONAL | CONTROL,
        last_offset_delta=0,
        base_time=0,
        max_time=0,
        producer_id=0,
        producer_epoch=0,
        record_count=1,
    )
    return kafka_header.assemble(fields, _COMMIT_MARKER, offset=offset, epoch=epoch)


def compress(codec: int, records: bytes) -> bytes:
    """Compress the records of a batch at a fast level. Without a known codec, return them unchanged."""
    libraries: Any = cramjam  # has a submodule for each codec; `Any` exempts their calls from type checks
    if codec == GZIP:
        return bytes(igzip.compress(records, 1, mtime=0))
    if codec == SNAPPY:
        return bytes(libraries.snappy.compress_raw(records))
    if codec == LZ4:
        return lz4_frames.compress(records)
    if codec == ZSTD:
        return bytes(libraries.zstd.compress(records, level=1))
    return records
