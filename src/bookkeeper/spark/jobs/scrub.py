"""Scrubs ledgers: reads every replica of every entry, and reports missing and damaged ones. Changes nothing.

Tasks first fetch the bookies' entry lists, and then read the replicas. `scrubbing` selects the entries and stores the
progress. Each result row covers consecutive entries:

| status | bookie | meaning |
|---|---|---|
| ok | yes | the replicas are present and valid |
| digest_mismatch | yes | the copy's digest, ids or last confirmed are wrong |
| missing | yes | the bookie should have a copy, and does not list it, or says it has none |
| divergent | yes | the copy is valid, but differs from the majority |
| unreadable | yes | the bookie reports a read error, as from a torn file or a bad disk |
| unreachable | yes | the bookie did not respond |
| underreplicated | no | fewer good copies than the write quorum, at least one |
| gap | no | no good copy at all, and every bookie was asked: the entry is lost |
| deleted | no | the ledger was deleted while the scrub ran |
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.types import LongType, StringType, StructField, StructType

from ...client.client import BookKeeper
from ...client.reads.replicas import CopyStatus, Problem, Replicas
from ...errors import NoSuchLedgerOnMetadataError
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime.concurrency import gather_bounded
from ...runtime.waiting.rate_limit import RateLimit
from ..errors import OptionError
from ..options import ReadOptions
from ..planning import EntryRange, fragments
from ..reading import digest_of
from ..replicas import RangeCheck, check_copies, unlisted_copies
from ..session import Session
from .running import Counter, OnProgress, connected, materialize, on_units, spark_job, watched
from .scrubbing.plan import NONE_VERIFIED, ScrubPlan, ScrubRange, Unlisted, VerifiedLedgers, plan_of
from .scrubbing.scope import EVERYTHING, ScrubScope
from .scrubbing.state import Scrub, State, clean_after

CHECK_BYTES = 16 << 20
CHECK_ENTRIES = 50_000
"""The maximum number of entries that a task verifies in one step."""

LEDGERS_PER_LIST = 50
"""The number of ledgers for which one task asks the bookies which entries they store."""

LISTS_AT_ONCE = 4

SHOWN = 1000
"""The maximum number of problems that a report lists. Its rows have all of them."""

SCHEMA = StructType(
    [
        StructField("run_id", StringType()),
        StructField("ledger_id", LongType()),
        StructField("fragment", LongType()),
        StructField("first_entry", LongType()),
        StructField("last_entry", LongType()),
        StructField("bookie", StringType()),
        StructField("status", StringType()),
        StructField("entries", LongType()),
        StructField("bytes", LongType()),
        StructField("detail", StringType()),
    ]
)

UNLISTED = "ledger_id long, bookie string, first long, last long"

STORED_SCHEMA = pa.schema(
    [(field.name, pa.int64() if isinstance(field.dataType, LongType) else pa.string()) for field in SCHEMA]
)
"""The Arrow schema of the result rows in a state directory."""

_Unit = tuple[int, Sequence[ScrubRange], Unlisted]
"""A scrub task's input: its number, its entry ranges, and their replicas that bookies do not list as stored."""

Row = tuple[Any, ...]


class _Finding(NamedTuple):
    """A problem that a scrub found with one entry. Those of consecutive entries are merged into one report row."""

    entry_id: int
    bookie: str | None
    status: str
    detail: str


@dataclass(frozen=True)
class ScrubReport:
    """The findings of a scrub. Spark caches `rows` until `rows.unpersist()`."""

    run_id: str
    ledgers: int
    entries: int
    copies: int
    """Number of good replicas."""
    bytes: int
    """Payload of the good copies."""
    statuses: dict[str, int]
    """The number of replicas or entries with each status other than `ok`."""
    bookies: dict[str, dict[str, int]]
    """The number of replicas with each status, including `ok`, by bookie."""
    problems: list[dict[str, Any]]
    """The first `SHOWN` rows whose status is not `ok`."""
    rows: DataFrame

    @property
    def clean(self) -> bool:
        """Whether every checked replica is present and valid."""
        return not self.statuses

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "run_id": self.run_id,
            "clean": self.clean,
            "ledgers": self.ledgers,
            "entries": self.entries,
            "good_copies": self.copies,
            "bytes": self.bytes,
            "statuses": self.statuses,
            "bookies": self.bookies,
            "problems": self.problems,
        }


