"""Offloads completed stream segments to Parquet files, and optionally deletes their ledgers (spec streams §18).

- Spark's driver makes one plan (`offload_plan`). A dry run reports it; a real run executes it and never deletes more.
- A task writes a durable, verified file (`segment_file`) and then adds it to the stream's index. A killed job loses
  only what is not indexed yet.
- Before any ledger is deleted, the driver opens its file, which catches a directory that only an executor can see.
  Files from earlier runs are also synced and read in full. Subscribers are checked again just before the deletion.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

from pyspark.sql import SparkSession

from ... import Codec, Namespace, RetentionMode, StreamSchema
from ...errors import IncorrectParameterError, NoSuchLedgerOnMetadataError
from ...metadata.walking import gather_bounded
from ...runtime.api import Runtime
from ...runtime.real import RealRuntime
from ...streams.archive.parquet import COLUMNS, RAW_PAYLOAD, open_copy
from ...streams.dlsn import DLSN, LOWER_BOUND
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.retention.offloaded import Offloaded, compacted_error
from ...streams.stream import Stream
from ...topics.catalog import Topics
from ..archive.segment_file import archive, file_name, verify, with_rows
from ..bounds import ALL
from ..errors import ArchiveError, plain_errors
from ..files import join, location_of, open_files, reach, setting
from ..planning import AT_ONCE, EntryRange, Snapshot, closed_metadata, cut
from ..reading import RangeReader, ReadStats
from ..session import Connected, namespace_session
from ..streaming.discovery import selected_streams
from ..streaming.partitions import SegmentSlice
from ..streaming.records import RecordBatches
from ..streaming.stream_options import StreamOptions
from ..writing.partitioning import topic_named
from .offload_plan import deletion, wanted
from .running import Counter, OnProgress, spark_errors, spark_job, watched

log = logging.getLogger(__name__)

T = TypeVar("T")
R = TypeVar("R")


@dataclass(frozen=True)
class OffloadJob:
    """The parameters of an offload."""

    options: StreamOptions
    """The streams to offload and their read options."""
    archive: str
    """A directory, or an address such as `s3://bucket/path`, that every executor can write to."""
    older_than: float = 0.0
    """The minimum number of seconds since a segment was completed."""
    keep: int = 0
    """The number of newest completed segments of each stream that are not offloaded."""
    delete: bool = False
    """Whether to delete the ledgers of offloaded segments."""
    at_once: int | None = None
    """The maximum number of tasks, or None for one per segment."""
    repair: bool = False
    """Verify the files of segments that still have ledgers, and rewrite missing or damaged ones."""

    def __post_init__(self) -> None:
        if self.older_than < 0 or self.keep < 0:
            raise IncorrectParameterError("older_than and keep must not be negative")
        if self.at_once is not None and self.at_once < 1:
            raise IncorrectParameterError("at_once must be at least 1")

    def session(self) -> Any:
        """Borrow this process's connection to the job's namespace."""
        reads = self.options.reads
        return namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout)

    @property
    def location(self) -> str:
        """The archive's absolute path or URI, which executors and readers open."""
        return location_of(self.archive)


@dataclass(frozen=True)
class Unit:
    """A segment that is to be offloaded."""

    stream: str
    life: int
    segment: SegmentMetadata
    entries: int
    bytes: int
    """Payload of the ledger."""
    keyed: bool
    uri: str
    ranges: tuple[EntryRange, ...]
    indexed: Offloaded | None = None
    """For a repair: what the stream's offload index says about the segment's existing file."""
    schema: StreamSchema | None = None

    def identity(self, namespace: str) -> str:
        """Return text that identifies the segment uniquely, even if its stream is deleted and recreated."""
        return f"{namespace} {self.stream}.{self.life} segment {self.segment.number} ledger {self.segment.ledger_id}"

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "stream": self.stream,
            "segment": self.segment.number,
            "ledger_id": self.segment.ledger_id,
            "records": self.segment.records,
            "bytes": self.bytes,
        }


