"""Runs a random subset of all clients and operator procedures on one cluster, under a random subset of all faults.

`--workload combined` draws from everything. `--workload ledgers` and its options are presets with ledger clients only.
The stream, sink and broker workloads are presets with clients of their own (`presets`).

A run has three phases. First the client programs work while the nemesis injects faults, and the checkers observe every
result, bookie response, metadata change and restart. Then the faults end, and every bookie must become writable again.
Finally every ledger and stream must be recoverable, complete and sufficiently replicated, before any repair and after a
power loss on all bookies. In between, the cluster must become healthy by itself (`liveness`). A clean shutdown must
leak nothing.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.bookie.storage.gc.punching import PUNCHED
from bookkeeper.client.client import BookKeeper
from bookkeeper.client.recovery import LENGTH_UNKNOWN
from bookkeeper.errors import BookieUnavailableError, BookKeeperError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata

from ...checkers.history import LedgerHistory, Violation
from ...checkers.isolation import IsolationChecker
from ...checkers.leaks import check_leaks
from ...checkers.named_replicas import NamedReplicaChecker
from ...checkers.replicas import check_replicas, find_corrupt_replicas
from ...checkers.wire import PUSHED
from ...world.loop import MACHINE
from ...world.options import NetworkOptions, WorldOptions
from ...world.stale_reads import STALE_READ
from ..ledgers.autorecovery import FINAL_SETTINGS, run_autorecovery
from ..ledgers.clients import Clients, Program
from ..ledgers.configuration import Configuration, draw
from ..ledgers.programs import Programs, eventually, recover_and_verify, time_limit
from ..planned_faults import RECOVERY_SECONDS, PlannedFaults
from ..simulation import Simulation
from .configuration import CLUSTER_PROGRAMS, KEYED_WRITERS, STREAM_WRITERS, draw_combined
from .drains import Drains
from .keyed_streams import KeyedPrograms
from .liveness import Liveness
from .machines import MachineChecks
from .operator import BookieOperator
from .restores import Restorer
from .steady import SteadyWriters
from .streams import StreamPrograms
from .tiering import TieredRun

VERIFIER = "verifier"
"""The machine of the client that recovers and reads every ledger at the end."""

HEALER = "healer"
"""The machine that runs autorecovery after the faults have ended."""

REPAIR_SECONDS = 300.0
"""Virtual seconds that autorecovery or a scrubber gets to repair every replica."""

CLOSE_SECONDS = 1.0
"""Virtual seconds to wait after a shutdown, so that tasks and connections can end before the check for leaks."""

SCAN_PAGES = (1, 2, 3, 8)
"""The numbers of records in a page of a scan, of which a run draws one."""

SCAN_FAILURE_CHANCE = 0.25

TASK_FAILED = "task %s failed"
"""The format string of the log message that reports a failed background task."""


COPY_DROPPED = "deleting the local copy of ledger"


class CombinedWorkload:
    """Runs clients on a random cluster under faults, and checks that nothing acknowledged is lost."""

    def __init__(self, sim: Simulation) -> None:
        self.sim, self.world, self.history = sim, sim.world, sim.history
        self.configuration = configuration = self.configure(sim.world.rng_for("configuration"))
        sim.report.description = str(configuration)
        sim.world.options = configuration.world
        sim.time_limit = 3600.0
        sim.on_log = self._on_log
        sim.create_cluster(configuration.bookies, configuration.settings, {}, checked=not sim.options.corrupt_network)
        self.cluster = sim.cluster
        self.faults = PlannedFaults(sim)
        self.faults.nemesis.longest_restart = configuration.longest_restart
        self._replicas = self.cluster.use_replicas() if configuration.stale_reads else None
        self._liveness = Liveness(sim, self.faults)
        self._streams: StreamPrograms | None = None
        self._keyed: KeyedPrograms | None = None
        self._verify_topic: Callable[[BookKeeper], Awaitable[None]] | None = None
        self._verify_transactions: Callable[[BookKeeper], Awaitable[None]] | None = None
        self._drains: Drains | None = None
        self._restorer: Restorer | None = None
        self._tiers = TieredRun(sim, configuration, self.faults) if sim.options.tiering else None
        for name, engine in zip(self.cluster.names, configuration.engines, strict=False):
            self.cluster.overrides[name] = {"ledgerStorageClass": engine}
            self.world.feature(engine)
        self._machines = MachineChecks(sim, self.faults, configuration.machines) if configuration.machines else None
        if sim.checked:
            self._named = NamedReplicaChecker(self.cluster, sim.history, sim.metadata, sim.tap, sim.fail)
            sim.metadata.listeners.append(self._note_shape)
        for name in self.cluster.names:
            self.cluster.machine(name).clock_step = configuration.clock_step
        if configuration.bookies_stay_up:
            self.cluster.on_end = self._bookie_exited
        if sim.checked and configuration.programs.get("hostiles"):
            self._watch_isolation()

    def configure(self, rng: random.Random) -> Configuration:
        return (draw_combined if self.sim.options.workload == "combined" else draw)(rng, self.sim.options)

    async def start_preset(self) -> list[str]:
        """Start a preset's own clients, and return the machines that faults may hit."""
        return []

    async def finish_preset(self) -> None:
        """Let a preset's clients finish on the healed cluster, and check what they saw."""

    async def check_preset(self, bk: BookKeeper) -> None:
        """Check what a preset's clients have stored. Called before and after the final power loss."""

    async def run(self) -> None:
        configuration = self.configuration
        programs = Programs(self.cluster, self.history, configuration)
        clients = Clients(self.sim, programs)
        if self._tiers is not None:
            await self._tiers.enable()
        machines = clients.start(await self._prepare(programs))
        checking = asyncio.ensure_future(self._named.run() if self.sim.checked else asyncio.sleep(0))
        restoring = asyncio.ensure_future(self._restore(clients))
        if self._replicas is not None:
            for name in (*self.cluster.names, *machines):
                self._replicas.lag(name)
        targets = machines + await self.start_preset()
        if self._tiers is not None:
            targets += self._tiers.workers
            self._tiers.disturb()
        scans = self.cluster.faults.scans
        if configuration.variant == "combined":
            scans.page_records = self.world.rng_for("scan pages").choice(SCAN_PAGES)
            scans.failure_chance = SCAN_FAILURE_CHANCE if configuration.fault_count else 0.0
        await self.faults.inject(
            targets, configuration.kinds, configuration.fault_count, configuration.seconds, configuration.triggers
        )
        scans.failure_chance = 0.0
        await restoring
        clients.stop()
        await self.faults.nemesis.stop()
        if self._replicas is not None:
            self._replicas.heal()
        self.world.note("nemesis", "the faults have ended")
        await clients.wait_stopped()
        if self._drains is not None:
            self._drains.read_only.close()
        corrupt = self.world.options.network.corrupt_chance
        self.world.options = WorldOptions(NetworkOptions(fragment_chance=0.0, corrupt_chance=corrupt))
        self.world.heal()
        for name in machines:
            self.cluster.machine(name).kill()
        await self.faults.restore_bookies()
        await self.finish_preset()
        if self._restorer is not None:
            await self._restorer.finish()
        if self._tiers is not None:
            await self._tiers.settle()
        checking.cancel()
        for event, feature in ((STALE_READ, "stale reads"), (PUSHED, PUSHED)):
            if event in self.world.seen:
                self.world.feature(feature)
        if self.sim.checked:
            await self._verify()

    async def _prepare(self, programs: Programs) -> dict[str, tuple[str, Program]]:
        """Create the namespace if the run uses one, and return the programs besides those of ledger clients."""
        table = BookieOperator(programs, self.faults.nemesis).table
        table["steady writers"] = "steady", SteadyWriters(self.sim, programs).run
        if self.configuration.strands:
            await self.sim.on(VERIFIER, self._liveness.strand_a_ledger(bk := await self.sim.connect(VERIFIER)))
            await self.sim.on(VERIFIER, bk.close())
        if STREAM_WRITERS.isdisjoint(self.configuration.programs):
            return table
        self._streams = StreamPrograms(self.sim, programs)
        await self.sim.on(VERIFIER, self._streams.prepare(bk := await self.sim.connect(VERIFIER)))
        if not KEYED_WRITERS.isdisjoint(self.configuration.programs):
            self._keyed = KeyedPrograms(self.sim, programs, self._streams.checker, self.faults.nemesis)
            await self.sim.on(VERIFIER, self._keyed.prepare(bk))
            table |= self._keyed.table
        await self.sim.on(VERIFIER, bk.close())
        if "brokers" in self.configuration.programs:
            from .compacted_topic import CompactedTopic  # these need the `broker` extra
            from .kafka import KafkaPrograms
            from .transactions import TransactionPrograms

            table |= (kafka := KafkaPrograms(self.sim, programs, self._streams.checker)).table
            if self._keyed is not None:
                table |= (topic := CompactedTopic(self.sim, programs, kafka, self._keyed)).table
                self._verify_topic = topic.verify
            if "transactional producers" in self.configuration.programs:
                table |= (transactions := TransactionPrograms(self.sim, programs, kafka)).table
                await self._on_verifier(self._with_client(transactions.prepare))
                self._verify_transactions = transactions.verify
        if "drainers" in self.configuration.programs:
            self._drains = Drains(self.sim, self._streams.checker)
            table["drainers"] = "drainer", self._drains.operate
        wait, ungated = (
            self._streams.after_roll_forward,
            (*CLUSTER_PROGRAMS, "stream writers", "takers", "sinks", "brokers"),
        )
        table |= self._streams.table
        return {name: (prefix, run if name in ungated else wait(run)) for name, (prefix, run) in table.items()}

    async def _restore(self, clients: Clients) -> None:
        if self.configuration.restores:
            self._restorer = Restorer(self.sim, self.faults.nemesis, clients, self._named, self._streams)
            try:
                async with time_limit("restoring the metadata", 2):
                    await self._restorer.run(self.configuration.seconds)
            except Exception as error:
                self.sim.fail(error)

    # --- checks during the faults ---

    def _note_shape(self, _before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        self.world.feature("striped" if now.ensemble_size > now.write_quorum else "unstriped")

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
        error, process = record.exc_info and record.exc_info[1], MACHINE.get()
        is_bug = isinstance(error, AssertionError | AttributeError | LookupError | TypeError)
        if is_bug and not isinstance(error, BookKeeperError) and process and process.name.startswith("k"):  # a broker
            self.sim.fail(Violation(f"{record.getMessage()}: {error!r}"))
        if str(record.msg).startswith(COPY_DROPPED):
            self.world.feature("surplus copies dropped")
        if record.msg == PUNCHED:
            self.world.feature("holes punched")
        if record.msg == LENGTH_UNKNOWN and isinstance(record.args, tuple):
            self.history.length_unknown(record.args[0])

    # --- checks after the faults ---

    async def _verify(self) -> None:
        """Check that every ledger is complete, cut the bookies' power, and check again. Then check for leaks."""
        variant = self.configuration.variant
        await self._on_verifier(self._check_all())
        if variant in ("healing", "failing", "combined"):
            await self._await_health()
        if self._tiers is not None:
            await self._tiers.maybe_disable()
            self._tiers.stop()
        if self._machines is not None and not self.faults.lost and not self.configuration.acknowledges_early:
            await self._machines.restart_a_machine()
        if self._drains is not None:
            await self._on_verifier(self._check_drain(self._drains))
        if variant == "scrubbing":
            await self._await_scrubbing()
        for name in self.cluster.names:
            self.cluster.machine(name).power_off()
            if variant == "losing" or self.configuration.acknowledges_early:  # only one may lose data at a time
                self.faults.excuse_loss(name)
                await self.faults.restore_bookies()
        await self.faults.restore_bookies()
        await self._on_verifier(self._check_all())
        if variant == "scrubbing":  # caches may have hidden corruption from the first check
            await self._await_scrubbing()
        if self._keyed is not None:
            await self._on_verifier(self._finish_compaction(self._keyed))
        if self._verify_transactions is not None:
            await self._on_verifier(self._with_client(self._verify_transactions))
        await asyncio.sleep(CLOSE_SECONDS)
        check_leaks(self.world, [VERIFIER])
        for name in self.faults.live:
            await self.cluster.stop_bookie_only(name)
        await asyncio.sleep(CLOSE_SECONDS)
        check_leaks(self.world, self.faults.live)

    async def _with_client(self, work: Callable[[BookKeeper], Awaitable[None]]) -> None:
        async with self._client(VERIFIER) as bk:
            await work(bk)

    async def _check_drain(self, drains: Drains) -> None:
        async with self._client(VERIFIER) as bk:
            placement = bk.context.placement
            if placement.machines.count(placement.writable) > self.configuration.stream_quorums[0]:
                await drains.verify(bk)

    async def _finish_compaction(self, keyed: KeyedPrograms) -> None:
        """Check the keyed streams, let compaction finish, and check again. This comes last: it advances the clocks."""
        async with self._client(VERIFIER) as bk:
            await keyed.verify(bk)
            await eventually("compaction cannot be configured", partial(keyed.release, bk))
            if self._verify_topic is not None:
                await self._verify_topic(bk)
            await keyed.await_cleanup(bk)

    async def _on_verifier(self, work: Coroutine[Any, Any, None]) -> None:
        await self.world.spawn_on(self.cluster.client_runtime(VERIFIER).incarnation, work, VERIFIER)

    def _client(self, machine: str) -> BookKeeper:
        return self.cluster.client(self.cluster.client_runtime(machine))

    def _lost_bookies(self) -> list[str]:
        return [self.cluster.bookie_id(name) for name in self.faults.lost]

    async def _await_health(self) -> None:
        """Run autorecovery until `Liveness` finds no problem (spec safety PI-19). Raises `Violation` after
        `REPAIR_SECONDS`."""
        done, deadline = asyncio.Event(), self.world.loop.time() + REPAIR_SECONDS

        async def repair() -> None:
            async with self._client(HEALER) as bk:
                await run_autorecovery(self.cluster, bk, FINAL_SETTINGS, done.is_set)

        async def watch() -> None:
            async with self._client(VERIFIER) as bk:
                await eventually("no new ledger can be written", partial(self._liveness.write, bk))
                while problem := await self._liveness.problem(bk):
                    if self.world.loop.time() > deadline:
                        raise Violation(f"{problem}, {REPAIR_SECONDS:.0f} s after the faults")
                    await asyncio.sleep(1)

        repairing = self.world.spawn_on(self.cluster.client_runtime(HEALER).incarnation, repair(), HEALER)
        await self._on_verifier(watch())
        self.sim.report.under_replicated = 0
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

    async def _check_all(self) -> None:
        await self._named.check_all()
        await self._check_ledgers()
        async with self._client(VERIFIER) as bk:
            await self.check_preset(bk)
            if self._streams is not None:
                await self._streams.verify(bk)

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
        failure = f"ledger {ledger.ledger_id} cannot be recovered and read"
        await eventually(failure, partial(recover_and_verify, bk, self.history, ledger))
        await eventually(f"ledger {ledger.ledger_id} cannot be listed", partial(self._count_replicas, bk, ledger))

    async def _count_replicas(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        metadata = await bk.get_ledger_metadata(ledger.ledger_id)
        held: dict[str, set[int]] = {}
        for bookie in {bookie: None for ensemble in metadata.ensembles.values() for bookie in ensemble}:
            try:
                held[bookie] = set(await bk.list_entries_of(ledger.ledger_id, bookie))
            except BookKeeperError as error:
                if isinstance(error, BookieUnavailableError) and bookie not in self._lost_bookies():
                    raise  # a request that stalled during the faults can still end its session
                held[bookie] = set()
        displaced = self._restorer.displaced.get(ledger.ledger_id, ()) if self._restorer else ()
        self.sim.report.under_replicated += check_replicas(metadata, held, [*self._lost_bookies(), *displaced])
