"""Tells the failure of another broker from its clean stop.

After a failure, producers may still wait for the vanished host, so the other brokers make them refresh their metadata.
A broker that stops cleanly first adds its registration's name to the table `stops`, which spares the producers that.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from ... import Namespace
from ...errors import BookKeeperError
from ...topics.members import Node
from ...topics.tables import Rows, Table
from ...topics.topic import DIRECTORY
from .view import Cluster

ANNOUNCE_SECONDS = 1.0
"""How long a stopping broker tries to record its clean stop."""


class Failovers:
    """Watches the brokers that leave the cluster."""

    def __init__(self, namespace: Namespace, cluster: Cluster) -> None:
        self.latest_at = -math.inf
        """When the partitions of a failed broker last got new leaders. Metadata from before then is outdated."""
        self._runtime = namespace.context.runtime
        self._cluster = cluster
        self._clean_stops = Table(namespace.context.tree, f"{namespace.path}/{DIRECTORY}/stops")
        """The node id of each broker that has lately stopped cleanly, by the name of its registration."""

    async def notice_next(self) -> None:
        """Wait until a broker has left and its partitions have new leaders. If it has failed, update `latest_at`."""
        cluster = self._cluster
        await cluster.until(self._has_replaced_a_broker)
        clean_stops = await self._clean_stops.read()
        if not self._has_replaced_a_broker():  # another one has left meanwhile, and the next call handles both
            return
        # `departed` collects the registrations that have ended, including this broker's own if it has registered again.
        others = [node for node in cluster.departed.values() if node.id != cluster.node_id]
        cluster.departed.clear()  # so that the next call waits for another departure
        has_failure = any(_registration_name(node) not in clean_stops for node in others)
        if has_failure:
            self.latest_at = self._runtime.now()

    def _has_replaced_a_broker(self) -> bool:
        """Return whether a broker has left, and every partition has a running leader again."""
        cluster = self._cluster
        if not cluster.departed:
            return False
        # `offline` lists a topic's partitions whose leader is not among the running brokers.
        return not any(topic.offline(cluster.brokers) for topic in cluster.topics.values())

    async def announce_clean_stop(self) -> None:
        """Record that this broker is about to stop. If that fails, the others take the stop for a failure."""
        cluster = self._cluster
        has_other_brokers = len(cluster.brokers) > 1
        if not (cluster.active and has_other_brokers):
            return  # there is no registration to name, or no broker to read it
        own = cluster.brokers[cluster.node_id]
        rows_to_keep = len(cluster.brokers)  # bounds the table, but leaves room for all brokers to stop at once

        async def add_stop(stops: Rows) -> Rows:
            newest = list(stops.items())[-rows_to_keep:]
            return dict(newest) | {_registration_name(own): own.id}

        with suppress(BookKeeperError, TimeoutError):
            async with asyncio.timeout(ANNOUNCE_SECONDS):
                await self._clean_stops.update(add_stop)


def _registration_name(node: Node) -> str:
    """Return the last part of a registration's path. It differs for each run of a broker."""
    return node.path.rpartition("/")[2]
