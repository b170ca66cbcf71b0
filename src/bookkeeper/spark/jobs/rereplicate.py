"""Re-replicates the data of lost bookies in parallel Spark tasks (spec streams §18).

- Spark's driver scans all ledger metadata once, and keeps 24 bytes for each affected ledger, up to `MAX_LEDGERS`. A
  repaired ledger no longer names a lost bookie, so a rerun continues after that limit or after a crash.
- Ledgers are grouped into units of about `targetPartitionBytes`, largest first, to avoid stragglers. A ledger is never
  split, because only the holder of its lock may change its metadata (`repairing`).
- Tasks use the code of `bookkeeper repair recover` (`autorecovery.manual`): they copy the entries, and then update the
  metadata by compare-and-set.
- Open ledgers are left to their writers, which replace a lost bookie at the next add, unless `recover_open` is set.

| status | meaning |
|---|---|
| moved | the fragment has new bookies |
| failed | the fragment is unchanged; `detail` says why |
| locked | another process is repairing the ledger |
"""

from __future__ import annotations

import uuid
from array import array
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812

from ...autorecovery.fragments import Fragment, fragments_of
from ...autorecovery.manual import LedgerOutcome, Move, Recovery, ledgers_of
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId, LedgerState
from ..options import ReadOptions, Selection
from ..planning import fits
from ..session import Session
from .repairing import RepairContext, assign_to_tasks, repair_context, run_repair
from .running import Counter, OnProgress, connected, materialize, on_units, spark_job, watched

MAX_LEDGERS = 1_000_000
"""The maximum number of ledgers that one run repairs."""

LEDGERS_PER_UNIT = 500

SHOWN = 1000
"""The maximum number of unrepaired fragments that a report lists. Its rows have all of them."""

SCHEMA = (
    "run_id string, ledger_id long, first_entry long, last_entry long, lost array<string>, target array<string>, "
    "copies long, bytes long, status string, seconds double, detail string"
)

Row = tuple[Any, ...]


@dataclass
class RereplicatePlan:
    """The ledgers to re-replicate. Sizes are payload bytes, estimated for striped and open ledgers."""

    lost: tuple[BookieId, ...]
    ledgers: array[int] = field(default_factory=lambda: array("q"))
    copies: array[int] = field(default_factory=lambda: array("q"))
    """The number of entry replicas to write for each ledger."""
    sizes: array[int] = field(default_factory=lambda: array("q"))
    fragments: int = 0
    open: int = 0
    """The number of open ledgers that are skipped."""
    more: bool = False
    """Whether the plan reached its ledger limit, so that another run is needed."""

    @property
    def total_copies(self) -> int:
        return sum(self.copies)

    @property
    def total_bytes(self) -> int:
        return sum(self.sizes)

    def add(self, record: LedgerMetadata, moved: Sequence[Fragment]) -> None:
        """Add a ledger to the plan. `moved` are its fragments on lost bookies."""
        quorums = record.quorums
        average = record.length / (record.last_entry_id + 1) if record.closed and record.last_entry_id >= 0 else 0
        copies = 0
        for fragment in moved:
            lost = sum(bookie in self.lost for bookie in fragment.ensemble)
            copies += lost * (fragment.last - fragment.first + 1) * quorums.write_quorum // quorums.ensemble_size
        self.ledgers.append(record.ledger_id)
        self.copies.append(copies)
        self.sizes.append(round(copies * average))
        self.fragments += len(moved)

    def units(self, target: int) -> list[list[int]]:
        """Group the ledger ids into units of up to about `target` bytes, largest first."""
        units: list[list[int]] = []
        size = 0
        for index in sorted(range(len(self.ledgers)), key=self.sizes.__getitem__, reverse=True):
            if not units or size + self.sizes[index] > target or len(units[-1]) == LEDGERS_PER_UNIT:
                units.append([])
                size = 0
            units[-1].append(self.ledgers[index])
            size += self.sizes[index]
        return units

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "lost": list(self.lost),
            "ledgers": len(self.ledgers),
            "fragments": self.fragments,
            "copies": self.total_copies,
            "bytes": self.total_bytes,
            "open": self.open,
            "more": self.more,
        }


@dataclass(frozen=True)
class RereplicateReport:
    """The outcome of re-replicating each fragment of lost bookies. Spark caches `rows` until `rows.unpersist()`."""

    run_id: str
    plan: RereplicatePlan
    statuses: dict[str, int]
    """The number of fragments with each status; for `locked`, the number of ledgers."""
    copies: int
    """The number of replicas written and acknowledged."""
    bytes: int
    """The stored size of the replicas that were written."""
    problems: list[dict[str, Any]]
    """The first `SHOWN` fragments that were not moved."""
    rows: DataFrame

    @property
    def done(self) -> bool:
        """Whether all planned fragments have new bookies, and the limit on ledgers per run left none out."""
        return not self.plan.more and not self.statuses.keys() - {"moved"}

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "run_id": self.run_id,
            "done": self.done,
            **self.plan.as_dict(),
            "statuses": self.statuses,
            "copies_written": self.copies,
            "bytes_written": self.bytes,
            "problems": self.problems,
        }


