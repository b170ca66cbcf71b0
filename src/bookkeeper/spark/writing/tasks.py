"""The task side of the exactly-once sink: writes rows to unpublished draft segments (spec streams §17.6).

All task attempts of a batch share a staging run (`streams.catalog.staging`). A task writes one draft per target
stream and lists it in its commit message. Readers never see drafts. Those that are not published, such as the drafts of
a failed attempt, are deleted with the run.

A run without heartbeats expires. Every task sends them from its start, even while it waits for rows, because a batch
may take days and one task may get its first row long after the others have finished.

If the sink's marker shows that the batch is already published, the task only hashes its rows, for the driver to compare
(`replay`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ... import (
    Compression,
    Namespace,
    RecordTooLargeError,
    StagedSegment,
    Staging,
    StagingLostError,
    TxidOrderError,
    WritePolicy,
)
from ...errors import BookKeeperError, StreamNotFoundError
from ...runtime.concurrency import gather_bounded
from ...runtime.tasks import TaskScope
from ...streams.catalog.naming import stream_name
from ...streams.catalog.sinks import sink_path
from ...streams.catalog.staging import run_path
from ...streams.formats.records import END_TXID
from ...streams.formats.sink_marker import Marker
from ...streams.formats.sink_marker import State as PublishState
from ...streams.rows.types import DataType
from ..errors import OptionError
from .bodies import bodies, can_encode_in_bulk
from .record_encoder import RecordEncoder, Records
from .record_fields import Column
from .replay import MicroBatch, row_sum

log = logging.getLogger(__name__)

ENTRY_BYTES = 480 << 10
"""The target size of the entries that tasks write. Latency does not matter here, and four fill one batch read."""

MIN_ENTRY_BYTES = 32 << 10
"""The least entry size when a topic's many partitions share the write buffers of `maxLedgersPerTask` streams."""

CONCURRENT_PARTITIONS = 32
"""The number of a topic's partitions that a task writes concurrently, which halves the cost of a small batch."""

BEAT_SECONDS = 600.0
"""The interval between the heartbeats that keep a batch's unpublished segments from expiring."""

Rows = Sequence[tuple[str, Records]]
"""Pairs of a target stream and its records."""

UNCOUNTED = "spark-batch"
"""The sink id that holds the unpublished segments of batch writes without an epoch. Its commits are not recorded."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The identity of one batch write or micro-batch of the sink, shared by all its tasks."""

    sink: str
    epoch: int
    run: str
    """The name of the staging run, which groups the unpublished segments of all the batch's tasks."""
    query: str | None
    counted: bool
    """Whether the commit records the epoch under the sink id, so that the batch is published only once."""
    reset: bool = False
    """Whether this write may take over the sink id from another: the option `sinkIdReset`."""


@dataclass(frozen=True, slots=True)
class TaskResult:
    """The content of a task's commit message to Spark's driver."""

    batch: Batch
    partition: int
    run: str | None = None
    """The metadata path of the batch's unpublished segments, if the task wrote any."""
    drafts: Sequence[tuple[str, Mapping[str, Any]]] = ()
    """Pairs of a stream and the unpublished segment written for it, in the form of `SegmentDraft.to_json`."""
    rows: int = 0
    keyed: Sequence[str] = ()
    """New streams that got keyed records, and whose codec the commit must set to kv1."""
    skipped: bool = False
    """Whether the task wrote nothing because the batch's epoch is already published."""
    sums: Mapping[str, int] = field(default_factory=dict)
    """For a batch with an epoch: the sum of the record hashes of each stream, by which a replay is recognised."""
    types: Mapping[str, DataType | None] = field(default_factory=dict)
    """The row type of each stream; None for untyped records."""
    counts: Mapping[str, int] = field(default_factory=dict)
    """For a batch with an epoch: the number of rows of each stream."""
    origin: MicroBatch | None = None
    topics: Mapping[str, str] = field(default_factory=dict)
    """The topic of each partition's stream, for all partitions of the topics that got rows."""


