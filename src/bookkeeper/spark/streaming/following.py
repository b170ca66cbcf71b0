"""Follows streams and ledgers for a query: its offsets, and the work of each batch (spec streams §17.4).

Everything is decided by the offsets that Spark hands over, and by what is in the cluster: a process that is started
anew goes on as the one before it would have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ...client.client import BookKeeper
from ...errors import StreamNotFoundError
from ...runtime.api import Runtime
from ...streams.dlsn import DLSN
from ...streams.namespace import Namespace
from ...streams.retention.offloaded import Offloaded
from ...streams.rows.schema import StreamSchema
from ..archive.ranges import ArchivedRange
from ..bounds import ALL, Bounds
from ..errors import OptionError
from ..planning import EntryRange, Snapshot, counted, cut, into_partitions
from .admission import Limits, admit, waiting
from .changes import SourceChanges
from .looking import Deferred, Seen, Sight
from .offsets import STREAMS, Offset
from .sharing import share_records
from .spans import Log, Place, Reach, between, is_stale, latest, resume
from .starting import EARLIEST, LATEST, AtSequenceId, AtTxid, Starting
from .stream_options import StreamOptions, check_count


@dataclass(frozen=True, slots=True)
class Facts:
    """What a task must know of a segment."""

    stream: str
    number: int
    enveloped: bool
    first_txid: int
    sequence_id: int
    """Of its first record."""
    first: tuple[int, int]
    """Records before this entry and slot are left out."""
    stop: tuple[int, int] | None = None
    """And those from this entry and slot on; None: none are."""
    keyed: bool = False
    """Whether the stream's codec is kv1."""
    tag: int | None = None
    """The segment's `tag`, which is part of its positions."""


@dataclass(frozen=True, slots=True)
class Work:
    """What a task reads: ranges of entries, in order."""

    ranges: tuple[EntryRange, ...]
    facts: Mapping[int, Facts]
    """Of segments, by ledger; none for raw ledgers."""
    archived: tuple[ArchivedRange, ...] = ()
    """Before all that: entries of segments that are read from files."""
    schemas: Mapping[str, StreamSchema] = field(default_factory=dict)
    """For a typed read: the schemas of the streams that the batch reads."""
    times: Mapping[str, Bounds] = field(default_factory=dict)
    """For keyed streams: the range of times that a batch read returns."""


@dataclass(frozen=True, slots=True)
class _View:
    """Logs as they were at one moment, and where reading goes on in each."""

    logs: Mapping[str, Log]
    """Those that are there."""
    starts: Mapping[str, Place]
    """Of all."""

    @property
    def ends(self) -> dict[str, Place]:
        return {name: self.logs[name].end(start) if name in self.logs else start for name, start in self.starts.items()}


