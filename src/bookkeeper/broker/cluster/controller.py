"""The duties of the controller, which is the namespace's oldest running broker (spec broker §6.2).

Every broker runs these tasks, and they wait while it is not the controller. Two brokers may briefly both believe that
they are. That is harmless, because leaders are stored by compare-and-set, and topic operations may be repeated.
"""

from __future__ import annotations

import asyncio
import logging

from ... import Namespace
from ...errors import BookKeeperError
from ...metadata.transactions import TreeTransaction, transact
from ...topics.topic import State, Topic
from .leader_changes import describe_moves, plan_leader_changes
from .view import Cluster

log = logging.getLogger(__name__)

FINISH_AFTER_SECONDS = 10.0
"""The controller takes over a topic's change or deletion that has been pending for this long."""


class Controller:
    """Assigns leaders to partitions, and finishes topic operations that were interrupted."""

    def __init__(self, namespace: Namespace, cluster: Cluster) -> None:
        self._tree = namespace.context.tree
        self._cluster = cluster

    async def assign_leaders(self) -> None:
        """Wait until a partition needs another leader, and then store new leaders."""
        cluster = self._cluster
        await cluster.until(self._has_leaders_to_change)
        await cluster.refresh()  # to choose among the brokers that run now
        moves = await transact(self._tree, self._store_leaders)
        await cluster.refresh()  # so that the next call sees the new leaders
        for name, partitions in moves.items():
            log.info("leader epoch %d: %s moves partition %s", cluster.highest_epoch, name, ", ".join(partitions))

    def _has_leaders_to_change(self) -> bool:
        """Return whether this broker is the controller, and a rebalance would change any of its cached topics."""
        cluster = self._cluster
        if not cluster.is_controller:
            return False
        changes = plan_leader_changes(
            cluster.topics, names=cluster.topics, brokers=cluster.brokers, epoch=cluster.assignment_epoch.latest
        )
        return bool(changes.topics)

    async def _store_leaders(self, tx: TreeTransaction) -> dict[str, list[str]]:
        """Rebalance all stored topics in `tx`, and raise the assignment epoch with them if necessary.

        Returns the moves for the log by topic name, such as `{"orders": ["3 from broker 1 to 2"]}`.
        """
        catalog = self._cluster.catalog
        topic_list = catalog.topic_list
        # `updating` is a lock within this process. Holding it until this attempt of the transaction ends keeps the
        # process's other changes of topics from conflicting with the commit.
        await tx.hold(topic_list.updating)
        await tx.prefetch([topic_list.path, self._cluster.leader_epoch.path])
        stored = await topic_list.read_in(tx)
        if not self._cluster.is_controller:  # the role may have passed on during the waits above
            return {}
        old_topics = stored.value
        changed = await catalog.assign_in(tx, old_topics, names=old_topics.keys())
        await topic_list.change_in(tx, stored, changed)
        # A changed topic has no moves if its partitions only get their first leaders or leader epochs.
        moves = {name: describe_moves(old_topics[name], topic) for name, topic in changed.items()}
        return {name: partitions for name, partitions in moves.items() if partitions}

    async def finish_topic_operations(self) -> None:
        """Wait until a topic is being changed or deleted, and finish that if its own process does not do so in time."""
        await self._cluster.until(lambda: bool(self._pending_topics()))
        pending_before = {(topic.id, topic.state) for topic in self._pending_topics()}
        await asyncio.sleep(FINISH_AFTER_SECONDS)
        # A topic with another id or state than before has begun a new operation, which gets its own time.
        overdue = [topic for topic in self._pending_topics() if (topic.id, topic.state) in pending_before]
        await self._cluster.catalog.finish_all(overdue, _log_failure)

    def _pending_topics(self) -> list[Topic]:
        """Return the topics that are being changed or deleted, or none if another broker is the controller."""
        if not self._cluster.is_controller:
            return []
        return [topic for topic in self._cluster.topics.values() if topic.state is not State.READY]


def _log_failure(name: str, error: BookKeeperError | None) -> None:
    """Receive the outcome for one topic from `finish_all`, in which `error` is None after a success."""
    if error is not None:
        log.warning("cannot finish the change or deletion of topic %s yet: %s", name, error)
