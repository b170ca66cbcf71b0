"""Checks that a cluster becomes healthy without an operator once its faults have ended (spec safety LV-9).

Only a process supervisor and autorecovery may act. Within `REPAIR_SECONDS`, new ledgers take appends, every entry is on
its whole write set, and `doctor` warns of nothing but what is permanently gone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing, suppress

from bookkeeper.client.client import BookKeeper
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Finding, Severity
from bookkeeper.doctor.inspection import classify, inspect_cluster
from bookkeeper.doctor.snapshot import LedgerStats, LedgerTally, Snapshot
from bookkeeper.errors import BKError, BookKeeperError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.types import BookieId, LedgerState

from ..planned_faults import PlannedFaults
from ..simulation import Simulation

STRANDED = "a stranded ledger"
DEPARTED = BookieId("departed:3181")

LEDGER_FINDINGS: Mapping[str, Callable[[LedgerStats], LedgerTally]] = {
    "unreadable": lambda ledgers: ledgers.unreadable,
    "unrecoverable": lambda ledgers: ledgers.unrecoverable,
    "under-replicated": lambda ledgers: ledgers.under_replicated,
    "last-copy": lambda ledgers: ledgers.last_copy,
}
"""The findings that count ledgers. They name only a few examples, so the count must be explained too."""
POINT_FINDINGS = "bucket-failing", "bucket-recovery-point-stale", "bucket-recovery-point-incomplete"


class Liveness:
    """Reports what still keeps a cluster from being healthy."""

    def __init__(self, sim: Simulation, faults: PlannedFaults) -> None:
        self._sim, self._cluster, self._faults = sim, sim.cluster, faults
        self._stranded: list[int] = []
        self._complete: dict[int, LedgerMetadata] = {}

    async def strand_a_ledger(self, bk: BookKeeper) -> None:
        """Create a ledger whose recovery can never finish, because its only bookie is gone."""
        driver = self._cluster.driver(bk.context.runtime.hostname())
        ledger_id = await driver.ids.allocate()
        metadata = LedgerMetadata(ledger_id, 1, 1, 1, {0: (DEPARTED,)}, LedgerState.IN_RECOVERY)
        await driver.ledgers.create(ledger_id, metadata)
        self._sim.history.forget(ledger_id)
        self._stranded.append(ledger_id)
        self._sim.world.feature(STRANDED)

    async def write(self, bk: BookKeeper) -> None:
        """Append to a new ledger that needs every machine. Raises `BookKeeperError`."""
        size = len({self._cluster.on_machine_of(name)[0] for name in self._faults.live})
        writer = await bk.create_ledger(ensemble_size=size, write_quorum=size, ack_quorum=size)
        try:
            async with writer:
                await writer.append(b"after the faults")
        finally:
            await bk.delete_ledger(writer.id)

    async def problem(self, bk: BookKeeper) -> str | None:
        """Describe one thing that is not healthy yet."""
        for ledger_id in self._sim.metadata.ledger_ids():
            metadata = self._sim.metadata.current(ledger_id)
            if metadata is None or not metadata.closed or self._sim.history.is_deleted(ledger_id):
                continue
            if self._complete.get(ledger_id) is not metadata and (gap := await _find_gap(bk, metadata)):
                return gap
            self._complete[ledger_id] = metadata
        runtime = bk.context.runtime
        driver = self._cluster.driver(runtime.hostname())
        try:
            snapshot = await inspect_cluster(bk)
            async with aclosing(driver.underreplication.list()) as marks:
                marked = [mark.ledger_id async for mark in marks if self._sim.metadata.current(mark.ledger_id)]
        except BookKeeperError as error:
            return f"doctor fails: {error!r}"
        for finding in run_checks(snapshot):
            if finding.severity > Severity.NOTE and not self._is_permanent(finding, snapshot, marked):
                return f"doctor reports {finding.name}: {finding.what}"
        return None

    def _is_permanent(self, finding: Finding, snapshot: Snapshot, marked: Collection[int]) -> bool:
        """Whether everything that a finding covers has been taken away for good by the run."""
        cluster, is_deleted = self._cluster, self._sim.history.is_deleted
        if (kind := LEDGER_FINDINGS.get(finding.name)) is not None:
            return kind(snapshot.ledgers).count == kind(self._deleted_ledgers(snapshot)).count and all(
                map(is_deleted, kind(snapshot.ledgers).examples)
            )
        if finding.name == "marked":
            return all(map(is_deleted, {*marked, *snapshot.marked.examples}))
        if finding.name == "entries-lost":
            return all(
                sum(is_deleted(each) and each not in self._stranded for each in health.unrestored)
                == health.unrestored_count
                for health in snapshot.health.values()
            )
        if finding.name == "disk-failed":
            dead = {(cluster.bookie_id(n), root) for n in cluster.names for root in cluster.machine(n).disk.failed}
            return {(bookie, root) for bookie, each in snapshot.health.items() for root in each.substitutes} <= dead
        if finding.name in POINT_FINDINGS and self._stranded:  # no cut can tell where that ledger ends
            problems = snapshot.tier.problems.values()
            return bool(problems) and all(each.endswith(f"{DEPARTED}, which took no part") for each in problems)
        if finding.name == "lost-bookies":
            return snapshot.down <= set(map(cluster.bookie_id, self._faults.lost))
        too_few = finding.name in ("too-few-bookies", "too-few-machines")
        return too_few and snapshot.writable == set(map(cluster.bookie_id, self._faults.live))

    def _deleted_ledgers(self, snapshot: Snapshot) -> LedgerStats:
        """Classify the stranded ledger, and the deleted ones whose metadata a restore has brought back."""
        ledgers, checker = LedgerStats(), self._sim.metadata
        for ledger_id in filter(self._sim.history.is_deleted, checker.ledger_ids()):
            if (metadata := checker.current(ledger_id)) is not None:
                classify(ledgers, ledger_id, metadata, snapshot.writable | snapshot.read_only)
        return ledgers


async def _find_gap(bk: BookKeeper, metadata: LedgerMetadata) -> str | None:
    held: dict[BookieId, Collection[int]] = {}
    write_set = Distribution(*metadata.quorums).write_set
    for entry_id in range(metadata.last_entry_id + 1):
        for bookie in map(metadata.ensemble_at(entry_id).__getitem__, write_set(entry_id)):
            if bookie not in held:
                with suppress(BKError):
                    held[bookie] = set(await bk.list_entries_of(metadata.ledger_id, bookie))
            if entry_id not in held.get(bookie, ()):
                return f"{bookie} lacks entry {entry_id} of ledger {metadata.ledger_id}"
    return None
