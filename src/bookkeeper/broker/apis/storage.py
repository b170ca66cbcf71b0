"""Kafka's APIs for the space that partitions take: DeleteRecords and DescribeLogDirs."""

from __future__ import annotations

from functools import partial

from ...topics.acls import Operation
from ...topics.topic import Topic, is_topic_name
from ..access.authorizer import CLUSTER, TOPIC
from ..encoding import wire
from ..errors import KafkaError
from ..network.messages import Message, Request
from ..network.pacing import gather_paced
from ..partitions.deletion import delete_records
from ..partitions.offsets import stored_size
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from .partition_requests import CONCURRENT_PARTITIONS, PartitionFinder, serve_partitions


class StorageApis:
    """The handlers for DeleteRecords and DescribeLogDirs."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._cluster = shared.cluster
        self._namespace = shared.namespace
        self._partitions = partitions

    async def delete_records(self, request: Request[wire.DeleteRecordsRequest]) -> Message:
        """Delete each requested partition's records before an offset, and return the new log start offsets."""
        finder = PartitionFinder(self._cluster, self._partitions)

        async def serve(name: str, wanted: wire.DeleteRecordsPartition) -> Message:
            request.access.check(Operation.DELETE, TOPIC, name)
            partition = await finder.find(name, wanted["partition_index"])
            return {"low_watermark": await delete_records(partition, wanted["offset"])}

        return await serve_partitions(request.body["topics"], serve, name_field="name", index_field="partition_index")

    async def describe_log_dirs(self, request: Request[wire.DescribeLogDirsRequest]) -> Message:
        """Report the namespace as the only log directory, with the sizes of the partitions that this broker leads."""
        denial = request.access.denial(Operation.DESCRIBE, CLUSTER)
        if denial:
            return denial.fields()
        cluster = self._cluster
        wants_all = request.body["topics"] is None
        indexes_by_topic: dict[str, set[int]] = {}
        for wanted in request.body["topics"] or ():  # a request may list a topic more than once
            indexes_by_topic.setdefault(wanted["topic"], set()).update(wanted["partitions"])

        topics = []
        for topic in cluster.topics.values():
            indexes = range(topic.partitions) if wants_all else sorted(indexes_by_topic.get(topic.name, ()))
            led = [index for index in indexes if cluster.leads(topic, index)]
            is_internal = not is_topic_name(topic.name)  # the offsets topic, which clients may not use
            if not led or is_internal:
                continue
            results = await gather_paced(partial(self._describe_size, topic), led, CONCURRENT_PARTITIONS)
            described = [result for result in results if result is not None]
            topics.append({"name": topic.name, "partitions": described})
        return {"results": [{"log_dir": self._namespace.path, "topics": topics}]}

    async def _describe_size(self, topic: Topic, index: int) -> Message | None:
        """Return a partition's part of the response, or None if it has moved or is still being recovered."""
        try:
            size = await stored_size(self._partitions.get(topic.name, index))
        except KafkaError:
            return None
        return {"partition_index": index, "partition_size": size}
