"""Moves the records of one topic or stream into its table, a batch at a time.

Each step starts from the state in the table. After any error, everything that was read or opened is discarded, so a
retry is the same as a restart, except that it stays bound to the same tables.

The table's state has the offset that it has reached. The job also has a *subscriber* of the source's streams, whose
position keeps retention and compaction from removing unread records. `Source.release` advances it. *Dead letters* are
records that the job could not store. They are staged with their batch, and then copied to a table of their own.

A table can *omit* fields of the records, which it then never stores. A *run* is one execution of the job, which either
stops at the source's end or *follows* the source. In the mode `LATEST`, the table has one row per key.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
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
from .source import Batch, End, Source, read_options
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
    """For `table`, and for the table of dead letters if there is one."""


class Pipeline:
    """A source and its tables.

    - `declared`: the records' type as the user has declared it.
    - `run`: executes the tasks that read and write the data in parallel.
    - `on_progress`: is called before each batch and after each step, so that the job can publish `report`.
    - `siblings`: the link to the pattern's other tables, if a pattern of topic names has selected the source.
    """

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
        self._read_options = read_options(plan)
        self._initial_columns = _declared_columns(plan, declared)

        # What the run remembers across errors.
        self._bindings = _bindings(plan)
        self._open_transactions = OpenTransactions(follow=plan.follow)
        self._end: End | None = None
        """The source's end at the start of this run. A job that runs once stops there."""
        self._has_opened = False
        """Whether `_open` has ever succeeded in this run."""

        # The open tables and source, and their progress.
        self._opened: _Opened | None = None
        self._connections = ExitStack()
        """Closes the tables that `_open_table` has opened."""
        self._commits_checked_at = 0.0
        """When the tables were last checked for overwritten commits, by the monotonic clock."""
        self._subscriber_is_behind = False
        """Whether the last step has committed a batch, past which the subscriber has not advanced yet."""

    def close(self) -> None:
        """Make any next step start as after a restart."""
        self._opened = None
        self._connections.close()

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """After an error in the block, close the pipeline, and raise an error whose class says whether to retry.

        If a service refuses a request, the job's settings are the likely cause, and a retry is useless. But a refusal
        counts as transient once that service has accepted the settings in this run:

        - the table's store or catalog, once the table was opened;
        - the schema registry, once a record was stored.
        """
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
        """Open the tables, check that this job may write them, prepare them for a run, and open the source."""
        plan = self.plan
        # These objects do not load or create their tables yet.
        table = self._open_table(plan.table, _job(plan), self._initial_columns)
        dead_letters = None
        cleaners = {table: Cleaner(table)}
        if plan.dead_letters is not None:
            job: dict[str, object] = {"source": plan.source, "mode": "dead letters"}
            dead_letters = self._open_table(plan.dead_letters, job, DEAD_LETTER)
            cleaners[dead_letters] = Cleaner(dead_letters)
        writer = BatchWriter(plan, self._declared, table, dead_letters, self._siblings)

        streams = self._find_streams(connected)  # first, so that no table is created for a missing source
        written_tables = list(cleaners)  # `table`, and `dead_letters` if there is one
        _load_and_check(written_tables)
        if table.is_new:  # it must not store, by oversight, the fields that related tables omit
            self._inherit_omissions(table)
            self._check_omissions(connected, table, stream=min(streams))  # any one stream of the source will do
        writer.decoding()  # called only to raise if the options do not fit the table

        subscriber = self._prepare_run(connected, table, cleaners, streams)
        source = self._open_source(connected, subscriber)
        self._has_opened = True
        self._commits_checked_at = time.monotonic()
        return _Opened(table, writer, source, cleaners)

    def _prepare_run(
        self, connected: Connected[Namespace], table: Table, cleaners: dict[Table, Cleaner], streams: list[str]
    ) -> str:
        """Make the loaded tables ready for batches, and return the name of the job's subscriber.

        `table` is the main one among the keys of `cleaners`, and `streams` are those of the source.
        """
        for written_table, cleaner in cleaners.items():
            # Delete the files of failed attempts. To free space, this also expires old versions, unless this run is
            # about to change `history`, the time for which versions are kept.
            cleaner.discard_attempts(self.plan.history)
            written_table.configure()  # applies the options that differ from those of the last run
        self._tell_siblings(table)
        users_subscriber = self._read_options.source_id  # the option `sourceId` names a subscriber
        subscriber = users_subscriber or self._own_subscriber(connected, table, streams)
        self.report = replace(self.report, subscriber=subscriber)
        if self.plan.mode == LATEST:
            self._audit_keys(table)
        return subscriber

    def _find_streams(self, connected: Connected[Namespace]) -> list[str]:
        """Return the names of the streams that the source had at the start of this run. Raises if it is missing.

        They are taken from `_end`, which has an end position for each stream. The first call sets it for the whole run.
        """
        if self._end is None:
            # A job that runs once stops at this end, so it first waits for acknowledged records to become visible.
            # A following job need not wait, because a later batch reads them.
            self._end = Source(connected, self._read_options).end(acknowledged=not self.plan.follow)
        return list(self._end.positions)

    def _open_source(self, connected: Connected[Namespace], subscriber: str) -> Source:
        """Return the source from which batches are read. For a job that runs once, it stops at `_end`."""
        plan = self.plan
        end = None if plan.follow else self._end
        # Debezium's changes of one row can lie in several partitions, as when its primary key changes, and `LATEST`
        # must apply them in order. An aligned batch ends at the same time in all partitions. That makes it rare
        # for an older change to arrive in a later batch than a newer change.
        aligned = plan.debezium and plan.mode == LATEST
        return Source(
            connected, self._read_options, subscriber, end, aligned=aligned, parallelism=self._run.parallelism
        )

    def _open_table(self, name: str, job: dict[str, object], columns: DataType) -> Table:
        """Return a table, not yet loaded, that `close` closes. `job` has the settings that it must be created with."""
        table_format = open_format(self.plan, name, self._bindings[name])
        self._connections.callback(table_format.close)
        return Table(table_format, self.plan, job, columns, self._run)

    def _audit_keys(self, table: Table) -> None:
        """Check that the table has one row per key, and put the findings into the report.

        This audit reads all keys, so its result is kept in the table's state and reused. If the result has duplicates,
        the audit runs `again` at the start of each run, but not when the same run reopens the table.

        Duplicates raise `DoubtError`, unless the user has accepted them.
        """
        audit_keys(table, again=not self._has_opened)
        warnings = tuple(key_faults(table.state))
        duplicates = table.state.duplicate_keys or 0  # the state has None in place of 0
        self.report = replace(self.report, key_warnings=warnings, duplicate_keys=duplicates)

    def _tell_siblings(self, table: Table) -> None:
        """Let the other tables of the pattern know which fields this one omits."""
        if self._siblings is not None:
            self._siblings.update(self.plan.source, table.state)

    def _inherit_omissions(self, table: Table) -> None:
        """Make a new table omit the fields that the pattern's other tables omit, and default to their erasure limit."""
        if self._siblings is not None:
            self._tell_siblings(table)  # first, or `inheritance` would read this table's state from its store
            table.inherit(*self._siblings.inheritance())

    def _check_omissions(self, connected: Connected[Namespace], table: Table, stream: str) -> None:
        """Raise `OptionError` if a new table would store fields that another table of the same source omits.

        Such tables are found among the subscribers of `stream`, one of the source's streams, because the name of a
        table's subscriber includes the fields that the table omits. Fields that the user has named in `stop_omitting`
        are stored on purpose, and so raise no error.
        """
        subscriber_names = connected.run(connected.client.subscriptions(stream).list())
        check_other_tables(table, subscriber_names, parse_fields(self.plan.stop_omitting))

    def _own_subscriber(self, connected: Connected[Namespace], table: Table, streams: list[str]) -> str:
        """Return the name of the subscriber that belongs to this table alone.

        The name includes the omitted fields, and so changes with them. Positions under an earlier name are moved to it.
        """
        name = subscriber_of(table)
        connected.run(gather_bounded(partial(take_over, connected.client, name), streams, AT_ONCE))
        stores_earlier_name = table.state.subscriber not in ("", name)  # it is empty if none is stored yet
        if stores_earlier_name:
            table.rearrange(replace(table.state, subscriber=name))  # a commit that changes no row
        return name

    def _check_compaction(self, table: Table, source: Source) -> None:
        """Raise `StreamLossError` if compaction may have removed records that the table lacks, unless that is allowed.

        Compaction spares the records after the subscriber's position. So a loss needs a subscriber that is missing, as
        after a restore of the metadata, or ahead of the table, as after a rollback of the table. Call this before
        `Source.release`, which overwrites that evidence.
        """
        # A table with one row per key needs no values that later ones have replaced, so only a lost deletion counts.
        only_deletions = self.plan.mode == LATEST
        # Repeats only if the table moves during the check. The offset is None if the table has read nothing yet.
        while table.state.offset is not None:
            checked_offset = table.state.offset
            # Compactions before the table's start (`started_ms`) do not count: it never had the rows that they removed.
            suspect_streams = source.compacted_unread(
                Offset.from_json(checked_offset), table.state.started_ms, only_deletions=only_deletions
            )
            if not suspect_streams:
                return
            # The subscriber is also ahead if another run has advanced the table since it was loaded, which is no loss.
            # So load it again. If it has moved, check its new offset too, because a rollback moves it backwards.
            table.load()
            if table.state.offset == checked_offset:
                source.report_compaction(suspect_streams[0])  # raises, or only logs if the user has allowed losses
                return

    def _open_or_reload(self, connected: Connected[Namespace]) -> _Opened:
        """Return the open tables and source, with the main table at its latest version.

        They are opened on the first call, and again after an error or a rollback of the table. While they stay open,
        the check for overwritten commits is repeated every `COMMIT_CHECK_SECONDS`.
        """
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

        The subscriber advances past a batch only in the next step. So if another writer overwrites the batch's commit
        meanwhile, the source still has the records, and the batch can be repeated.

        *Upkeep* is the work that follows a commit, such as delivering dead letters and merging small files. It can take
        several steps. `writer.finish` does the next part of it, and returns whether some remains.
        """
        table, writer, source, _ = self._open_or_reload(connected)
        self._check_compaction(table, source)
        upkeep_remains = _finish_previous_batch(table, writer)

        polled_at = time.time()
        stored_offset = table.state.offset  # None if the table has read nothing yet
        reached = source.initial_offset() if stored_offset is None else Offset.from_json(stored_offset)
        source.release(reached)  # advances the subscriber past the previous batch
        batch = source.next_batch(reached)
        self._subscriber_is_behind = batch is not None
        if batch is None:
            self._expire_notes(table, polled_at)
            has_more_work = upkeep_remains
        else:
            self._store_batch(table, writer, source, batch, reached)
            reached = batch.end
            upkeep_remains = writer.finish()  # again, for the new commit
            was_cut_short = batch.complete_as_of is None  # only a batch that reaches the source's end has that time
            has_more_work = upkeep_remains or was_cut_short

        self._report_step(table, source, reached, has_more_work=has_more_work)
        return has_more_work

    def _store_batch(self, table: Table, writer: BatchWriter, source: Source, batch: Batch, reached: Offset) -> None:
        """Read the batch that follows the offset `reached`, commit it to the table, and add it to the report."""
        # `start_for` returns `reached`, plus the start of each partition that is new in this batch. Storing that as the
        # subscriber's position makes retention keep the new partitions' records too while they are read.
        source.release(reached.start_for(batch.end))
        self._report_progress(table, lag=source.lag(reached))
        self._count(writer.store(source, batch, self.report.subscriber))

    def _expire_notes(self, table: Table, polled_at: float) -> None:
        """Drop the table's old notes, the files that name recently changed keys, in a step without a batch.

        A batch would drop them as part of its commit. A note's age is not measured against the present, but against
        `complete_as_of`: the table has all records that were written before that time.

        `polled_at` is when this step asked the source for new records, and got none.
        """
        assert self._end is not None
        # A job that runs once does not see the records that were written after it found `_end`.
        complete_as_of = polled_at if self.plan.follow else self._end.time
        forget_notes(table, complete_as_of)

    def _report_step(self, table: Table, source: Source, reached: Offset, *, has_more_work: bool) -> None:
        """Update the report and the pattern's other tables after a successful step, which has ended at `reached`."""
        for warning in self.report.key_warnings:
            table.notify(warning)  # logs each only once per run
        self._tell_siblings(table)
        self._report_open_transactions(source, reached, has_more_work=has_more_work)
        self.succeeded = time.time()
        remembered = table.format.binding.flags()  # the options that the table has stored, as on a command line
        self.report = replace(self.report, holds_retention=source.holds_retention, remembered_options=remembered)
        self._report_progress(table, lag=source.lag(reached))

    def _report_open_transactions(self, source: Source, reached: Offset, *, has_more_work: bool) -> None:
        """If a check is due, put the open Kafka transactions that hold back records after `reached` into the report."""
        if self._open_transactions.is_check_due(time.monotonic(), has_more_work=has_more_work):
            found = source.blockages(reached)
            self.report = self._open_transactions.record_check(found, time.monotonic(), self.report)

    def _count(self, stored: Stored) -> None:
        """Add a committed batch to the report, which has a total for each field of `Stored`."""
        totals = {name: getattr(self.report, name) + value for name, value in stored._asdict().items()}
        self.report = replace(self.report, batches=self.report.batches + 1, **totals)

    def _report_progress(self, table: Table, *, lag: int) -> None:
        self.report = replace(self.report, lag=lag, files=table.format.file_count())
        self._on_progress()

    def conclude(self) -> None:
        """Advance the subscriber past the last batch, and delete that batch's staged files.

        A batch leaves both to the next step, so call this when there will be none.
        """
        if self._opened is None or not self._subscriber_is_behind:
            return
        table, writer, source, _ = self._opened
        table.load()  # reveals a rollback, after which the batch must be read again and the subscriber must stay
        if not table.rolled_back and table.state.offset is not None:
            writer.forget_dead_letters()
            table.drop_staged()
            source.release(Offset.from_json(table.state.offset))
        self._subscriber_is_behind = False

    def clean(self, *, last: bool) -> None:
        """Delete the tables' expired files if a cleaning is due.

        `last` says that no step will follow. In that case, call `conclude` first, and clean even if it is not due.

        A cleaning updates the report's *erasure delays*: the causes that can keep deleted rows in files for too long.
        """
        assert self._opened is not None
        if last:
            self.conclude()
        for table, cleaner in self._opened.cleaners.items():
            has_cleaned = cleaner.clean_if_due(time.monotonic(), last=last)
            is_main_table = table is self._opened.table  # the report does not cover that of the dead letters
            if has_cleaned and is_main_table:
                self.report = replace(self.report, erasure_delays=cleaner.delays)


