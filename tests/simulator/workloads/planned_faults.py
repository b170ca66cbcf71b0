"""Injects a random schedule of faults into a simulated cluster, and afterwards restarts the bookies that are down."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Iterable, Sequence

from bookkeeper.bookie.host.mounts import REORDERED_REMEDY
from bookkeeper.metadata.ledger_metadata import LedgerMetadata

from ..checkers.durability import check_bookie
from ..checkers.entry_logs import check_sealed_log
from ..checkers.history import Violation
from ..faults.nemesis import Nemesis
from ..faults.operators import restore_order
from ..faults.plan import TRIGGERS, draw_plan
from .simulation import Simulation

PACKING = "packed fences"

RECOVERY_SECONDS = 120.0
"""Virtual seconds within which a cluster must work again after the faults have ended (LV-1, LV-6)."""


class PlannedFaults:
    """Injects a random plan of faults, and checks each bookie's data after it restarts.

    A workload calls `inject`, then `nemesis.stop`, then `restore_bookies`.
    """

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._world, self._cluster = sim, sim.world, sim.cluster
        self.nemesis = Nemesis(sim.cluster, self._restarted, self.excuse_loss, sim.history.is_deleted)
        self.nemesis.before_restart = self._excuse_deleted_fences  # a bookie serves while it waits to register
        self.nemesis.injected = sim.report.injected
        if sim.checked:
            sim.metadata.listeners.append(self._metadata_changed)
            sim.tap.on_trigger = self._trigger

    @property
    def lost(self) -> list[str]:
        """The bookies that refuse to start because an injected fault damaged their data."""
        return [name for name in self.nemesis.damaged if not self._cluster.is_up(name)]

    @property
    def live(self) -> list[str]:
        """The bookies that are expected to run after the faults have ended: all that are not `lost`."""
        return [name for name in self._cluster.names if name not in self.lost]

    async def inject(
        self, clients: list[str], kinds: Sequence[str], count: int, seconds: float, triggers: Sequence[str] = TRIGGERS
    ) -> None:
        """Inject `count` random faults of the given kinds into the bookies and `clients`. Returns after `seconds`."""
        end = self._world.loop.time() + seconds
        self.nemesis.clients = clients
        plan = draw_plan(
            self._world.rng_for("plan"), self._cluster.names, clients or ["nobody"], seconds, kinds, count, triggers
        )
        self._sim.report.plan = list(plan)  # `Simulation.allow_fault` appends to it
        await self.nemesis.execute(plan, self._sim.options.skip)
        await asyncio.sleep(max(0.0, end - self._world.loop.time()))

    def excuse_loss(self, name: str) -> None:
        """Tell the simulation's checks not to report the loss of anything that bookie `name` has acknowledged so
        far."""
        if self._sim.checked:
            self._sim.tap.promises[name].lose(self._sim.tap.promises.values())

    async def restore_bookies(self) -> None:
        """Start the bookies that have exited, as a process supervisor does, until all are registered and writable.
        Checks the data of each as soon as it serves. A running bookie must recover by itself."""
        cluster, now = self._cluster, self._world.loop.time
        deadline, waiting = now() + RECOVERY_SECONDS, list(cluster.names)
        checked: dict[str, object] = {}
        while waiting:
            if now() > deadline:
                raise Violation(f"{waiting[0]} {self._trouble(waiting[0])} after {RECOVERY_SECONDS:.0f} s")
            # A bookie with a failed disk starts only once its peers run.
            for name in sorted(waiting, key=lambda name: bool(cluster.machine(name).disk.failed)):
                if not cluster.is_up(name) and not await cluster.start_bookie(name):
                    cluster.machine(name).kill()
                    if REORDERED_REMEDY in cluster.refusals.pop(name, ""):
                        restore_order(cluster, name)
                    if name in self.nemesis.damaged:
                        self._world.sometimes("damaged bookie refuses to start")
            for name in filter(self._has_settled, waiting):
                if checked.get(name) is not (bookie := cluster.bookies[name]):
                    await self._check_bookie(name)
                    checked[name] = bookie
            if waiting := [n for n in self.live if self._trouble(n) or checked.get(n) is not cluster.bookies[n]]:
                await asyncio.sleep(0.5)

    def _trouble(self, name: str) -> str | None:
        cluster = self._cluster
        if not cluster.is_serving(name):
            return f"does not start on a healthy machine (exit code {cluster.exit_codes.get(name)})"
        if cluster.uses_failed_disk(name):
            return "has not replaced its failed disk"
        state = cluster.bookies[name].state
        if not state.registered or state.read_only:
            return "is unregistered or read-only"
        return "has ledgers in limbo" if cluster.in_limbo(name, self._sim.history.is_deleted) else None

    def _has_settled(self, name: str) -> bool:
        return self._cluster.is_serving(name) and not self._cluster.uses_failed_disk(name)

    def _excuse_deleted_fences(self, name: str) -> None:
        if self._sim.checked:
            self._sim.tap.promises[name].restarted(self._sim.history.is_deleted)

    def _restarted(self, name: str) -> asyncio.Task[None]:
        self._excuse_deleted_fences(name)
        return self._world.loop.create_task(self._check_bookie(name), name=f"check {name}")

    async def _check_bookie(self, name: str) -> None:
        """Check that a bookie still has everything it acknowledged. Skipped if the bookie stops or its reads fail."""
        sim, machine, bookie = self._sim, self._cluster.machine(name), self._cluster.bookies[name]
        if not sim.checked or not self._cluster.is_up(name) or machine.disk.faults.fail_reads_of is not None:
            return
        assert machine.incarnation is not None
        if any(bookie.storage.packed_fences()):
            self._world.feature(PACKING)
        for path, inode in machine.disk.names.items():
            if path.endswith(".log") and inode.holes and name not in self.nemesis.damaged:
                check_sealed_log(path, bytes(inode.seen))
        check = check_bookie(name, bookie, sim.tap.promises[name], sim.history, lambda: name in self.nemesis.damaged)
        task, failed_before = self._world.spawn_on(machine.incarnation, check, "check"), set(machine.disk.failed)
        await asyncio.wait([task, machine.death()], return_when=asyncio.FIRST_COMPLETED)  # type: ignore[type-var]
        if not task.done():
            return
        try:
            sim.report.compared += task.result()
        except Violation as violation:
            if _is_error_on(machine.disk.failed.keys() - failed_before, violation.__cause__):
                return
            if machine.disk.faults.fail_reads_of is None and f"disks of {name}" not in self.nemesis.pending_undo:
                raise
        except Exception as error:
            stalled = isinstance(error, OSError) and error.strerror == "the disk does not respond"
            if not (bookie.ending or stalled or _is_error_on(machine.disk.failed, error)):
                raise

    def _metadata_changed(self, before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        """Trace a change of a ledger's state or ensemble, and trigger the faults that wait for such a change."""
        if before is None:
            return
        where = f"ledger {now.ledger_id}"
        if now.ensembles != before.ensembles:
            first, members = now.last_ensemble
            self._world.note(where, f"fragment from {first} on {members}")
            self._world.sometimes("metadata: " + ("closed with" if now.closed else "stored") + " another ensemble")
        if now.state is not before.state:
            last = f" at {now.last_entry_id}" if now.closed else ""
            self._world.note(where, f"{before.state.name} -> {now.state.name}{last}")
            self._world.sometimes(f"metadata: {before.state.name} -> {now.state.name}")
            self._trigger("ledger is closed" if now.closed else "recovery begins")
        elif now.ensembles != before.ensembles:
            self._trigger("ensemble changes")

    def _trigger(self, event: str, bookie: str = "", client: str = "") -> None:
        # An empty context, so that the fault does not belong to the machine that caused the event.
        self._world.loop.call_soon(self.nemesis.trigger, event, bookie, client, context=contextvars.Context())


def _is_error_on(disks: Iterable[str], error: BaseException | None) -> bool:
    return isinstance(error, OSError) and str(error.filename).startswith(tuple(f"{root}/" for root in disks))
