"""Plans batch reads and streaming queries on streams, with one `RangePlanner` for each (spec streams §17.3, §17.4)."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress, groupby
from typing import Any

from ... import EARLIEST, Namespace, SequenceId
from ...errors import BookKeeperError, StreamNotFoundError
from ...metadata.stores.records.store import RoleRefused
from ...runtime.concurrency import gather_bounded
from ...streams.dlsn import DLSN
from ...streams.formats.first_entry import verifiable
from ...streams.formats.kinds import record_time
from ...streams.formats.segment import SegmentMetadata, Survivors
from ...streams.reading.history import END, History
from ...streams.reading.ranges import SegmentRange, Snapshot
from ...streams.reading.seek import RangePlanner
from ...streams.stream import Stream
from ...topics.catalog import Topics
from ..archive.ranges import ArchivedRange, pack_archived
from ..bounds import ALL
from ..errors import OptionError
from ..planning import AT_ONCE, EntryRange, cut, default_tasks, partitioned, snapshot_by_id
from .admission import Limits
from .changes import SourceChanges, report_loss
from .compaction import CompactionWatch, unaffected_until
from .discovery import selected_streams, wait_until_created
from .offsets import Offset, Positions
from .partitions import Partition, SegmentSlice, pack_compacted
from .planner import Planner
from .progress import KafkaOffsets, sequence_id_at
from .sharing import count_records, share_entries, share_records
from .starting import LATEST, AtSequenceId, AtTxid, RequestedOffsets
from .stream_options import StreamOptions

log = logging.getLogger(__name__)

RECOVERY_INTERVAL = 5.0
"""Seconds between two checks of a stream for records that a dead writer stored but never made visible to readers."""


@dataclass(frozen=True, slots=True)
class TaskBounds:
    """The start or end limits of a batch read that the driver cannot turn into positions, so tasks filter by them."""

    upper: bool
    txids: dict[str, int] = field(default_factory=dict)
    """The bounding transaction id for each offloaded file on S3, since only tasks get the session's credentials."""
    times: dict[str, int] = field(default_factory=dict)
    """The bounding time for each keyed stream, since its records' event times are unordered."""