def _load_and_check(tables: Iterable[Table]) -> None:
    """Load the tables that the job writes, and raise if it is not safe to write one."""
    for table in tables:
        table.load()  # creates it if necessary
        table.check_commits()  # raises if another writer has overwritten an earlier commit
        table.check_folder()  # raises if a new table would share its folder with another


def _finish_previous_batch(table: Table, writer: BatchWriter) -> bool:
    """Do what the previous batch has left to this step, or a crash has interrupted. Return whether some remains."""
    table.configure()  # normally does nothing, because `_open` has applied the options
    writer.forget_dead_letters()  # drops the staged dead letters, once they are in their table
    return writer.finish()  # the upkeep that follows a commit, such as merging small files


def stored_state(plan: TablePlan, run: RunTasks) -> State | None:
    """Return the state of a plan's table, or None if that does not exist."""
    with closing(open_unchecked(plan, plan.table, Binding(plan.table))) as found:
        return Table(found, plan, _job(plan), NO_FIELDS, run).peek()


def _job(plan: TablePlan) -> dict[str, object]:
    """Return the settings that a table keeps from its first run, and that later runs must repeat."""
    return {"source": plan.source, "mode": plan.mode, "debezium": plan.debezium}


def _declared_columns(plan: TablePlan, declared: DataType) -> DataType:
    """Return the columns that a table starts with: the declared fields that are not omitted and can be stored."""
    if plan.shared:  # all topics of a pattern share the declaration, so it may name fields that this one lacks
        return NO_FIELDS  # the table gets its columns from the records
    not_omitted = Omission(parse_fields(plan.omit)).of_type(declared)
    # Parquet cannot store an empty struct or a field of only nulls. Drop those; the result is None if nothing is left.
    return storable(not_omitted, keep_empty=False) or NO_FIELDS


def _bindings(plan: TablePlan) -> dict[str, Binding]:
    """Return a `Binding` for the table and for that of its dead letters, by their names in the plan.

    A binding is what the job remembers of a table across errors, such as its identity.
    """
    names = [plan.table]
    if plan.dead_letters is not None:
        if locate(plan.dead_letters).name == locate(plan.table).name:
            raise OptionError("the dead letters need a table of their own")
        names.append(plan.dead_letters)
    bindings = {}
    for name in names:
        full_name = name if plan.catalog else locate(name).name  # without a catalog, the name is a folder's address
        bindings[name] = Binding(full_name)
    return bindings
