"""The state of a Kafka transactional id, and the stamps that locate aborted records (spec broker §10). No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from itertools import groupby
from typing import Any, NamedTuple, Self

from ...metadata.stores.id_blocks import BLOCK_BITS
from .segment import SegmentMetadata

GROUP = -1
"""The partition number of a participant that is a consumer group."""

OFFSET_BITS = 63


class State(StrEnum):
    """The state of a producer's latest transaction."""

    EMPTY = "empty"
    """It has begun none in its current epoch."""
    OPEN = "open"
    COMMITTED = "committed"
    ABORTED = "aborted"


class TransactionKey(NamedTuple):
    """Identifies one transaction. It is stored with each of its batches and offsets."""

    producer_id: int
    serial: int


class Participant(NamedTuple):
    """A partition or a consumer group that takes part in a transaction."""

    name: str
    topic_id: str = ""
    partition: int = GROUP


class Transaction(NamedTuple):
    """A transactional id with its producer and its latest transaction."""

    name: str
    producer_id: int
    epoch: int
    timeout_ms: int
    time_ms: int
    """When the open transaction began, or else when the id was last used."""
    state: State = State.EMPTY
    serial: int = 0
    """The number of transactions that have begun."""
    last_aborted: int = 0
    """The serial number of the latest aborted one. Those after it were committed or are open."""
    members: tuple[tuple[str, str, tuple[int, ...]], ...] = ()
    """The participants by topic or group. After an abort, those that have yet to hide their records or offsets."""
    resumable: tuple[int, int] | None = None
    """An earlier id and epoch of the same producer, which may not have learned the current ones."""

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> Self:
        """Convert the JSON array of a stored change."""
        read = cls(*row)
        members = tuple([(name, topic_id, tuple(numbers)) for name, topic_id, numbers in read.members])
        resumable = read.resumable and (read.resumable[0], read.resumable[1])
        return cls._make((*read[:5], State(read.state), read.serial, read.last_aborted, members, resumable))

    @property
    def key(self) -> TransactionKey:
        return TransactionKey(self.producer_id, self.serial)

    @property
    def participants(self) -> list[Participant]:
        return [Participant(name, topic_id, each) for name, topic_id, numbers in self.members for each in numbers]

    @property
    def is_aborting(self) -> bool:
        return self.state is State.ABORTED and bool(self.members)

    @property
    def is_unfinished(self) -> bool:
        return self.state is State.OPEN or bool(self.members)

    def with_participants(self, participants: Iterable[Participant]) -> Self:
        groups = groupby(sorted(set(participants)), key=lambda each: (each.name, each.topic_id))
        return self._replace(members=tuple((*key, tuple(each.partition for each in some)) for key, some in groups))

    def includes(self, participant: Participant) -> bool:
        return any(row[:2] == participant[:2] and participant.partition in row[2] for row in self.members)

    def decided_through(self, name: str, partition: int) -> int:
        """Return the highest serial number whose records in a partition, or offsets in a group, are committed or
        already hidden."""
        waits = self.state is State.OPEN or any(row[0] == name and partition in row[2] for row in self.members)
        return self.serial - waits


def stamp(segment: SegmentMetadata, offset: int) -> int:
    """Combine an offset with its segment's record epoch. Stamps ascend along a stream, and unlike offsets they are not
    used again after records were lost."""
    return stamp_in_ledger(segment.ledger_id, offset)


def stamp_in_ledger(ledger_id: int, offset: int) -> int:
    assert offset >= 0
    return ledger_id >> BLOCK_BITS << OFFSET_BITS | offset
