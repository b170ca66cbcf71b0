"""Names a partition's current leader in the errors of Produce and Fetch, and logs clients that do not follow."""

from __future__ import annotations

import logging
from typing import Any

from ...runtime import Runtime
from ..cluster.view import Cluster
from ..errors import Code
from ..network.messages import Message, Request

log = logging.getLogger(__name__)

STUCK_SECONDS = 30.0
MAX_REMEMBERED = 10_000


class Redirects:
    def __init__(self, runtime: Runtime, cluster: Cluster) -> None:
        self._now, self._cluster = runtime.now, cluster
        self._since: dict[tuple[float, str, int, int], float] = {}
        """When a connection first asked for a partition of another broker, in one leader epoch."""

    def add(self, request: Request[Any], response: Message, result: Message, name: str, index: int) -> None:
        """Add the leader to a failed partition's result, and its address to the response, if the client needs them."""
        cluster, topic, code = self._cluster, self._cluster.topics.get(name), result["error_code"]
        if code not in (Code.NOT_LEADER_OR_FOLLOWER, Code.FENCED_LEADER_EPOCH):
            return
        if topic is None or not 0 <= index < topic.partitions:
            return
        leader = cluster.brokers.get(topic.leaders[index])
        if leader is None or (endpoint := leader.endpoints.get(request.listener)) is None:
            return
        if leader.id == cluster.node_id and code is Code.NOT_LEADER_OR_FOLLOWER:
            return  # it is not ready yet
        epoch = cluster.announced_epoch(topic, index)
        result["current_leader"] = {"leader_id": leader.id, "leader_epoch": epoch}
        node = {"node_id": leader.id, "host": endpoint.host, "port": endpoint.port}
        if node not in response.setdefault("node_endpoints", []):
            response["node_endpoints"].append(node)
        if len(self._since) >= MAX_REMEMBERED:
            self._since.clear()
        key = request.connected_at, name, index, epoch
        if self._now() - self._since.setdefault(key, self._now()) > STUCK_SECONDS:
            del self._since[key]
            message = (
                "client %r at %s keeps using outdated metadata for %s:%d, which broker %d leads: restart the client"
            )
            log.warning(message, request.client_id[:100], request.client_host, name, index, leader.id)