@dataclass(frozen=True)
class ScrubRun:
    """A planned or resumed scrub, ready to run."""

    options: ReadOptions
    plan: ScrubPlan
    kept: Scrub | None = None
    """The directory that stores the results of finished tasks, so that the scrub can resume."""
    before: VerifiedLedgers = NONE_VERIFIED
    """The ledgers that earlier scrubs verified."""
    done: frozenset[int] = frozenset()
    """The numbers of the tasks that finished before the scrub was interrupted."""
    run_id: str = field(default_factory=lambda: str(uuid.uuid4()))


def plan_scrub(
    options: ReadOptions, choice: ScrubScope = EVERYTHING, state: str | None = None, *, dry_run: bool = False
) -> ScrubRun:
    """Plan a scrub, or resume the unfinished one in `state`. A new plan is stored there, except in a dry run.

    Raises `OptionError`, `JobError` if the unfinished scrub used other options, and the errors of `plan_read`.
    """
    planning = options.without_recovery() if dry_run else options
    if state is None:
        if choice.since_last:
            raise OptionError("since=last needs a state directory (--state) with the results of earlier scrubs")
        with connected(options) as session:
            return ScrubRun(options, session.run(plan_of(session.client, planning, choice)))
    kept, asked = State(state), _scope_options(options, choice)
    before = kept.seen()
    scrub = kept.unfinished(asked)
    if scrub is not None:
        return ScrubRun(options, scrub.plan(), scrub, before, scrub.done(), scrub.read_header()["run_id"])
    with connected(options) as session:
        plan = session.run(plan_of(session.client, planning, choice, before))
    if dry_run:
        return ScrubRun(options, plan)
    scrub = kept.begin(asked, plan)
    return ScrubRun(options, plan, scrub, before, run_id=scrub.read_header()["run_id"])


def _scope_options(options: ReadOptions, choice: ScrubScope) -> dict[str, Any]:
    """Return the options that define a scrub's scope, which must be the same to resume it."""
    entries = [options.entries_from, options.entries_to, repr(options.where.entries)]
    ledgers = {"uri": options.uri, "ledgers": str(options.selection), "where": repr(options.where.ledgers)}
    return {**ledgers, "entries": entries, "open_ledgers": options.open_ledgers, **choice.asked()}


@spark_job
def scrub(
    spark: SparkSession,
    options: ReadOptions,
    choice: ScrubScope = EVERYTHING,
    *,
    state: str | None = None,
    work: ScrubRun | None = None,
    on_progress: OnProgress | None = None,
) -> ScrubReport:
    """Verify the selected ledgers' replicas and return a report. Calls `plan_scrub` unless given a plan in `work`."""
    mine = work or plan_scrub(options, choice, state)
    counter = Counter(spark)
    plan = mine.plan
    with watched(counter, plan.total_copies, plan.total_bytes, on_progress):
        unlisted = _find_unlisted(spark, mine)
        units = [(number, unit, _unlisted_in(unlisted, unit)) for number, unit in enumerate(plan.units)]
        rows = materialize(on_units(spark, units, _task_function(mine, counter), options, SCHEMA))
        report = _report(mine, rows)
    if mine.kept is not None:
        mine.kept.finish(report.as_dict(), _clean(mine, rows))
    return report