@dataclass
class StreamPlan:
    """The segments of one stream that an offload copies and deletes."""

    name: str
    units: list[Unit]
    doomed: list[SegmentMetadata] = field(default_factory=list)
    """Segments whose ledgers are to be deleted."""
    relied_on: list[Offloaded] = field(default_factory=list)
    """The files from earlier offloads that must be verified before their segments' ledgers are deleted."""
    kept: dict[str, Any] | None = None


@dataclass(frozen=True)
class OffloadReport:
    """The result of an offload, or its plan if `applied` is false."""

    applied: bool
    archive: str
    streams: int
    """Number of streams examined."""
    planned: list[dict[str, Any]]
    """Segments that are to be offloaded."""
    offloaded: list[dict[str, Any]] = field(default_factory=list)
    deleted: list[dict[str, Any]] = field(default_factory=list)
    """Segments whose ledgers were deleted, or in a dry run would be."""
    seconds: float = 0.0
    namespace: str = ""
    kept: list[dict[str, Any]] = field(default_factory=list)
    """With `delete`: the oldest segment of each stream that keeps its ledger, and the reason."""

    @property
    def rows(self) -> int:
        return sum(each["rows"] for each in self.offloaded)

    @property
    def bytes(self) -> int:
        """The total payload bytes of the segments selected for offloading."""
        return sum(each["bytes"] for each in self.planned)

    @property
    def file_bytes(self) -> int:
        return sum(each["file_bytes"] for each in self.offloaded)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {**self.__dict__, "rows": self.rows, "bytes": self.bytes, "file_bytes": self.file_bytes}


@spark_job
def offload(
    spark: SparkSession | None, job: OffloadJob, *, apply: bool = False, on_progress: OnProgress | None = None
) -> OffloadReport:
    """Plan an offload and, with `apply`, execute it. Without a Spark session the work runs in this process.

    Raises `ArchiveError` for a missing, damaged or foreign file, `StreamNotFoundError`, and the errors of a read.
    """
    began = time.monotonic()
    reach(job.archive)  # a dry run refuses an unusable location too
    with plain_errors(), job.session() as here:
        plans = here.run(_plan(here.client, job, RealRuntime()))
    units = [unit for plan in plans for unit in plan.units]
    planned = [unit.as_dict() for unit in units]
    report = OffloadReport(apply, job.location, len(plans), planned, namespace=job.options.reads.uri)
    relied_on = [copy for plan in plans for copy in plan.relied_on]
    written = _offloaded(spark, job, units, on_progress) if apply and units else []
    for unit, copy in zip(units, written, strict=apply):
        report.offloaded.append({**unit.as_dict(), "rows": copy.rows, "uri": copy.uri, "file_bytes": copy.file_bytes})
    if job.delete:
        _refuse(_problems([*relied_on, *written], full=False))
        if apply and relied_on:
            _refuse(_distributed(spark, job, relied_on, partial(_problems, full=True)))
        with plain_errors(), job.session() as here:
            for plan in plans:
                gone = here.run(_delete(here.client, plan)) if apply and plan.doomed else plan.doomed
                report.deleted.extend(_named(plan.name, segment) for segment in gone)
        report.kept.extend(plan.kept for plan in plans if plan.kept is not None)
    return replace(report, seconds=time.monotonic() - began)


def _named(stream: str, segment: SegmentMetadata) -> dict[str, Any]:
    return {"stream": stream, "segment": segment.number, "ledger_id": segment.ledger_id}


def _distributed(
    spark: SparkSession | None, job: OffloadJob, items: Sequence[T], work: Callable[[Iterable[T]], Iterable[R]]
) -> list[R]:
    """Run `work` over the items on Spark, or locally without a session, and return the results in order."""
    if spark is None:
        return list(work(items))
    with spark_errors():
        parts = spark.sparkContext.parallelize(items, min(len(items), job.at_once or len(items)))
        return parts.mapPartitions(work).collect()


# --- planning ---


