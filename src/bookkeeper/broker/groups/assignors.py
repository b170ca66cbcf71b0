"""Divides the partitions of a group's topics among its members (spec broker §5.4). No I/O."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping, Sequence

from ...topics.group_members import Consumer, Partition

Members = Mapping[str, Consumer]
Topics = Mapping[str, Sequence[Partition]]
"""The partitions of each topic that has a subscriber."""
Targets = dict[str, set[Partition]]


def assign_ranges(members: Members, topics: Topics) -> Targets:
    """Give each subscriber a range of each topic, so that topics of the same size are divided alike."""
    targets: Targets = {each: set() for each in members}
    order = sorted(members, key=lambda each: (members[each].instance_id is None, members[each].instance_id or each))
    for name, partitions in topics.items():
        subscribers = [each for each in order if name in members[each].topics]
        size, extra = divmod(len(partitions), len(subscribers))
        for at, each in enumerate(subscribers):
            start = at * size + min(at, extra)
            targets[each].update(partitions[start : start + size + (at < extra)])
    return targets


def assign_uniformly(members: Members, topics: Topics) -> Targets:
    """Balance the members' totals. A partition moves only to a subscriber that has at least two fewer."""
    pools: dict[tuple[str, ...], set[Partition]] = {}
    for name, partitions in topics.items():
        pools.setdefault(tuple(each for each in members if name in members[each].topics), set()).update(partitions)
    targets: Targets = {each: set() for each in members}
    for subscribers, pool in pools.items():
        for each in subscribers:
            targets[each] |= members[each].target & pool
    for subscribers in sorted(pools, key=len):
        loads = sorted((len(targets[each]), each) for each in subscribers)
        for partition in sorted(pools[subscribers].difference(*map(targets.__getitem__, subscribers))):
            load, lightest = loads[0]
            targets[lightest].add(partition)
            heapq.heapreplace(loads, (load + 1, lightest))
    while sum(_balance(targets, *each) for each in pools.items()):  # each move lowers the sum of the squared totals
        pass
    return targets


def _balance(targets: Targets, subscribers: Sequence[str], pool: set[Partition]) -> int:
    """Move partitions of topics that have the same subscribers, and return their number."""
    shares, moves = {each: sorted(targets[each] & pool) for each in subscribers}, 0
    while True:
        lightest = min(subscribers, key=lambda each: len(targets[each]))
        heaviest = max(filter(shares.get, subscribers), key=lambda each: len(targets[each]), default=lightest)
        if len(targets[heaviest]) - len(targets[lightest]) < 2:
            return moves
        shares[lightest].append(partition := shares[heaviest].pop())
        targets[heaviest].remove(partition)
        targets[lightest].add(partition)
        moves += 1


DEFAULT_ASSIGNOR = "uniform"
ASSIGNORS: dict[str, Callable[[Members, Topics], Targets]] = {"uniform": assign_uniformly, "range": assign_ranges}
