"""Moves the records of one topic or stream into its table, a batch at a time.

Each step starts from the state in the table. After any error, everything that was read or opened is discarded, so a
retry is the same as a restart, except that it stays bound to the same tables.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from .. import Namespace
from ..runtime.concurrency import gather_bounded
from ..spark.errors import OptionError
from ..spark.files import locate
from ..spark.planning import AT_ONCE
from ..spark.session import Connected
from ..spark.streaming.offsets import Offset
from ..streams.rows.types import DataType
from .batches import BatchWriter, Stored
from .cleaning import Cleaner
from .columns import NO_FIELDS, storable
from .erasure import forget_notes
from .failures import (
    classified_for_step,
)
from .formats.binding import Binding
from .formats.opening import open_format, open_unchecked
from .open_transactions import OpenTransactions
from .plan import LATEST, TablePlan, TableReport, parse_fields
from .serde.decoding import DEAD_LETTER
from .serde.omission import Omission
from .siblings import Siblings
from .source import End, Source, read_options
from .state import State
from .subscribers import check_other_tables, subscriber_of, take_over
from .table import Table
from .tasks import RunTasks
from .upsert.key_audit import audit_keys, key_faults

COMMIT_CHECK_SECONDS = 60.0
"""How often a running job checks that no other writer has overwritten one of its earlier commits."""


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
        self.plan = plan
        self.report = TableReport()
        self.succeeded = 0.0
        """When a step last succeeded, in seconds since the epoch."""
        self._declared = declared
        self._run = run
        self._siblings = siblings
        self._on_progress = on_progress
        self._reads = read_options(plan)
        self._values = _declared_columns(plan, declared)
        self._bindings = _bindings(plan)
        self._open_transactions = OpenTransactions(follow=plan.follow)
        self._end: End | None = None
        """Where a job that runs once stops."""
        self._opened: _Opened | None = None
        self._connections = ExitStack()
        self._has_opened = False
        self._commits_checked_at = 0.0
        self._subscriber_is_behind = False
        """Whether the last step has committed a batch, past which the subscriber has not advanced yet."""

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
            table = self._bindings[self.plan.table].name
            error = classified_for_step(raised, table, has_opened=self._has_opened, has_stored=self.report.records > 0)
            if error is raised:
                raise
            raise error from raised

    def _open(self, connected: Connected[Namespace]) -> _Opened:
        """Open and check the tables and the source, and discard what failed attempts have left."""
        plan = self.plan
        table = self._open_table(plan.table, _job(plan), self._values)
        dead_letters = None
        cleaners = {table: Cleaner(table)}
        if plan.dead_letters is not None:
            job: dict[str, object] = {"source": plan.source, "mode": "dead letters"}
            dead_letters = self._open_table(plan.dead_letters, job, DEAD_LETTER)
            cleaners[dead_letters] = Cleaner(dead_letters)
        writer = BatchWriter(plan, self._declared, table, dead_letters, self._siblings)
        if self._end is None:  # also fails for a missing source, before a table is created
            self._end = Source(connected, self._reads).end(acknowledged=not plan.follow)
        streams = list(self._end.positions)

        for written in cleaners:
            written.load()
            written.check_commits()
            written.check_folder()
        if table.is_new:
            self._compare_with_others(connected, table, min(streams))
        writer.decoding()  # raises if the options do not fit the table, before anything changes

        for written, cleaner in cleaners.items():
            cleaner.discard_attempts(plan.history)
            written.configure()
        self._share(table)
        subscriber = self._reads.source_id or self._own_subscriber(connected, table, streams)
        self.report = replace(self.report, subscriber=subscriber)
        if plan.mode == LATEST:
            self._audit_keys(table)

        end = None if plan.follow else self._end
        aligned = plan.debezium and plan.mode == LATEST
        source = Source(connected, self._reads, subscriber, end, aligned=aligned, parallelism=self._run.parallelism)
        self._has_opened = True
        self._commits_checked_at = time.monotonic()
        return _Opened(table, writer, source, cleaners)

    def _open_table(self, name: str, job: dict[str, object], columns: DataType) -> Table:
        """`job` has the settings that the table must have been created with."""
        table_format = open_format(self.plan, name, self._bindings[name])
        self._connections.callback(table_format.close)
        return Table(table_format, self.plan, job, columns, self._run)

    def _audit_keys(self, table: Table) -> None:
        """Check that the table has one row per key, and put the findings into the report."""
        audit_keys(table, again=not self._has_opened)
        warnings = tuple(key_faults(table.state))
        duplicates = table.state.duplicate_keys or 0
        self.report = replace(self.report, key_warnings=warnings, duplicate_keys=duplicates)

    def _share(self, table: Table) -> None:
        """Let the other tables of the pattern know which fields this one omits."""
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
        """Return the subscriber that belongs to this table alone, after moving its earlier positions to that name."""
        name = subscriber_of(table)
        connected.run(gather_bounded(partial(take_over, connected.client, name), streams, AT_ONCE))
        if table.state.subscriber not in ("", name):
            table.rearrange(replace(table.state, subscriber=name))
        return name

    def _check_compaction(self, table: Table, source: Source) -> None:
        """Report what compaction has removed unread. This must precede `release`, which overwrites the evidence."""
        stored = table.state.offset
        if stored is None:
            return
        only_deletions = self.plan.mode == LATEST
        streams = source.compacted_unread(
            Offset.from_json(stored), table.state.started_ms, only_deletions=only_deletions
        )
        if not streams:
            return
        table.load()
        if table.state.offset == stored:  # otherwise another run has advanced the subscriber
            source.report_compaction(streams[0])

    def _loaded(self, connected: Connected[Namespace]) -> _Opened:
        """Return the tables at their latest versions. They are opened again after an error or a rollback."""
        if self._opened is not None:
            self._opened.table.load()
            if self._opened.table.rolled_back:
                self.close()
        if self._opened is None:
            self._opened = self._open(connected)
        elif time.monotonic() >= self._commits_checked_at + COMMIT_CHECK_SECONDS:
            for table in self._opened.cleaners:
                table.check_commits()
            self._commits_checked_at = time.monotonic()
        return self._opened

    def step(self, connected: Connected[Namespace]) -> bool:
        """Store the next batch, if there is one. Returns whether more work is ready.

        The subscriber advances only in the next step, so that a commit that is overwritten meanwhile can be repeated.
        """
        table, writer, source, _ = self._loaded(connected)
        self._check_compaction(table, source)
        table.configure()
        writer.forget_dead_letters()
        has_more_work = writer.finish()

        polled_at = time.time()
        stored = table.state.offset
        reached = source.initial_offset() if stored is None else Offset.from_json(stored)
        source.release(reached)
        batch = source.next_batch(reached)
        self._subscriber_is_behind = batch is not None
        if batch is None:
            assert self._end is not None
            complete_as_of = polled_at if self.plan.follow else self._end.time
            forget_notes(table, complete_as_of)
        else:
            source.release(reached.start_for(batch.end))  # subscribes to new partitions
            self._report_progress(table, lag=source.lag(reached))
            self._count(writer.store(source, batch, self.report.subscriber))
            reached = batch.end
            was_cut_short = batch.complete_as_of is None
            has_more_work = writer.finish() or was_cut_short

        for warning in self.report.key_warnings:
            table.notify(warning)
        self._share(table)
        if self._open_transactions.is_check_due(time.monotonic(), has_more_work=has_more_work):
            found = source.blockages(reached)
            self.report = self._open_transactions.record_check(found, time.monotonic(), self.report)
        self.succeeded = time.time()
        remembered = table.format.binding.flags()
        self.report = replace(self.report, holds_retention=source.holds_retention, remembered_options=remembered)
        self._report_progress(table, lag=source.lag(reached))
        return has_more_work

    def _count(self, stored: Stored) -> None:
        """Add a committed batch to the report, which has a total for each field of `Stored`."""
        totals = {name: getattr(self.report, name) + value for name, value in stored._asdict().items()}
        self.report = replace(self.report, batches=self.report.batches + 1, **totals)

    def _report_progress(self, table: Table, *, lag: int) -> None:
        self.report = replace(self.report, lag=lag, files=table.format.file_count())
        self._on_progress()

    def conclude(self) -> None:
        """Do what the last batch has left to a next step, because there will be none."""
        if self._opened is None or not self._subscriber_is_behind:
            return
        table, writer, source, _ = self._opened
        table.load()
        if not table.rolled_back and table.state.offset is not None:
            writer.forget_dead_letters()
            table.drop_staged()
            source.release(Offset.from_json(table.state.offset))
        self._subscriber_is_behind = False

    def clean(self, *, last: bool) -> None:
        """Delete the files that have expired, if that is due or this was the `last` step."""
        assert self._opened is not None
        if last:
            self.conclude()
        for table, cleaner in self._opened.cleaners.items():
            has_cleaned = cleaner.clean_if_due(time.monotonic(), last=last)
            if has_cleaned and table is self._opened.table:
                self.report = replace(self.report, erasure_delays=cleaner.delays)


def stored_state(plan: TablePlan, run: RunTasks) -> State | None:
    """Return the state of a plan's table, or None if that does not exist."""
    with closing(open_unchecked(plan, plan.table, Binding(plan.table))) as found:
        return Table(found, plan, _job(plan), NO_FIELDS, run).peek()


def _job(plan: TablePlan) -> dict[str, object]:
    """Return the settings that a table keeps from its first run, and that later runs must repeat."""
    return {"source": plan.source, "mode": plan.mode, "debezium": plan.debezium}


def _declared_columns(plan: TablePlan, declared: DataType) -> DataType:
    """Return the declared fields that become columns at once. The tables of a pattern get theirs from the records."""
    if plan.shared:
        return NO_FIELDS
    kept = Omission(parse_fields(plan.omit)).of_type(declared)
    return storable(kept, keep_empty=False) or NO_FIELDS


def _bindings(plan: TablePlan) -> dict[str, Binding]:
    """Return a `Binding` for the table and for that of its dead letters, by their names in the plan."""
    names = [plan.table]
    if plan.dead_letters is not None:
        if locate(plan.dead_letters).name == locate(plan.table).name:
            raise OptionError("the dead letters need a table of their own")
        names.append(plan.dead_letters)
    return {name: Binding(name if plan.catalog else locate(name).name) for name in names}
