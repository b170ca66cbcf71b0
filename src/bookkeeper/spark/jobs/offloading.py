"""Offloads completed stream segments to Parquet files, and optionally deletes their ledgers (spec streams §18).

- Spark's driver makes one plan (`offload_plan`). A dry run reports it; a real run executes it and never deletes more.
- A task writes a durable, verified file (`segment_file`) and then adds it to the stream's index. A killed job loses
  only what is not indexed yet.
- Before any ledger is deleted, the driver opens its file, which catches a directory that only an executor can see.
  Files from earlier runs are also synced, read in full and compared with their ledgers. The running brokers must open
  a file of each stream (`archive_checks`). Subscribers are checked again just before the deletion.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

from pyarrow import fs
from pyspark.sql import SparkSession

from ... import Codec, Namespace, StreamSchema
from ...errors import IncorrectParameterError, NoSuchLedgerOnMetadataError
from ...metadata.stores.records.store import RoleRefused
from ...runtime.api import Runtime
from ...runtime.concurrency import gather_bounded
from ...runtime.real import RealRuntime
from ...streams.archive.allowed import checked_archive
from ...streams.archive.layout import FileOwner, folder_of
from ...streams.archive.parquet import COLUMNS, RAW_PAYLOAD, contents, open_copy
from ...streams.catalog.offloads import Offloaded, SegmentTruncatedError
from ...streams.dlsn import DLSN, LOWER_BOUND
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.reading.archived import differs_from_ledger, ledger_contents
from ...streams.retention.offloaded import compacted_error
from ...streams.stream import Stream
from ...topics.archive_checks import ask_brokers
from ...topics.catalog import Topics
from ..archive.segment_file import archive, is_other_file, verify, with_rows
from ..bounds import ALL
from ..errors import ArchiveError, plain_errors
from ..files import join, locate, location_of, open_files, publish, reach, setting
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

CONCURRENT_CHECKS = 4
"""A broker responds to one request at a time, and each must be served within its time limit."""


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
    ignore_brokers: bool = False
    """Delete the ledgers even if a running broker cannot open the files."""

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

    owner: FileOwner
    life: int
    segment: SegmentMetadata
    entries: int
    bytes: int
    """Payload of the ledger."""
    keyed: bool
    folder: str
    """The address of the directory for its file."""
    ranges: tuple[EntryRange, ...]
    indexed: Offloaded | None = None
    """For a repair: what the stream's offload index says about the segment's existing file."""
    schema: StreamSchema | None = None

    @property
    def stream(self) -> str:
        return self.owner.stream

    @property
    def uri(self) -> str:
        return join(self.folder, self.owner.file_name(self.segment))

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
    life: int
    units: list[Unit]
    own_files: set[str] | None = None
    """Before a stream's first offload: the names of the files that an interrupted run may have left."""
    doomed: list[SegmentMetadata] = field(default_factory=list)
    """Segments whose ledgers are to be deleted."""
    relied_on: list[Offloaded] = field(default_factory=list)
    """The files from earlier offloads that must be compared with their ledgers before those are deleted."""
    kept: dict[str, Any] | None = None