def is_published(marker: Marker | None, batch: Batch) -> bool:
    """Return whether the sink has already committed this batch or a later one, so that tasks can skip writing."""
    if marker is None or not batch.counted or marker.state is not PublishState.DONE:
        return False
    if batch.reset and (batch.query is None or batch.query != marker.query):
        return False
    same = marker.query == batch.query or marker.query is None or batch.query is None
    return same and marker.epoch >= batch.epoch


async def refuse_missing(namespace: Namespace, stream: str, *, create: bool) -> None:
    """Raise `StreamNotFoundError` if a stream does not exist and may not be created."""
    if not create and not await namespace.exists(stream):
        raise StreamNotFoundError(f"there is no stream {stream}, and createStreams is false")


def too_large(stream: str, payloads: Sequence[bytes], before: int, error: RecordTooLargeError) -> RecordTooLargeError:
    """Build an error that names the oversized row. `before` is the number of the task's earlier rows."""
    largest = max(range(len(payloads)), key=lambda number: len(payloads[number]))
    return RecordTooLargeError(
        f"stream {stream}, row {before + largest + 1} of the task: {len(payloads[largest])} bytes "
        f"exceed the record size limit: {error}"
    )


def check_txids(stream: str, txids: Sequence[int | None], last: int, before: int) -> None:
    """Raise `TxidOrderError`, naming the row, if a transaction id is null, out of range or decreasing.

    `last` is the stream's highest id so far, and `before` the number of the task's earlier rows.
    """
    for row, txid in enumerate(txids, before + 1):
        if txid is None or not 0 <= txid < END_TXID:
            raise TxidOrderError(f"stream {stream}, row {row} of the task: {txid} is not a valid transaction id")
        if txid < last:
            raise TxidOrderError(
                f"stream {stream}, row {row} of the task: transaction id {txid} comes after {last}: ids must "
                "not decrease, so sort the rows by txid"
            )
        last = txid


