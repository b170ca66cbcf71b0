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
        """Return whether this broker is the controller, and a rebalance of its cached topics would change any."""
        cluster = self._cluster
        if not cluster.is_controller:
            return False
        changes = plan_leader_changes(
            cluster.topics, names=cluster.topics, brokers=cluster.brokers, epoch=cluster.assignment_epoch.latest
        )
        return bool(changes.topics)

    async def _store_leaders(self, tx: TreeTransaction) -> dict[str, list[str]]:
        """Rebalance the stored topics. Return descriptions of the partitions that move, by topic name."""
        catalog = self._cluster.catalog
        topic_list = catalog.topic_list
        await tx.hold(topic_list.updating)  # a lock, so that this process's own changes of the list do not conflict
        await tx.prefetch([topic_list.path, self._cluster.leader_epoch.path])
        stored = await topic_list.read_in(tx)
        if not self._cluster.is_controller:  # the role may have passed on during the waits above
            return {}
        changed = await catalog.assign_in(tx, stored.value, names=stored.value)
        await topic_list.change_in(tx, stored, changed)
        moves = {name: describe_moves(stored.value[name], topic) for name, topic in changed.items()}
        return {name: partitions for name, partitions in moves.items() if partitions}

    async def finish_topic_operations(self) -> None:
        """Wait until a topic is being changed or deleted, and finish that if its own process does not do so in time."""
        await self._cluster.until(lambda: bool(self._pending_topics()))
        pending_before = {(topic.id, topic.state) for topic in self._pending_topics()}
        await asyncio.sleep(FINISH_AFTER_SECONDS)
        overdue = [topic for topic in self._pending_topics() if (topic.id, topic.state) in pending_before]
        await self._cluster.catalog.finish_all(overdue, _log_failure)

    def _pending_topics(self) -> list[Topic]:
        """Return the topics that are being changed or deleted, or none if another broker is the controller."""
        if not self._cluster.is_controller:
            return []
        return [topic for topic in self._cluster.topics.values() if topic.state is not State.READY]


def _log_failure(name: str, error: BookKeeperError | None) -> None:
    if error is not None:
        log.warning("cannot finish the change or deletion of topic %s yet: %s", name, error)
