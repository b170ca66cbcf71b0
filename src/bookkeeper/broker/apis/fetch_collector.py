"""Collects the records of one Fetch request (spec broker §3.2, §3.6). Compiled.

A fetch runs in rounds. Each takes what the tail cache has for every partition, reads the rest from the bookies
concurrently, and adds the results in the request's order. If the response then lacks `min_bytes`, the fetch waits for
a partition to change. As in Kafka, only the first batch of the response may exceed a size limit.

A slow read continues in the background, and changes its partition when it ends (spec broker §3.7).

The memory for responses has a reserve for consumers at the tail of a log, so they do not wait for those with a backlog
(spec broker §7.2).
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from itertools import compress

from ...errors import BookKeeperError
from ...streams.formats.kafka_header import ZSTD, codec_of
from ...topics.acls import Operation
from ..access.authorizer import TOPIC
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..network.messages import Request
from ..network.pacing import gather_paced, paced
from ..partitions.appender import ENTRY_BYTES
from ..partitions.backlog import ReadOptions
from ..partitions.batch_reader import Batches
from ..partitions.offsets import is_out_of_range
from ..partitions.partition import Partition
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from ..stats import Traffic
from .fetch_sessions import Session, Slot

log = logging.getLogger(__name__)

READ_COMMITTED = 1
CONCURRENT_READS = 16

FIRST_VERSION_WITH_STORAGE_ERROR = 6
FIRST_VERSION_WITH_ZSTD = 10
FIRST_VERSION_WITH_MARKERS = 11
"""kafka-go's reader, whose newest version is 10, would deliver a marker to its application as a record."""

MIN_RESPONSE = 64 << 10
"""While any memory for responses is free, a response may have this size."""

MIN_READ = 1 << 20
"""Partitions share a response evenly, but in parts no smaller than this."""

OVERBOOKING_GROWTH = 4
"""After reads that left a response mostly empty, this many times as many partitions are read at once."""

MAX_CACHED_BATCHES = 16_384
"""A response is full after this many, which bounds the time that tiny batches take."""

OPEN_SECONDS = 2.0
"""A fetch without records waits for a partition that was opened less than this ago, even beyond `max_wait_ms`."""

READ_SECONDS = 0.5
"""How long a round waits for its reads, whatever `max_wait_ms` is. Kafka waits as long for its remote storage."""

SHORTEST_WAIT = 0.001
"""The resolution of the event loop's timers."""


class PartitionFetch:
    """The progress of one partition in a Fetch request. It has either a `partition` or an `error`, or later both."""

    __slots__ = (
        "batches", "error", "gap_start", "index", "is_at_tail", "offset", "partition", "read", "room", "slot",
        "topic_name",
    )  # fmt: skip

    def __init__(self, topic_name: str, slot: Slot) -> None:
        wanted = slot.wanted
        self.slot = slot
        self.topic_name = topic_name
        self.index: int = wanted["partition"]
        self.offset: int = wanted["fetch_offset"]
        """The next offset to collect."""
        self.room: int = max(wanted["partition_max_bytes"], 1)
        """The bytes that the partition may still add."""
        self.partition: Partition | None = None
        self.error: KafkaError | None = None
        self.is_at_tail = False
        """Whether the consumer has all records that its previous fetch found, and so waits only for newer ones."""
        self.batches: list[bytes] = []
        self.read: Batches | None = None
        """Batches from the bookies that are not yet in the response."""
        self.gap_start: int | None = None
        """The requested offset, if the consumer gets no record from there to the end of the log."""