# --- planning ---


def plan_rereplicate(
    options: ReadOptions, lost: Sequence[BookieId], *, recover_open: bool = False, most: int = MAX_LEDGERS
) -> RereplicatePlan:
    """Find the ledgers that have replicas on the lost bookies. Only reads metadata."""

    async def work(context: RepairContext) -> RereplicatePlan:
        plan = RereplicatePlan(tuple(dict.fromkeys(lost)))
        async with aclosing(ledgers_of(context.driver, plan.lost)) as ledgers:
            async for record in ledgers:
                if not selected(record, options.selection):
                    continue
                if record.state is LedgerState.OPEN and not recover_open:
                    plan.open += 1
                    continue
                if len(plan.ledgers) == most:
                    plan.more = True
                    break
                pieces = fragments_of(record, record.last_entry_id)
                plan.add(record, [piece for piece in pieces if set(piece.ensemble) & set(plan.lost)])
        return plan

    with connected(options) as session:
        return run_repair(session, options, work)


def selected(record: LedgerMetadata, selection: Selection) -> bool:
    """Return whether a ledger has one of the ids, and the custom metadata, that the job's options ask for."""
    return (selection.names(record.ledger_id) or not (selection.ids or selection.ranges)) and fits(record, selection)


# --- execution ---


@spark_job
def rereplicate(
    spark: SparkSession,
    options: ReadOptions,
    lost: Sequence[BookieId],
    *,
    plan: RereplicatePlan | None = None,
    recover_open: bool = False,
    rate: int = -1,
    at_once: int | None = None,
    on_progress: OnProgress | None = None,
) -> RereplicateReport:
    """Replace the lost bookies in the selected ledgers. `bookkeeper.spark.rereplicate` describes the arguments."""
    plan = plan or plan_rereplicate(options, lost, recover_open=recover_open)
    run_id = str(uuid.uuid4())
    counter = Counter(spark)

    def work(session: Session, units: list[list[int]]) -> Iterator[Row]:
        ids = [ledger_id for unit in units for ledger_id in unit]
        for row in session.stream(_recover_ledgers(session, options, plan.lost, ids, not recover_open, rate)):
            counter.add(row[5], row[6])
            yield (run_id, *row)

    tasks = assign_to_tasks(plan.units(options.target_partition_bytes), at_once)
    with watched(counter, plan.total_copies, plan.total_bytes, on_progress):
        return _report(run_id, plan, materialize(on_units(spark, tasks, work, options, SCHEMA)))


async def _recover_ledgers(
    session: Session, options: ReadOptions, lost: Sequence[BookieId], ids: Sequence[int], skip_open: bool, rate: int
) -> AsyncGenerator[Row, None]:
    """Re-replicate ledgers in a task, and yield the result rows of each as it finishes."""

    async def ledger_ids() -> AsyncGenerator[int, None]:
        for ledger_id in ids:
            yield ledger_id

    async with repair_context(session, options, rate) as context:
        recovery = Recovery(context.client, context.repair, lost, skip_open=skip_open, dry_run=False, lock_seconds=0)
        async with aclosing(recovery.recover_all(ledger_ids())) as outcomes:
            async for outcome in outcomes:
                for row in _rows(outcome, lost):
                    yield row


def _rows(outcome: LedgerOutcome, lost: Sequence[BookieId]) -> Iterator[Row]:
    """Convert the outcome of re-replicating one ledger to rows of the job's report, without the run's id."""
    ledger_id, seconds = outcome.ledger_id, outcome.seconds
    if outcome.locked or (outcome.error and not outcome.moves):
        yield ledger_id, None, None, None, None, 0, 0, "locked" if outcome.locked else "failed", seconds, outcome.error
    else:
        for move in outcome.moves:
            yield _row_of(ledger_id, move, outcome.error, lost, seconds)


def _row_of(ledger_id: int, move: Move, error: str, lost: Sequence[BookieId], seconds: float) -> Row:
    indexes = [index for index, bookie in enumerate(move.old) if bookie in lost]
    old = [move.old[index] for index in indexes]
    new = None if move.new is None else [move.new[index] for index in indexes]
    status, detail = ("failed", error) if new is None else ("moved", None)
    return ledger_id, move.first, move.last, old, new, move.copies, move.bytes, status, seconds, detail


def _report(run_id: str, plan: RereplicatePlan, rows: DataFrame) -> RereplicateReport:
    totals = rows.groupBy("status").agg(F.count("*").alias("n"), F.sum("copies"), F.sum("bytes")).collect()
    bad = rows.where(F.col("status") != "moved").orderBy("ledger_id", "first_entry").limit(SHOWN)
    return RereplicateReport(
        run_id,
        plan,
        {row[0]: row[1] for row in sorted(totals)},
        sum(row[2] for row in totals),
        sum(row[3] for row in totals),
        [row.asDict() for row in bad.drop("run_id").collect()],
        rows,
    )
