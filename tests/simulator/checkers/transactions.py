"""Checks Kafka's transactions from their clients' view: no aborted read, lost write, torn transaction or repeat."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from .history import Violation


@dataclass(slots=True, eq=False)
class Attempt:
    """What a producer has done in one transaction."""

    number: int
    name: str
    values: list[tuple[int, bytes]] = field(default_factory=list)
    """The partition and value of each record that it has sent."""
    has_offset: bool = False
    commit_requested: bool = False
    committed: bool = False
    """Whether the commit was acknowledged, or anybody has seen a part of it."""


class TransactionChecker:
    """Its methods raise `Violation`."""

    def __init__(self) -> None:
        self.attempts: list[Attempt] = []
        self._owners: dict[bytes, Attempt] = {}
        self._reads: list[tuple[int, range, Mapping[int, bytes]]] = []
        self._deletable: dict[bytes, object] = {}
        """The acknowledged records of a topic that gets deleted, with its id from before they were sent."""

    def begin(self, name: str) -> Attempt:
        self.attempts.append(Attempt(len(self.attempts), name))
        return self.attempts[-1]

    def offer(self, attempt: Attempt, partition: int) -> bytes:
        self._owners[value := b"%d.%d" % (attempt.number, len(attempt.values))] = attempt
        attempt.values.append((partition, value))
        return value

    def stored_in(self, topic_id: object, values: Sequence[bytes]) -> None:
        """Records were acknowledged by a topic that gets deleted, which had this id before they were sent."""
        self._deletable |= dict.fromkeys(values, topic_id)

    def read_deletable(self, values: Sequence[bytes], complete_id: object = None) -> None:
        """A reader got these records of that topic. With `complete_id`, they are all that the topic of this id has."""
        for value in values:
            self._seen(self._owners[value], f"{value!r} of a topic that gets deleted")
        if len(set(values)) < len(values):
            raise Violation(f"repeat: a topic that gets deleted has a record twice: {values}")
        for value, topic_id in self._deletable.items():
            if topic_id == complete_id and self._owners[value].committed and value not in values:
                raise Violation(f"lost write: {value!r} is missing, although its topic was not deleted since")

    def delivered(self, partition: int, offsets: range, values: Mapping[int, bytes]) -> None:
        """A reader has moved over these offsets, and got these records."""
        for offset, value in values.items():
            self._seen(self._owners[value], f"{value!r} at offset {offset} of partition {partition}")
        self._reads.append((partition, offsets, values))

    def latest_offset(self, name: str) -> int:
        """Return the number of an id's newest transaction whose offset is known to be committed, or -1."""
        return max((e.number for e in self.attempts if e.name == name and e.has_offset and e.committed), default=-1)

    def offset_fetched(self, number: int, least: int) -> None:
        """OffsetFetch has returned the offset of a transaction, or -1. `least` is `latest_offset` from before."""
        if number < least:
            raise Violation(
                f"lost write: transaction {least} has committed an offset, but that of {number} is returned"
            )
        if number >= 0:
            self._seen(self.attempts[number], "its offset")

    def _seen(self, attempt: Attempt, what: str) -> None:
        if not attempt.commit_requested:
            raise Violation(f"aborted read: transaction {attempt.number} is not committed, but a reader got {what}")
        attempt.committed = True

    def verify(self, partitions: Sequence[Mapping[int, bytes]]) -> None:
        """Check the complete partitions, once no transaction is unfinished."""
        for index, values in enumerate(partitions):
            self.delivered(index, range(max(values, default=-1) + 1), values)
            if len(set(values.values())) < len(values):
                raise Violation(f"repeat: partition {index} has a record twice: {values}")
        for attempt in (each for each in self.attempts if each.committed):
            for index, values in enumerate(partitions):
                stored = [each for each in values.values() if self._owners[each] is attempt]
                if stored != (sent := [value for partition, value in attempt.values if partition == index]):
                    raise Violation(f"lost write or torn transaction: partition {index} has {stored} of {sent}")
        for index, offsets, values in self._reads:
            if values != (final := {at: each for at, each in partitions[index].items() if at in offsets}):
                raise Violation(f"a reader got {values} for {offsets} of partition {index}, which holds {final}")
