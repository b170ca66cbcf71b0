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

    `epoch` is the current assignment epoch: the counter from which a partition takes its leader epoch when it gets a
    leader. It must rise with a change of leader, so that clients can tell the new metadata from the old.
    """
    balanced = assign(topics, brokers)
    old_and_new = [(topics[name], balanced[name]) for name in names if name in balanced]
    if len(brokers) == 1:
        # Only a move from another broker counts. A partition's first leader needs no higher epoch here, because no
        # other broker can have announced that partition to clients.
        raises_epoch = any(describe_moves(old, new) for old, new in old_and_new)
    else:
        raises_epoch = any(old.leaders != new.leaders for old, new in old_and_new)
    new_epoch = next_epoch(epoch) if raises_epoch else epoch

    changed = {}
    for old, new in old_and_new:
        updated = with_epochs(old, new, current=epoch, moved=new_epoch)
        if updated != old:
            changed[updated.name] = updated
    return LeaderChanges(changed, raises_epoch)


def with_epochs(old: Topic, new: Topic, *, current: int, moved: int) -> Topic:
    """Return `new` with a leader epoch for each partition.

    A partition whose leader differs from that in `old` gets the epoch `moved`. Any other keeps the epoch that clients
    know, which is `current` if it has no stored one.
    """
    epochs = []
    for partition, leader in enumerate(new.leaders):
        if leader != old.leaders[partition]:
            epochs.append(moved)
        elif partition < len(old.leader_epochs):
            epochs.append(old.leader_epochs[partition])
        else:
            epochs.append(current)
    return replace(new, leader_epochs=tuple(epochs))


def describe_moves(old: Topic, new: Topic) -> list[str]:
    """Describe each partition that passes from one broker to another. Getting a first leader is no move."""
    moves = []
    for partition, target in enumerate(new.leaders):
        source = old.leaders[partition]
        if source not in (target, NO_LEADER):
            moves.append(f"{partition} from broker {source} to {target}")
    return moves
