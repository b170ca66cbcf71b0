"""Checks that a cluster becomes healthy without an operator once its faults have ended (spec safety LV-9).

Only a process supervisor and autorecovery may act. Within `REPAIR_SECONDS`, new ledgers take appends, every entry is on
its whole write set, and `doctor` warns of nothing but what is permanently gone.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from ....client.client import BookKeeper
from ....doctor.findings import Finding, Severity, examine
from ....doctor.look import look
from ....doctor.picture import Picture
from ....errors import BKError, BookKeeperError
from ....metadata.ledger_metadata import LedgerMetadata
from ....quorum.distribution import Distribution
from ....types import BookieId, LedgerState
from ...faults.outages import LONG_OUTAGE
from ..planned_faults import PlannedFaults
from ..simulation import Simulation

STRANDED = "a stranded ledger"
DEPARTED = BookieId("departed:3181")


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
        """Append to a new ledger that needs every bookie. Raises `BookKeeperError`."""
        size = len(self._faults.live)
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
        try:
            picture = await look(runtime, self._cluster.driver(runtime.hostname()), bk, lambda _: None)
        except BookKeeperError as error:
            return f"doctor fails: {error!r}"
        for finding in examine(picture):
            if finding.severity > Severity.NOTE and not self._is_permanent(finding, picture):
                return f"doctor reports {finding.name}: {finding.what}"
        return None

    def _is_permanent(self, finding: Finding, picture: Picture) -> bool:
        """Whether a finding is about something that the run has taken away for good."""
        ledgers = {
            "unreadable": picture.ledgers.unreadable,
            "unrecoverable": picture.ledgers.unrecoverable,
            "under-replicated": picture.ledgers.short,
            "last-copy": picture.ledgers.last_copy,
            "marked": picture.marked,
        }
        if finding.name in ledgers:  # the stranded ledger, and deleted ones whose metadata a restore brought back
            return all(map(self._sim.history.is_deleted, ledgers[finding.name].examples))
        if finding.name == "entries-lost":
            lost = {each for health in picture.health.values() for each in health.unrestored}
            return lost.isdisjoint(self._stranded) and all(map(self._sim.history.is_deleted, lost))
        if finding.name == "disk-failed":
            return LONG_OUTAGE in self._sim.report.injected or all(map(self._has_only_dead_disks, self._faults.live))
        if finding.name == "lost-bookies":
            return bool(self._faults.lost or self._stranded)
        return finding.name == "too-few-bookies" and len(picture.writable) == len(self._faults.live)

    def _has_only_dead_disks(self, name: str) -> bool:
        return self._cluster.bookies[name].substitutes.keys() <= self._cluster.machine(name).disk.failed.keys()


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