async def _plan(namespace: Namespace, job: OffloadJob, runtime: Runtime) -> list[StreamPlan]:
    options = job.options
    names: list[str] = []
    for name in options.logs:
        names += topic.streams if (topic := await topic_named(namespace, name)) else [name]
    if options.topics is not None:
        names = await selected_streams(namespace, Topics(namespace), options, required=True)
    if options.pattern is not None:
        names = [name async for name in namespace.list(recursive=True) if options.reads_stream(name)]
    names = list(dict.fromkeys(names))
    if compacted := [name for name in names if await _is_compacted(namespace, name)]:
        if options.pattern is None:
            raise compacted_error(compacted[0])
        log.warning("compacted or merged streams are not offloaded: %s", ", ".join(compacted))
        names = [name for name in names if name not in compacted]
    completed_before = runtime.wall_ms() - int(job.older_than * 1000)
    return [await _plan_stream(namespace, job, name, completed_before) for name in names]


async def _is_compacted(namespace: Namespace, name: str) -> bool:
    return await (await Stream.load(namespace.context, name)).may_be_compacted()


async def _decided_segments(stream: Stream) -> Sequence[SegmentMetadata]:
    stored = (await stream.segments.load()).segments
    if len(decided := await stream.history.decided(stored)) < len(stored):
        text = "stream %s: segment %d has an open transaction, so it and later ones are not offloaded or counted"
        log.warning(text, stream.name, stored[len(decided)].number)
    return decided


async def _plan_stream(namespace: Namespace, job: OffloadJob, name: str, completed_before: int) -> StreamPlan:
    index = namespace.context.offloads(name)
    life = await index.life()
    stream = await Stream.load(namespace.context, name)
    segments = await _decided_segments(stream)
    done = await index.load(range(segments[0].number, segments[-1].last_number + 1) if segments else range(0))
    keyed = await namespace.codec(name) is Codec.KV1
    schema = await namespace.schema(name)  # read after the segments, so it has the versions of all their rows
    retention = (await namespace.context.settings(name).policy()).retention
    if retention is not None and retention.mode is RetentionMode.AUTO:
        log.warning(
            "the retention of stream %s does not wait for offload, and can delete segments that have no file; offload "
            "well before they expire, or turn retention off and let the offload delete the ledgers",
            name,
        )

    async def unit_of(segment: SegmentMetadata) -> Unit:
        ledger = await closed_metadata(namespace.client, segment.ledger_id)
        if not ledger.closed:
            raise ArchiveError(
                f"cannot offload segment {segment.number} of {name}: its ledger {segment.ledger_id} is not closed; "
                "check the stream with `bookkeeper stream verify`"
            )
        last, copy = ledger.last_entry_id, done.get(segment.number)
        ranges = tuple(cut(Snapshot(ledger, last, ledger.length), ALL.within(segment.first.entry, last)))
        uri = copy.uri if copy else join(job.location, file_name(name, segment.number, segment.ledger_id))
        return Unit(name, life, segment, last + 1, ledger.length, keyed, uri, ranges, copy, schema)

    due = wanted(segments, done.keys(), completed_before, job.keep)
    if job.repair:
        due += await _repairable(namespace, segments, done.values())
    plan = StreamPlan(name, await gather_bounded(unit_of, due, AT_ONCE))
    if job.delete:
        plan.doomed, reason = deletion(segments, done, completed_before, job.keep, await _unread(namespace, name))
        copied = {segment.number for segment in due}
        others = [segment for segment in plan.doomed if segment.number not in copied]
        assert all(segment.number in done or segment.truncation is Truncation.TRUNCATED for segment in others)
        plan.relied_on = [done[segment.number] for segment in others if segment.number in done]
        if reason is not None:
            plan.kept = {**_named(name, segments[len(plan.doomed)]), "reason": reason}
    return plan


async def _repairable(
    namespace: Namespace, live: Sequence[SegmentMetadata], copies: Iterable[Offloaded]
) -> list[SegmentMetadata]:
    """Return the offloaded segments whose Parquet files can be rewritten because their ledgers still exist. A segment
    that was offloaded whole is returned as untruncated, so that its new file has the same rows."""
    ledgers = {segment.ledger_id for segment in live}
    found = []
    for copy in copies:
        if copy.segment.ledger_id in ledgers:
            with suppress(NoSuchLedgerOnMetadataError):  # a truncated segment's record can outlive its ledger
                await namespace.client.get_ledger_metadata(copy.segment.ledger_id)
                found.append(replace(copy.segment, status=0) if copy.rows == copy.segment.records else copy.segment)
    return found


