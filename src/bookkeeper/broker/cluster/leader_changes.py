"""Derives the changes to the topic list that a new assignment of leaders needs (spec broker §3.3, §6.2). No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from ...topics.topic import NO_LEADER, Topic
from .assignment import assign
from .epochs import next_epoch


class LeaderChanges(NamedTuple):
    topics: dict[str, Topic]
    """The topics whose leaders or leader epochs change, by name."""
    raises_epoch: bool
    """Whether the namespace's assignment epoch must rise with them."""


def plan_leader_changes(
    topics: Mapping[str, Topic], names: Iterable[str], *, brokers: Collection[int], epoch: int
) -> LeaderChanges:
    """Balance all `topics` over the `brokers`, and return the resulting changes to those in `names`.

    The controller names all topics. A broker that creates topics names only those, and leaves the rest unchanged.

    `epoch` is the current assignment epoch: the counter from which a partition takes its leader epoch when it gets a
    leader. It must rise with a change of leader, so that clients can tell the new metadata from the old.
    """
    balanced = assign(topics, brokers)  # the topics with their new leaders, except those being deleted
    old_and_new = [(topics[name], balanced[name]) for name in names if name in balanced]
    raises_epoch = any(_needs_higher_epoch(old, new, broker_count=len(brokers)) for old, new in old_and_new)
    new_epoch = next_epoch(epoch) if raises_epoch else epoch

    changed = {}
    for old, new in old_and_new:
        updated = with_epochs(old, new, epoch_before=epoch, epoch_after=new_epoch)
        if updated != old:
            changed[updated.name] = updated
    return LeaderChanges(changed, raises_epoch)


def _needs_higher_epoch(old: Topic, new: Topic, *, broker_count: int) -> bool:
    """Return whether the change of a topic's leaders must raise the assignment epoch.

    Clients discard late metadata by its lower epoch. So a partition that moves between brokers always needs a higher
    epoch. So does a partition that gets its first leader, because a late response of another broker may still show it
    as leaderless. With only one broker there is no such response, so first leaders then need no higher epoch.
    """
    if broker_count == 1:
        return bool(describe_moves(old, new))  # whether any partition moves, which leaves out first leaders
    return old.leaders != new.leaders


def with_epochs(old: Topic, new: Topic, *, epoch_before: int, epoch_after: int) -> Topic:
    """Return `new` with a leader epoch for each partition, given the assignment epoch before and after the change.

    A partition that keeps its leader also keeps the epoch that clients know. That is its stored one, if it has one.
    Topics that release 0.6.0 has written have none, and brokers announce the assignment epoch in its place.
    """
    epochs = []
    for partition, leader in enumerate(new.leaders):
        if leader != old.leaders[partition]:
            epochs.append(epoch_after)
        elif partition < len(old.leader_epochs):
            epochs.append(old.leader_epochs[partition])
        else:
            epochs.append(epoch_before)  # none is stored, so clients know this one
    return replace(new, leader_epochs=tuple(epochs))


def describe_moves(old: Topic, new: Topic) -> list[str]:
    """Describe each partition that passes from one broker to another. Getting a first leader is no move."""
    moves = []
    for partition, target in enumerate(new.leaders):
        source = old.leaders[partition]
        if source not in (target, NO_LEADER):
            moves.append(f"{partition} from broker {source} to {target}")
    return moves
