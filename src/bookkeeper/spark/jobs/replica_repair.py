"""The `mend` job: rewrites the missing, damaged and divergent replicas that a scrub found (spec streams §18).

- An under-replication mark cannot name entries, and replication workers check only the ends of fragments. So tasks do
  the repair themselves, with autorecovery's code and under its locks.
- A running bookie receives only the affected entries, from good replicas (`Repair.rewrite`). If it refuses them, its
  share of the fragment moves to another bookie.
- An unreachable bookie may return, so its ledgers are only marked under-replicated, and autorecovery decides.
- An entry without a good replica is reported as lost and left unchanged.
- One task handles all findings of a ledger, and takes its lock again after every `FINDINGS_AT_ONCE`.

| status | meaning |
|---|---|
| mended | the copies were written again, and acknowledged |
| moved | another bookie has the fragment's copies now |
| marked | the bookie was unreachable; the ledger is marked under-replicated |
| superseded | the ledger was deleted or tiered, or the bookie is not in its metadata any more |
| locked | another process is repairing the ledger |
| lost | no bookie gives a good copy |
| failed | `detail` says why; the ledger is marked |
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby, islice, zip_longest
from operator import attrgetter
from typing import Any, NamedTuple

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812

from ...autorecovery.checker import Damage
from ...autorecovery.fragments import fragments_of
from ...autorecovery.locks import LockLostError
from ...autorecovery.mover import CopyMissingError, Mover
from ...errors import BKError, BookKeeperError, LockHeld, MetadataError, NoSuchLedgerOnMetadataError, ReadError
from ...types import BookieId
from ..errors import JobError
from ..files import join, locate
from ..options import ReadOptions
from ..session import Session
from .repairing import RepairContext, repair_context
from .running import Counter, OnProgress, materialize, on_parts, spark_errors, spark_job, watched
from .scrubbing.state import State

BAD = ("missing", "digest_mismatch", "divergent", "unreadable", "unreachable")
"""The scrub statuses that report a bad replica on a specific bookie."""

RESOLVED = frozenset({"mended", "moved", "superseded"})
"""The outcomes that need no further repair."""

FINDINGS_AT_ONCE = 10_000
"""The maximum number of a scrub's findings (ranges of bad replicas) that a task holds in memory."""

PARTS_PER_CORE = 4

SHOWN = 1000

SCHEMA = (
    "ledger_id long, bookie string, first_entry long, last_entry long, found string, status string, copies long, "
    "bytes long, detail string"
)


class Finding(NamedTuple):
    """A range of bad replicas that a scrub found on one bookie."""

    ledger_id: int
    bookie: BookieId
    first_entry: int
    last_entry: int
    status: str


Row = tuple[Any, ...]


@dataclass(frozen=True)
class MendReport:
    """The outcome of repairing the bad replicas that a scrub found. Spark caches `rows` until `rows.unpersist()`."""

    statuses: dict[str, int]
    """The number of findings with each outcome. A finding covers consecutive entries on one bookie."""
    copies: int
    """The number of replicas written and acknowledged."""
    bytes: int
    """The stored size of the replicas that were written."""
    problems: list[dict[str, Any]]
    """The first `SHOWN` ranges of bad replicas that were not repaired."""
    rows: DataFrame

    @property
    def done(self) -> bool:
        """Whether none of the bad replicas that the scrub found needs further repair."""
        return not self.statuses.keys() - RESOLVED

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "done": self.done,
            "statuses": self.statuses,
            "copies_written": self.copies,
            "bytes_written": self.bytes,
            "problems": self.problems,
        }


@dataclass(frozen=True)
class MendPlan:
    """A summary of the replicas that a scrub found in need of repair."""

    ledgers: int
    bookies: dict[str, dict[str, int]]
    """The number of bad replicas, by bookie and scrub status."""

    @property
    def copies(self) -> int:
        return sum(count for counts in self.bookies.values() for count in counts.values())

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {"ledgers": self.ledgers, "copies": self.copies, "bookies": self.bookies}