def _task_function(work: ScrubRun, counter: Counter) -> Callable[[Session, _Unit], Iterator[Row]]:
    """Return the function of a scrub task: it verifies its entry ranges, or yields the results stored earlier."""
    options, run_id, seed, kept = work.options, work.run_id, work.plan.seed, work.kept

    def verify(session: Session, pieces: Sequence[ScrubRange], unlisted: Unlisted) -> Iterator[Row]:
        rate = RateLimit(session.client.context.runtime, options.max_bytes_per_second)
        for piece in pieces:
            missing = piece.within(unlisted)
            for first, last in piece.runs(seed, missing):
                for part in piece.steps(first, last, CHECK_BYTES, CHECK_ENTRIES):
                    rows = session.run(_check(session.client, options, part, missing, run_id))
                    session.run(rate.take(max((row[8] or 0 for row in rows), default=0)))  # the limit is per bookie
                    yield from rows

    def rows_of(session: Session, unit: _Unit) -> Iterator[Row]:
        number, pieces, unlisted = unit
        found = kept.rows(number) if kept is not None else None
        if found is None:
            found = verify(session, pieces, unlisted)
            if kept is not None:
                found = kept.keep(number, found, STORED_SCHEMA)
        for row in found:
            if row[6] == "ok":
                counter.add(row[7], row[8])
            yield row

    return rows_of


def _find_unlisted(spark: SparkSession, work: ScrubRun) -> Unlisted:
    """Fetch the bookies' entry lists in a Spark job, and return the missing replicas of each ledger left to scrub."""
    options = work.options
    left = {piece.ledger_id for n, unit in enumerate(work.plan.units) if n not in work.done for piece in unit}
    ledgers = [(one.ledger_id, one.last) for one in work.plan.ledgers if one.ledger_id in left]
    units = [ledgers[start : start + LEDGERS_PER_LIST] for start in range(0, len(ledgers), LEDGERS_PER_LIST)]

    def ask(session: Session, unit: list[tuple[int, int]]) -> Iterator[tuple[int, str, int, int]]:
        async def look_up(ledger: tuple[int, int]) -> list[tuple[str, int, int]]:
            try:
                metadata = await session.client.get_ledger_metadata(ledger[0])
            except NoSuchLedgerOnMetadataError:
                return []
            if is_tiered(metadata):
                return []
            replicas = Replicas(session.client.context, metadata, digest_of(metadata, options))
            return await unlisted_copies(replicas, fragments(metadata, ledger[1]))

        for (ledger_id, _), found in zip(unit, session.run(gather_bounded(look_up, unit, LISTS_AT_ONCE)), strict=True):
            for bookie, first, last in found:
                yield ledger_id, bookie, first, last

    unlisted: Unlisted = {}
    for row in on_units(spark, units, ask, options, UNLISTED).collect():
        unlisted.setdefault(row["ledger_id"], []).append((row["bookie"], row["first"], row["last"]))
    return unlisted


def _unlisted_in(unlisted: Unlisted, unit: Sequence[ScrubRange]) -> Unlisted:
    """Select, from the replicas missing from bookies' entry lists, those within one scrub task's entry ranges."""
    mine: Unlisted = {}
    for piece in unit:
        if found := piece.within(unlisted):
            mine[piece.ledger_id] = [*mine.get(piece.ledger_id, ()), *found]
    return mine


def _clean(work: ScrubRun, rows: DataFrame) -> VerifiedLedgers:
    """Return the ledgers that count as verified after this scrub, including those of earlier scrubs."""
    bad = [row[0] for row in rows.where(F.col("status") != "ok").select("ledger_id").distinct().collect()]
    assert work.kept is not None
    return clean_after(work.kept.read_header()["asked"], work.before, work.plan.ledgers, bad)


