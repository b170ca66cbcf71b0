"""Decides which offsets and groups a coordinator drops (spec broker §5). No I/O."""

from __future__ import annotations

from collections.abc import Container

from ...topics.groups import StoredGroup, TopicPartition


def last_use(group: StoredGroup) -> int:
    """Return the time of the group's last rebalance or commit."""
    last_commit = max((committed.time_ms for committed in group.offsets.values()), default=0)
    return max(group.time_ms, last_commit)


def lower_future_times(group: StoredGroup, now_ms: int) -> None:
    """Lower those of a group's times that lie in the future to `now_ms`, so that they do not put off its expiry.

    Such times arise because a coordinator stamps commits and rebalances with an upper bound of the current time, so
    that a wrong clock cannot expire offsets early. While the coordinator does not know the time on which the cluster's
    machines agree, that bound lies far in the future.
    """
    group.time_ms = min(group.time_ms, now_ms)
    for partition, committed in group.offsets.items():
        if committed.time_ms > now_ms:
            group.offsets[partition] = committed._replace(time_ms=now_ms)


def offsets_of_deleted_topics(group: StoredGroup, deleted: Container[tuple[str, str]]) -> list[TopicPartition]:
    """Return the partitions whose committed offsets belong to a `deleted` topic, given as its name and id."""
    return [
        (topic, index) for (topic, index), committed in group.offsets.items() if (topic, committed.topic_id) in deleted
    ]


def old_offsets(group: StoredGroup, topics: set[str], oldest_ms: float) -> list[TopicPartition]:
    """Return the partitions of these topics whose offsets were committed before `oldest_ms`.

    A topic is spared entirely while a transaction has pending offsets for it.
    """
    topics_in_transactions = {topic for _transaction, (topic, _index) in group.pending}
    expiring = topics - topics_in_transactions
    return [
        (topic, index)
        for (topic, index), committed in group.offsets.items()
        if topic in expiring and committed.time_ms < oldest_ms
    ]
