"""Moves the records of one topic or stream into its table, a batch at a time.

Each step starts from the state in the table. After any error, everything that was read or opened is discarded, so a
retry is the same as a restart, except that it stays bound to the same tables.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from pyarrow import fs

from .. import Namespace
from ..runtime.concurrency import gather_bounded
from ..spark.errors import OptionError
from ..spark.files import locate
from ..spark.planning import AT_ONCE
from ..spark.session import Connected
from ..spark.streaming.offsets import Offset
from ..streams.rows.types import DataType
from ..topics.transactions.blockages import Blockage
from .batches import BatchWriter
from .cleaning import Cleaner
from .columns import NO_FIELDS, storable
from .erasure import forget_notes
from .failures import BadAccessError, RefusalError, RegistryRefusalError, TransientError, classified
from .formats.api import TableFormat
from .formats.binding import Binding
from .plan import LATEST, TablePlan, TableReport, parse_fields
from .serde.decoding import DEAD_LETTER
from .serde.omission import Omission
from .siblings import Siblings
from .source import End, Source, read_options
from .state import State
from .storage.files import Storage
from .storage.layout import METADATA
from .subscribers import check_other_tables, subscriber_of, take_over
from .table import Table
from .tasks import RunTasks
from .upsert.key_audit import audit_keys, key_faults

log = logging.getLogger(__name__)

_HINT = f"{METADATA}/version-hint.text"

BLOCKAGE_SECONDS = 15.0
"""How often a following job looks for open transactions. It reports those that it finds twice."""

CLEANING_SECONDS, CLEANING_SHARE = 60.0, 0.02
"""The least pause between two cleanings, and its share of the history, with which their cost grows."""


class _Opened(NamedTuple):
    """Everything that an error discards."""

    table: Table
    writer: BatchWriter
    source: Source
    cleaners: dict[Table, Cleaner]


class Pipeline:
    """A source and its tables. It has `siblings` if a pattern has selected it."""

    def __init__(
        self,
        plan: TablePlan,
        declared: DataType,
        run: RunTasks,
        on_progress: Callable[[], None],
        siblings: Siblings | None,
    ) -> None:
        self.plan, self.report, self.succeeded = plan, TableReport(), 0.0
        self._declared, self._run, self._siblings = declared, run, siblings
        self._reads, self._on_progress = read_options(plan), on_progress
        self._end: End | None = None
        """Where a job that runs once stops."""
        self._opened: _Opened | None = None
        self._connections, self._has_opened, self._checked = ExitStack(), False, 0.0
        self._unreleased = False
        self._blockages_due, self._sightings = 0.0, dict[tuple[str, int], int]()
        values = NO_FIELDS if plan.shared else Omission(parse_fields(plan.omit)).of_type(declared)
        self._values = storable(values, keep_empty=False) or NO_FIELDS
        if plan.dead_letters is not None and locate(plan.dead_letters).name == locate(plan.table).name:
            raise OptionError("the dead letters need a table of their own")
        names = (name for name in (plan.table, plan.dead_letters) if name is not None)
        self._bindings = {name: Binding(name if plan.catalog else locate(name).name) for name in names}

    def close(self) -> None:
        """Make any next step start as after a restart."""
        self._opened = None
        self._connections.close()

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Discard everything after an error in the block, and raise one that says whether a retry may succeed."""
        try:
            yield
        except Exception as raised:
            self.close()
            error = classified(raised, f"table {self._bindings[self.plan.table].name}: ")
            has_worked = self.report.records if isinstance(error, RegistryRefusalError) else self._has_opened
            if isinstance(error, RefusalError) and has_worked:
                raise TransientError(str(error)) from raised
            if error is raised:
                raise
            raise error from raised

    def _open(self, connected: Connected[Namespace]) -> _Opened:
        plan, formats = self.plan, list[TableFormat]()
        for name, binding in self._bindings.items():
            formats.append(_format(plan, name, binding))
            self._connections.callback(formats[-1].close)
        table, letters = Table(formats[0], plan, _job(plan), self._values, self._run), None
        if plan.dead_letters is not None:
            letters = Table(formats[1], plan, {"source": plan.source, "mode": "dead letters"}, DEAD_LETTER, self._run)
        writer = BatchWriter(plan, self._declared, table, letters, self._siblings)
        cleaners = {each: Cleaner(each) for each in (table, letters) if each is not None}
        if self._end is None:  # also fails for a missing source, before a table is created
            self._end = Source(connected, self._reads).end(acknowledged=not plan.follow)
        for each in cleaners:
            each.load()
            each.check_commits()
            each.check_folder()
        if table.is_new:
            self._compare_with_others(connected, table, min(self._end.positions))
        writer.decoding()
        for each, cleaner in cleaners.items():
            cleaner.discard_attempts(plan.history)
            each.configure()
        self._share(table)
        subscriber = self._reads.source_id or self._own_subscriber(connected, table, list(self._end.positions))
        self.report = replace(self.report, subscriber=subscriber)
        if plan.mode == LATEST:
            audit_keys(table, again=not self._has_opened)
            faults, duplicates = tuple(key_faults(table.state)), table.state.duplicate_keys or 0
            self.report = replace(self.report, key_warnings=faults, duplicate_keys=duplicates)
        end = None if plan.follow else self._end
        aligned = plan.debezium and plan.mode == LATEST
        source = Source(connected, self._reads, subscriber, end, aligned=aligned, parallelism=self._run.parallelism)
        self._has_opened, self._checked = True, time.monotonic()
        return _Opened(table, writer, source, cleaners)

    def _share(self, table: Table) -> None:
        if self._siblings is not None:
            self._siblings.update(self.plan.source, table.state)

    def _compare_with_others(self, connected: Connected[Namespace], table: Table, stream: str) -> None:
        """Keep a new table from storing what the pattern's other tables omit, or another table of its source."""
        if self._siblings is not None:
            self._share(table)
            table.inherit(*self._siblings.inheritance())
        subscribers = connected.run(connected.client.subscriptions(stream).list())
        check_other_tables(table, subscribers, parse_fields(self.plan.stop_omitting))

    def _own_subscriber(self, connected: Connected[Namespace], table: Table, streams: list[str]) -> str:
        name = subscriber_of(table)
        connected.run(gather_bounded(partial(take_over, connected.client, name), streams, AT_ONCE))
        if table.state.subscriber not in ("", name):
            table.rearrange(replace(table.state, subscriber=name))
        return name

    def _check_compaction(self, table: Table, source: Source) -> None:
        """Report what compaction has removed unread. This must precede `release`, which overwrites the evidence."""
        if (stored := table.state.offset) is None:
            return
        reached = Offset.from_json(stored)
        if streams := source.compacted_unread(reached, table.state.started_ms, only_deletions=self.plan.mode == LATEST):
            table.load()
            if table.state.offset == stored:  # otherwise another run has advanced the subscriber
                source.report_compaction(streams[0])

    def _loaded(self, connected: Connected[Namespace]) -> _Opened:
        if self._opened is not None:
            self._opened.table.load()
            if self._opened.table.rolled_back:
                self.close()
        if self._opened is None:
            self._opened = self._open(connected)
        elif time.monotonic() >= self._checked + CLEANING_SECONDS:
            for each in self._opened.cleaners:
                each.check_commits()
            self._checked = time.monotonic()
        return self._opened

    def step(self, connected: Connected[Namespace]) -> bool:
        """Store the next batch, if there is one. Returns whether more work is ready.

        The subscriber advances only in the next step, so that a commit that is overwritten meanwhile can be repeated.
        """
        table, writer, source, _ = self._loaded(connected)
        self._check_compaction(table, source)
        table.configure()
        writer.forget_dead_letters()
        more, polled, stored = writer.finish(), time.time(), table.state.offset
        reached = source.initial_offset() if stored is None else Offset.from_json(stored)
        source.release(reached)
        batch = source.next_batch(reached)
        self._unreleased = batch is not None
        if batch is not None:
            source.release(reached.start_for(batch.end))  # subscribes to new partitions
            self._update(table, lag=source.lag(reached))
            result, reached = writer.store(source, batch, self.report.subscriber), batch.end
            totals = {name: getattr(self.report, name) + value for name, value in result._asdict().items()}
            self.report = replace(self.report, batches=self.report.batches + 1, **totals)
            more = writer.finish() or batch.complete_as_of is None
        else:
            forget_notes(table, polled if self.plan.follow or self._end is None else self._end.time)
        for warning in self.report.key_warnings:
            table.notify(warning)
        self._share(table)
        if time.monotonic() >= self._blockages_due if self.plan.follow else not more:
            self._report_blockages(source.blockages(reached))
        self.succeeded = time.time()
        remembered = table.format.binding.flags()
        self.report = replace(self.report, holds_retention=source.holds_retention, remembered_options=remembered)
        self._update(table, lag=source.lag(reached))
        return more

    def _report_blockages(self, found: list[Blockage]) -> None:
        counts = {each: self._sightings.get((each.stream, each.offset), 0) + 1 for each in found}
        self._sightings = {(each.stream, each.offset): count for each, count in counts.items()}
        self._blockages_due, needed = time.monotonic() + BLOCKAGE_SECONDS, 2 if self.plan.follow else 1
        lasting = [each for each in found if counts[each] >= needed]
        for each in lasting:
            if counts[each] == needed:
                log.warning("%s; see `bookkeeper transaction list`", each)
        records = sum(each.records for each in lasting)
        self.report = replace(self.report, open_transactions=tuple(map(str, lasting)), blocked_records=records)

    def _update(self, table: Table, *, lag: int) -> None:
        self.report = replace(self.report, lag=lag, files=table.format.file_count())
        self._on_progress()

    def conclude(self) -> None:
        """Do what the last batch has left to a next step, because there will be none."""
        if self._opened is None or not self._unreleased:
            return
        table, writer, source, _ = self._opened
        table.load()
        if not table.rolled_back and table.state.offset is not None:
            writer.forget_dead_letters()
            table.drop_staged()
            source.release(Offset.from_json(table.state.offset))
        self._unreleased = False

    def clean(self, *, last: bool) -> None:
        """Delete the files that have expired, if that is due or this was the `last` step."""
        assert self._opened is not None
        table, _, _, cleaners = self._opened
        if last:
            self.conclude()
        for each, cleaner in cleaners.items():
            binding, history = each.format.binding, min(each.format.retention, each.format.usual_retention)
            if last or time.monotonic() >= binding.cleaned + max(CLEANING_SECONDS, history * CLEANING_SHARE):
                binding.cleaned = time.monotonic()
                cleaner.clean(last=last)
                if each is table:
                    self.report = replace(self.report, erasure_delays=cleaner.delays)