async def _check(
    bk: BookKeeper, options: ReadOptions, part: EntryRange, unlisted: list[tuple[str, int, int]], run_id: str
) -> list[Row]:
    """Verify all replicas of a range of entries, and return the result rows."""
    try:
        metadata = await bk.get_ledger_metadata(part.ledger_id)
    except NoSuchLedgerOnMetadataError:
        return [(run_id, part.ledger_id, part.first, part.first, part.last, None, "deleted", part.entries, None, None)]
    fragment = max(first for first in metadata.ensembles if first <= part.first)
    head = (run_id, part.ledger_id, fragment)
    if is_tiered(metadata):  # `tier verify` reads its entries, which the bookies need not have
        registered = {*await bk.writable_bookies(), *await bk.readonly_bookies()}
        absent = [str(bookie) for bookie in metadata.ensembles[fragment] if bookie not in registered]
        status = CopyStatus.UNREACHABLE.value
        return [(*head, part.first, part.last, each, status, part.entries, None, "not registered") for each in absent]

    by_bookie: dict[str, list[tuple[int, int]]] = {}
    for bookie, first, last in unlisted:
        by_bookie.setdefault(bookie, []).append((first, last))
    check = await check_copies(bk, metadata, digest_of(metadata, options), part.first, part.last, by_bookie)
    rows: list[Row] = [
        (*head, part.first, part.last, str(bookie), "ok", copies, size, None)
        for bookie, (copies, size) in check.good.items()
        if copies
    ]
    for first, found in _runs([*_replica_findings(check.problems), *_entry_findings(check, metadata)]):
        entries = found.entry_id - first + 1
        rows.append((*head, first, found.entry_id, found.bookie, found.status, entries, None, found.detail))
    return rows


def _replica_findings(problems: Iterable[Problem]) -> Iterator[_Finding]:
    for problem in problems:
        yield _Finding(problem.entry_id, str(problem.bookie), problem.status.value, problem.detail)


def _entry_findings(check: RangeCheck, metadata: LedgerMetadata) -> Iterator[_Finding]:
    wanted = metadata.write_quorum
    unsure = (CopyStatus.UNREACHABLE, CopyStatus.UNREADABLE)
    unknown = {problem.entry_id for problem in check.problems if problem.status in unsure}
    for row in np.flatnonzero(check.good_copies < wanted).tolist():
        entry_id = check.first + row
        copies = int(check.good_copies[row])
        gap = copies == 0 and entry_id not in unknown
        yield _Finding(entry_id, None, "gap" if gap else "underreplicated", f"{copies} of {wanted} copies are good")


def _runs(found: list[_Finding]) -> Iterator[tuple[int, _Finding]]:
    """Group consecutive entries that have the same problem. Yield each group's first entry id and last `_Finding`."""

    def kind(numbered: tuple[int, _Finding]) -> tuple[str, str, str, int]:
        number, one = numbered
        return one.bookie or "", one.status, one.detail, one.entry_id - number

    found.sort(key=lambda one: (one.bookie or "", one.status, one.detail, one.entry_id))
    for _, group in groupby(enumerate(found), kind):
        members = [one for _, one in group]
        yield members[0].entry_id, members[-1]


def _report(work: ScrubRun, rows: DataFrame) -> ScrubReport:
    statuses: dict[str, int] = {}
    bookies: dict[str, dict[str, int]] = {}
    size = 0
    totals = rows.groupBy("bookie", "status").agg(F.sum("entries").alias("n"), F.sum("bytes").alias("size")).collect()
    for row in totals:
        if row["bookie"] is not None:
            bookies.setdefault(row["bookie"], {})[row["status"]] = row["n"]
        if row["status"] == "ok":
            size += row["size"] or 0
        else:
            statuses[row["status"]] = statuses.get(row["status"], 0) + row["n"]
    bad = rows.where(F.col("status") != "ok").orderBy("ledger_id", "first_entry", "bookie").limit(SHOWN)
    problems = [row.asDict() for row in bad.drop("run_id", "bytes").collect()]
    copies = sum(counts.get("ok", 0) for counts in bookies.values())
    return ScrubReport(
        work.run_id,
        len(work.plan.ledgers),
        work.plan.entries,
        copies,
        size,
        dict(sorted(statuses.items())),
        dict(sorted(bookies.items())),
        problems,
        rows,
    )
