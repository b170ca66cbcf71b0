"""The APIs that read partitions or their offsets, and DeleteRecords."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, groupby
from operator import attrgetter
from typing import Any, TypeAlias, TypeVar

from ...errors import BookKeeperError
from ...streams.formats.kafka_batch import ZSTD
from ...topics.acls import Operation
from ...topics.topic import Topic, is_topic_name
from ..access.authorizer import CLUSTER, TOPIC, Access
from ..encoding import wire
from ..encoding.batches import codec_of
from ..errors import Code, KafkaError, kafka_error
from ..memory import Pool
from ..network.messages import Message, Request
from ..network.pacing import gather_paced, paced
from ..partitions.appender import ENTRY_BYTES
from ..partitions.backlog import ReadOptions
from ..partitions.partition import Partition, Partitions, Shared
from ..stats import Traffic
from .fetch_sessions import FetchSessions, Session, Slot, is_incremental
from .redirects import Redirects

log = logging.getLogger(__name__)

CONCURRENT_READS = 16
CONCURRENT_PARTITIONS = 64
MAX_WAIT_SECONDS = 300.0
READ_COMMITTED = 1
MIN_SHARE = 64 << 10
FIRST_VERSION_WITH_ZSTD = 10
FIRST_VERSION_WITH_STORAGE_ERROR = 6
FIRST_VERSION_WITH_MARKERS = 11
"""kafka-go's reader, whose newest version is 10, would deliver a marker to its application as a record."""

MIN_READ = 1 << 20
"""Partitions share a response evenly, but in parts no smaller than this."""

MAX_CACHED_BATCHES = 16_384
"""A response is full after this many, which bounds the time that tiny batches take."""

OPEN_SECONDS = 2.0
"""A fetch without records waits for a partition that was opened less than this ago, even beyond `max_wait_ms`."""

LATEST, EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED = range(-1, -6, -1)
FIRST_VERSIONS = {LATEST: 0, EARLIEST: 0, MAX_TIMESTAMP: 7, EARLIEST_LOCAL: 8, LATEST_TIERED: 9}

_AnyTopic: TypeAlias = wire.ListOffsetsTopic | wire.OffsetForLeaderTopic | wire.DeleteRecordsTopic
T = TypeVar("T", bound=_AnyTopic)
P = TypeVar("P")


class _Cursor:
    """The position, remaining size limit and collected batches of one partition in a Fetch request."""

    __slots__ = ("batches", "capacity", "error", "gap", "index", "name", "offset", "partition", "read")

    def __init__(self, name: str, wanted: wire.FetchPartition) -> None:
        self.name = name
        self.index: int = wanted["partition"]
        self.offset: int = wanted["fetch_offset"]
        self.capacity: int = max(wanted["partition_max_bytes"], 1)
        self.partition: Partition | None = None
        self.batches: list[bytes] = []
        self.error: KafkaError | None = None
        self.read: tuple[list[bytes], int] | None = None
        """Batches from the bookies that are not yet in the response, and the offset after them."""
        self.gap: int | None = None
        """The requested offset, if the consumer gets no record from there to the end of the log."""


