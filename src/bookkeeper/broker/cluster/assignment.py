"""Chooses the leader of each partition (spec broker §6.2). No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from ...topics.topic import OFFSETS_TOPIC, Topic
from ...topics.topic import State as TopicState


class _Assignment:
    """The partitions of one topic, grouped by the broker that leads them."""

    def __init__(self, topic: Topic, brokers: Collection[int]) -> None:
        self.topic = topic
        self.led: dict[int, list[int]] = {broker: [] for broker in sorted(brokers)}
        self.leaderless: list[int] = []
        for partition, leader in enumerate(topic.leaders):
            self.led.get(leader, self.leaderless).append(partition)

    def result(self) -> Topic:
        leaders = {partition: broker for broker, partitions in self.led.items() for partition in partitions}
        return replace(self.topic, leaders=tuple(leaders[partition] for partition in range(len(leaders))))


def assign(topics: Mapping[str, Topic], brokers: Collection[int]) -> dict[str, Topic]:
    """Return the topics with every partition led by one of `brokers`.

    The brokers' numbers of partitions differ by at most one, both in total and within each topic. Partitions of a live
    broker move only if that requires it. The offsets topic does not count towards the total.
    """
    assignments = [_Assignment(topic, brokers) for topic in topics.values() if topic.state is not TopicState.DELETING]
    for internal in (False, True):
        _balance(
            [assignment for assignment in assignments if (assignment.topic.name == OFFSETS_TOPIC) == internal], brokers
        )
    return {assignment.topic.name: assignment.result() for assignment in assignments}


def _balance(assignments: list[_Assignment], brokers: Collection[int]) -> None:
    totals = {broker: sum(len(assignment.led[broker]) for assignment in assignments) for broker in sorted(brokers)}

    def move(assignment: _Assignment, source: int | None, target: int) -> None:
        assignment.led[target].append((assignment.leaderless if source is None else assignment.led[source]).pop())
        totals[target] += 1
        if source is not None:
            totals[source] -= 1

    for assignment in assignments:
        while True:
            loads = [(len(partitions), totals[broker], broker) for broker, partitions in assignment.led.items()]
            (fewest, _, target), (most, _, source) = min(loads), max(loads)
            if not assignment.leaderless and most - fewest <= 1:
                break
            move(assignment, None if assignment.leaderless else source, target)
    while max(totals.values()) - min(totals.values()) > 1:
        source, target = max(totals, key=totals.__getitem__), min(totals, key=totals.__getitem__)
        for assignment in reversed(assignments):
            if totals[source] - totals[target] > 1 and len(assignment.led[source]) > len(assignment.led[target]):
                move(assignment, source, target)
