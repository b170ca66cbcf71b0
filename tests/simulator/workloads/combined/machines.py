"""The checks of runs in which some machines have several bookies (spec client §11.11, autorecovery-admin §3.3).

No ensemble may ever have two bookies of one machine. Once the cluster is healthy, a machine restarts within
`lostBookieRecoveryDelay`, possibly together with the auditor, and no ledger may move.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.types import BookieId

from ...checkers.history import Violation
from ..ledgers.autorecovery import run_autorecovery
from ..planned_faults import RECOVERY_SECONDS, PlannedFaults
from ..simulation import Simulation

MACHINE_RESTARTED = "a machine restarts within the delay"

AUDITOR = "auditor"
DELAY_SECONDS = 2 * int(RECOVERY_SECONDS)

STEP_SECONDS = 5.0
"""Long enough for a session to expire, and for autorecovery to act on that."""


class MachineChecks:
    """Groups a run's bookies into machines, and checks that the cluster treats each as one unit of failure."""

    def __init__(self, sim: Simulation, faults: PlannedFaults, machines: Sequence[str]) -> None:
        self._sim, self._cluster, self._faults = sim, sim.cluster, faults
        self._machines = dict(zip(sim.cluster.names, machines, strict=True))
        for name, machine in self._machines.items():
            sim.cluster.overrides[name] = {**sim.cluster.overrides.get(name, {}), "machineId": machine}
        if sim.checked:
            sim.metadata.listeners.append(self._check_spread)

    def _check_spread(self, _before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        for ensemble in now.ensembles.values():
            if len({self._machines.get(each.partition(":")[0], each) for each in ensemble}) < len(ensemble):
                self._sim.fail(Violation(f"ledger {now.ledger_id} has two replicas on one machine: {ensemble}"))

    async def restart_a_machine(self) -> None:
        """Restart the machine of the first bookie on a healthy cluster. Raises `Violation` if a ledger moves."""
        sim, cluster, rng = self._sim, self._cluster, self._sim.world.rng_for("machine restart")
        first, *others = names = cluster.on_machine_of(cluster.names[0])
        before, done = self._ensembles(), asyncio.Event()
        auditing = sim.begin(AUDITOR, self._audit(done))
        await asyncio.sleep(STEP_SECONDS)
        cleanly, with_auditor = rng.random() < 0.5, rng.random() < 0.5
        if with_auditor:
            cluster.machine(AUDITOR).kill()
        for name in names:
            if cleanly and cluster.is_serving(name):
                await cluster.stop_bookie(name)
            cluster.machine(name).power_off()
        if with_auditor:
            await asyncio.sleep(STEP_SECONDS)
            auditing = sim.begin(AUDITOR, self._audit(done))
        await asyncio.sleep(STEP_SECONDS)
        if others and not cluster.machine(first).disk.failed and await cluster.start_bookie(first):
            await asyncio.sleep(STEP_SECONDS)
        await self._faults.restore_bookies()
        done.set()
        await sim.wait(auditing)
        cluster.machine(AUDITOR).kill()
        after = self._ensembles()
        if moved := [each for each in before if after.get(each, before[each]) != before[each]]:
            raise Violation(f"ledgers {moved} were moved although {', '.join(names)} restarted within the delay")
        sim.world.feature(MACHINE_RESTARTED)

    async def _audit(self, done: asyncio.Event) -> None:
        cluster = self._cluster
        async with cluster.client(cluster.client_runtime(AUDITOR)) as bk:
            await cluster.driver(AUDITOR).underreplication.set_lost_bookie_recovery_delay(DELAY_SECONDS)
            await run_autorecovery(cluster, bk, {"auditorPeriodicCheckInterval": 0}, done.is_set)

    def _ensembles(self) -> dict[int, Mapping[int, Sequence[BookieId]]]:
        """Return the ensembles of the closed ledgers that have not been deleted."""
        checker, is_deleted = self._sim.metadata, self._sim.history.is_deleted
        found = (checker.current(each) for each in checker.ledger_ids() if not is_deleted(each))
        return {each.ledger_id: each.ensembles for each in found if each is not None and each.closed}
