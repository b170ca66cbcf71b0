"""Kafka's APIs that look up offsets: ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

from ...topics.acls import Operation
from ...topics.tier_offsets import earliest_local, latest_tiered
from ...topics.tier_settings import LocalPolicy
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
"""Those that ask for an end of the log, and not for a record."""


class OffsetApis:
    """The handlers for ListOffsets and OffsetForLeaderEpoch."""

    def __init__(self, shared: Shared, partitions: Partitions) -> None:
        self._cluster = shared.cluster
        self._bucket = shared.bucket
        self._wall_ms = shared.runtime.wall_ms
        self._partitions = partitions

    async def list_offsets(self, request: Request[wire.ListOffsetsRequest]) -> Message:
        """Return an offset for each requested partition: an end of its log, or that of a record found by time."""
        finder = PartitionFinder(self._cluster, self._partitions)
        read_committed = request.body["isolation_level"] == READ_COMMITTED

        async def list_offset(topic_name: str, wanted: wire.ListOffsetsPartition) -> Message:
            """Return one partition's offset, or an empty result if it has none for the requested timestamp.

            A `KafkaError` from any check becomes that partition's error code.
            """
            request.access.check(Operation.DESCRIBE, TOPIC, topic_name)
            partition = await finder.find(topic_name, wanted["partition_index"], wanted["current_leader_epoch"])
            timestamp = wanted["timestamp"]
            _check_timestamp(timestamp, request.version)
            if timestamp in (EARLIEST_LOCAL, LATEST_TIERED):
                found = await self._find_tier_bound(partition, timestamp)
            else:
                found = await _find_offset(partition, timestamp)
            may_have_transactions = partition.stable.in_use
            if found is not None and read_committed and may_have_transactions:
                found = await _limit_to_stable(partition, timestamp, found)

            if request.version == 0:
                return _version_0_result(partition, found, wanted["max_num_offsets"])
            if found is None:
                return {}  # the fields default to -1, which means that there is no such offset
            record_epoch = self._cluster.epoch  # it changes with a metadata restore, and not with the leader
            return {"offset": found.offset, "timestamp": found.timestamp, "leader_epoch": record_epoch}

        topics = request.body["topics"]
        return await serve_partitions(topics, list_offset, name_field="name", index_field="partition_index")

    async def _find_tier_bound(self, partition: Partition, timestamp: int) -> TimedOffset | None:
        """Return the offset for one of the two special timestamps of tiered storage.

        - `EARLIEST_LOCAL`: the first offset after the segments that are due to be evicted from the bookies.
        - `LATEST_TIERED`: the last offset in the bucket, or None if there is none.

        Records that are offloaded to Parquet files count as local ones.
        """
        await offsets.high_watermark(partition)  # brings the log up to date
        config = self._bucket.config
        # A topic is pinned to the bookies by `remote.storage.enable=false`, so all of it is local.
        has_tiers = self._bucket.is_enabled and not LocalPolicy.of(partition.topic.configs).pinned
        if config is None or not has_tiers:
            return TimedOffset(partition.log.start) if timestamp == EARLIEST_LOCAL else None
        if timestamp == EARLIEST_LOCAL:
            return TimedOffset(await earliest_local(partition.log, config.tuning, self._wall_ms()))
        offset = await latest_tiered(partition.log)
        return None if offset is None else TimedOffset(offset)

    async def offset_for_leader_epoch(self, request: Request[wire.OffsetForLeaderEpochRequest]) -> Message:
        """Return the end offsets of leader epochs, by which consumers detect records lost in a metadata restore."""
        cluster = self._cluster
        finder = PartitionFinder(cluster, self._partitions)

        async def find_epoch_end(topic_name: str, wanted: wire.OffsetForLeaderPartition) -> Message:
            """Return one partition's result: the first offset of a later epoch, or else the end of the log.

            A `KafkaError` from any check becomes that partition's error code.
            """
            # As in Kafka, the permission that brokers have on the cluster replaces the one on the topic.
            if not request.access.allows(Operation.CLUSTER_ACTION, CLUSTER):
                request.access.check(Operation.DESCRIBE, TOPIC, topic_name)
            partition = await finder.find(topic_name, wanted["partition"], wanted["current_leader_epoch"])
            # A consumer that is beyond the returned offset goes back to it. So use an end that no consumer has passed,
            # which includes the records that an earlier leader may have served.
            log_end = await offsets.highest_position(partition)

            epoch = wanted["leader_epoch"]
            # `highest_epoch` is the highest leader epoch that any broker may have announced to a client.
            is_known_epoch = 0 <= epoch <= cluster.highest_epoch
            if not is_known_epoch:
                return {}  # the fields default to -1, which means that the epoch and its end are undefined
            # Fetch caps each record's epoch at this broker's record epoch, so the search applies the same cap.
            record_epoch = cluster.epoch
            next_epoch_start = await partition.log.end_of_epoch(epoch, current=record_epoch)
            end_offset = log_end if next_epoch_start is None else next_epoch_start
            return {"leader_epoch": epoch, "end_offset": end_offset}

        topics = request.body["topics"]
        return await serve_partitions(topics, find_epoch_end, name_field="topic", index_field="partition")


def _version_0_result(partition: Partition, found: TimedOffset | None, max_num_offsets: int) -> Message:
    """Return a result of ListOffsets 0: a list of offsets. It cannot say "not found", and gives the log's end then."""
    offset = partition.log.end if found is None else found.offset
    return {"old_style_offsets": [offset][:max_num_offsets]}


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
    assert timestamp in (LATEST, EARLIEST)
    end = await offsets.high_watermark(partition)  # this also brings the log start offset up to date
    return TimedOffset(end if timestamp == LATEST else partition.log.start)


async def _limit_to_stable(partition: Partition, timestamp: int, found: TimedOffset) -> TimedOffset | None:
    """Limit the result of ListOffsets to the last stable offset, for a client that reads only committed records.

    An end of the log is lowered to that offset. A record at or beyond it counts as not found, which gives None.
    """
    await partition.stable.update()  # so that transactions that ended before this request count as ended
    if not partition.is_readable(read_committed=True):
        raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)  # the last stable offset is not known yet, so the client retries
    if timestamp in _LOG_BOUNDS:
        return TimedOffset(min(found.offset, partition.stable.offset))
    return found if found.offset < partition.stable.offset else None
