"""Finds out what the bookies of a production run really hold, and what `doctor` says about it."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass

from bookkeeper.bookie.bookie import Bookie
from bookkeeper.client.client import BookKeeper
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Finding, Severity
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.doctor.snapshot import Snapshot
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.types import BookieId

from ...checkers.history import LedgerHistory, Violation
from ...faults.lasting import DEAD
from ...world.disk import SECTOR
from ..simulation import Died, Simulation

CAPACITY_FINDINGS = frozenset({"nearly-full", "no-headroom"})
"""Warnings that only more space can end. They say nothing about lost replicas."""

LONGEST_HEADER = 64


@dataclass(frozen=True)
class Gap:
    """A replica that lacks an entry, or cannot read it."""

    ledger_id: int
    entry_id: int
    bookie: BookieId
    why: str

    def __str__(self) -> str:
        return f"{self.bookie} cannot serve entry {self.entry_id} of ledger {self.ledger_id} ({self.why})"


@dataclass
class Diagnosis:
    """The result of `doctor`."""

    snapshot: Snapshot
    warnings: dict[str, Finding]
    """The findings that make it exit with an error, by name."""

    @property
    def problems(self) -> list[Finding]:
        return [each for name, each in self.warnings.items() if name not in CAPACITY_FINDINGS]

    def __str__(self) -> str:
        return "doctor reports " + (
            "; ".join(f"{name}: {each.what}" for name, each in self.warnings.items()) or "nothing"
        )


async def diagnose(bk: BookKeeper) -> Diagnosis:
    snapshot = await inspect_cluster(bk)
    return Diagnosis(snapshot, {each.name: each for each in run_checks(snapshot) if each.severity > Severity.NOTE})


class Audit:
    """Reads every replica of every closed ledger from its bookie's storage."""

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._cluster = sim, sim.cluster
        self._complete: dict[tuple[int, BookieId], tuple[LedgerMetadata, Bookie]] = {}

    def forget(self) -> None:
        """Make `gaps` read the replicas again that it has found complete."""
        self._complete.clear()

    async def gaps(self) -> list[Gap]:
        """Return the first gap of each incomplete replica."""
        sim, found = self._sim, []
        for ledger in list(sim.history.ledgers.values()):
            metadata = sim.metadata.current(ledger.ledger_id)
            if metadata is not None and metadata.closed and not ledger.delete_started:
                for bookie, entry_ids in _shares(metadata, ledger).items():
                    if gap := await self._first_gap(metadata, ledger, bookie, entry_ids):
                        found.append(gap)
        return found

    def is_reported(self, gap: Gap, diagnosis: Diagnosis) -> bool:
        """Whether a warning is about this very bookie or ledger."""
        marked = ledger_key(gap.ledger_id) in self._cluster.store.records(Table.MARKS)
        return any(
            gap.bookie in each.what or (marked and each.name in ("marked", "no-auditor")) for each in diagnosis.problems
        )

    async def _first_gap(
        self, metadata: LedgerMetadata, ledger: LedgerHistory, bookie: BookieId, entry_ids: list[int]
    ) -> Gap | None:
        cluster, name, key = self._cluster, bookie.partition(":")[0], (ledger.ledger_id, bookie)
        if cluster.bookie_id(name) != bookie or not cluster.is_serving(name):
            return Gap(ledger.ledger_id, entry_ids[0], bookie, "it is down")
        state = metadata, cluster.bookies[name]
        if self._complete.get(key) == state:
            return None
        try:
            gap = await self._sim.on(name, _read(state[1], bookie, ledger, entry_ids))
        except Died:
            return Gap(ledger.ledger_id, entry_ids[0], bookie, "it has stopped")
        if gap is None:
            self._complete[key] = state
        return gap

    def intact_copies(self, ledger: LedgerHistory) -> dict[int, str]:
        """Search all entry logs on the bookies' configured disks, in use or not. Returns one place for each
        acknowledged entry found."""
        found = {}
        for name in self._cluster.names:
            disk = self._cluster.machine(name).disk
            volumes = {disk.volume_of(root) or root for root in self._cluster.config(name).ledgerDirectories}
            for path, inode in disk.names.items():
                volume = disk.volume_of(path) or ""
                if path.endswith(".log") and volume in volumes and disk.failed.get(volume) != DEAD:
                    for entry_id, data in ledger.given.items():
                        for start, end in _find(inode.seen, ledger.ledger_id, entry_id, data):
                            if inode.bad.isdisjoint(range(start // SECTOR, -(-end // SECTOR))):
                                found[entry_id] = f"{name}:{path}"
        return found


def _shares(metadata: LedgerMetadata, ledger: LedgerHistory) -> dict[BookieId, list[int]]:
    shares: dict[BookieId, list[int]] = {}
    write_set = Distribution(*metadata.quorums).write_set
    for entry_id in range(metadata.last_entry_id + 1):
        for position in write_set(entry_id) if entry_id not in ledger.given_up else ():
            shares.setdefault(metadata.ensemble_at(entry_id)[position], []).append(entry_id)
    return shares


async def _read(bookie: Bookie, bookie_id: BookieId, ledger: LedgerHistory, entry_ids: list[int]) -> Gap | None:
    left, gap = list(entry_ids), None
    while left:
        count = next((at for at, each in enumerate(left) if each != left[0] + at), len(left))
        try:
            run, offset = await bookie.storage.read_run(ledger.ledger_id, left[0], count, 4 << 20), 0
        except (BookKeeperError, OSError, RuntimeError) as error:
            failed = Gap(ledger.ledger_id, left.pop(0), bookie_id, repr(error))
            gap = gap or failed  # the others are read too, so that the bookie meets all of its damage
            continue
        while offset < len(run):
            start, offset = offset, offset + 4 + int.from_bytes(run[offset : offset + 4], "big")
            if not run.endswith(ledger.given.get(entry_id := left.pop(0), b""), start, offset):
                raise Violation(f"{bookie_id} has other bytes in entry {entry_id} of ledger {ledger.ledger_id}")
    return gap


def _find(content: bytearray, ledger_id: int, entry_id: int, data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the extents of an entry in a file."""
    header, start = struct.pack(">qq", ledger_id, entry_id), -1
    while (start := content.find(header, start + 1)) >= 0:
        if (at := content.find(data, start, start + LONGEST_HEADER + len(data))) >= 0:
            yield start - 4, at + len(data)