class FetchCollector:
    """Collects a Fetch response until it has `min_bytes`, a partition fails, or `max_wait_ms` have passed."""

    def __init__(
        self,
        shared: Shared,
        partitions: Partitions,
        traffic: Traffic,
        request: Request[wire.FetchRequest],
        session: Session,
    ) -> None:
        self.fetches: dict[Slot, PartitionFetch] = {}
        """The partitions that have changed since the session's last response, or were not idle then."""

        # The broker.
        self._partitions = partitions
        self._traffic = traffic
        self._cluster = shared.cluster
        self._cache = shared.cache
        self._pool = shared.responses
        """The memory for responses. `_size` and `_reserved` are charged to it until `run` ends."""
        self._now = shared.runtime.now

        # The request.
        self._session = session
        self._access = request.access
        self._version = request.version
        self._read_committed = request.body["isolation_level"] == READ_COMMITTED

        # The size of the response.
        self._max_bytes = request.body["max_bytes"]
        self._min_bytes = request.body["min_bytes"]
        """Drops to 0 once the response should not wait for more, because available records did not fit."""
        # A connection's `max_response_bytes` adapts to how fast its client reads. A quota may lower that further.
        connection_limit = request.account.max_fetch_bytes(request.max_response_bytes)
        client_limit = max(connection_limit, self._min_bytes)  # so that the response can still reach `min_bytes`
        self._room = max(min(request.body["max_bytes"], shared.config.fetch_max_bytes, client_limit), 1)
        """The bytes that the response may still add."""
        self._size = 0
        """The bytes in the response."""
        self._cached_batches = 0
        """The number of batches that the response has taken from the tail cache."""

        # The current round.
        self._reserved = 0
        """The bytes set aside for reads from the bookies."""
        self._overbooking = 1
        """Concurrent reads may reserve this multiple of the room. It grows while partitions turn out to have little."""
        self._reads_until = 0.0
        """When the round stops waiting for its reads."""
        self._first_needs_read = False
        """Whether the first partition with records has missed the cache, so that later ones must wait for its read."""

        # The end of the wait.
        self._has_failed = False
        self._has_expired = False
        self._timer: asyncio.TimerHandle | None = None

    async def run(self, max_wait: float) -> None:
        """Collect records into `fetches`, in rounds, until the response is complete or `max_wait` seconds have passed.

        The deadline moves in two cases:

        - It is later if the response is empty, and a partition is still being opened.
        - It is earlier if a consumer is in a *gap*, which means that only missing offsets follow its position. If no
          record arrives by then, that consumer gets a batch that moves it past the gap.
        """
        wake = self._session.wake  # set when a partition changes, when memory is free again, and by the timer
        deadline = self._now() + max_wait
        may_shorten_wait = max_wait > 0
        self._expire_in(max_wait)
        try:
            while True:
                wake.clear()
                await self._open_changed()
                await self._collect()
                if self._is_complete():
                    extra_wait = self._time_for_opening_partitions()
                    if extra_wait < SHORTEST_WAIT:  # no partition is worth waiting for
                        break
                    self._expire_in(extra_wait)  # until then, the partition wakes this request if it becomes readable
                elif may_shorten_wait and self._fetches_in_gaps():
                    # Without any wait, a client that stays in the gap would fetch in a busy loop. After the full
                    # wait, kafka-go would be past its own deadline, and would not skip the gap. So wait half the time.
                    self._expire_in((deadline - self._now()) / 2)
                    may_shorten_wait = False
                await wake.wait()

            in_gaps = self._fetches_in_gaps()
            if in_gaps:
                await gather_paced(self._cover_gap, in_gaps, CONCURRENT_READS)
        finally:
            assert self._timer is not None
            self._timer.cancel()
            self._pool.forget(wake.set)  # `_limit` may have asked for a wake-up
            self._pool.release(self._size + self._reserved)  # the connection charges what it cannot send at once

    def requeue(self) -> None:
        """Let the session's next fetch examine the partitions that got records or an error, or are not caught up.

        The others are idle, and are examined when they change. Those that got records come last in the session's order,
        so that they cannot fill every response.
        """
        to_examine = self._session.changed  # an ordered set
        served = []
        for slot, fetch in self.fetches.items():
            if fetch.batches:
                served.append(slot)
                to_examine.pop(slot, None)  # added again below, at the end
                continue
            partition = fetch.partition
            is_idle = (
                partition is not None
                and "error_code" not in slot.result
                and slot.wanted["fetch_offset"] == self._readable_end(partition)
            )
            if not is_idle:
                to_examine[slot] = None
        for slot in served:
            to_examine[slot] = None

    # --- when to respond ---

    def _is_complete(self) -> bool:
        return self._has_failed or self._has_expired or self._size >= self._min_bytes or self._room <= 0

    def _time_for_opening_partitions(self) -> float:
        """Return how much longer an empty response should wait for partitions that were only just opened.

        Such a partition is unreadable until the end of its log is known, and the client would get an error for it.
        """
        if self._size:
            return 0.0
        wait = 0.0
        for fetch in self.fetches.values():
            partition = fetch.partition
            if partition is None or partition.stopped is not None:
                continue
            if not partition.is_readable(read_committed=self._read_committed):
                wait = max(wait, partition.opened_at + OPEN_SECONDS - self._now())
        return wait

    def _expire_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._expire)

    def _expire(self) -> None:
        self._has_expired = True
        self._session.wake.set()

    # --- which partitions ---

    async def _open_changed(self) -> None:
        """Add the session's partitions that may have news to `fetches`, and watch them for further changes."""
        cluster = self._cluster
        # The session's earlier results hold only for the same permissions, isolation level and record epoch.
        conditions = self._access.version, self._read_committed, cluster.epoch
        # Count every partition as changed if the conditions differ from last time, and also periodically.
        self._session.review(conditions, self._now())
        await paced(self._watch, self._session.take_changed())

    def _watch(self, slot: Slot) -> None:
        """Add a partition to `fetches` if it is missing, and let its next change wake this request."""
        fetch = self.fetches.get(slot)
        if fetch is None:
            fetch = self._open(slot)
            self.fetches[slot] = fetch
        slot.watch(fetch.partition)  # a watch fires only once; with None, after a failed lookup, nothing is watched

    def _open(self, slot: Slot) -> PartitionFetch:
        """Look up a requested partition, and check that the client may read it here. On failure, set `error`."""
        # Newer versions of Fetch give the topic's id, as bytes, instead of its name.
        name = slot.topic if isinstance(slot.topic, str) else self._cluster.names.get(slot.topic.hex())
        fetch = PartitionFetch(name or "", slot)
        try:
            if name is None:
                raise KafkaError(Code.UNKNOWN_TOPIC_ID)
            self._access.check(Operation.READ, TOPIC, name)
            fetch.partition = self._partitions.get(name, fetch.index, slot.wanted["current_leader_epoch"])
        except KafkaError as error:
            self._fail(fetch, error.with_traceback(None))  # a stored traceback would keep its frames alive
        return fetch

    # --- one round ---

    async def _collect(self) -> None:
        """Add the records that are available now: first from the tail cache, then from the bookies.

        A read reserves room in the response before it knows how much it will find. So one pass of reads may not reach
        every partition, and more can follow.
        """
        self._first_needs_read = False
        self._overbooking = 1
        unfinished = list(self.fetches.values())
        needs_read = await paced(self._add_cached, unfinished)
        to_read = list(compress(unfinished, needs_read))
        self._reads_until = self._now() + READ_SECONDS
        while to_read:
            to_read = await self._read_pass(to_read, unfinished)
            unfinished = to_read  # the others have nothing more to add in this round

    async def _read_pass(self, to_read: list[PartitionFetch], unfinished: list[PartitionFetch]) -> list[PartitionFetch]:
        """Read the partitions `to_read` concurrently, and add the results. Return the partitions for another pass.

        `unfinished` has all partitions that may still add batches, in the order in which they must. Besides `to_read`,
        it can have some whose cached batches have waited for these reads.

        Two kinds of partition get another pass:

        - One whose batches left the cache while they waited, so that it now needs a read.
        - One whose read got no room, but only if the other reads have left the response mostly empty.
        """
        bytes_per_read = max(self._room // len(to_read), MIN_READ)
        got_room = await gather_paced(partial(self._read, bytes_per_read), to_read, CONCURRENT_READS)
        attempted = set(compress(to_read, got_room))

        is_unserved = await paced(self._add_read_or_cached, unfinished)
        unserved = compress(unfinished, is_unserved)

        is_mostly_empty = self._size < self._room  # `_room` is what remains, so less than half is used
        if attempted and is_mostly_empty:
            # The reads found far less than they reserved. Retry those that got no room, and run more at once.
            self._overbooking *= OVERBOOKING_GROWTH
            return [fetch for fetch in unserved if fetch not in attempted]
        # Otherwise, only the partitions that have come to need a read during this pass get another one.
        not_to_retry = set(to_read)
        return [fetch for fetch in unserved if fetch not in not_to_retry]

    def _add_cached(self, fetch: PartitionFetch, after_reads: bool = False) -> bool:
        """Add a partition's cached batches to the response. Return whether the partition needs a read from the bookies.

        Fails the partition instead if it has stopped, or if the requested records are deleted.

        Only the response's first batch may exceed the limits, and that right belongs to the first partition with
        records. If that one needs a read, the later ones add nothing yet. After the reads, this method runs for them
        again, with `after_reads`.
        """
        partition = fetch.partition
        if partition is None or fetch.error is not None:
            return False
        if partition.stopped is not None:
            self._fail(fetch, partition.stopped)
            return False
        partition_log = partition.log
        if not partition_log.loaded:
            return False  # the partition wakes this request once its log is loaded
        readable_end = self._readable_end(partition)
        self._update_tail_status(fetch, readable_end)
        if fetch.offset == partition_log.end:
            return False
        if fetch.offset < partition_log.start:
            self._fail_as_deleted(fetch, partition)
            return False
        if fetch.offset > partition_log.end:
            return True  # this broker's end may be outdated, so `_read` checks whether the offset is out of range

        while fetch.offset < readable_end:
            limit = self._limit(fetch)
            if limit <= 0:
                break  # there is no room, or no memory
            cached = self._cached_batch(partition, fetch.offset)
            if cached is None:
                if not self._size:  # no earlier partition has added records
                    self._first_needs_read = True
                return True
            if self._first_needs_read and not after_reads:
                break  # leave the response empty for the earlier partition's read
            batch, next_offset = cached
            size = len(batch)
            # `_fits` checks the client's limits. `limit` is stricter, because it includes the response's share of the
            # memory. A partition's first batch may exceed `limit`, and need only pass `_fits`.
            exceeds_limit = size > limit and bool(fetch.batches)
            if exceeds_limit or not self._fits(fetch, size):
                self._min_bytes = 0  # records are left over, so respond without waiting for more
                break
            self._add(fetch, [batch], size, next_offset)
            self._traffic.cached_bytes_out += size
            self._cached_batches += 1
            if self._cached_batches == MAX_CACHED_BATCHES:
                self._room = 0  # the response counts as full
        return False

    def _update_tail_status(self, fetch: PartitionFetch, end: int) -> None:
        """Set `fetch.is_at_tail` if the consumer has caught up, and store the log's readable `end` in its session.

        A consumer has caught up if it asks for the end that its session last saw, or for a later offset. The current
        `end` would be too strict a test, because a busy log grows between two fetches. The consumer then stays at the
        tail for the rest of this request, so that it may use the memory's reserve for the records that it waits for.
        """
        previous_end = fetch.slot.known_end
        if previous_end is None:  # the session examines this partition for the first time
            previous_end = end
        requested_offset = fetch.slot.wanted["fetch_offset"]
        if requested_offset >= previous_end:
            fetch.is_at_tail = True
        fetch.slot.known_end = end

    def _cached_batch(self, partition: Partition, offset: int) -> tuple[bytes, int] | None:
        """Return the cached batch at an offset and the offset after it, or None if the bookies must be read instead."""
        cached = self._cache.get(partition.cache_key, offset)
        if cached is None:
            return None
        if not partition.log.is_as_written(offset):  # compaction or truncation may have removed some of its records
            return None
        # The cache also holds aborted records, which only a read filters out. They all precede `committed_from`.
        may_be_aborted = self._read_committed and offset < partition.stable.committed_from
        if may_be_aborted:
            return None
        if self._version < FIRST_VERSION_WITH_ZSTD and codec_of(cached[0]) == ZSTD:
            return None  # the client cannot decompress this batch, and a read rebuilds it without zstd
        return cached

    async def _read(self, max_bytes: int, fetch: PartitionFetch) -> bool:
        """Read up to `max_bytes` of a partition from the bookies into `fetch.read`, or fail the partition.

        Return whether the partition got room for its attempt, whatever the outcome. False means that the response or
        the memory was full, so that a later pass may try again.
        """
        partition = fetch.partition
        assert partition is not None
        try:
            # There is nothing to read beyond the known end. But the offset may be valid, if another writer has appended
            # records. Unless it is certainly out of range, the consumer waits.
            if fetch.offset > partition.log.end:
                if await is_out_of_range(partition, fetch.offset):
                    self._fail(fetch, KafkaError(Code.OFFSET_OUT_OF_RANGE))
                return True
            limit = min(self._limit(fetch), max_bytes)
            if limit <= 0:
                return False
            if fetch.offset < self._readable_end(partition):
                fetch.read = await self._read_bookies(fetch, partition, limit)
        except BookKeeperError as error:
            await self._fail_read(fetch, partition, error)
        return True

    async def _read_bookies(self, fetch: PartitionFetch, partition: Partition, limit: int) -> Batches | None:
        """Read up to `limit` bytes of batches, and keep their size reserved until `_add_read` takes them.

        Return None if the read is slow. `slow_reads` then continues it in the background, and keeps its result under a
        key for a later call. Also return None if such a kept result is too large for this response.

        While the read runs, its size is unknown, so it reserves `limit`. It can exceed that by one entry, which is
        charged to the memory pool but takes no room in the response.
        """
        options = ReadOptions(
            max_bytes=limit,
            append_time=partition.topic.configs.get("message.timestamp.type") == "LogAppendTime",
            zstd=self._version >= FIRST_VERSION_WITH_ZSTD,
            stable=partition.stable.offset if self._read_committed else None,
            markers=self._version >= FIRST_VERSION_WITH_MARKERS,
        )
        offset = fetch.offset
        # If this read turns out to be slow, a later fetch gets its result only if that fetch has the same key.
        client_limits = fetch.slot.wanted["partition_max_bytes"], self._max_bytes
        key = offset, client_limits, self._version, self._read_committed
        may_exceed_limit = not self._size and not self._reserved  # no other batch or read precedes this one
        if partition.slow_reads.result_bytes(key) > limit and not may_exceed_limit:
            self._min_bytes = 0  # respond without waiting, and leave the kept result for the next fetch
            return None

        async def read_batches() -> Batches:
            with partition.reads.request():  # lets the partition report an outage if its reads keep failing or hang
                return await partition.reader.read(offset, options)

        self._pool.take(ENTRY_BYTES)
        self._reserve(limit)
        try:
            patience = self._reads_until - self._now()
            read = await partition.slow_reads.read(key, read_batches, max_bytes=limit, patience=patience)
            if read is not None:
                self._reserve(sum(map(len, read.batches)))  # the real size, which replaces `limit`
            return read
        finally:
            self._pool.release(ENTRY_BYTES)
            self._unreserve(limit)

    def _add_read_or_cached(self, fetch: PartitionFetch) -> bool:
        """Add the batches that were read for a partition, or else its cached ones.

        Return whether the partition is *unserved*: it still has no batches, and only a read can give it some.
        """
        if fetch.read is not None:
            self._add_read(fetch)
            return False
        needs_read = self._add_cached(fetch, after_reads=True)
        return needs_read and not fetch.batches  # a partition that has some records is not worth another pass

    def _add_read(self, fetch: PartitionFetch) -> None:
        """Move the batches in `fetch.read` to the response, or drop them if they no longer fit.

        A read without batches has found a gap. Adding it moves `fetch.offset` past that, but sends the consumer
        nothing, so `gap_start` records where the consumer still is.
        """
        assert fetch.read is not None
        assert fetch.partition is not None
        batches, next_offset = fetch.read
        fetch.read = None
        size = sum(map(len, batches))
        self._unreserve(size)
        if not batches and fetch.gap_start is None:
            fetch.gap_start = fetch.offset
        if self._fits(fetch, size):
            self._add(fetch, batches, size, next_offset)
        has_more_records = fetch.offset < self._readable_end(fetch.partition)
        if has_more_records:
            self._min_bytes = 0  # respond without waiting for more

    # --- gaps: logs that end with missing offsets, such as those of an aborted transaction ---

    def _fetches_in_gaps(self) -> list[PartitionFetch]:
        """Return the partitions in which the consumer has only missing offsets left, and would get nothing."""
        return [
            fetch
            for fetch in self.fetches.values()
            if fetch.gap_start is not None and not fetch.batches and fetch.error is None
        ]

    async def _cover_gap(self, fetch: PartitionFetch) -> None:
        """Add a placeholder batch that spans a gap. The consumer moves past it, and its application gets no record.

        The gap runs from `fetch.gap_start` to `fetch.offset`. If the response has no room, a later fetch covers it.
        """
        partition = fetch.partition
        assert partition is not None
        assert fetch.gap_start is not None
        if self._limit(fetch) <= 0:
            return
        try:
            batch = await partition.reader.cover_gap(fetch.gap_start, fetch.offset)
        except BookKeeperError as error:
            await self._fail_read(fetch, partition, error)
            return
        if self._fits(fetch, len(batch)):
            self._add(fetch, [batch], len(batch), fetch.offset)

    # --- sizes ---

    def _readable_end(self, partition: Partition) -> int:
        return partition.stable.offset if self._read_committed else partition.log.end

    def _limit(self, fetch: PartitionFetch) -> int:
        """Return how many bytes a partition may add to the response. This is the least of four bounds.

        They are the room left for the partition, the room left in the response, the room that this round's reads have
        not reserved, and the response's share of the free memory. If no memory is free, this returns 0 and asks the
        pool to wake the request once memory is free again.
        """
        free = self._pool.free_with_reserve if fetch.is_at_tail else self._pool.free
        if not free:
            self._pool.notify(self._session.wake.set, may_use_reserve=fetch.is_at_tail)
            return 0
        # A client may stall and so keep its response in memory. A response therefore gets at most half of what would
        # be free without it.
        free_without_response = free + self._size
        memory_share = free_without_response // 2 - self._size
        if not self._size:  # an empty response must make progress, however little is free
            memory_share = max(memory_share, MIN_RESPONSE)
        unreserved_room = self._room * self._overbooking - self._reserved
        return min(fetch.room, self._room, unreserved_room, memory_share)

    def _fits(self, fetch: PartitionFetch, size: int) -> bool:
        """Return whether the client's limits allow so many more bytes. They do not apply to an empty response."""
        return not self._size or (size <= fetch.room and size <= self._room)

    def _add(self, fetch: PartitionFetch, batches: list[bytes], size: int, next_offset: int) -> None:
        """Add batches of `size` bytes to the response, and charge them to its limits and to the memory pool."""
        fetch.batches += batches
        fetch.offset = next_offset
        fetch.room -= size
        self._room -= size
        self._size += size
        self._pool.take(size)

    def _reserve(self, size: int) -> None:
        self._reserved += size
        self._pool.take(size)

    def _unreserve(self, size: int) -> None:
        self._reserved -= size
        self._pool.release(size)

    # --- errors ---

    def _fail(self, fetch: PartitionFetch, error: KafkaError) -> None:
        fetch.error = error
        self._has_failed = True

    def _fail_as_deleted(self, fetch: PartitionFetch, partition: Partition) -> None:
        partition.report_missed(fetch.offset)
        self._fail(fetch, KafkaError(Code.OFFSET_OUT_OF_RANGE))

    async def _fail_read(self, fetch: PartitionFetch, partition: Partition, error: BookKeeperError) -> None:
        """Fail a partition after a read error: as out of range if its records are gone, else with a retriable code."""
        with suppress(BookKeeperError):
            await partition.log.refresh()  # for the current log start offset
        if fetch.offset < partition.log.start:  # retention has deleted the segment meanwhile
            self._fail_as_deleted(fetch, partition)
            return
        if partition.stopped is None:
            log.warning("cannot read %s at offset %d: %s", partition.log.name, fetch.offset, error)
        knows_storage_error = self._version >= FIRST_VERSION_WITH_STORAGE_ERROR
        code = Code.KAFKA_STORAGE_ERROR if knows_storage_error else Code.NOT_LEADER_OR_FOLLOWER
        self._fail(fetch, kafka_error(error, code))
