"""The ledger workload: clients write, read, recover and delete ledgers on a cluster under random faults.

A run has three phases. First the client programs work while the nemesis injects faults, and the checkers observe every
result, bookie response, metadata change and restart. Then the faults end, and every bookie must become writable again.
Finally every ledger must be recoverable, complete and sufficiently replicated, before and after a power loss on all
bookies, and a clean shutdown must leak nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from ....bookie.node.exit_code import ExitCode
from ....client.client import BookKeeper
from ....client.recovery import LENGTH_UNKNOWN
from ....errors import BookKeeperError
from ...checkers.history import LedgerHistory, Violation
from ...checkers.isolation import IsolationChecker
from ...checkers.leaks import check_leaks
from ...checkers.replicas import check_replicas, find_corrupt_replicas
from ...world.options import NetworkOptions, WorldOptions
from ..planned_faults import RECOVERY_SECONDS, PlannedFaults
from ..simulation import Simulation
from .autorecovery import FINAL_SETTINGS, run_autorecovery
from .clients import Clients
from .configuration import draw
from .programs import recover_and_verify

VERIFIER = "verifier"
"""The machine of the client that recovers and reads every ledger at the end."""

HEALER = "healer"
"""The machine that runs autorecovery after the faults have ended."""

REPAIR_SECONDS = 300.0
"""Virtual seconds that autorecovery or a scrubber gets to repair every replica."""

CLOSE_SECONDS = 1.0
"""Virtual seconds to wait after a shutdown, so that tasks and connections can end before the check for leaks."""

TASK_FAILED = "task %s failed"
"""The format string of the log message that reports a failed background task."""


class LedgerWorkload:
    """Runs ledger clients on a random cluster under faults, and checks that no acknowledged entry is lost."""

    def __init__(self, sim: Simulation) -> None:
        self.sim, self.world, self.history = sim, sim.world, sim.history
        self.configuration = configuration = draw(sim.world.rng_for("configuration"), sim.options)
        sim.report.description = str(configuration)
        sim.world.options = configuration.world
        sim.time_limit = 3600.0
        sim.on_log = self._on_log
        bookies = configuration.quorums[0] + configuration.spares
        sim.create_cluster(bookies, configuration.settings, {}, checked=not sim.options.corrupt_network)
        self.cluster = sim.cluster
        self.faults = PlannedFaults(sim)
        self._replicas = self.cluster.use_replicas() if sim.options.stale_reads else None
        for name in self.cluster.names:
            self.cluster.machine(name).clock_step = configuration.clock_step
        if configuration.bookies_stay_up:
            self.cluster.on_end = self._bookie_exited
        if sim.checked and configuration.programs.get("hostiles"):
            self._watch_isolation()

    async def run(self) -> None:
        configuration = self.configuration
        clients = Clients(self.sim, configuration)
        machines = clients.start()
        if self._replicas is not None:
            for name in (*self.cluster.names, *machines):
                self._replicas.lag(name)
        await self.faults.inject(machines, configuration.kinds, configuration.fault_count, configuration.seconds)
        clients.stop()
        await self.faults.nemesis.stop()
        if self._replicas is not None:
            self._replicas.heal()
        self.world.note("nemesis", "the faults have ended")
        await clients.wait_stopped()
        corrupt = self.world.options.network.corrupt_chance
        self.world.options = WorldOptions(NetworkOptions(fragment_chance=0.0, corrupt_chance=corrupt))
        self.world.heal()
        for name in machines:
            self.cluster.machine(name).kill()
        await self.faults.restore_bookies()
        if self.sim.checked:
            await self._verify()

    # --- checks during the faults ---

    def _bookie_exited(self, name: str, code: ExitCode) -> None:
        self.sim.fail(Violation(f"{name} exited with code {code}, although no fault of this run is fatal"))

    def _watch_isolation(self) -> None:
        hostiles = range(1, self.configuration.programs["hostiles"] + 1)
        self.sim.tap.unchecked_clients = {f"h{number}": None for number in hostiles}
        isolation = IsolationChecker(self.cluster, self.sim.fail)
        self.sim.tap.on_refused = isolation.refused

        def poll() -> None:
            isolation.check_journals()
            self.world.loop.call_later(0.1, poll)

        self.world.loop.call_soon(poll)

    def _on_log(self, record: logging.LogRecord) -> None:
        if record.msg == TASK_FAILED and self.sim.options.hardening:
            machine = f"{record.args}".lstrip("('").partition("#")[0]
            if machine not in self.cluster.names:  # a bookie exits instead, which `_bookie_exited` judges
                self.sim.fail(Violation(record.getMessage()))
        if record.msg == LENGTH_UNKNOWN and isinstance(record.args, tuple):
            self.history.length_unknown(record.args[0])

    # --- checks after the faults ---

    async def _verify(self) -> None:
        """Check that every ledger is complete, cut the bookies' power, and check again. Then check for leaks."""
        variant = self.configuration.variant
        await self._on_verifier(self._check_ledgers())
        if variant in ("healing", "failing"):
            await self._await_rereplication()
        if variant == "scrubbing":
            await self._await_scrubbing()
        for name in self.cluster.names:
            self.cluster.machine(name).power_off()
            if variant == "losing":  # these bookies lose data, so only one may be down at a time
                self.faults.excuse_loss(name)
                await self.faults.restore_bookies()
        await self.faults.restore_bookies()
        await self._on_verifier(self._check_ledgers())
        if variant == "scrubbing":  # caches may have hidden corruption from the first check
            await self._await_scrubbing()
        await asyncio.sleep(CLOSE_SECONDS)
        check_leaks(self.world, [VERIFIER])
        for name in self.faults.live:
            await self.cluster.stop_bookie_only(name)
        await asyncio.sleep(CLOSE_SECONDS)
        check_leaks(self.world, self.faults.live)

    async def _on_verifier(self, work: Coroutine[Any, Any, None]) -> None:
        await self.world.spawn_on(self.cluster.client_runtime(VERIFIER).incarnation, work, VERIFIER)

    def _client(self, machine: str) -> BookKeeper:
        return self.cluster.client(self.cluster.client_runtime(machine))

    def _lost_bookies(self) -> list[str]:
        return [self.cluster.bookie_id(name) for name in self.faults.lost]

    async def _await_rereplication(self) -> None:
        """Run autorecovery until every entry is on all bookies of its write set (spec safety PI-19). Raises `Violation`
        after `REPAIR_SECONDS`."""
        done, report = asyncio.Event(), self.sim.report

        async def repair() -> None:
            async with self._client(HEALER) as bk:
                await run_autorecovery(self.cluster, bk, FINAL_SETTINGS, done.is_set)

        repairing = self.world.spawn_on(self.cluster.client_runtime(HEALER).incarnation, repair(), HEALER)
        deadline = self.world.loop.time() + REPAIR_SECONDS
        while True:
            report.under_replicated = 0
            await self._on_verifier(self._check_ledgers())
            if not report.under_replicated:
                break
            if self.world.loop.time() > deadline:
                raise Violation(
                    f"{report.under_replicated} entries lack replicas after {REPAIR_SECONDS:.0f} s of repair"
                )
            await asyncio.sleep(1)
        done.set()
        await repairing
        await asyncio.sleep(CLOSE_SECONDS)
        check_leaks(self.world, [HEALER])

    async def _await_scrubbing(self) -> None:
        """Wait until the bookies' scrubbers have repaired every corrupt replica."""
        deadline = self.world.loop.time() + REPAIR_SECONDS
        corrupt: list[str] = []

        async def find_corrupt() -> None:
            async with self._client(VERIFIER) as bk:
                for ledger in list(self.history.ledgers.values()):
                    if not ledger.delete_started:
                        metadata = await bk.get_ledger_metadata(ledger.ledger_id)
                        corrupt.extend(await find_corrupt_replicas(bk, metadata, ledger, self._lost_bookies()))

        while True:
            corrupt.clear()
            await self._on_verifier(find_corrupt())
            if not corrupt:
                return
            self.world.sometimes("a replica is corrupt after the faults have ended")
            if self.world.loop.time() > deadline:
                raise Violation(
                    f"{len(corrupt)} replicas are corrupt after {REPAIR_SECONDS:.0f} s, such as {corrupt[0]}"
                )
            await asyncio.sleep(1)

    async def _check_ledgers(self) -> None:
        async with self._client(VERIFIER) as bk:
            deadline = self.world.loop.time() + RECOVERY_SECONDS
            while len(known := await bk.writable_bookies()) < len(self.faults.live):
                if self.world.loop.time() > deadline:
                    raise Violation(f"a new client knows only {sorted(known)} after {RECOVERY_SECONDS:.0f} s")
                await asyncio.sleep(0.2)
            for ledger in list(self.history.ledgers.values()):
                if not ledger.delete_started:
                    await self._check_ledger(bk, ledger)

    async def _check_ledger(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        deadline = self.world.loop.time() + RECOVERY_SECONDS
        while True:
            try:
                await recover_and_verify(bk, self.history, ledger)
                break
            except BookKeeperError as error:
                if self.world.loop.time() > deadline:
                    raise Violation(
                        f"ledger {ledger.ledger_id} cannot be recovered and read on a healthy cluster: {error!r}"
                    ) from error
                await asyncio.sleep(1)
        metadata = await bk.get_ledger_metadata(ledger.ledger_id)
        held: dict[str, set[int]] = {}
        for bookie in {bookie: None for ensemble in metadata.ensembles.values() for bookie in ensemble}:
            try:
                held[bookie] = set(await bk.list_entries_of(ledger.ledger_id, bookie))
            except BookKeeperError:
                held[bookie] = set()
        self.sim.report.under_replicated += check_replicas(metadata, held, self._lost_bookies())
