"""Plans the batches of a topic or stream with the connector's planner, but without a streaming query."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple

from .. import Namespace, StreamSchema
from ..errors import BookKeeperError
from ..metadata.stores.records.store import RoleRefused
from ..runtime.concurrency import gather_bounded
from ..spark.planning import AT_ONCE
from ..spark.session import Connected
from ..spark.streaming.admission import UNLIMITED
from ..spark.streaming.changes import report_loss
from ..spark.streaming.lag import records_behind
from ..spark.streaming.offsets import Offset
from ..spark.streaming.partitions import Partition
from ..spark.streaming.starting import LATEST, AtTxid, RequestedOffsets
from ..spark.streaming.stream_options import StreamOptions
from ..spark.streaming.stream_planner import StreamPlanner
from ..streams.dlsn import DLSN
from ..streams.stream import Stream
from ..topics.catalog import Topics
from ..topics.topic import is_topic_name
from ..topics.transactions.blockages import Blockage, find_blockages
from .plan import TablePlan
from .serde.decoding import READ_COLUMNS
from .storage import layout

log = logging.getLogger(__name__)

VISIBILITY_SECONDS = 30.0
"""How long a single run waits for a writer to make its acknowledged records visible."""
BATCH_BYTES, MAX_BATCH_BYTES = 512 << 20, 32 << 30
"""The default size of a batch, and the most to which it grows for a backlog. All of it is staged, and a failure repeats
all of it."""
SHARD_BYTES = 32 << 20
"""The least input for which a task of its own compares the keys."""
_DEFAULTS = {
    "startingoffsets": "earliest",
    "failonsourcechange": "true",
    "targetpartitionbytes": "16m",
    "minpollinterval": "0.000001",
}


def read_options(plan: TablePlan, *, headers: bool = False) -> StreamOptions:
    """Return the options with which the job reads its source. Raises `OptionError`."""
    given = {name if name.startswith("bk.") else name.lower(): value for name, value in plan.options.items()}
    fixed = {"uri": plan.uri, "rowmode": "native", "columns": ",".join(READ_COLUMNS) + ",headers" * headers}
    fixed["subscribepattern" if plan.pattern else "subscribe" if is_topic_name(plan.source) else "stream"] = plan.source
    return StreamOptions.parse({**_DEFAULTS, **given, **fixed}, streaming=True)


@dataclass(frozen=True)
class Batch:
    """The records between two offsets."""

    start: Offset
    end: Offset
    partitions: list[Partition]
    schemas: Mapping[str, StreamSchema | None]
    complete_as_of: float | None
    """If the batch reaches the end of the source: the time at which that was the end, in epoch seconds."""
    growths: Sequence[Sequence[int]]
    """The value of `Order.growths`."""
    shards: int
    """How many tasks compare its keys."""
    planned_ms: int
    """A time on the cluster's clock before it was planned."""


def estimated_size(partitions: Sequence[Partition]) -> float:
    """Return the bytes of some input. Compacted and offloaded segments belong to a backlog, and count as large."""
    if any(each.compacted or each.archived for each in partitions):
        return math.inf
    return sum(piece.bytes for each in partitions for piece in each.ranges)


class End(NamedTuple):
    """Where a source ended at some time, in epoch seconds."""

    positions: Mapping[str, DLSN]
    time: float


