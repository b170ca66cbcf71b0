"""Serves a request that names partitions by topic, and gets a result for each: ListOffsets and its like."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from ...errors import BookKeeperError
from ..cluster.view import Cluster
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..network.messages import Message
from ..network.pacing import gather_paced, paced
from ..partitions.partition import Partition
from ..partitions.registry import Partitions

log = logging.getLogger(__name__)

CONCURRENT_PARTITIONS = 64

_Topic: TypeAlias = wire.ListOffsetsTopic | wire.OffsetForLeaderTopic | wire.DeleteRecordsTopic


class PartitionFinder:
    """Looks up the partitions of one request. The first failed lookup refreshes the cluster's metadata."""

    def __init__(self, cluster: Cluster, partitions: Partitions) -> None:
        self._cluster = cluster
        self._partitions = partitions
        self._has_refreshed = False

    async def find(self, name: str, index: int, leader_epoch: int = -1) -> Partition:
        """Return a partition that this broker leads. Raises `KafkaError`.

        `leader_epoch` is the one that the client knows, or -1 for none. The client may have newer metadata than this
        broker, so a failed lookup is repeated after a refresh. A broker without its registration skips that, because
        its store may not respond (spec broker §6.1).
        """
        may_refresh = not self._has_refreshed and self._cluster.active
        if may_refresh:
            with suppress(KafkaError):
                return self._partitions.get(name, index, leader_epoch)
            await self._cluster.refresh()
            self._has_refreshed = True
        return self._partitions.get(name, index, leader_epoch)


async def serve_partitions(
    topics: Sequence[_Topic], serve: Callable[[str, Any], Awaitable[Message]], *, name_field: str, index_field: str
) -> Message:
    """Return the response to a request, by calling `serve(topic name, requested partition)` concurrently.

    An error becomes the result of its partition. The APIs differ in the fields that hold the topic's name and the
    partition's index.
    """

    async def serve_one(item: tuple[Any, Any]) -> Message:
        """Return the result or the error of one requested partition.

        An error without a Kafka code of its own becomes NOT_LEADER_OR_FOLLOWER, so that the client retries.
        """
        topic, wanted = item
        name = topic[name_field]
        index = wanted[index_field]
        # A failed partition of DeleteRecords needs `low_watermark`. The encoder ignores it for the other APIs.
        defaults = {index_field: index, "low_watermark": -1}
        try:
            return defaults | await serve(name, wanted)
        except BookKeeperError as error:
            if not isinstance(error, KafkaError):
                log.warning("cannot serve partition %d of %r: %s", index, name, error)
            return defaults | kafka_error(error, Code.NOT_LEADER_OR_FOLLOWER).fields()

    items = [(topic, wanted) for topic in topics for wanted in topic["partitions"]]
    results = iter(await gather_paced(serve_one, items, CONCURRENT_PARTITIONS))

    def with_results(topic: _Topic) -> Message:
        """Replace a topic's requested partitions by their results, which come in the order of the request."""
        return {**topic, "partitions": [next(results) for _ in topic["partitions"]]}

    return {"topics": await paced(with_results, topics)}
