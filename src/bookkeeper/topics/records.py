"""The records that a read of a topic returns, and their conversion from those of its streams. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby, repeat
from operator import attrgetter
from typing import NamedTuple

from ..streams.formats.keyed import Headers
from ..streams.formats.keyed_fields import split_payloads
from ..streams.formats.kinds import record_time
from ..streams.reading.records import DecodedRecord, Record, RecordBatch
from ..streams.rows.schema import StreamSchema


class TopicRecord(NamedTuple):
    """A record of a topic, returned by `TopicAdmin.read`."""

    partition: int
    offset: int
    timestamp: int | None
    """Milliseconds since 1970, or None if the record has no time."""
    key: bytes | None
    value: bytes | None
    """None for a tombstone."""
    headers: Headers
    schema: StreamSchema | None = None
    """The schema whose `decode` turns the value into a row, if the partition is a typed stream."""


def converted_batch(partition: int, batch: RecordBatch) -> list[TopicRecord]:
    stored = batch.stored
    before = batch.segment.sequence_id - 1
    offsets = [before + position for position in stored.positions]
    return _converted(partition, next(batch.records()), payloads=stored.payloads, txids=stored.txids, offsets=offsets)


def converted_records(partition: int, records: Sequence[Record]) -> list[TopicRecord]:
    converted = []
    for _, group in groupby(records, type):  # a record's class holds its codec and schema
        alike = list(group)
        payloads, txids, offsets, *_ = zip(*alike, strict=True)
        converted += _converted(partition, alike[0], payloads=payloads, txids=txids, offsets=offsets)
    return converted


def _converted(
    partition: int, first: Record, *, payloads: Sequence[bytes], txids: Sequence[int], offsets: Sequence[int]
) -> list[TopicRecord]:
    """Decode payloads, each once, with the codec and schema of their first record."""
    fields: tuple[Iterable[object], ...]
    if isinstance(first, DecodedRecord):
        values, keys, headers, timestamps = split_payloads(payloads)
        fields = keys, values, headers
    else:
        timestamps = [None] * len(payloads)
        fields = repeat(None), payloads, repeat(())
    times = map(record_time, timestamps, txids) if None in timestamps else timestamps
    rows = zip(repeat(partition), offsets, times, *fields, repeat(first.schema), strict=False)
    return list(map(tuple.__new__, repeat(TopicRecord), rows))  # much faster than calls of the class


def size_of(records: Sequence[TopicRecord]) -> int:
    """Return the bytes of the records' keys, values and headers' values."""
    contents = [content for headers in filter(None, map(attrgetter("headers"), records)) for _, content in headers]
    fields = [*map(attrgetter("key"), records), *map(attrgetter("value"), records), *contents]
    return sum(map(len, filter(None, fields)))