# --- files ---


def _offloaded(
    spark: SparkSession | None, job: OffloadJob, units: Sequence[Unit], on_progress: OnProgress | None
) -> list[Offloaded]:
    """Write each segment to a Parquet file, and add the file to its stream's offload index."""
    counter = None if spark is None else Counter(spark)

    def run(mine: Iterable[Unit]) -> Iterator[Offloaded]:
        with plain_errors(), job.session() as here:
            for unit in mine:
                copy = _offload_one(here, job, unit)
                if counter is not None:
                    counter.add(copy.rows, unit.bytes)
                yield copy

    rows, size = sum(unit.segment.records for unit in units), sum(unit.bytes for unit in units)
    with nullcontext() if counter is None else watched(counter, rows, size, on_progress):
        return _distributed(spark, job, units, run)


def _offload_one(here: Connected[Namespace], job: OffloadJob, unit: Unit) -> Offloaded:
    """Write a segment's Parquet file, and then add it to the stream's offload index. Runs in a task."""
    namespace, segment, tally = here.client, unit.segment, ReadStats()
    reads = replace(job.options.reads, fail_on_data_loss=True)  # the file will stand in for the whole ledger
    first = (segment.first.entry, segment.first.slot)
    part = SegmentSlice(unit.stream, segment, first, keyed=unit.keyed)  # with hidden records, which readers omit
    columns = (*COLUMNS, RAW_PAYLOAD) if unit.keyed else COLUMNS
    maker = RecordBatches(replace(job.options, columns=columns, txid_as_timestamp=True), {segment.ledger_id: part})
    files, path = open_files(unit.uri)
    rows = segment.records if segment.truncation is Truncation.ACTIVE else -1
    with closing(here.stream(RangeReader(namespace.client, unit.ranges, reads, tally).pieces())) as pieces:
        schema, batches = with_rows(maker.schema, maker.batches(pieces), unit.schema)
        made = archive(files, path, unit.identity(namespace.path), schema, batches, rows)
    tally.report()
    if unit.indexed is not None:
        if made.sums != unit.indexed.sums:
            raise ArchiveError(
                f"cannot reproduce {unit.uri}: the codec or truncation of {unit.stream} changed since the offload; "
                "restore the file from a backup"
            )
        return unit.indexed
    copy = Offloaded(
        segment, segment.sequence_id, unit.entries, unit.bytes, made.rows, unit.uri, made.file_bytes, made.sums
    )
    here.run(namespace.context.offloads(unit.stream).add(copy, unit.life))
    return copy


# --- deleting ledgers ---


def _problems(copies: Iterable[Offloaded], *, full: bool) -> Iterator[str]:
    """Yield a message for each missing or damaged offloaded file. Checks only Parquet footers unless `full` is set."""
    for copy in copies:
        try:
            if full:
                verify(copy)
            else:
                with open_copy(copy.uri, copy.rows, copy.sums, setting):
                    pass
        except ArchiveError as error:
            yield " ".join(str(error).split())


def _refuse(problems: Iterable[str]) -> None:
    for problem in problems:
        raise ArchiveError(
            f"{problem}; no ledger was deleted. Check that the driver and all executors share the archive, "
            "and rewrite missing or damaged files with --repair (repair=True)"
        )


async def _delete(namespace: Namespace, plan: StreamPlan) -> Sequence[SegmentMetadata]:
    """Delete offloaded segments' ledgers as planned, unless a subscriber needs them. Return the segments freed."""
    unread = await _unread(namespace, plan.name)
    read = [segment for segment in plan.doomed if unread is None or segment.number < unread.segment]
    if len(read) < len(plan.doomed):
        plan.kept = {**_named(plan.name, plan.doomed[len(read)]), "reason": "a subscriber has not read past it"}
    return await (await Stream.load(namespace.context, plan.name)).release_offloaded(read)


async def _unread(namespace: Namespace, name: str) -> DLSN | None:
    """Return the position of a stream's slowest subscriber, or None without subscribers. A subscriber that has no
    position yet counts as being at the start of the stream."""
    positions = (await namespace.subscriptions(name).list()).values()
    return min((position or LOWER_BOUND for position in positions), default=None)
