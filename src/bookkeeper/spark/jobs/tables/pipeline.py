"""Moves the records of one topic or stream into its table, a batch at a time.

Each step starts from the state in the table, so a retry is the same as a restart, and needs no special handling.
"""

from __future__ import annotations

import hashlib
import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace

from pyarrow import fs

from .... import Namespace
from ....streams.rows.types import DataType
from ....streams.topics.transactions.blockages import Blockage
from ...errors import OptionError
from ...files import locate, reach
from ...session import Connected
from ...streaming.changes import report_loss
from ...streaming.offsets import Offset
from .batches import BatchWriter
from .columns import NO_FIELDS, storable
from .decoding import DEAD_LETTER
from .erasure import forget_notes, report_delays
from .formats import TableFormat
from .omission import Omission
from .plan import LATEST, TablePlan, TableReport, parse_fields
from .source import End, Source, read_options
from .table import Table
from .tasks import RunTasks

log = logging.getLogger(__name__)

BLOCKAGE_SECONDS = 15.0
"""How often a following job looks for open transactions. It reports those that it finds twice."""

CLEANING_SECONDS, CLEANING_SHARE = 60.0, 0.02
"""The least pause between two cleanings, and its share of the history, with which their cost grows."""


class Pipeline:
    """A source and its tables. `shared` says that a pattern has selected it."""

    def __init__(
        self, plan: TablePlan, declared: DataType, run: RunTasks, on_progress: Callable[[], None], *, shared: bool
    ) -> None:
        self.plan, self.report, self.succeeded = plan, TableReport(), 0.0
        self._reads, self._on_progress, self._cleaned = read_options(plan), on_progress, dict[Table, float]()
        self._end: End | None = None
        """Where a job that runs once stops."""
        self._source: Source | None = None
        self._blockages_due, self._sightings = 0.0, dict[tuple[str, int], int]()
        self.omitted: frozenset[str] = frozenset()
        self.found_fields: frozenset[str] = frozenset()
        """The omitted fields in which a record has had a value."""
        job = {"source": plan.source, "mode": plan.mode, "debezium": plan.debezium}
        values = NO_FIELDS if shared else Omission(parse_fields(plan.omit)).of_type(declared)
        values = storable(values, keep_empty=False) or NO_FIELDS
        self._table, letters = Table(_format(plan, plan.table), plan, job, values, run), None
        if plan.dead_letters is not None:
            if locate(plan.dead_letters).name == locate(plan.table).name:
                raise OptionError("the dead letters need a table of their own")
            job = {"source": plan.source, "mode": "dead letters"}
            letters = Table(_format(plan, plan.dead_letters), plan, job, DEAD_LETTER, run)
        self._tables = list(filter(None, (self._table, letters)))
        self._writer = BatchWriter(plan, declared, self._table, letters, shared)

    def reset(self) -> None:
        """Make the next step start as after a restart."""
        self._source = None

    def _start(self, connected: Connected[Namespace]) -> Source:
        plan = self.plan
        if self._end is None:  # also fails for a missing source, before a table is created
            self._end = Source(connected, self._reads).end(acknowledged=not plan.follow)
        for table in self._tables:
            table.load()
        self._writer.decoding()
        for table in self._tables:
            table.discard_attempts()
            table.configure()
        subscriber = self._reads.source_id or self._table.state.subscriber or _subscriber(self._table.format)
        self.report = replace(self.report, subscriber=subscriber)
        aligned = plan.debezium and plan.mode == LATEST
        source = Source(connected, self._reads, subscriber, None if plan.follow else self._end, aligned=aligned)
        self._check_compaction(source)
        return source

    def _check_compaction(self, source: Source) -> None:
        """Report what compaction has removed unread. This must precede `release`, which overwrites the evidence."""
        if (stored := self._table.state.offset) is None:
            return
        if streams := source.compacted_unread(Offset.from_json(stored), only_deletions=self.plan.mode == LATEST):
            self._table.load()
            if self._table.state.offset == stored:  # otherwise another run has advanced the subscriber
                why = "the job's subscriber was missing or ahead of the table, so compaction may have removed "
                report_loss(self._reads, streams[0], why + "unread records or deletions; a new table avoids stale rows")

    def step(self, connected: Connected[Namespace]) -> bool:
        """Store the next batch, if there is one. Returns whether more work is ready."""
        if self._source is None:
            self._source = self._start(connected)
        else:
            self._table.load()
            self._table.configure()
        more, polled = self._writer.finish(), time.time()
        source, stored = self._source, self._table.state.offset
        reached = source.initial_offset() if stored is None else Offset.from_json(stored)
        source.release(reached)
        batch = source.next_batch(reached)
        if batch is not None:
            source.release(reached.start_for(batch.end))  # subscribes to new partitions
            self._update(lag=source.lag(reached))
            result, reached = self._writer.store(batch, self.report.subscriber), batch.end
            totals = {name: getattr(self.report, name) + value for name, value in result._asdict().items()}
            self.report = replace(self.report, batches=self.report.batches + 1, **totals)
            source.release(reached)
            more = self._writer.finish() or batch.complete_as_of is None
        else:
            forget_notes(self._table, polled if self.plan.follow or self._end is None else self._end.time)
        self.omitted = frozenset(self._table.state.options.get("omit", ()))
        self.found_fields = frozenset(self._table.state.checked_fields or ())
        if time.monotonic() >= self._blockages_due if self.plan.follow else not more:
            self._report_blockages(source.blockages(reached))
        self.succeeded = time.time()
        self.report = replace(self.report, holds_retention=source.holds_retention)
        self._update(lag=source.lag(reached))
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

    def _update(self, *, lag: int) -> None:
        self.report = replace(self.report, lag=lag, files=self._table.format.file_count())
        self._on_progress()

    def clean(self, *, now: bool) -> None:
        """Delete the files that have expired, `now` or if that is due."""
        for table in self._tables:
            pause = max(CLEANING_SECONDS, min(table.format.retention, table.format.usual_retention) * CLEANING_SHARE)
            if now or time.monotonic() >= self._cleaned.get(table, -math.inf) + pause:
                self._cleaned[table] = time.monotonic()
                table.clean()
        self.report = replace(self.report, erasure_delays=report_delays(self._table))


def _format(plan: TablePlan, table: str) -> TableFormat:
    if plan.catalog is None:
        files, root = reach(table)
        other = "metadata/version-hint.text" if plan.format == "delta" else "_delta_log"
        if files.get_file_info(f"{root}/{other}").type != fs.FileType.NotFound:
            raise OptionError(f"{table} holds a table of another format than {plan.format}; name that format")
    if plan.format == "delta":
        from .delta import DeltaFormat

        return DeltaFormat(table)
    from .iceberg import IcebergFormat

    return IcebergFormat(table, plan.catalog)


def _subscriber(table: TableFormat) -> str:
    """Derive the subscriber's name from the table's location, so that a failed first run leaves no other behind."""
    return f"table-{hashlib.sha256(locate(table.storage.location).name.encode()).hexdigest()[:12]}"
