"""Kafka's APIs that look up offsets: ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

from ...topics.acls import Operation
from ..access.authorizer import CLUSTER, TOPIC
from ..encoding import wire
from ..errors import Code, KafkaError
from ..network.messages import Message, Request
from ..partitions import offsets
from ..partitions.offsets import TimedOffset
from ..partitions.partition import Partition
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from .fetch_collector import READ_COMMITTED
from .partition_requests import PartitionFinder, serve_partitions

# The timestamps by which ListOffsets asks for a special offset.
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5

FIRST_VERSIONS = {LATEST: 0, EARLIEST: 0, MAX_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}
"""The version of ListOffsets that introduced each."""

_LOG_BOUNDS = LATEST, EARLIEST, EARLIEST_LOCAL


class OffsetApis:
    """The handlers for ListOffsets and OffsetForLeaderEpoch."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._cluster = shared.cluster
        self._partitions = partitions

    async def list_offsets(self, request: Request[wire.ListOffsetsRequest]) -> Message:
        finder = PartitionFinder(self._cluster, self._partitions)
        read_committed = request.body["isolation_level"] == READ_COMMITTED

        async def serve(name: str, wanted: wire.ListOffsetsPartition) -> Message:
            request.access.check(Operation.DESCRIBE, TOPIC, name)
            partition = await finder.find(name, wanted["partition_index"], wanted["current_leader_epoch"])
            timestamp = wanted["timestamp"]
            _check_timestamp(timestamp, request.version)
            found = await _find_offset(partition, timestamp)
            if found is not None and read_committed and partition.stable.in_use:
                found = await _limit_to_stable(partition, timestamp, found)

            if request.version == 0:  # it returns a list, and has no result for "not found"
                offset = partition.log.end if found is None else found.offset
                return {"old_style_offsets": [offset][: wanted["max_num_offsets"]]}
            if found is None:
                return {}
            return {"offset": found.offset, "timestamp": found.timestamp, "leader_epoch": self._cluster.epoch}

        return await serve_partitions(request.body["topics"], serve, name_field="name", index_field="partition_index")

    async def offset_for_leader_epoch(self, request: Request[wire.OffsetForLeaderEpochRequest]) -> Message:
        """Return the end offsets of leader epochs, by which consumers detect records lost in a metadata restore."""
        cluster = self._cluster
        finder = PartitionFinder(cluster, self._partitions)

        async def serve(name: str, wanted: wire.OffsetForLeaderPartition) -> Message:
            if not request.access.allows(Operation.CLUSTER_ACTION, CLUSTER):
                request.access.check(Operation.DESCRIBE, TOPIC, name)
            partition = await finder.find(name, wanted["partition"], wanted["current_leader_epoch"])
            log_end = await offsets.highest_position(partition)
            epoch = wanted["leader_epoch"]
            if not 0 <= epoch <= cluster.highest_epoch:
                return {}
            next_epoch_start = await partition.log.end_of_epoch(epoch, cluster.epoch)
            return {"leader_epoch": epoch, "end_offset": log_end if next_epoch_start is None else next_epoch_start}

        return await serve_partitions(request.body["topics"], serve, name_field="topic", index_field="partition")


def _check_timestamp(timestamp: int, version: int) -> None:
    """Raise `KafkaError` for a negative timestamp that has no meaning in this version of ListOffsets."""
    if timestamp >= 0:
        return
    first_version = FIRST_VERSIONS.get(timestamp)
    if first_version is None or version < first_version:
        raise KafkaError(Code.UNSUPPORTED_VERSION)


async def _find_offset(partition: Partition, timestamp: int) -> TimedOffset | None:
    """Return the offset that ListOffsets asks for with a real or special timestamp, or None if there is none."""
    if timestamp >= 0:
        return await offsets.first_at_time(partition, timestamp)
    if timestamp == MAX_TIMESTAMP:
        return await offsets.first_with_highest_time(partition)
    if timestamp == LATEST_TIERED:
        return None  # clients see offloaded records as local ones
    end = await offsets.high_watermark(partition)  # this also brings the log start offset up to date
    return TimedOffset(end if timestamp == LATEST else partition.log.start)


async def _limit_to_stable(partition: Partition, timestamp: int, found: TimedOffset) -> TimedOffset | None:
    """Limit the result of ListOffsets to the last stable offset, for a client that reads only committed records."""
    await partition.stable.update()
    if not partition.is_readable(read_committed=True):
        raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)
    if timestamp in _LOG_BOUNDS:
        return TimedOffset(min(found.offset, partition.stable.offset))
    return found if found.offset < partition.stable.offset else None