class TaskWriter:
    """Writes a task's rows to new segments, which readers cannot see until the driver commits them. Call `begin`, then
    `add` for each group of rows, then `finish` or `abort`."""

    def __init__(
        self,
        namespace: Namespace,
        batch: Batch,
        *,
        compression: Compression = Compression.NONE,
        create_streams: bool = True,
        max_ledgers: int = 64,
        beat_seconds: float = BEAT_SECONDS,
        partitions: Collection[str] = (),
    ) -> None:
        """Create a writer for at most `max_ledgers` streams. The streams in `partitions` are Kafka topic partitions,
        and do not count towards that limit. The caller may add to that collection later."""
        self._partitions = partitions
        self._namespace = namespace
        self._batch = batch
        self._policy = WritePolicy(buffer_bytes=ENTRY_BYTES, compression=compression)
        self._create = create_streams
        self._max_ledgers = max_ledgers
        self._beat_seconds = beat_seconds
        self._tasks = TaskScope(namespace.client.context.runtime, "task of a write")
        self._staging: Staging | None = None
        self._joining = asyncio.Lock()
        self._lost: StagingLostError | None = None
        self._framing = RecordEncoder(namespace)
        self._open: dict[str, StagedSegment] = {}
        self._rows = 0
        self._sums: Counter[str] = Counter()
        self._counts: Counter[str] = Counter()
        self.skips = False
        """Whether the batch is published already: its rows are not written then."""

    async def begin(self) -> None:
        """Prepare to write a Spark task's rows. Unless the batch is already committed, start the heartbeats that
        protect the uncommitted segments from cleanup. The caller must later call `finish` or `abort`."""
        self.skips = is_published(await self._namespace.last_published(self._batch.sink), self._batch)
        if not self.skips:
            self._tasks.spawn(self._keep_alive(), name="heartbeat")

    async def add(self, rows: Rows) -> None:
        """Append rows to the unpublished segment that this task writes for each of their streams.

        Raises `RecordTooLargeError`, `TxidOrderError`, `OptionError` for too many streams, `StreamNotFoundError`,
        `StagingLostError` if the batch has ended, and client errors. Call `abort` after any error.
        """
        if self._lost is not None:
            raise self._lost
        streams = {stream for stream, _ in rows}
        if len(streams) == len(rows) > 1 and all(stream in self._partitions for stream in streams):
            await gather_bounded(lambda pair: self._add(*pair), rows, CONCURRENT_PARTITIONS)
            return
        for stream, records in rows:
            await self._add(stream, records)

    async def _add(self, stream: str, records: Records) -> None:
        payloads, txids = await self._framing.records(stream, records)
        if payloads and self._batch.counted:
            self._sums[stream_name(stream)] += row_sum(payloads, txids)
            self._counts[stream_name(stream)] += len(payloads)
        if payloads and not self.skips:
            large = await self._framing.admit(stream, records, payloads)
            await self._append(stream, payloads, txids, large)

    async def finish(self, partition: int) -> TaskResult:
        """Close the task's ledgers, and return its commit message for the driver. Raises the same errors as `add`."""
        drafts = [
            (name, (await segment.finish()).to_json() | {"max_time": self._framing.max_times.get(name)})
            for name, segment in self._open.items()
        ]
        await self._tasks.close()
        path = self._staging.path if self._staging is not None else None
        keyed, types = sorted(self._framing.newly_keyed), self._framing.types
        return TaskResult(
            self._batch, partition, path, drafts, self._rows, keyed, self.skips, self._sums, types, self._counts
        )

    async def abort(self) -> None:
        """Delete the segments that the task is still writing. Closed ones are cleaned up when the batch ends."""
        await self._tasks.close()
        for segment in self._open.values():
            await segment.abort()

    async def _append(self, stream: str, payloads: Sequence[bytes], txids: Sequence[int] | None, large: bool) -> None:
        segment = self._open.get(stream)
        if txids is not None:
            last = segment.last_txid if segment is not None else await self._last_txid(stream)
            check_txids(stream, txids, last, self._rows)
        if segment is None:
            segment = self._open[stream] = await self._begin(stream)
        if txids is None and isinstance(payloads, Column) and can_encode_in_bulk(payloads.array):
            await segment.append_bodies(bodies(payloads.array, segment.records + 1, ENTRY_BYTES))
            self._rows += len(payloads)
            return
        try:
            if large:
                await segment.append_large(payloads, txids=txids)
            else:
                await segment.append_batch(payloads, txids=txids, encoded=True)
        except RecordTooLargeError as error:
            raise too_large(stream, payloads, self._rows, error) from None
        self._rows += len(payloads)

    async def _last_txid(self, stream: str) -> int:
        """Return a stream's highest transaction id, or 0 if the stream does not exist or is sealed."""
        if not await self._namespace.exists(stream):
            return 0
        last = (await self._namespace.context.logs.load(stream)).max_txid.value
        return 0 if last == END_TXID else last  # the publisher reports a sealed stream

    async def _begin(self, stream: str) -> StagedSegment:
        policy = self._policy
        if stream in self._partitions:
            share = ENTRY_BYTES * self._max_ledgers // len(self._partitions)
            policy = replace(policy, buffer_bytes=max(min(share, ENTRY_BYTES), MIN_ENTRY_BYTES))
        elif sum(name not in self._partitions for name in self._open) >= self._max_ledgers:
            raise OptionError(
                f"a task has rows for more than {self._max_ledgers} streams: raise maxLedgersPerTask or use "
                "repartition('stream')"
            )
        await refuse_missing(self._namespace, stream, create=self._create)
        async with self._joining:
            if self._staging is None:
                batch = self._batch
                self._staging = await self._namespace.stage(batch.sink, batch.epoch, query=batch.query, run=batch.run)
        return await self._staging.open_segment(stream, policy)

    async def _keep_alive(self) -> None:
        """Send heartbeats until the task or the batch ends, so that the batch's uncommitted segments do not expire."""
        path = run_path(sink_path(self._namespace.path, self._batch.sink), self._batch.epoch, self._batch.run)
        while True:
            joined = self._staging
            try:
                await (joined or await self._namespace.join_staging(path)).beat(after=self._beat_seconds)
            except StagingLostError as error:
                if joined is not None:
                    self._lost = error
                    return
            except BookKeeperError as error:
                log.warning("heartbeat of run %s failed: %s", path, error)
            await asyncio.sleep(self._beat_seconds / 2)
