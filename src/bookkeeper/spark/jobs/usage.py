"""Reports the entries and bytes of each ledger on each bookie, from the metadata and the lengths in entry headers.

Entry counts are exact. Bytes are marked as estimated if the ledger is striped, or a fragment's last entry is
unreadable.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812

from ...client.client import BookieInfo, BookKeeper
from ...errors import BKError, NoSuchLedgerOnMetadataError
from ...protocol.entry import HEADER_SIZE
from ...quorum.distribution import Distribution
from ...runtime.concurrency import gather_bounded
from ..options import ReadOptions, Selection
from ..planning import AT_ONCE, Snapshot, fits, fragments, selected_ids, snapshot_of
from ..reading import digest_of
from ..session import Session
from .running import Counter, OnProgress, connected, materialize, on_units, spark_job, watched

log = logging.getLogger(__name__)

LEDGERS_PER_TASK = 1000

SHOWN = 20
"""The number of largest ledgers that a report lists. Its rows have all ledgers."""

SCHEMA = (
    "ledger_id long, state string, ledger_entries long, ledger_bytes long, bookie string, fragments int, "
    "entries long, bytes long, stored_bytes long, estimated boolean"
)

Row = tuple[int, str, int, int, str, int, int, int, int, bool]


@dataclass(frozen=True)
class UsageReport:
    """Storage use by ledger and bookie. Spark caches `rows` until `rows.unpersist()`."""

    ledgers: int
    entries: int
    bytes: int
    """The payload bytes of all ledgers, without replication."""
    stored_bytes: int
    """The bytes of all replicas, with entry headers and digests, but without indexes and uncollected garbage."""
    bookies: list[dict[str, Any]]
    largest: list[dict[str, Any]]
    rows: DataFrame

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {name: value for name, value in vars(self).items() if name != "rows"}


async def _plan(bk: BookKeeper, selection: Selection) -> list[int]:
    return [ledger_id async for ledger_id in selected_ids(bk, selection)]


def plan_usage(options: ReadOptions) -> list[int]:
    """Return the ids of the ledgers to report storage use for. Tasks apply the filter on custom metadata later."""
    with connected(options) as session:
        return session.run(_plan(session.client, options.selection))


@spark_job
def usage(
    spark: SparkSession, options: ReadOptions, *, plan: list[int] | None = None, on_progress: OnProgress | None = None
) -> UsageReport:
    """Report the storage that the selected ledgers use."""
    ids = plan if plan is not None else plan_usage(options)
    units = [ids[start : start + LEDGERS_PER_TASK] for start in range(0, len(ids), LEDGERS_PER_TASK)]
    counter = Counter(spark)

    def work(session: Session, ledger_ids: list[int]) -> Iterator[Row]:
        async def look_up(ledger_id: int) -> list[Row]:
            return await _usage_of(session.client, options, ledger_id)

        for rows in session.run(gather_bounded(look_up, ledger_ids, AT_ONCE)):
            counter.add(1, 0)
            yield from rows

    with connected(options) as session:
        disks = session.run(session.client.bookie_info())
    with watched(counter, len(ids), 0, on_progress):
        rows = materialize(on_units(spark, units, work, options, SCHEMA))
        return _report(rows, disks)


async def _usage_of(bk: BookKeeper, options: ReadOptions, ledger_id: int) -> list[Row]:
    try:
        metadata = await bk.get_ledger_metadata(ledger_id)
        if not fits(metadata, options.selection):
            return []
        snapshot = await snapshot_of(bk, metadata, options)
    except NoSuchLedgerOnMetadataError:
        return []  # a gap in a range, or deleted meanwhile
    if snapshot is None:
        return []
    return await _rows(bk, options, snapshot)


async def _rows(bk: BookKeeper, options: ReadOptions, snapshot: Snapshot) -> list[Row]:
    metadata = snapshot.metadata
    schedule = Distribution(metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum)
    whole = metadata.ensemble_size == metadata.write_quorum
    overhead = HEADER_SIZE + digest_of(metadata, options).size
    pieces = fragments(metadata, snapshot.last)
    lengths, exact = await _lengths(bk, snapshot, [last for _, last in pieces])
    found = {} if pieces else {str(bookie): [0, 0, 0] for bookie in metadata.last_ensemble[1]}
    for (first, last), size in zip(pieces, lengths, strict=True):
        for index, bookie in enumerate(metadata.ensemble_at(first)):
            entries = _held_up_to(schedule, index, last) - _held_up_to(schedule, index, first - 1)
            share = size * entries // (last - first + 1)
            total = found.setdefault(str(bookie), [0, 0, 0])
            total[0] += 1
            total[1] += entries
            total[2] += share
    return [
        (
            metadata.ledger_id,
            metadata.state.name,
            snapshot.last + 1,
            snapshot.bytes,
            bookie,
            count,
            entries,
            size,
            size + entries * overhead,
            not (whole and exact),
        )
        for bookie, (count, entries, size) in found.items()
    ]


def _held_up_to(schedule: Distribution, index: int, last: int) -> int:
    """Count the entries from 0 to `last` that the bookie at an ensemble index stores."""
    size = schedule.ensemble_size
    cycles, rest = divmod(last + 1, size)
    return cycles * schedule.write_quorum + sum(schedule.has_entry(entry, index) for entry in range(rest))


async def _lengths(bk: BookKeeper, snapshot: Snapshot, ends: list[int]) -> tuple[list[int], bool]:
    """Return the payload bytes of each fragment, given their last entry ids, and whether all sizes are exact."""
    totals = [0]
    exact = True
    if len(ends) > 1:
        async with bk.open_ledger_as_admin(snapshot.ledger_id) as reader:
            for end in ends[:-1]:
                try:
                    totals.append((await reader.read_unconfirmed(end, end))[0].ledger_length)
                except BKError as error:
                    log.warning("%s; its fragment's bytes are estimated", error)
                    totals.append(snapshot.bytes * (end + 1) // (snapshot.last + 1))
                    exact = False
    if ends:
        totals.append(snapshot.bytes)
    return [after - before for before, after in pairwise(totals)], exact


def _report(rows: DataFrame, disks: dict[Any, BookieInfo]) -> UsageReport:
    by_ledger = rows.groupBy("ledger_id", "state").agg(
        F.max("ledger_entries").alias("entries"),
        F.max("ledger_bytes").alias("bytes"),
        F.count("*").alias("bookies"),
        F.sum("stored_bytes").alias("stored_bytes"),
    )
    total = by_ledger.agg(F.count("*"), F.sum("entries"), F.sum("bytes"), F.sum("stored_bytes")).collect()[0]
    largest = by_ledger.orderBy(F.desc("stored_bytes"), "ledger_id").limit(SHOWN).collect()
    by_bookie = rows.groupBy("bookie").agg(
        F.countDistinct("ledger_id").alias("ledgers"),
        F.sum("entries").alias("entries"),
        F.sum("bytes").alias("bytes"),
        F.sum("stored_bytes").alias("stored_bytes"),
    )
    bookies = {row["bookie"]: row.asDict() for row in by_bookie.orderBy("bookie").collect()}
    for bookie, space in disks.items():
        bookies.setdefault(
            bookie, {"bookie": bookie, "ledgers": 0, "entries": 0, "bytes": 0, "stored_bytes": 0}
        ).update(disk_total=space.total, disk_free=space.free)
    return UsageReport(
        total[0],
        total[1] or 0,
        total[2] or 0,
        total[3] or 0,
        [bookies[name] for name in sorted(bookies)],
        [row.asDict() for row in largest],
        rows,
    )
