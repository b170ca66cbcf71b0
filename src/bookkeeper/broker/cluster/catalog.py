"""A broker's access to the topics. Unlike other clients, a broker also chooses the leaders of their partitions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from ... import Namespace
from ...metadata.transactions import TreeTransaction
from ...topics.requests import TopicRequests
from ...topics.topic import Topic
from .epochs import LeaderEpoch
from .leader_changes import plan_leader_changes


class BrokerCatalog(TopicRequests):
    """Gives new topics their leaders in the transaction that creates them, which saves waiting for the controller.

    `candidates` returns the node ids of the brokers that can lead partitions.
    """

    def __init__(
        self, namespace: Namespace, leader_epoch: LeaderEpoch, candidates: Callable[[], Collection[int]]
    ) -> None:
        super().__init__(namespace)
        self._leader_epoch = leader_epoch
        self._candidates = candidates

    async def assign_in(
        self, tx: TreeTransaction, topics: Mapping[str, Topic], names: Iterable[str]
    ) -> dict[str, Topic]:
        """Choose leaders for those `topics` that are in `names`, and return the topics that change.

        The other `topics` only count towards each broker's load. Without a broker that can lead, nothing changes.

        The caller must store the returned topics in `tx`. If clients may know older leaders for them, this method
        raises the assignment epoch in `tx`, so that the new leaders get a higher leader epoch.
        """
        epoch = await self._leader_epoch.read_in(tx)
        brokers = self._candidates()
        if not brokers:
            return {}
        changes = plan_leader_changes(topics, names, brokers=brokers, epoch=epoch)
        if changes.raises_epoch:
            await self._leader_epoch.advance_in(tx)
        return changes.topics

    async def _with_leaders(
        self, tx: TreeTransaction, stored: Mapping[str, Topic], new: dict[str, Topic]
    ) -> dict[str, Topic]:
        """Return the `new` topics with leaders that balance them against the `stored` ones.

        The base class calls this in the transaction that creates them.
        """
        if not new:
            return {}
        all_topics = {**stored, **new}
        assigned = await self.assign_in(tx, all_topics, names=new)
        return new | assigned  # a topic that got no leaders is returned as it is

    def _paths_for_leaders(self) -> Sequence[str]:
        """Return the records that `_with_leaders` reads, for the transaction to prefetch."""
        return [self._leader_epoch.path]