def rows_of(place: str) -> str:
    """Return the location of the scrub results to repair from. If `place` is a scrub state directory, this is its last
    finished scrub; otherwise it is `place`. Raises `JobError` if no scrub has finished, `OptionError` for a bad
    path."""
    state = State(place, rows_too=True)
    scrub = state.newest()
    return locate(state.location if scrub is None else join(state.location, f"{scrub.name}/rows")).hadoop


def load_rows(spark: SparkSession, place: str) -> DataFrame:
    """Load a scrub's results from Parquet files. Raises `JobError` if the location has none."""
    with spark_errors():
        rows = spark.read.parquet(place)
    if missing := [name for name in ("entries", *Finding._fields) if name not in rows.columns]:
        raise JobError(f"{place} does not hold scrub results: the column {missing[0]} is missing")
    return rows


def plan_mend(found: DataFrame) -> MendPlan:
    """Count the replicas that a scrub's results mark for repair. Changes nothing."""
    with spark_errors():
        bad = found.where(F.col("status").isin(*BAD))
        (ledgers,) = bad.agg(F.countDistinct("ledger_id")).collect()
        bookies: dict[str, dict[str, int]] = {}
        for bookie, status, entries in bad.groupBy("bookie", "status").agg(F.sum("entries")).sort("bookie").collect():
            bookies.setdefault(bookie, {})[status] = entries
        return MendPlan(ledgers[0], bookies)


@spark_job
def mend(
    spark: SparkSession,
    options: ReadOptions,
    found: DataFrame,
    *,
    rate: int = -1,
    at_once: int | None = None,
    on_progress: OnProgress | None = None,
) -> MendReport:
    """Repair the bad replicas in a scrub's results. `bookkeeper.spark.mend` describes the arguments."""
    counter = Counter(spark)
    bad = found.where(F.col("status").isin(*BAD))

    def work(session: Session, findings: Iterable[Any]) -> Iterator[Row]:
        for row in session.stream(_repair_findings(session, options, findings, rate)):
            counter.add(row[6], row[7])
            yield row

    (total,) = bad.agg(F.sum("entries")).collect()
    with watched(counter, total[0] or 0, 0, on_progress):
        parts = at_once or PARTS_PER_CORE * spark.sparkContext.defaultParallelism
        of_ledgers = bad.select(*Finding._fields).repartition(parts, "ledger_id")
        sorted_ = of_ledgers.sortWithinPartitions("ledger_id", "bookie", "first_entry")
        return _report(materialize(on_parts(spark, sorted_.rdd, work, options, SCHEMA)))


async def _repair_findings(
    session: Session, options: ReadOptions, findings: Iterable[Any], rate: int
) -> AsyncGenerator[Row, None]:
    """In a task, repair ranges of bad replicas, which must be sorted by ledger, and yield a result row for each."""
    async with repair_context(session, options, rate) as context:
        for ledger_id, group in groupby(findings, attrgetter("ledger_id")):
            while some := [Finding(*row) for row in islice(group, FINDINGS_AT_ONCE)]:
                for row in await _LedgerRepair(context, some).run(ledger_id):
                    yield row


def _row(finding: Finding, status: str, copies: int = 0, size: int = 0, detail: str | None = None) -> Row:
    return *finding, status, copies, size, detail


