"""The stored state of a member of a group with the consumer protocol (spec broker §5.4). No I/O."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from types import MappingProxyType
from typing import Any, NamedTuple

Partition = tuple[str, str, int]
"""A topic's name and id, and an index."""


class Consumer(NamedTuple):
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rack: str | None = None
    rebalance_timeout_ms: int = 0
    epoch: int = 0
    previous_epoch: int = 0
    assignor: str | None = None
    pattern: str = ""
    names: frozenset[str] = frozenset()
    """The topics that it subscribes to by name."""
    topics: frozenset[str] = frozenset()
    """Those, and the ones that its pattern selects."""
    target: frozenset[Partition] = frozenset()
    assigned: frozenset[Partition] = frozenset()
    revoking: frozenset[Partition] = frozenset()
    """The partitions that it was told to give up, and may still be reading."""
    held_since: Mapping[Partition, int] = MappingProxyType({})
    """For each assigned or revoking partition, the member's epoch when it got that partition."""

    @property
    def held(self) -> frozenset[Partition]:
        return self.assigned | self.revoking

    def to_row(self) -> list[Any]:
        sets = self.target, self.assigned, self.revoking
        return [*self[:9], sorted(self.names), sorted(self.topics - self.names), *map(by_topic, sets)]

    def to_epochs(self) -> list[int]:
        """Return `held_since` in the order of the partitions. It is stored apart: 0.6.0 refuses a longer row."""
        return [self.held_since[each] for each in sorted(self.held)]

    @classmethod
    def from_row(cls, row: Sequence[Any], epochs: Sequence[int] | None) -> Consumer:
        """`epochs` is None if release 0.6.0 wrote the row. The member's current epoch then stands in."""
        sets = (frozenset((name, id_, n) for name, id_, indexes in each for n in indexes) for each in row[11:])
        member = cls._make([*row[:9], frozenset(row[9]), frozenset([*row[9], *row[10]]), *sets, {}])
        held = sorted(member.held)
        epochs = [max(member.epoch, 0)] * len(held) if epochs is None else epochs
        return member._replace(held_since=dict(zip(held, epochs, strict=True)))

    def classic_assignment(self) -> bytes:
        """Encode the partitions that it holds as the classic protocol does."""
        topics = [
            struct.pack(f">h{len(name)}si{len(indexes)}i", len(name), name.encode(), len(indexes), *indexes)
            for name, _, indexes in by_topic(self.held)
        ]
        return b"".join([struct.pack(">hi", 0, len(topics)), *topics, struct.pack(">i", -1)])


def by_topic(partitions: Iterable[Partition]) -> list[tuple[str, str, list[int]]]:
    """Return each topic's name, id and indexes, in order."""
    topics = groupby(sorted(partitions), lambda each: each[:2])
    return [(name, topic_id, [each[2] for each in own]) for (name, topic_id), own in topics]