class StreamCopy(NamedTuple):
    """An offloaded copy, with the name of its stream."""

    stream: str
    copy: Offloaded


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
    checked_archive(job.location)
    reach(job.archive)  # a dry run refuses an unusable location too
    with plain_errors(), job.session() as here:
        plans = here.run(_plan(here.client, job, RealRuntime()))
        for plan in plans:
            _check_folder(plan)
        here.run(_prepare(here.client, job, plans, apply=apply))
    units = [unit for plan in plans for unit in plan.units]
    planned = [unit.as_dict() for unit in units]
    report = OffloadReport(apply, job.location, len(plans), planned, namespace=job.options.reads.uri)
    written = _offloaded(spark, job, units, on_progress) if apply and units else []
    for unit, copy in zip(units, written, strict=apply):
        report.offloaded.append({**unit.as_dict(), "rows": copy.rows, "uri": copy.uri, "file_bytes": copy.file_bytes})
    if job.delete:
        earlier = [StreamCopy(plan.name, copy) for plan in plans for copy in plan.relied_on]
        new = [StreamCopy(unit.stream, copy) for unit, copy in zip(units, written, strict=apply)]
        _refuse(_unopened([*earlier, *new]))
        if apply and earlier:
            _refuse(_distributed(spark, job, earlier, partial(_differences, job)))
        with plain_errors(), job.session() as here:
            if apply and not job.ignore_brokers:
                here.run(_check_brokers(here.client, plans, [*earlier, *new]))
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
    life = await index.incarnation()
    stream = await Stream.load(namespace.context, name)
    segments = await _decided_segments(stream)
    done = await index.load(range(segments[0].number, segments[-1].last_number + 1) if segments else range(0))
    keyed = await namespace.codec(name) is Codec.KV1
    schema = await namespace.schema(name)  # read after the segments, so it has the versions of all their rows
    owner = await stream.files.owner()

    async def unit_of(segment: SegmentMetadata) -> Unit:
        ledger = await closed_metadata(namespace.client, segment.ledger_id)
        if not ledger.closed:
            raise ArchiveError(
                f"cannot offload segment {segment.number} of {name}: its ledger {segment.ledger_id} is not closed; "
                "check the stream with `bookkeeper stream verify`"
            )
        last, copy = ledger.last_entry_id, done.get(segment.number)
        ranges = tuple(cut(Snapshot(ledger, last, ledger.length), ALL.within(segment.first.entry, last)))
        folder = str(folder_of(locate(copy.uri))) if copy else join(job.location, owner.folder)
        return Unit(owner, life, segment, last + 1, ledger.length, keyed, folder, ranges, copy, schema)

    due = wanted(segments, done.keys(), completed_before, job.keep)
    if job.repair:
        due += await _repairable(namespace, segments, done.values())
    plan = StreamPlan(name, life, await gather_bounded(unit_of, due, AT_ONCE))
    if not await index.exists(life):
        plan.own_files = {owner.file_name(segment) for segment in segments}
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


def _check_folder(plan: StreamPlan) -> None:
    """Refuse to begin in a directory with files of another cluster, or of an earlier stream of this name. Programs that
    read the directory would take those rows for the stream's."""
    if plan.own_files is None or not plan.units:
        return
    folder = plan.units[0].folder
    files, path = open_files(folder)
    try:
        found = files.get_file_info(fs.FileSelector(path, allow_not_found=True))
    except OSError as error:
        raise ArchiveError(f"cannot list {folder}: {error}") from error
    names = {each.base_name for each in found if each.is_file and each.extension == "parquet"}
    if foreign := names - plan.own_files:
        raise ArchiveError(
            f"{folder} has files that stream {plan.name} does not list, such as {min(foreign)}. They are from another "
            "cluster, an earlier stream of that name, or before a restore. Choose another archive, or move the files "
            "away if no cluster uses them"
        )


async def _prepare(namespace: Namespace, job: OffloadJob, plans: Sequence[StreamPlan], *, apply: bool) -> None:
    """Check that the job may open the files of earlier runs. With `apply`, allow the archive, and begin the indexes."""
    context = namespace.context
    units = [unit for plan in plans for unit in plan.units]
    if apply and await context.archives.refused([job.location]):
        try:
            await context.allow_archive(job.location)
        except RoleRefused:
            raise ArchiveError(
                f"servers may not open files in {job.location}, and this profile's role cannot allow that. Ask an "
                f"administrator to run `{context.archives.command_to_add(job.location)}`"
            ) from None
    repaired = [unit.indexed for unit in units if unit.indexed is not None]
    relied_on = [copy for plan in plans for copy in plan.relied_on]
    await context.archives.check(*(copy.uri for copy in [*repaired, *relied_on]))
    for plan in plans:
        if apply and plan.units:
            await context.offloads(plan.name).begin(plan.life)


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
    if unit.indexed is not None:
        return _repair(here, job, unit, unit.indexed)
    copy = _write(here, job, unit)
    try:
        here.run(here.client.context.offloads(unit.stream).add(copy, unit.life))
    except SegmentTruncatedError:  # no index will ever list the file, so nothing else would delete it
        files, path = open_files(copy.uri)
        with suppress(FileNotFoundError):
            files.delete_file(path)
        raise
    return copy


