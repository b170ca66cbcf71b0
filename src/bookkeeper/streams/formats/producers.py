"""The state that makes a partition's producers idempotent, and its stored form (spec broker §4). No I/O.

A *marker* is a control record before the records of a batch that names their producer and sequence numbers. A
*snapshot* is a control record with the state of all producers. The state at any point of a segment follows from the
last snapshot and the markers since.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct
from typing import NamedTuple, Self

MARKER, SNAPSHOT = b"KP\x01", b"KS\x01"

REMEMBERED_BATCHES = 5
"""Clients have at most this many batches in flight for a partition."""

MAX_PRODUCERS = 4000
"""The limit on producers per partition, so that a snapshot fits in one record."""

SEQUENCES = 1 << 31

_MARKER = Struct(">qhiii")
_TRANSACTIONAL = Struct(">qhiiiq")
_FORGOTTEN = Struct(">q")
_PRODUCER = Struct(">qhiqB")
_BATCH = Struct(">iiiq")


class BatchMarker(NamedTuple):
    producer_id: int
    epoch: int
    sequence: int
    """The sequence number of the batch's first record."""
    size: int
    """The number of records in the batch."""
    skipped: int
    """The number of leading records that an earlier attempt stored. The others follow the marker."""
    serial: int = 0
    """The serial number of the batch's transaction, or 0 without one."""

    def encode(self) -> bytes:
        return MARKER + (_TRANSACTIONAL.pack(*self) if self.serial else _MARKER.pack(*self[:-1]))

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        layout = _TRANSACTIONAL if len(payload) > len(MARKER) + _MARKER.size else _MARKER
        return cls(*layout.unpack_from(payload, len(MARKER)))


class _Batch(NamedTuple):
    sequence: int
    size: int
    stored: int
    """The number of stored records: less than `size` after a partial write."""
    offset: int
    """The offset of the first record; -1 if other records came between the batch's parts."""
    append_time: int = -1
    """The time that the broker gave all its records, or -1. A snapshot does not have it."""


class _Producer(NamedTuple):
    epoch: int
    known: int
    """How many consecutive sequence numbers, up to the latest, are known to be stored."""
    time_ms: int
    batches: tuple[_Batch, ...]


class ProducerState:
    """The epochs and recent sequence numbers of one partition's idempotent producers, least recently used first.

    `forgotten` is the highest producer id whose state may have been dropped. An unknown producer with a higher id, as
    nearly every new producer has, has never written to the partition. It must start at sequence number 0, or a retry of
    its first batch could be stored after its second.
    """

    def __init__(self, forgotten: int) -> None:
        self._forgotten = forgotten
        self._producers: dict[int, _Producer] = {}

    def __len__(self) -> int:
        return len(self._producers)

    def add(self, marker: BatchMarker, records: int, offset: int, now_ms: int, append_time: int = -1) -> int:
        """Record a stored batch so that its retries are detected. Return its base offset, or -1 if that is unknown."""
        known, batches = 0, tuple[_Batch, ...]()
        if (old := self._producers.pop(marker.producer_id, None)) is not None and old.epoch == marker.epoch:
            known, batches = old.known, old.batches
        if marker.skipped:
            torn, batches = batches[-1:], batches[:-1]
            offset = torn[0].offset if torn and torn[0].offset + marker.skipped == offset else -1
        batch = _Batch(marker.sequence, marker.size, marker.skipped + records, offset, append_time)
        self._producers[marker.producer_id] = _Producer(
            marker.epoch, min(known + records, SEQUENCES // 2), now_ms, (*batches[1 - REMEMBERED_BATCHES :], batch)
        )
        if len(self._producers) > MAX_PRODUCERS:
            self._forget([next(iter(self._producers))])
        return offset

    def latest(self) -> list[tuple[int, int, int, int]]:
        """Return each producer's id, epoch, last stored sequence number and time of last use."""
        return [
            (producer_id, epoch, (batches[-1].sequence + batches[-1].stored - 1) % SEQUENCES, time_ms)
            for producer_id, (epoch, _, time_ms, batches) in self._producers.items()
        ]

    def limit_times(self, now_ms: int) -> None:
        """Lower the times that lie in the future, because they were taken while the time was unknown."""
        late = {each: producer for each, producer in self._producers.items() if producer.time_ms > now_ms}
        self._producers |= {each: producer._replace(time_ms=now_ms) for each, producer in late.items()}

    def expire(self, before_ms: int) -> None:
        """Drop the producers that have written nothing since `before_ms`."""
        self._forget([each for each, producer in self._producers.items() if producer.time_ms < before_ms])

    def shorten(self, kept: int, detailed: int) -> None:
        """Keep only the `kept` most recent producers, and only the last batch of all but the `detailed` most recent.
        A retry of an earlier batch is then still detected, but its offset is unknown."""
        self._forget([*self._producers][:-kept])
        for producer_id, producer in [*self._producers.items()][:-detailed]:
            self._producers[producer_id] = producer._replace(batches=producer.batches[-1:])

    def _forget(self, producer_ids: Iterable[int]) -> None:
        for producer_id in producer_ids:
            del self._producers[producer_id]
            self._forgotten = max(self._forgotten, producer_id)

    def copy(self) -> Self:
        other = type(self)(self._forgotten)
        other._producers = self._producers.copy()
        return other

    def encode(self) -> bytes:
        """Encode the state of all the partition's producers as the payload of a snapshot record."""
        parts = [SNAPSHOT, _FORGOTTEN.pack(self._forgotten)]
        for producer_id, (epoch, known, time_ms, batches) in self._producers.items():
            parts.append(_PRODUCER.pack(producer_id, epoch, known, time_ms, len(batches)))
            parts += [_BATCH.pack(each.sequence, each.size, each.stored, each.offset) for each in batches]
        return b"".join(parts)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        table, at = cls(*_FORGOTTEN.unpack_from(payload, len(SNAPSHOT))), len(SNAPSHOT) + _FORGOTTEN.size
        while at < len(payload):
            producer_id, epoch, known, time_ms, count = _PRODUCER.unpack_from(payload, at)
            start, at = at + _PRODUCER.size, at + _PRODUCER.size + count * _BATCH.size
            batches = tuple(_Batch(*fields) for fields in _BATCH.iter_unpack(payload[start:at]))
            table._producers[producer_id] = _Producer(epoch, known, time_ms, batches)
        return table