class StreamPlanner(Planner):
    """Chooses the offsets and tasks of a batch read or streaming query on streams."""

    def __init__(self, namespace: Namespace, options: StreamOptions) -> None:
        super().__init__(namespace.client, options)
        self._namespace = namespace
        self._topics = Topics(namespace)
        self._changes = SourceChanges(options)
        self._streams: dict[str, RangePlanner] = {}
        self._resumed: Positions = {}
        """Where reading continues in each stream, as checked against the segment lists that are loaded now."""
        self._next_recovery: dict[str, float] = {}
        self._compaction = CompactionWatch(namespace)
        self._kafka_offsets = KafkaOffsets()
        self.limits = options.limits
        """The size of the next micro-batch."""
        self.is_read_only = False
        """Whether the profile's role has refused to store a position."""
        self._unstored: set[str] = set()
        """The streams in which the last attempt to store the subscriber's position failed."""

    async def _load(self, name: str, load: Callable[[RangePlanner], Awaitable[None]]) -> RangePlanner:
        """Reload a stream's segments by calling `load` on its planner. Returns that. Raises `StreamNotFoundError`."""

        async def history() -> History:
            return (await Stream.load(self._namespace.context, name)).history

        async def measure(segment: SegmentMetadata) -> Snapshot:
            return await snapshot_by_id(self._client, segment.ledger_id, self._options.reads, closed=segment.completed)

        self._resumed = {}
        if (stream := self._streams.pop(name, None)) is None:
            on_loss = partial(report_loss, self._options, name)
            stream = RangePlanner(await history(), history, measure, on_loss, self._options.read_from)
        await load(stream)
        if stream.layout.at(0) is not None:
            raise OptionError(f"stream {name} has segments in DistributedLog's format 1, which Spark cannot read")
        if any(not last.completed for last in stream.layout.segments[-1:]) and await self._recover(name):
            await load(stream)
        self._streams[name] = stream
        return stream

    async def _load_near(self, name: str, position: DLSN) -> RangePlanner:
        return await self._load(name, partial(RangePlanner.load_near, position=position))

    async def _recover(self, name: str) -> bool:
        """Make the last records of a dead writer visible; return whether there were any."""
        now = self._now()
        if now < self._next_recovery.get(name, now):
            return False
        self._next_recovery[name] = now + RECOVERY_INTERVAL
        try:
            return await self._namespace.recover_abandoned(name)
        except BookKeeperError as error:
            log.warning("%s: cannot recover the last records of a writer that has died: %s", name, error)
            return False

    # --- from options to positions ---

    async def positions(self, wanted: RequestedOffsets, bounds: TaskBounds | None = None) -> Positions:
        if self._options.wait_for_streams:
            await wait_until_created(self._namespace, self._topics, self._options)
        names = await selected_streams(self._namespace, self._topics, self._options, required=True)
        if self._options.topics is not None:
            wanted = wanted.for_partitions(names)
        found = {}
        for name in names:
            try:
                found[name] = await self._position(name, wanted, bounds)
            except StreamNotFoundError:
                if self._options.pattern is not None:
                    continue  # deleted after it was listed
                if name in await self._topics.stored() and await self._topics.get(name):
                    raise StreamNotFoundError(f"{name} is a topic, not a stream; use subscribe={name}") from None
                raise
        return found

    async def _position(self, name: str, wanted: RequestedOffsets, bounds: TaskBounds | None) -> DLSN:
        start = wanted.of(name)
        if isinstance(start, DLSN):
            return await (await self._load_near(name, start)).locate(start)
        if start != LATEST and not isinstance(start, AtTxid | AtSequenceId):
            return (await self._load_near(name, EARLIEST)).layout.earliest
        stream = await self._load_near(name, END)  # first, so that a later record is found or lies beyond the end
        if isinstance(start, AtSequenceId):
            return await stream.locate(SequenceId(start.number))
        end = stream.layout.latest
        if not isinstance(start, AtTxid):
            return end
        by_time = wanted.by_time and await stream.history.keyed()
        as_kafka = self._options.timestamp_mode == "kafka"
        if by_time and bounds is not None and not as_kafka:
            if self._options.topics is not None and self._options.timestamp_mode is None:
                raise OptionError(
                    "a read of topics by time needs the option timestampMode: kafka turns each time into an offset, as "
                    "Kafka's connector does, and filter returns only the rows whose timestamp is between the times"
                )
            bounds.times[name] = start.txid
            return end if bounds.upper else (await self._load_near(name, EARLIEST)).layout.earliest
        await (stream.load_all() if by_time else stream.load_txid(start.txid))
        layout, copy = stream.layout, stream.file_to_search(start.txid)
        if by_time:
            found = await stream.find_time(start.txid, record_time if as_kafka else _timestamp) or end
        elif bounds is not None and copy is not None and copy.uri.startswith(("s3://", "s3a://")):
            bounds.txids[copy.uri] = start.txid
            found = DLSN(copy.segment.number, copy.entries if bounds.upper else 0, 0)
        else:
            found = await stream.find_txid(start.txid)
        if found >= end and wanted.must_exist:
            raise OptionError(
                f"stream {name} has no record with {'time' if by_time else 'transaction id'} {start.txid} or higher; "
                "set startingOffsetsByTimestampStrategy=latest to start at its end"
            )
        return min(end, layout.first_from(found))

    # --- from one offset to the next ---

    async def _poll(self, start: Offset) -> tuple[Positions, Positions]:
        await self._changes.check_partitions(self._topics)
        kept = {name: at for name, at in start.positions.items() if self._options.reads_stream(name)}
        for name in sorted(start.positions.keys() - kept.keys()):
            report_loss(self._options, name, "its topic is no longer subscribed")
        starts = await self._resume(kept | await self._discover(start.positions), start)
        return starts, {**starts, **{name: stream.layout.end(starts[name]) for name, stream in self._streams.items()}}

    async def query_offset(self, start: Offset, *, limited: bool) -> Offset:
        end = await self.latest_offset(start, limited=limited)
        if end is start:
            return start
        if not start.first:
            await self._check_new_streams(end.initial or {})
        layouts = {name: stream.layout for name, stream in self._streams.items() if name in end.positions}
        return await self._compaction.annotated(start, end, layouts, held=self._has_subscriber)

    async def _check_new_streams(self, starts: Positions) -> None:
        """Report a loss if a stream that a running query has found no longer has its first records."""
        for name, position in starts.items():
            if position > DLSN(1, 0, 0) and await sequence_id_at(name, self._streams[name], position) != 0:
                report_loss(self._options, name, "its first records were deleted before the query found it")

    async def reported(self, end: Offset) -> tuple[dict[str, Any], dict[str, Any]]:
        if self._options.topics is None:
            return await super().reported(end)
        return await self._kafka_offsets.reported(self._streams, end, await self.available_offset())

    @property
    def _has_subscriber(self) -> bool:
        return self._options.source_id is not None and not self.is_read_only

    async def check_deletions(self, start: Offset, end: Offset) -> None:
        continued = start.positions.keys() - (end.initial or {}).keys()
        if self._has_subscriber:
            continued &= self._unstored
        for name in sorted(continued & end.positions.keys() & self._streams.keys()):
            if await self._compaction.may_lack_deletions(name, self._streams[name].layout, start, end.positions[name]):
                why = (
                    "the query has fallen behind compaction for longer than tombstones are kept, so its output may "
                    "keep deleted keys; a new checkpoint and output avoid that"
                )
                report_loss(self._options, name, why)

    async def check_subscriber(self, reached: Offset) -> None:
        unread = replace(reached, positions={name: unaffected_until(reached, name) for name in reached.positions})
        if streams := await self.compacted_unread(unread, only_deletions=False):
            why = "the query's subscriber was missing or ahead of its checkpoint, so compaction may have removed "
            report_loss(self._options, streams[0], why + "unread records or deletions")

    async def compacted_unread(self, reached: Offset, *, only_deletions: bool) -> list[str]:
        """Return the streams in which compaction may have removed records after an offset.

        That needs a subscriber that is missing, as after a restore of the metadata, or ahead after a rollback.
        """

        async def is_affected(name: str) -> bool:
            position, context = reached.positions[name], self._namespace.context
            try:
                held = await self._namespace.subscriptions(name).get(self._options.source_id or "")
                if held is not None and held <= position:
                    return False
                segments = await (await Stream.load(context, name)).history.segments()
            except StreamNotFoundError:  # planning reports that
                return False
            thinned = [each for each in segments if each.end > position and each.stored_records < each.records]
            if not (times := [each.cleaned.time_ms for each in thinned if each.cleaned]):
                return False
            if not only_deletions or (policy := (await self._namespace.policy(name)).compaction) is None:
                return True
            return min(times) + policy.delete_retention * 1000 <= (await context.ledgers.clock.bounds()).latest

        return [*compress(reached.positions, await gather_bounded(is_affected, reached.positions, AT_ONCE))]

    async def _discover(self, known: Positions) -> dict[str, DLSN]:
        """Find the streams that the query does not read yet, and return their earliest positions. With the trigger
        AvailableNow, streams created after the query started are ignored."""
        found, target = {}, self.target
        for name in await selected_streams(self._namespace, self._topics, self._options) if target is None else target:
            if name not in known:
                with suppress(StreamNotFoundError):  # deleted after it was listed
                    found[name] = (await self._load_near(name, EARLIEST)).layout.earliest
        return found

    async def _resume(
        self, positions: Positions, reached: Offset | None = None, ends: Positions | None = None
    ) -> Positions:
        """Return the position at which reading resumes in each stream in `positions`, after reloading its metadata. If
        the query's current offset (`reached`) is given, also report streams overwritten since that offset.
        If `ends` is given, later segments need not be loaded."""

        async def resume(name: str) -> DLSN | None:
            position = positions[name]
            try:
                until = END if ends is None else ends[name]
                stream = await self._load(name, partial(RangePlanner.load, since=position, until=until))
            except StreamNotFoundError as error:
                report_loss(self._options, name, f"it no longer exists: {error}")
                return None if self._options.discovers else position  # None makes the query forget the stream
            if reached is not None:
                await self._changes.check_overwrite(reached, name, stream)
            return await stream.resume(position)

        # Polled in turn, the partitions of a topic would show one producer's batch in two micro-batches.
        resumed = zip(positions, await gather_bounded(resume, positions, AT_ONCE), strict=True)
        starts = {name: position for name, position in resumed if position is not None}
        self._streams = {name: stream for name, stream in self._streams.items() if name in starts}
        self._next_recovery = {name: time for name, time in self._next_recovery.items() if name in starts}
        self._resumed = starts
        return starts

    def _unread(self, starts: Positions, ends: Positions) -> dict[str, RangePlanner]:
        return {name: self._streams[name] for name, start in starts.items() if start < ends[name]}

    def _count_entries(self, starts: Positions, ends: Positions) -> int:
        unread = self._unread(starts, ends).items()
        return sum(each.entries for name, stream in unread for each in stream.layout.between(starts[name], ends[name]))

    async def _count_records(self, starts: Positions, ends: Positions) -> int:
        return await count_records(self._unread(starts, ends), starts, ends)

    async def _limit(self, starts: Positions, ends: Positions) -> Positions:
        """Return the position at which a micro-batch must end in each stream to stay within its size limits."""
        limits, unread = self.limits, self._unread(starts, ends)
        layouts = {name: stream.layout for name, stream in unread.items()}
        admitted = share_entries(layouts, starts, ends, replace(limits, records=None))
        if len(unread) > 1 and (limits.records is not None or admitted != ends):
            return await share_records(unread, starts, ends, limits)
        if limits.records is None:
            return admitted
        return await share_records(unread, starts, admitted, Limits(records=limits.records))

    async def commit(self, reached: Offset) -> None:
        """Store the query's positions under the stream subscriber that the option `sourceId` names, if any. A failure
        is only logged, because queries resume from Spark's checkpoint. A position that a restore has undone is refused,
        or retention could delete the new records before it."""
        if (subscriber := self._options.source_id) is None or self.is_read_only:
            return
        for name, position in reached.positions.items():
            try:
                await self._namespace.subscriptions(name).commit(subscriber, verifiable(position))
                self._unstored.discard(name)
            except RoleRefused as error:
                self.is_read_only = True
                log.warning(
                    "this job cannot hold retention back, so records can be deleted or compacted before it has read "
                    "them: %s",
                    error,
                )
                return
            except BookKeeperError as error:
                self._unstored.add(name)
                log.warning("%s: cannot store the position of subscriber %s: %s", name, subscriber, error)

    # --- from positions to partitions ---

    async def batch_partitions(self) -> list[Partition]:
        """Return the tasks of a batch read."""
        await self._changes.check_partitions(self._topics)
        first, stop = TaskBounds(upper=False), TaskBounds(upper=True)
        starts = await self.positions(self._options.starting, first)
        partitions = await self._partitions(starts, await self.positions(self._options.ending, stop), running=False)

        def bounded(piece: ArchivedRange) -> ArchivedRange:
            return replace(piece, first_txid=first.txids.get(piece.uri), stop_txid=stop.txids.get(piece.uri))

        times = {
            name: ALL.within(first.times.get(name, ALL.least), stop.times.get(name, ALL.greatest + 1) - 1)
            for name in first.times.keys() | stop.times.keys()
        }
        return [replace(each, archived=tuple(map(bounded, each.archived)), times=times) for each in partitions]

    def _is_loaded(self, name: str, start: DLSN, end: DLSN) -> bool:
        """Return whether a stream's cached segment list can be reused to plan a read from `start` to `end`."""
        resumed, stream = self._resumed.get(name), self._streams.get(name)
        return resumed == start and resumed.tag == start.tag and end <= (stream.layout.end(start) if stream else start)

    async def _partitions(self, starts: Positions, ends: Positions, *, running: bool = True) -> list[Partition]:
        if not (running and all(self._is_loaded(name, start, ends[name]) for name, start in starts.items())):
            starts = await self._resume(starts, ends=ends)
        streams = {name: self._streams[name] for name in starts if name in self._streams}
        ranges = {name: found for name, stream in streams.items() if (found := stream.ranges(starts[name], ends[name]))}
        partitions, typed = await self._split(ranges), self._options.typed
        if running and self._options.awaits_schema:
            for name in ranges:
                self._changes.check_untyped(name, await streams[name].history.schema())
        if typed is None or not partitions:
            return partitions
        schemas = {name: typed.check(name, await streams[name].history.schema()) for name in ranges}
        for name, schema in schemas.items():
            if len(self._options.logs) == 1:  # it may not have existed at load time
                typed.check_names(schema.row)
            if running:
                self._changes.check_columns(name, schema)
        return [replace(each, schemas=schemas) for each in partitions]

    async def _split(self, ranges: Mapping[str, Sequence[SegmentRange]]) -> list[Partition]:
        """Return the Spark partitions that read these segment ranges, skipping segments that `where` rules out."""
        options = self._options
        pieces: list[EntryRange | tuple[SegmentSlice, float]] = []
        archived, slices, entry_records = [], {}, {}
        for name, of_stream in ranges.items():
            history = self._streams[name].history
            keyed = await history.keyed()
            for each in of_stream:
                segment, source = each.extent.segment, each.extent.source
                if source is None or not options.where.may_hold(
                    segment, keyed=keyed, by_txid=options.txid_as_timestamp
                ):
                    continue
                stop = None if each.stop_slot is None else (each.last, each.stop_slot)
                part = SegmentSlice(
                    name,
                    segment,
                    (each.first, each.first_slot),
                    stop,
                    keyed,
                    await history.cursor(segment).visibility(),
                )
                if isinstance(source, Snapshot):
                    pieces += cut(source, ALL.within(each.first, each.last))
                    slices[segment.ledger_id] = part
                    entry_records[segment.ledger_id] = each.extent.entry_records
                elif isinstance(source, Survivors):
                    part = replace(part, stop=stop or (each.last + 1, 0))
                    pieces += [(part, each.entries * each.extent.entry_bytes)] if source.records else []
                else:
                    archived.append(ArchivedRange.of(name, part.visibility, source, *each[1:]))
        return self._pack(archived, pieces, slices, entry_records, len(ranges))

    def _pack(
        self,
        archived: Sequence[ArchivedRange],
        pieces: Sequence[EntryRange | tuple[SegmentSlice, float]],
        slices: Mapping[int, SegmentSlice],
        entry_records: Mapping[int, float],
        streams: int,
    ) -> list[Partition]:
        """Group ranges of offloaded files, ledgers and compacted segments into Spark partitions. Each kind gets its
        share of the read's tasks."""
        reads, cluster = self._options.reads, self._client.service_uri
        size = max(1, sum(each.bytes if isinstance(each, EntryRange) else each[1] for each in pieces))
        size += sum(each.bytes for each in archived)
        tasks = reads.min_partitions or default_tasks(size, streams)
        target = reads.target_partition_bytes
        if tasks > 1:
            target = min(target, math.ceil(size / tasks))
        found = [Partition(archived=some) for some in pack_archived(archived, target)]
        for alike in (list(group) for _, group in groupby(pieces, type)):  # keeps the order of each stream
            if entries := [piece for piece in alike if isinstance(piece, EntryRange)]:
                share = reads.min_partitions or max(1, math.ceil(tasks * sum(each.bytes for each in entries) / size))
                for some in partitioned(entries, replace(reads, min_partitions=share), entry_records):
                    used = {piece.ledger_id: slices[piece.ledger_id] for piece in some}
                    found.append(Partition(some, (), cluster, used))
            else:
                found += pack_compacted([piece for piece in alike if not isinstance(piece, EntryRange)], target)
        return found


def _timestamp(own: int | None, txid: int) -> int:
    """Return the value of a record's `timestamp` column, in milliseconds."""
    return txid if own is None else own