class Follower:
    """The logs of one query."""

    def __init__(
        self, client: BookKeeper, namespace: Namespace | None, options: StreamOptions, runtime: Runtime
    ) -> None:
        """`namespace`: None for raw ledgers."""
        self._options = options
        self._runtime = runtime
        self._sight = Sight(client, namespace, options.reads, options.read_from)
        self._changes = SourceChanges(self._sight, options)
        self.target: Mapping[str, Place] | None = None
        """Nothing behind it is read: for a query that ends with what is there."""
        self._view: _View | None = None
        self._looked = 0.0
        self._last_batch: float | None = None
        """When one was made last, by this process."""

    async def begin(self) -> Offset:
        """Where a new query starts. Raises `StreamNotFoundError`, `NoSuchLedgerOnMetadataError`."""
        return Offset(self._options.kind, await self.places(self._options.starting), first=True)

    async def places(self, wanted: Starting, deferred: Deferred | None = None) -> dict[str, Place]:
        """What the options say, as places.

        Raises `OptionError` for a time that no record is as late as, `StreamNotFoundError`,
        `NoSuchLedgerOnMetadataError`.
        """
        options = self._options
        if options.wait_for_streams and options.topics is not None:
            await self._sight.wait_for_topics(options.topics.names, options.wait_for_streams, options.min_poll)
        elif options.wait_for_streams:
            await self._sight.wait_for(options.logs, options.wait_for_streams, options.min_poll)
        names = await self._names(required=True)
        if options.topics is not None:
            wanted = wanted.for_partitions(names)
        found: dict[str, Place] = {}
        for name in names:
            try:
                found[name] = await self._place(name, wanted, deferred)
            except StreamNotFoundError:
                if self._options.pattern is None:
                    raise  # else it was deleted after it was listed
        return found

    async def _names(self, *, required: bool = False) -> tuple[str, ...]:
        """Return the logs that the options select now. Raises `OptionError` if they are too many."""
        options = self._options
        if not options.discovers:
            return options.logs
        if options.topics is not None:
            names = tuple(await self._sight.partitions(options.topics, required=required))
        else:
            names = tuple(filter(options.reads_stream, await self._sight.names()))
        check_count(names)
        return names

    async def _place(self, name: str, wanted: Starting, deferred: Deferred | None = None) -> Place:
        begin = wanted.of(name)
        if isinstance(begin, AtSequenceId):
            begin = await self._sight.find_sequence_id(name, begin.number)
        if isinstance(begin, DLSN):
            begin = await self._sight.checked(name, begin)
        by_time = isinstance(begin, AtTxid) and wanted.by_time and await self._sight.keyed(name)
        if isinstance(begin, AtTxid) and by_time and deferred is not None:
            deferred.times[name], begin = begin.txid, LATEST if deferred.ending else EARLIEST
        log = await self._sight.look(name, None)
        assert log is not None
        match begin:
            case AtTxid(txid):
                # After the look, so that a record which arrives in between is found or lies beyond the end.
                found = await (self._sight.find_time(name, txid) if by_time else self._sight.find(name, txid, deferred))
                place, end = None if found is None else log.place(*found), latest(log)
                if place is not None and place.where < end.where:
                    return max(place, log.earliest, key=lambda at: at.where)
                if wanted.must_exist:
                    raise OptionError(
                        f"stream {name} has no record with {'time' if by_time else 'transaction id'} {txid} or higher; "
                        "set startingOffsetsByTimestampStrategy=latest to start at its end"
                    )
                return end
            case (int(number), int(entry), int(slot)):
                return log.place(number, entry, slot)
        return latest(log) if begin == LATEST else log.earliest

    async def fix_target(self) -> None:
        """Read no further than what is there now. Raises `StreamNotFoundError`, `NoSuchLedgerOnMetadataError`."""
        self.target = await self.places(Starting(LATEST, {}))

    async def tails(self) -> Offset:
        """The ends of all logs, as they were seen last; where nobody has looked yet, as they are."""
        ends = self._view.ends if self._view is not None else await self.places(Starting(LATEST, {}))
        return Offset(self._options.kind, ends)

    async def advance(self, start: Offset, *, limited: bool) -> Offset:
        """Where a batch ends that begins at `start`; `start` itself if there is nothing to read.

        Raises `StreamLossError`.
        """
        self._check(start)
        view = await self._looked_at(start)
        ends = view.ends
        if self.target is not None:
            ends = {name: _least(end, self.target.get(name), view.starts[name]) for name, end in ends.items()}
        newcomers = {name: place for name, place in view.starts.items() if name not in start.places}
        if limited and self.target is None and not start.first and not self._is_due(view, ends):
            return start
        end = start.to(await self._limited(view, ends) if limited else ends, newcomers)
        if end is not start:
            self._last_batch = self._runtime.now()
        return end

    async def _limited(self, view: _View, ends: dict[str, Place]) -> dict[str, Place]:
        """Apply the limits of a trigger. Records are counted only where whole entries would not do."""
        limits, logs = self._options.limits, {name: view.logs.get(name) or Log(name, ()) for name in ends}
        admitted = admit(logs, view.starts, ends, replace(limits, records=None))
        behind = {name: log for name, log in logs.items() if view.starts[name].where < ends[name].where}
        if self._options.kind != STREAMS:
            return admit(logs, view.starts, ends, limits)
        if len(behind) > 1 and (limits.records is not None or admitted != ends):
            return ends | await share_records(self._sight, behind, view.starts, ends, limits)
        if limits.records is None:
            return admitted
        return ends | await share_records(self._sight, behind, view.starts, admitted, Limits(records=limits.records))

    def _is_due(self, view: _View, ends: Mapping[str, Place]) -> bool:
        waited = None if self._last_batch is None else self._runtime.now() - self._last_batch
        return self._options.patience.is_over(waiting(view.logs, view.starts, ends), waited)

    async def remember(self, reached: Offset) -> None:
        """Store how far the query has come, for those who watch it, and so that what follows is kept. What fails is
        told in the log: the checkpoint is what counts."""
        if self._options.source_id is not None:
            for name, place in reached.places.items():
                await self._sight.subscribe(self._options.source_id, name, DLSN(*place.where))

    def _check(self, offset: Offset) -> None:
        """Raises `OptionError` for an offset of another query."""
        options, names = self._options, set(offset.places)
        same = all(map(options.reads_stream, names)) if options.discovers else names == set(options.logs)
        retiring = options.topics is not None and any(map(options.reads_stream, names))
        if offset.kind != options.kind or not (same or (retiring and not options.reads.fail_on_data_loss)):
            retire = ", or run one batch with failOnDataLoss=false to retire the other topics" if retiring else ""
            raise OptionError(
                f"the checkpoint belongs to a query that reads {', '.join(sorted(names))}: use a new checkpoint "
                f"to read {options.topics or options.pattern or ', '.join(options.logs)}{retire}"
            )

    async def _looked_at(self, start: Offset) -> _View:
        """The logs behind an offset; looked at once in a while only, if all was read that was seen."""
        now = self._runtime.now()
        view = self._view
        same = view is not None and {n: p.where for n, p in start.places.items()} == {
            n: p.where for n, p in view.ends.items()
        }
        if view is not None and same and self.target is None and now - self._looked < self._options.min_poll:
            return _View(view.logs, view.ends)
        kept = {name: place for name, place in start.places.items() if self._options.reads_stream(name)}
        for name in sorted(start.places.keys() - kept.keys()):
            self._sight.lose(name, "its topic is no longer subscribed")
        self._view = await self._view_from({**kept, **await self._newcomers(start.places)}, start)
        self._looked = now
        return self._view

    async def _newcomers(self, known: Mapping[str, Place]) -> dict[str, Place]:
        """Return the start of each new stream or partition. With a target, only those that existed at that time."""
        if not self._options.discovers:
            return {}
        found: dict[str, Place] = {}
        for name in await self._names() if self.target is None else self.target:
            with suppress(StreamNotFoundError):  # deleted after it was listed
                if name not in known and (log := await self._sight.look(name, None)) is not None:
                    found[name] = log.earliest
        return found

    async def _view_from(self, places: Mapping[str, Place], reached: Offset | None = None) -> _View:
        """`reached`: the offset of a running query, for which an overwrite is a change."""
        logs: dict[str, Log] = {}
        starts: dict[str, Place] = {}
        for name, place in places.items():
            log = await self._sight.look(name, place)
            if log is None:
                if not self._options.discovers:  # else the loss is accepted, and the query forgets the stream
                    starts[name] = place
                continue
            if reached is not None and self._options.kind == STREAMS:
                await self._changes.check_overwrite(reached, log)
            resumed = resume(log, place)
            if resumed.lost is not None:
                truncated = place.number and place.where < log.earliest.where and not is_stale(log, place)
                if not (truncated and await self._sight.is_retained(name, place)):
                    self._sight.lose(name, resumed.lost)
                log = await self._sight.look(name, resumed.place) or log
            logs[name], starts[name] = log, resumed.place
        self._sight.forget(
            logs, {span.ledger_id for log in logs.values() for span in log.spans if span.end is not None}
        )
        return _View(logs, starts)

    async def work(self, start: Offset, end: Offset) -> list[Work]:
        """The tasks of a batch. Raises `StreamLossError`."""
        self._check(end)
        start = start.start_for(end)
        return await self.work_between({name: start.places[name] for name in end.places}, end.places, running=True)

    def _seen(self, starts: Mapping[str, Place], ends: Mapping[str, Place]) -> _View | None:
        """The last view, if a batch begins where it does and ends within it: then nothing is looked at again."""
        view = self._view
        if view is None or any(view.starts.get(name) != place for name, place in starts.items()):
            return None
        reached = view.ends
        within = all(name in reached and end.where <= reached[name].where for name, end in ends.items())
        return view if within else None

    async def batch_work(self) -> list[Work]:
        """Return the tasks of a batch read."""
        first, stop = Deferred(ending=False), Deferred(ending=True)
        starts = await self.places(self._options.starting, first)
        works = await self.work_between(starts, await self.places(self._options.ending, stop))

        def bounded(piece: ArchivedRange) -> ArchivedRange:
            return replace(piece, first_txid=first.txids.get(piece.uri), stop_txid=stop.txids.get(piece.uri))

        times = {
            name: ALL.within(first.times.get(name, ALL.least), stop.times.get(name, ALL.greatest + 1) - 1)
            for name in first.times.keys() | stop.times.keys()
        }
        return [replace(work, archived=tuple(map(bounded, work.archived)), times=times) for work in works]

    async def work_between(
        self, starts: Mapping[str, Place], ends: Mapping[str, Place], *, running: bool = False
    ) -> list[Work]:
        """The tasks that read from one place of each log to another."""
        view = self._seen(starts, ends) or await self._view_from(starts)
        ends = dict(ends)
        for name, log in view.logs.items():
            if is_stale(log, ends[name]):  # a replayed batch; the next one continues with the new records
                ends[name], why = resume(log, ends[name])
                self._sight.lose(name, why or "")
        works = await self._works(view, ends)
        typed = self._options.typed
        if typed is None or not works:
            return works
        read = [name for name, log in view.logs.items() if between(log, view.starts[name], ends[name])]
        schemas = {name: typed.check(name, await self._sight.schema(name)) for name in read}
        if len(self._options.logs) == 1:  # it may not have existed at load time
            typed.check_names(schemas[read[0]].row)
        for name in read if running else ():
            self._changes.check_columns(name, schemas[name])
        return [replace(work, schemas=schemas) for work in works]

    async def _works(self, view: _View, ends: Mapping[str, Place]) -> list[Work]:
        ranges: list[EntryRange] = []
        archived: list[ArchivedRange] = []
        facts: dict[int, Facts] = {}
        for name, log in view.logs.items():
            place, end = view.starts[name], ends[name]
            reached = log.end(place)
            if reached.where < end.where:
                self._sight.lose(name, resume(log, reached).lost or f"it ends at {reached}, before {end}")
            reaches = between(log, place, end)
            keyed = bool(reaches) and await self._sight.keyed(name)
            for reach in reaches:
                seen = self._sight.seen[reach.span.ledger_id]
                if not self._may_hold(seen, keyed):
                    continue
                if seen.copy is not None:
                    archived.append(_archived(name, seen.copy, reach))
                    continue
                assert seen.snapshot is not None
                ranges += self._cut(seen.snapshot, reach)
                if (segment := seen.segment) is not None:
                    facts[segment.ledger_id] = Facts(
                        name,
                        segment.number,
                        segment.enveloped,
                        segment.first_txid,
                        segment.sequence_id,
                        (reach.first, reach.first_slot),
                        None if reach.stop_slot is None else (reach.last, reach.stop_slot),
                        keyed,
                        segment.tag,
                    )
        reads = self._options.reads
        most = reads.max_partition_records
        first = [Work((), {}, tuple(some)) for some in _packed(archived, reads.target_partition_bytes)]
        return first + [
            Work(some, {piece.ledger_id: facts[piece.ledger_id] for piece in some if piece.ledger_id in facts})
            for some in into_partitions(ranges, reads.target_partition_bytes, reads.min_partitions, most)
        ]

    def _may_hold(self, seen: Seen, keyed: bool) -> bool:
        """Whether a segment may have records that are wanted."""
        options = self._options
        return seen.segment is None or options.where.may_hold(
            seen.segment, keyed=keyed, by_txid=options.txid_as_timestamp
        )

    def _cut(self, snapshot: Snapshot, reach: Reach) -> list[EntryRange]:
        ranges = cut(snapshot, ALL.within(reach.first, reach.last))
        most = self._options.reads.max_partition_records
        if most is None:
            return ranges
        return [part for piece in ranges for part in counted(piece, reach.span.entry_records, most)]


def _archived(stream: str, copy: Offloaded, reach: Reach) -> ArchivedRange:
    size = int(reach.span.entry_bytes * (reach.last - reach.first + 1))
    return ArchivedRange(
        copy.uri,
        copy.rows,
        reach.first,
        reach.last,
        reach.first_slot,
        reach.stop_slot,
        size,
        copy.sums,
        tag=copy.segment.tag,
        stream=stream,
    )


def _packed(ranges: Sequence[ArchivedRange], wanted: int) -> Iterator[list[ArchivedRange]]:
    """In parts of about so many bytes, in order: large files in several, small ones together."""
    some: list[ArchivedRange] = []
    size = 0
    for piece in (part for each in ranges for part in each.parts(wanted)):
        if some and size + piece.bytes > wanted:
            yield some
            some, size = [], 0
        some.append(piece)
        size += piece.bytes
    if some:
        yield some


def _least(end: Place, target: Place | None, start: Place) -> Place:
    """As far as the target, but never back."""
    if target is None or end.where <= target.where:
        return end
    return target if target.where > start.where else start