class _LedgerRepair:
    """Repairs the bad replicas that a scrub found in one ledger, range by range, under its replication lock."""

    def __init__(self, context: RepairContext, findings: list[Finding]) -> None:
        self._repairs = context
        self._findings = findings
        self.rows: list[Row] = []
        """The result rows of the ranges of bad replicas handled so far."""
        self._copies = self._bytes = 0  # for the current finding

    async def run(self, ledger_id: int) -> list[Row]:
        """Lock and repair the ledger, and return a result row for each range of bad replicas."""
        try:
            await self._repairs.repair.locked(ledger_id, self._repair_all)
        except (LockHeld, LockLostError):
            return self._unfinished("locked", "another process is repairing the ledger")
        except MetadataError:
            raise
        except (BKError, CopyMissingError) as error:
            return self._unfinished("failed", str(error))
        if all(row[5] in RESOLVED for row in self.rows):
            await self._repairs.repair.settle(ledger_id)
        return self.rows

    def _unfinished(self, status: str, detail: str) -> list[Row]:
        """Return the result rows of a ledger whose repair was interrupted. Ranges not yet repaired get the given
        `status`, as do ranges moved to another bookie, because the move is unconfirmed."""
        return [
            _row(finding, status, detail=detail) if row is None or row[5] == "moved" else row
            for finding, row in zip_longest(self._findings, self.rows)
        ]

    async def _repair_all(self, mover: Mover) -> None:
        for finding in self._findings:
            self._copies = self._bytes = 0
            status, detail = await self._repair_finding(mover, finding)
            self.rows.append(_row(finding, status, self._copies, self._bytes, detail))

    async def _repair_finding(self, mover: Mover, finding: Finding) -> tuple[str, str | None]:
        """Repair one range of bad replicas, and return its outcome and the reason for a failure."""
        try:
            return await self._rewrite(mover, finding), None
        except NoSuchLedgerOnMetadataError:
            return "superseded", "the ledger was deleted"
        except MetadataError:
            raise
        except ReadError as error:
            return "lost", str(error)
        except BookKeeperError as error:
            await self._mark(finding)
            return "failed", str(error)

    async def _rewrite(self, mover: Mover, finding: Finding) -> str:
        if finding.status == "unreachable":
            await self._mark(finding)
            return "marked"
        metadata, last_confirmed = await self._repairs.repair.read(finding.ledger_id)
        pieces = fragments_of(metadata, last_confirmed)
        fragment = next((piece for piece in pieces if piece.first <= finding.first_entry <= piece.last), None)
        if fragment is None or fragment.is_tiered or finding.bookie not in fragment.ensemble:
            return "superseded"
        index = fragment.ensemble.index(finding.bookie)
        try:
            await self._copy_readable(finding, partial(self._repairs.repair.rewrite, metadata, fragment, index))
        except (ReadError, MetadataError):
            raise
        except BKError:
            if not fragment.settled:
                raise
            damage = Damage(fragment, frozenset({index}))
            await self._counted(self._repairs.repair.repair_fragment(mover, metadata, damage))
            return "moved"
        return "mended"

    async def _copy_readable(self, finding: Finding, copy_range: Callable[[int, int], Awaitable[None]]) -> None:
        """Rewrite a bookie's bad replicas from good ones. Then raise `ReadError` for the first unreadable entry."""
        first: int = finding.first_entry
        first_error: ReadError | None = None
        while first <= finding.last_entry:
            try:
                await self._counted(copy_range(first, finding.last_entry))
                break
            except ReadError as error:
                if error.entry_id is None or error.entry_id < first:
                    raise
                first_error = first_error or error
                if error.entry_id > first:
                    await self._counted(copy_range(first, error.entry_id - 1))
                first = error.entry_id + 1
        if first_error is not None:
            raise first_error

    async def _counted(self, copy: Awaitable[object]) -> None:
        """Await a copy operation and, if it succeeds, add the replicas and bytes that it wrote to the totals."""
        stats = self._repairs.repair.stats
        copies, size = stats.NUM_ENTRIES_WRITTEN, stats.NUM_BYTES_WRITTEN.total
        await copy
        self._copies += stats.NUM_ENTRIES_WRITTEN - copies
        self._bytes += int(stats.NUM_BYTES_WRITTEN.total - size)

    async def _mark(self, finding: Finding) -> None:
        await self._repairs.driver.underreplication.mark(finding.ledger_id, [finding.bookie])


def _report(rows: DataFrame) -> MendReport:
    totals = rows.groupBy("status").agg(F.count("*").alias("n"), F.sum("copies"), F.sum("bytes")).collect()
    bad = rows.where(~F.col("status").isin(*sorted(RESOLVED))).orderBy("ledger_id", "first_entry").limit(SHOWN)
    return MendReport(
        {row[0]: row[1] for row in sorted(totals)},
        sum(row[2] for row in totals),
        sum(row[3] for row in totals),
        [row.asDict() for row in bad.collect()],
        rows,
    )