class Source:
    """The topic or stream that a job reads, under the name of a subscriber. With `end`, batches stop there.

    If it is `aligned`, a batch ends at the same time in all partitions, so that few records of a backlog arrive late.
    """

    def __init__(
        self,
        connected: Connected[Namespace],
        options: StreamOptions,
        subscriber: str | None = None,
        end: End | None = None,
        *,
        aligned: bool = False,
        parallelism: Callable[[], int] = lambda: 1,
    ) -> None:
        self._connected, self._parallelism = connected, parallelism
        self._aligned, self._topics = aligned, Topics(connected.client)
        self._run, self._namespace = connected.run, connected.client
        self._options = replace(options, source_id=subscriber)
        self._planner = StreamPlanner(connected.client, self._options)
        self._planner.target, self._end = None if end is None else end.positions, end

    def end(self, *, acknowledged: bool) -> End:
        """Return the end of the source, if need be after all that is `acknowledged`. Raises if it is missing."""
        now, latest = time.time(), RequestedOffsets(LATEST)
        if acknowledged:
            self._run(gather_bounded(self._wait_until_visible, self._run(self._planner.positions(latest)), AT_ONCE))
        return End(self._run(self._planner.positions(latest)), now)

    async def _wait_until_visible(self, name: str) -> None:
        stream = await Stream.load(self._namespace.context, name)
        try:
            async with asyncio.timeout(VISIBILITY_SECONDS):
                await stream.abandoned().wait_until_visible()
        except TimeoutError:
            with suppress(RoleRefused):
                if await self._namespace.recover_abandoned(name):
                    return
            log.warning("stream %s: its writer has not flushed the last records, so a later run stores them", name)

    @property
    def holds_retention(self) -> bool:
        return not self._planner.is_read_only

    def blockages(self, reached: Offset) -> list[Blockage]:
        return self._run(find_blockages(self._namespace, reached.positions))

    def compacted_unread(self, reached: Offset, started_ms: int | None, *, only_deletions: bool) -> list[str]:
        """Return the streams in which compaction may have removed records after an offset, since a table was started.

        A deletion that was compacted before then has already removed its key's records, so the table never had those.
        """
        streams = self._run(self._planner.compacted_unread(reached, only_deletions=only_deletions))
        if not streams or started_ms is None:
            return streams
        later = {name: max(reached.positions[name], self._run(self._cleaned_end(name, started_ms))) for name in streams}
        rest = replace(reached, positions=later)
        return self._run(self._planner.compacted_unread(rest, only_deletions=only_deletions))

    async def _cleaned_end(self, name: str, time_ms: int) -> DLSN:
        segments = await (await Stream.load(self._namespace.context, name)).history.segments()
        cleaned = takewhile(lambda each: each.cleaned is not None and each.cleaned.time_ms < time_ms, segments)
        return max((each.end for each in cleaned), default=DLSN(1, 0, 0))

    def report_compaction(self, stream: str) -> None:
        """Raise `StreamLossError`, unless the user has allowed losses."""
        why = (
            "the job's subscriber was missing or ahead of the table, as it is with the role read, so compaction may "
            "have removed unread records or deletions; a new table avoids stale rows"
        )
        report_loss(self._options, stream, why)

    def batches_after(self, start: Offset) -> Iterator[Batch]:
        """Yield large batches up to the present end, without moving the subscriber."""
        options = replace(self._options, limits=UNLIMITED)
        end = Source(self._connected, options).end(acknowledged=False)
        source = Source(self._connected, options, end=end, parallelism=self._parallelism)
        while (batch := source.next_batch(start)) is not None:
            yield batch
            start = batch.end

    def initial_offset(self) -> Offset:
        return self._run(self._planner.initial_offset())

    def next_batch(self, start: Offset) -> Batch | None:
        """Plan the batch after an offset, or return None if there are no new records. Raises `StreamLossError`."""
        now, explicit = time.time(), self._options.limits.bytes
        planned_ms = self._run(self._namespace.context.ledgers.clock.bounds()).earliest
        end, last, behind = self._planned(start, explicit or BATCH_BYTES, now)
        if end == start:
            return None
        if behind and explicit is None and (larger := self._parallelism() * layout.FILE_BYTES) > BATCH_BYTES:
            grown = self._planned(start, min(larger, MAX_BATCH_BYTES), now)  # a file for each core
            if grown[0] != start:  # with `minEntriesPerTrigger`, a second batch may not be due
                end, last, behind = grown
        if behind and self._aligned and len(end.positions) > 1:
            with suppress(BookKeeperError):  # the tasks decide whether unreadable records are lost
                end = self._run(self._align(start.start_for(end), end, behind))
        partitions = self._run(self._planner.partitions(start, end))
        for name, first in ({} if start.first else end.initial or {}).items():
            if first > DLSN(1, 0, 0):
                report_loss(self._options, name, "the first records of this new partition were deleted unread")
        # Looked up after the plan, so that the schemas have the version of every planned row.
        schemas = {name: self._run(self._namespace.schema(name)) for name in end.positions}
        size = min(estimated_size(partitions), len(partitions) * self._options.reads.target_partition_bytes)
        shards = min(self._parallelism(), int(size // SHARD_BYTES)) if size >= 2 * SHARD_BYTES else 1
        complete_as_of = None if behind else last.time
        return Batch(start, end, partitions, schemas, complete_as_of, self._run(self._growths()), shards, planned_ms)

    def _planned(self, start: Offset, limit: int, now: float) -> tuple[Offset, End, dict[str, DLSN]]:
        """Return where a batch of this size ends, where the source does, and the partitions that are left behind."""
        self._planner.limits = replace(self._options.limits, bytes=limit)
        end = self._run(self._planner.latest_offset(start, limited=True))
        last = self._end or End(self._available().positions, now)
        return end, last, {name: at for name, at in end.positions.items() if at < last.positions.get(name, at)}

    async def _growths(self) -> list[list[int]]:
        topics = await self._topics.find(self._options.topics.names) if self._options.topics else []
        return [ends for topic in topics for ends in await self._topics.growths.of(topic)]

    async def _align(self, start: Offset, end: Offset, behind: Mapping[str, DLSN]) -> Offset:
        """Shorten a batch to the records before the oldest one that it leaves unread, unless that empties it."""
        txids = []
        for name, position in behind.items():
            async with self._namespace.open_reader(name, position, tail=False) as reader:
                async for record in reader:
                    txids.append(record.txid)
                    break
        cuts = await self._planner.positions(RequestedOffsets(AtTxid(min(txids)))) if txids else {}
        ends = {name: max(start.positions[name], min(at, cuts.get(name, at))) for name, at in end.positions.items()}
        return end if ends == start.positions else replace(end, positions=ends)

    def _available(self) -> Offset:
        return self._run(self._planner.available_offset())

    def release(self, reached: Offset) -> None:
        """Let retention and compaction remove the records before an offset."""
        self._run(self._planner.commit(reached))

    def lag(self, reached: Offset) -> int:
        """Count the records after an offset, as of the last poll."""
        offsets: dict[str, Any] = {"endOffset": reached.to_json(), "latestOffset": self._available().to_json()}
        return sum(self._run(records_behind(self._namespace, {"sources": [offsets]})).values())