def stored_state(plan: TablePlan, run: RunTasks) -> State | None:
    """Return the state of a plan's table, or None if that does not exist."""
    with closing(_unchecked_format(plan, plan.table, Binding(plan.table))) as found:
        return Table(found, plan, _job(plan), NO_FIELDS, run).peek()


def _job(plan: TablePlan) -> dict[str, object]:
    return {"source": plan.source, "mode": plan.mode, "debezium": plan.debezium}


def _unchecked_format(plan: TablePlan, table: str, binding: Binding) -> TableFormat:
    if plan.format == "delta":
        from .formats.delta.table import DeltaFormat

        return DeltaFormat(table, binding)
    try:
        from .formats.iceberg.table import IcebergFormat
    except Exception as error:  # importing PyIceberg reads its configuration
        raise OptionError(f"cannot load PyIceberg; check the file .pyiceberg.yaml: {error}") from None
    return IcebergFormat(table, plan.catalog, binding)


def _format(plan: TablePlan, table: str, binding: Binding) -> TableFormat:
    found = _unchecked_format(plan, table, binding)
    storage = found.storage if plan.format == "delta" else Storage(table)
    if plan.catalog is None and binding.identity is None and _has_other_format(storage, plan.format):
        raise OptionError(f"{table} holds a table of another format than {plan.format}; name that format")
    return found


def _has_other_format(storage: Storage, format: str) -> bool:
    """Check a table's folder. This is the first request to its store, and so shows a wrong address or credential."""
    try:
        if storage.info("_delta_log" if format == "iceberg" else _HINT).type != fs.FileType.NotFound:
            return True
        return format == "delta" and any(path.endswith(".metadata.json") for path in storage.listing(METADATA))
    except OSError as error:
        if (place := locate(storage.location)).is_local:
            raise
        raise BadAccessError.of_store(place.name, error) from error