def _write(here: Connected[Namespace], job: OffloadJob, unit: Unit) -> Offloaded:
    """Write a file with the records of a segment's ledger, or find one, and return its index record."""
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
        made = archive(files, path, unit.owner.identity(segment), schema, batches, rows)
    tally.report()
    copy = Offloaded(
        segment, segment.sequence_id, unit.entries, unit.bytes, made.rows, unit.uri, made.file_bytes, made.sums
    )
    if made.reused:
        _compare(here, StreamCopy(unit.stream, copy))
    return copy


def _repair(here: Connected[Namespace], job: OffloadJob, unit: Unit, indexed: Offloaded) -> Offloaded:
    """Replace a listed file that is missing, damaged or not a copy of the ledger, and return the index record."""
    with suppress(ArchiveError):
        verify(indexed)
        _compare(here, StreamCopy(unit.stream, indexed))
        return indexed
    copy = _write(here, job, unit)
    if copy.sums == indexed.sums and not is_other_file(indexed):  # the record stays valid for readers that cache it
        if copy.uri != indexed.uri:
            files, path = open_files(copy.uri)
            publish(files, path, open_files(indexed.uri)[1])
        return indexed
    here.run(here.client.context.offloads(unit.stream).replace(copy, unit.life))  # the old file may be another's
    return copy


def _compare(here: Connected[Namespace], listed: StreamCopy) -> None:
    """Raise `ArchiveError` unless readers get the same records from a file as from its ledger, if that still exists."""
    copy = listed.copy
    stream = here.run(Stream.load(here.client.context, listed.stream))
    in_file = contents(copy, keyed=here.run(stream.settings.keyed()), setting=setting)
    in_ledger = here.run(ledger_contents(stream.segments, copy))
    if in_ledger is not None and not in_ledger.equals(in_file):
        raise differs_from_ledger(copy)


# --- deleting ledgers ---


def _unopened(copies: Iterable[StreamCopy]) -> Iterator[str]:
    """Yield a message for each file that is missing, or whose footer is damaged."""
    for _, copy in copies:
        try:
            with open_copy(copy.uri, copy.rows, copy.sums, setting):
                pass
        except ArchiveError as error:
            yield " ".join(str(error).split())


def _differences(job: OffloadJob, copies: Iterable[StreamCopy]) -> Iterator[str]:
    """Yield a message for each file that is damaged, or differs from its ledger. Runs in a task."""
    with plain_errors(), job.session() as here:
        for listed in copies:
            try:
                verify(listed.copy)
                _compare(here, listed)
            except ArchiveError as error:
                yield " ".join(str(error).split())


def _refuse(problems: Iterable[str]) -> None:
    for problem in problems:
        raise ArchiveError(
            f"{problem}; no ledger was deleted. Check that the driver and all executors share the archive, "
            "and rewrite missing or damaged files with --repair (repair=True)"
        )


async def _check_brokers(namespace: Namespace, plans: Sequence[StreamPlan], copies: Sequence[StreamCopy]) -> None:
    """Have the brokers open one file in each directory whose files are about to become the only copies."""
    doomed = {(plan.name, segment.number) for plan in plans for segment in plan.doomed}
    samples = {copy.uri.rpartition("/")[0]: copy for stream, copy in copies if (stream, copy.segment.number) in doomed}
    try:
        await gather_bounded(partial(ask_brokers, namespace.context), samples.values(), CONCURRENT_CHECKS)
    except ArchiveError as error:
        raise ArchiveError(
            f"{error}. No ledger was deleted. Give the brokers access to the archive; or if no Kafka client reads "
            "these streams, pass --ignore-brokers (ignore_brokers=True)"
        ) from None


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