class _Fetch:
    """Collects a Fetch response until it has `min_bytes`, a partition fails, or `max_wait_ms` have passed. As in Kafka,
    only the first batch of the response may exceed a size limit.

    Without markers, a partition that has only missing offsets left waits, because a client may ask for them again. It
    waits half the time, because kafka-go does not pass a gap after its deadline."""

    def __init__(
        self,
        shared: Shared,
        pool: Pool,
        traffic: Traffic,
        request: Request[wire.FetchRequest],
        session: Session,
        open_cursor: Callable[[Slot], _Cursor],
    ) -> None:
        self.cursors: dict[Slot, _Cursor] = {}
        """The partitions that have changed since the session's last response, or were not idle then."""
        self._session, self._open_cursor = session, open_cursor
        self._cluster, self._access = shared.cluster, request.access
        self._cache = shared.cache
        self._pool = pool
        self._traffic = traffic
        self._version = request.version
        self._committed = request.body["isolation_level"] == READ_COMMITTED
        self._capacity = max(min(request.body["max_bytes"], shared.config.fetch_max_bytes), 1)
        self._min_bytes = request.body["min_bytes"]
        self._size = self._reading = 0
        """The bytes in the response, and those reserved for this round's reads."""
        self._first_is_unread = False
        self._cached_batches = 0
        self._now = shared.runtime.now
        self._failed = self._expired = False
        self._changed = session.wake

    async def _examine_changed(self) -> list[_Cursor]:
        cluster = self._cluster
        self._session.review((self._access.version, self._committed, cluster.epoch), self._now())
        await paced(self._examine, self._session.take_changed())
        return [*self.cursors.values()]

    def _examine(self, slot: Slot) -> None:
        if (cursor := self.cursors.get(slot)) is None:
            cursor = self.cursors[slot] = self._open_cursor(slot)
            self._failed |= cursor.partition is None
        slot.watch(cursor.partition)

    def requeue(self) -> None:
        """Let the next fetch examine the partitions that are not idle. Those that got records come last."""
        changed, served = self._session.changed, []
        for slot, cursor in self.cursors.items():
            partition, offset = cursor.partition, slot.wanted["fetch_offset"]
            if cursor.batches:
                served.append(slot)
                changed.pop(slot, None)
            elif partition is None or "error_code" in slot.result or offset != self._end(partition):
                changed[slot] = None
        changed |= dict.fromkeys(served)

    async def run(self, seconds: float) -> None:
        timer, deadline = asyncio.get_running_loop().call_later(seconds, self._expire), self._now() + seconds
        try:
            while True:
                self._changed.clear()
                await self._collect(cursors := await self._examine_changed())
                if self._failed or self._expired or self._size >= self._min_bytes or self._capacity <= 0:
                    watched = (each.partition for each in cursors if each.partition is not None)
                    opening = (
                        each.opened_at for each in watched if not (_is_open(each, self._committed) or each.stopped)
                    )
                    left = 0 if self._size else max(opening, default=-OPEN_SECONDS) + OPEN_SECONDS - self._now()
                    if left < 0.001:
                        break
                    timer.cancel()
                    timer = asyncio.get_running_loop().call_later(left, self._expire)
                elif seconds and any(each.gap is not None for each in cursors):
                    timer.cancel()
                    timer = asyncio.get_running_loop().call_later((deadline - self._now()) / 2, self._expire)
                    seconds = 0
                if not self._pool.free:
                    self._pool.notify(self._changed.set)
                await self._changed.wait()
            if in_gaps := [each for each in cursors if each.gap is not None and not (each.batches or each.error)]:
                await gather_paced(self._cover_gap, in_gaps, CONCURRENT_READS)
        finally:
            timer.cancel()
            self._pool.forget(self._changed.set)
            self._pool.release(self._size + self._reading)

    async def _collect(self, cursors: list[_Cursor]) -> None:
        self._first_is_unread = False
        unread = [*compress(cursors, await paced(self._take_cached, cursors))]
        while unread:
            share = max(self._capacity // len(unread), MIN_READ)
            await gather_paced(partial(self._read, share), unread, CONCURRENT_READS)
            self._first_is_unread, tried = False, set(unread)
            left = compress(cursors, await paced(self._take_read, cursors))
            cursors = unread = [each for each in left if each not in tried]  # their batches left the cache meanwhile

    def _take_read(self, cursor: _Cursor) -> bool:
        """Add a partition's available batches to the response. Return whether a read from bookies is still needed."""
        if cursor.read is not None and cursor.partition is not None:
            (batches, end), cursor.read = cursor.read, None
            self._reserve(-(size := sum(map(len, batches))))
            if not batches and cursor.gap is None:
                cursor.gap = cursor.offset
            if self._fits(cursor, size):
                self._add(cursor, batches, end)
            if cursor.offset < self._end(cursor.partition):
                self._min_bytes = 0
            return False
        unread, self._first_is_unread = self._take_cached(cursor), False
        return unread and not cursor.batches

    def _end(self, partition: Partition) -> int:
        return partition.stable.offset if self._committed else partition.log.end

    def _fits(self, cursor: _Cursor, size: int) -> bool:
        return not self._size or size <= min(cursor.capacity, self._capacity)

    def _reserve(self, size: int) -> None:
        self._reading += size
        (self._pool.take if size > 0 else self._pool.release)(abs(size))

    def _expire(self) -> None:
        self._expired = True
        self._changed.set()

    def _limit(self, cursor: _Cursor) -> int:
        """Return how many bytes a partition may add to the Fetch response.

        A fetch gets only half the free response memory, in case its consumer stalls.
        """
        free = self._pool.free
        share = max(free // 2 - self._size // 2, MIN_SHARE * (not self._size)) if free else 0
        return min(cursor.capacity, self._capacity - self._reading, share)

    def _take_cached(self, cursor: _Cursor) -> bool:
        """Add a partition's cached batches to the response. Return whether more must be read from the bookies."""
        partition = cursor.partition
        if partition is None or cursor.error is not None:
            return False
        records = partition.log
        if partition.stopped is not None:
            return self._fail(cursor, partition.stopped)
        if cursor.offset == records.end or not records.loaded:
            return False
        if cursor.offset < records.start:
            partition.report_missed(cursor.offset)
            return self._fail(cursor, KafkaError(Code.OFFSET_OUT_OF_RANGE))
        end, unfiltered = self._end(partition), partition.stable.committed_from if self._committed else 0
        while cursor.offset < end and (limit := self._limit(cursor)) > 0:
            cached = self._cache.get(records.key, cursor.offset)
            if cached is not None and (cursor.offset < unfiltered or not records.is_as_written(cursor.offset)):
                cached = None
            if cached is None or (self._version < FIRST_VERSION_WITH_ZSTD and codec_of(cached[0]) == ZSTD):
                self._first_is_unread = not self._size
                return True
            if self._first_is_unread:
                break
            if not self._fits(cursor, len(cached[0])) or (cursor.batches and len(cached[0]) > limit):
                self._min_bytes = 0  # the response is full
                break
            self._add(cursor, [cached[0]], cached[1])
            self._traffic.cached_bytes_out += len(cached[0])
            self._cached_batches += 1
            if self._cached_batches == MAX_CACHED_BATCHES:
                self._capacity = 0
        return cursor.offset > records.end

    async def _read(self, share: int, cursor: _Cursor) -> None:
        partition = cursor.partition
        assert partition is not None
        try:
            if cursor.offset > partition.log.end:
                if await partition.is_out_of_range(cursor.offset):
                    self._fail(cursor, KafkaError(Code.OFFSET_OUT_OF_RANGE))
            elif cursor.offset < self._end(partition) and (limit := self._limit(cursor)) > 0:
                await self._read_bookies(cursor, partition, min(limit, share))
        except BookKeeperError as error:
            await self._read_failed(cursor, partition, error)

    async def _cover_gap(self, cursor: _Cursor) -> None:
        partition = cursor.partition
        assert partition is not None
        assert cursor.gap is not None
        if self._limit(cursor) <= 0:
            return
        try:
            batches = [await partition.log.cover_gap(cursor.gap, cursor.offset)]
        except BookKeeperError as error:
            await self._read_failed(cursor, partition, error)
            return
        if self._fits(cursor, sum(map(len, batches))):
            self._add(cursor, batches, cursor.offset)

    async def _read_failed(self, cursor: _Cursor, partition: Partition, error: BookKeeperError) -> None:
        with suppress(BookKeeperError):
            await partition.log.refresh()
        if cursor.offset < partition.log.start:  # retention has deleted the segment meanwhile
            partition.report_missed(cursor.offset)
            self._fail(cursor, KafkaError(Code.OFFSET_OUT_OF_RANGE))
            return
        if partition.stopped is None:
            log.warning("cannot read %s at offset %d: %s", partition.log.name, cursor.offset, error)
        known = self._version >= FIRST_VERSION_WITH_STORAGE_ERROR
        self._fail(cursor, kafka_error(error, Code.KAFKA_STORAGE_ERROR if known else Code.NOT_LEADER_OR_FOLLOWER))

    def _options(self, partition: Partition, limit: int) -> ReadOptions:
        append_time = partition.topic.configs.get("message.timestamp.type") == "LogAppendTime"
        stable = partition.stable.offset if self._committed else None
        zstd, markers = self._version >= FIRST_VERSION_WITH_ZSTD, self._version >= FIRST_VERSION_WITH_MARKERS
        return ReadOptions(limit, append_time, zstd, stable, markers)

    async def _read_bookies(self, cursor: _Cursor, partition: Partition, limit: int) -> None:
        self._pool.take(ENTRY_BYTES)  # a read ends with a whole entry
        self._reserve(limit)
        try:
            with partition.reads.request():
                cursor.read = await partition.log.read(cursor.offset, self._options(partition, limit))
            self._reserve(sum(map(len, cursor.read[0])))
        finally:
            self._pool.release(ENTRY_BYTES)
            self._reserve(-limit)

    def _add(self, cursor: _Cursor, batches: list[bytes], end: int) -> None:
        size = sum(map(len, batches))
        cursor.batches += batches
        cursor.offset = end
        cursor.capacity -= size
        self._capacity -= size
        self._size += size
        self._pool.take(size)

    def _fail(self, cursor: _Cursor, error: KafkaError) -> bool:
        cursor.error, self._failed = error, True
        return False


class ConsumerApis:
    """Handlers for Fetch and the offset APIs."""

    def __init__(
        self, shared: Shared, partitions: Partitions, sessions: FetchSessions, pool: Pool, traffic: Traffic
    ) -> None:
        self._sessions = sessions
        self._shared = shared
        self._partitions = partitions
        self._pool = pool
        self._traffic = traffic
        self._redirects = Redirects(shared.runtime, shared.cluster)

    async def fetch(self, request: Request[wire.FetchRequest]) -> Message:
        try:
            async with self._sessions.use(request) as session:
                fetch = _Fetch(
                    self._shared, self._pool, self._traffic, request, session, partial(self._cursor, request.access)
                )
                await fetch.run(min(max(request.body["max_wait_ms"], 0) / 1000, MAX_WAIT_SECONDS))
                response = await self._response(request, session, fetch.cursors)
                fetch.requeue()
                return response
        except KafkaError as error:
            return error.fields()

    async def _response(
        self, request: Request[wire.FetchRequest], session: Session, cursors: dict[Slot, _Cursor]
    ) -> Message:
        """An incremental response omits the partitions about which there is nothing new."""
        response: Message = {"session_id": session.id}
        news: dict[Slot, Message] = {}

        def update(slot: Slot) -> None:
            before, slot.result = slot.result, self._result(request, response, cursor := cursors[slot])
            if "error_code" in slot.result:
                news[slot] = slot.result
            elif cursor.batches or slot.result != before:
                news[slot] = slot.result | {"records": cursor.batches}

        def describe(item: tuple[str | bytes, Iterable[Slot]]) -> Message:
            results = [news.get(slot, slot.result) for slot in item[1]]
            return {"topic_id" if session.by_id else "topic": item[0], "partitions": results}

        await paced(update, cursors)
        slots = news if is_incremental(request) else session.slots.values()
        return response | {"responses": await paced(describe, groupby(slots, attrgetter("topic")))}

    def _cursor(self, access: Access, slot: Slot) -> _Cursor:
        topic, wanted = slot.topic, slot.wanted
        name = topic if isinstance(topic, str) else self._shared.cluster.names.get(topic.hex())
        cursor = _Cursor(name or "", wanted)
        try:
            if name is None:
                raise KafkaError(Code.UNKNOWN_TOPIC_ID)
            access.check(Operation.READ, TOPIC, name)
            cursor.partition = self._partitions.get(name, cursor.index, wanted["current_leader_epoch"])
        except KafkaError as error:
            cursor.error = error.with_traceback(None)
        return cursor

    def _result(self, request: Request[wire.FetchRequest], response: Message, cursor: _Cursor) -> Message:
        partition, error, access = cursor.partition, cursor.error, request.access
        if partition is not None and (denial := access.denial(Operation.READ, TOPIC, partition.topic.name)):
            partition, error = None, denial  # revoked while the request waited
        committed = request.body["isolation_level"] == READ_COMMITTED
        if error is None and partition is not None and not _is_open(partition, committed):
            error = KafkaError(Code.NOT_LEADER_OR_FOLLOWER)  # still recovering; every client retries on this code
        if cursor.batches and partition is not None:
            self._traffic.bytes_out[partition.topic.name] += sum(map(len, cursor.batches))
        elif error is not None:
            self._traffic.failed("Fetch", error)
            result = {"partition_index": cursor.index, "error_code": error.error_code, "high_watermark": -1}
            self._redirects.add(request, response, result, cursor.name, cursor.index)
            return result
        assert partition is not None
        return {
            "partition_index": cursor.index,
            "high_watermark": partition.log.end,
            "last_stable_offset": partition.stable.offset,
            "log_start_offset": partition.log.start,
        }

    async def _for_partitions(
        self,
        topics: Sequence[T],
        authorize: Callable[[str], None],
        serve: Callable[[Partition, P], Awaitable[Message]],
        locate: Callable[[T, P], tuple[str, int, int]],
    ) -> Message:
        """Call `serve` concurrently for each partition in a request, and return the results grouped by topic."""
        refreshed = False

        async def find(name: str, index: int, epoch: int) -> Partition:
            """Return a partition that this broker leads, refreshing the cluster metadata once before failing.

            A broker without its registration fails at once, because its store may not respond (spec broker §6.1).
            """
            nonlocal refreshed
            if not refreshed and self._shared.cluster.active:
                with suppress(KafkaError):
                    return self._partitions.get(name, index, epoch)
                await self._shared.cluster.refresh()
                refreshed = True
            return self._partitions.get(name, index, epoch)

        async def one(item: tuple[T, Any]) -> Message:
            name, index, epoch = locate(*item)
            # The APIs differ in these fields, and the encoder ignores those that a response lacks.
            result: Message = {"partition": index, "partition_index": index, "low_watermark": -1}
            try:
                authorize(name)
                return result | await serve(await find(name, index, epoch), item[1])
            except BookKeeperError as error:
                if not isinstance(error, KafkaError):
                    log.warning("cannot serve partition %d of %r: %s", index, name, error)
                return result | kafka_error(error, Code.NOT_LEADER_OR_FOLLOWER).fields()

        items = [(topic, wanted) for topic in topics for wanted in topic["partitions"]]
        return {"topics": await _group_by_topic(topics, await gather_paced(one, items, CONCURRENT_PARTITIONS))}

    async def list_offsets(self, request: Request[wire.ListOffsetsRequest]) -> Message:
        async def serve(partition: Partition, wanted: wire.ListOffsetsPartition) -> Message:
            time_ms, found = wanted["timestamp"], None
            if time_ms < 0 and request.version < FIRST_VERSIONS.get(time_ms, request.version + 1):
                raise KafkaError(Code.UNSUPPORTED_VERSION)
            if time_ms >= 0 or time_ms == MAX_TIMESTAMP:
                found = await partition.find_time(None if time_ms == MAX_TIMESTAMP else time_ms)
            elif time_ms != LATEST_TIERED:
                end = await partition.latest()
                found = end if time_ms == LATEST else partition.log.start, -1
            if found and request.body["isolation_level"] == READ_COMMITTED and partition.stable.in_use:
                found = await _stable_part(partition, time_ms, found)
            if request.version == 0:
                return {"old_style_offsets": [found[0] if found else partition.log.end][: wanted["max_num_offsets"]]}
            if found is None:
                return {}
            return {"offset": found[0], "timestamp": found[1], "leader_epoch": self._shared.cluster.epoch}

        return await self._for_partitions(
            request.body["topics"],
            partial(request.access.check, Operation.DESCRIBE, TOPIC),
            serve,
            lambda t, p: (t["name"], p["partition_index"], p["current_leader_epoch"]),
        )

    async def offset_for_leader_epoch(self, request: Request[wire.OffsetForLeaderEpochRequest]) -> Message:
        """Return the end offsets of leader epochs, by which consumers detect records lost in a metadata restore."""

        def authorize(name: str) -> None:
            if not request.access.allows(Operation.CLUSTER_ACTION, CLUSTER):
                request.access.check(Operation.DESCRIBE, TOPIC, name)

        async def serve(partition: Partition, wanted: wire.OffsetForLeaderPartition) -> Message:
            cluster, end = self._shared.cluster, await partition.highest_position()
            epoch, current = wanted["leader_epoch"], cluster.epoch
            if not 0 <= epoch <= cluster.highest_epoch:
                return {}
            diverges = await partition.log.end_of_epoch(epoch, current)
            return {"leader_epoch": epoch, "end_offset": end if diverges is None else diverges}

        return await self._for_partitions(
            request.body["topics"],
            authorize,
            serve,
            lambda t, p: (t["topic"], p["partition"], p["current_leader_epoch"]),
        )

    async def delete_records(self, request: Request[wire.DeleteRecordsRequest]) -> Message:
        async def serve(partition: Partition, wanted: wire.DeleteRecordsPartition) -> Message:
            return {"low_watermark": await partition.delete_records(wanted["offset"])}

        return await self._for_partitions(
            request.body["topics"],
            partial(request.access.check, Operation.DELETE, TOPIC),
            serve,
            lambda t, p: (t["name"], p["partition_index"], -1),
        )

    async def describe_log_dirs(self, request: Request[wire.DescribeLogDirsRequest]) -> Message:
        """Report the namespace as the only log directory, with the sizes of the partitions that this broker leads."""
        if denial := request.access.denial(Operation.DESCRIBE, CLUSTER):
            return denial.fields()
        cluster, wanted = self._shared.cluster, request.body["topics"]
        named = {each["topic"]: set(each["partitions"]) for each in wanted or () if each["topic"] in cluster.topics}

        async def describe(topic: Topic, index: int) -> Message | None:
            with suppress(KafkaError):  # it has moved, or is still being recovered
                return {
                    "partition_index": index,
                    "partition_size": await self._partitions.get(topic.name, index).size(),
                }
            return None

        topics = []
        for topic in cluster.topics.values():
            indexes = range(topic.partitions) if wanted is None else sorted(named.get(topic.name, ()))
            if is_topic_name(topic.name) and (led := [index for index in indexes if cluster.leads(topic, index)]):
                partitions = await gather_paced(partial(describe, topic), led, CONCURRENT_PARTITIONS)
                topics.append({"name": topic.name, "partitions": [*filter(None, partitions)]})
        return {"results": [{"log_dir": self._shared.namespace.path, "topics": topics}]}


def _is_open(partition: Partition, committed: bool) -> bool:
    return partition.end_is_known and (partition.stable.is_known or not committed)


async def _stable_part(partition: Partition, time_ms: int, found: tuple[int, int]) -> tuple[int, int] | None:
    """Limit the offset and timestamp that ListOffsets has found to the last stable offset."""
    await partition.stable.update()
    if not _is_open(partition, True):
        raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)
    if time_ms in (LATEST, EARLIEST, EARLIEST_LOCAL):
        return min(found[0], partition.stable.offset), -1
    return found if found[0] < partition.stable.offset else None


async def _group_by_topic(topics: Sequence[_AnyTopic], results: list[Message]) -> list[Message]:
    """Group a flat list of partition results by the topics of their request."""
    rest = iter(results)
    return await paced(lambda topic: {**topic, "partitions": [next(rest) for _ in topic["partitions"]]}, topics)
