"""Makes a broker a member of its namespace's cluster, and runs the background tasks of a member (spec broker §6)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from ... import Namespace
from ...runtime import TaskScope
from ...topics.members import Endpoint
from ..config import BrokerConfiguration
from ..repeating import repeat
from .controller import Controller
from .failovers import Failovers
from .registration import Registration
from .view import Cluster

STEP_PAUSE_SECONDS = 0.01
"""The pause between two runs of a task. It keeps a task whose condition stays true from occupying the event loop."""


class Membership:
    """Registers a broker, keeps its view of the `cluster` current, and takes on the controller's duties when due."""

    def __init__(
        self, namespace: Namespace, cluster: Cluster, config: BrokerConfiguration, *, enforces_acls: bool
    ) -> None:
        tls_listeners = [listener.name for listener in config.bound() if listener.tls]
        self.failovers = Failovers(namespace, cluster)
        self._namespace = namespace
        self._cluster = cluster
        self._controller = Controller(namespace, cluster)
        self._registration = Registration(
            namespace, cluster, fixed_id=config.node_id, enforces_acls=enforces_acls, tls_listeners=tls_listeners
        )
        self._tasks = TaskScope(namespace.context.runtime, "broker cluster")

    async def start(self, endpoints: dict[str, Endpoint]) -> None:
        """Join the cluster under these advertised addresses. Raises the errors of `Registration.register`."""
        cluster = self._cluster
        instance_id = await self._namespace.client.context.driver.instance_id()
        cluster.cluster_id = instance_id or "bookkeeper"  # a store that was never initialised has no instance id
        cluster.endpoints = endpoints
        await self._registration.register()
        self._start_tasks()
        # Clients should find leaders from their first request on. Even a lone broker may have to wait for that: at a
        # new address it has a new node id, to which the controller must first move the partitions.
        await cluster.await_leaders(list(cluster.topics))

    def _start_tasks(self) -> None:
        """Repeat each of a member's steps in a task of its own, until `stop`. The keys name them in the log.

        Each step first waits until it has work, and one that fails is retried.
        """
        cluster = self._cluster
        steps: dict[str, Callable[[], Awaitable[None]]] = {
            "registering the broker": self._registration.renew,
            "watching the topics": self._follow_topics,
            "watching the brokers": self._follow_brokers,
            "watching replication factors": self._follow_factors,
            # `follow` adopts the epochs that other brokers store, and `publish` stores this broker's for them.
            "watching the leader epoch": lambda: cluster.leader_epoch.follow(cluster.refresh),
            "storing the leader epoch": cluster.leader_epoch.publish,
            "assigning partitions": self._controller.assign_leaders,
            "watching for failovers": self.failovers.notice_next,
            "finishing topic operations": self._controller.finish_topic_operations,
        }
        for what, step in steps.items():
            self._tasks.spawn(repeat(what, step, STEP_PAUSE_SECONDS), name=what)

    async def stop(self) -> None:
        """Leave the cluster, so that the controller moves this broker's partitions at once."""
        await self._tasks.close()
        await self.failovers.announce_clean_stop()
        await self._registration.leave()

    async def _follow_topics(self) -> None:
        changes = self._cluster.catalog.topic_list.watch()
        await _after_each(changes, self._cluster.refresh)

    async def _follow_brokers(self) -> None:
        changes = self._namespace.context.tree.watch_children(self._registration.directory)
        await _after_each(changes, self._cluster.refresh)

    async def _follow_factors(self) -> None:
        changes = self._namespace.context.tree.watch(self._cluster.catalog.factors.path)
        await _after_each(changes, self._cluster.refresh_factors)


async def _after_each(changes: AsyncGenerator[object, None], refresh: Callable[[], Awaitable[None]]) -> None:
    """Call `refresh` whenever a watch reports a change."""
    async with aclosing(changes):
        async for _ in changes:
            await refresh()
