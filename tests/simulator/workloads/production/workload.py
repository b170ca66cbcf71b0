"""Checks that a cluster with default settings and well-filled disks heals (spec safety LV-9 to LV-11).

The application fills the disks, and then faults and maintenance follow each other for minutes to days. Once the passing
faults have ended, service must return within `SERVICE_SECONDS`. Weeks later, every replica is complete, unless
something needs an operator and `doctor` reports it. The operator then follows `doctor` until it is content, after which
every replica must be complete. In some runs the operator does not wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError, NotEnoughBookiesError
from bookkeeper.metadata.cluster_state.lost_entries import lost_entries
from bookkeeper.types import BookieId

from ...checkers.history import Violation
from ...checkers.named_replicas import NamedReplicaChecker
from ...faults.nemesis import Nemesis
from ...world.disk import CAPACITY, DiskFaults, Volume
from ...world.options import NetworkOptions, WorldOptions
from ..ledgers.programs import recover
from ..simulation import Simulation
from . import application
from .audit import Audit, Diagnosis, diagnose
from .configuration import (
    DAY,
    DISK_BYTES,
    HOUR,
    MINUTE,
    PACKING_THRESHOLDS,
    PROCEDURES,
    REMOVE,
    SETTINGS,
    draw_deployment,
    draw_incidents,
)
from .maintenance import OPERATOR, Maintenance
from .operator import Operator
from .timeline import Timeline

HEALER = "healer"

SERVICE_SECONDS = 5 * MINUTE
"""The time after the faults within which bookies must be writable and ledgers recoverable."""

FULLEST = 0.85
"""No disk is fuller than this when the faults begin."""

WEEKS = (15 * MINUTE, 25 * HOUR, 8 * DAY)
"""The skips that make garbage collection, the daily work and the weekly audit run."""

PATIENCE = (2 * MINUTE, 15 * MINUTE, 15 * MINUTE, 2 * HOUR, *WEEKS, 25 * HOUR, 8 * DAY)
"""The further skips that a cluster gets to heal."""

ROUNDS = 7
"""The number of reports of `doctor` that the operator follows."""


def is_production(sim: Simulation) -> bool:
    """Whether a run of the combined workload is a production run. Unless the options decide, odd seeds are."""
    options = sim.options
    return options.workload == "combined" and (
        sim.world.seed % 2 == 1 if options.production is None else options.production
    )


class ProductionWorkload:
    """Runs one cluster through its faults and the weeks after them."""

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._world, rng = sim, sim.world, sim.world.rng_for("configuration")
        self._deployment = deployment = draw_deployment(rng, sim.options)
        threshold = sim.world.rng_for("packing").choice(PACKING_THRESHOLDS)
        sim.report.description, sim.time_limit = f"{deployment}, packs from {threshold}", 1000 * DAY
        sim.world.options = WorldOptions(NetworkOptions(fragment_chance=0.0))
        settings = {
            "ledgerDirectories": deployment.ledger_directories,
            "autoRecoveryDaemonEnabled": deployment.embedded,
            "packedFencesThreshold": threshold,
            "compactionPunchHoles": sim.world.rng_for("holes").random() < 0.6,
        }
        sim.create_cluster(len(deployment.engines), SETTINGS | settings | dict(sim.options.settings), {})
        self._cluster = cluster = sim.cluster
        cluster.session_timeout_ms = SETTINGS["zkTimeout"]
        for name, engine in zip(cluster.names, deployment.engines, strict=True):
            cluster.overrides[name] = {"ledgerStorageClass": engine}
            journal, *roots = cluster.directories(name)
            cluster.machine(name).disk.volumes = {journal: Volume(CAPACITY)} | {
                root: Volume(DISK_BYTES) for root in roots
            }
            sim.world.feature(engine)
        sim.report.plan = draw_incidents(rng, sim.options, deployment, cluster.names)
        self._nemesis = Nemesis(cluster, self._no_check, self._excuse_loss, sim.history.is_deleted)
        self._nemesis.injected = sim.report.injected
        self._named = NamedReplicaChecker(cluster, sim.history, sim.metadata, sim.tap, sim.fail)
        self._timeline, self._audit = Timeline(sim), Audit(sim)
        self._repairing = False

    async def run(self) -> None:
        sim, deployment = self._sim, self._deployment
        self._application = application.Application(sim, deployment, await sim.connect(application.MACHINE))
        self._bk = await sim.connect(OPERATOR)
        maintenance = Maintenance(sim, self._nemesis, self._timeline, self._bk)
        operator = Operator(sim, deployment, self._nemesis, maintenance, self._bk, self._start_autorecovery)
        for name in self._cluster.names:
            self._background(self._supervise(name))
        await self._fill()
        if deployment.autorecovery:
            self._start_autorecovery()
        self._timeline.step = lambda: sim.on(application.MACHINE, self._application.step())
        await self._live_through(maintenance)
        self._timeline.step = None
        await sim.on(application.MACHINE, self._application.finish())
        if not deployment.eager and deployment.victims == 1:
            await self._await_service(unattended=True)
            await self._let_weeks_pass()
            await self._wait_for(lambda: self._problem(unattended=True), PATIENCE, "weeks after the faults")
        await self._attend(operator)
        await self._check_end()

    # --- the cluster's life ---

    def _background(self, work: Awaitable[None]) -> None:
        def ended(task: asyncio.Future[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._sim.fail(error)

        asyncio.ensure_future(work).add_done_callback(ended)

    def _no_check(self, _name: str) -> asyncio.Future[None]:
        return asyncio.ensure_future(asyncio.sleep(0))

    def _excuse_loss(self, name: str) -> None:
        self._sim.tap.promises[name].lose(self._sim.tap.promises.values())

    async def _supervise(self, name: str) -> None:
        """Restart a bookie whenever it has ended, as systemd does."""
        cluster, rng = self._cluster, self._world.rng_for(f"supervisor {name}")
        while True:
            await cluster.machine(name).death()
            await asyncio.sleep(rng.uniform(0.5, 3.0))
            if name not in self._nemesis.held and not cluster.is_up(name):
                self._sim.tap.promises[name].restarted(self._sim.history.is_deleted)
                await cluster.start_bookie(name)

    def _start_autorecovery(self) -> None:
        async def run() -> None:
            runtime, config = self._cluster.client_runtime(HEALER), self._cluster.config(HEALER)
            async with self._cluster.client(runtime) as bk:
                await AutoRecovery(runtime, config, BookieId(f"{HEALER}:0"), self._cluster.driver(HEALER), bk).run()

        if not self._repairing:
            self._repairing = True
            self._background(self._sim.on(HEALER, run()))

    async def _fill(self) -> None:
        """Write the bookies' share of the disks' usage, and let other programs' files take the rest."""
        deployment, cluster = self._deployment, self._cluster
        own = min(deployment.usage * deployment.own_share, FULLEST - 0.07)
        total = own * DISK_BYTES * deployment.disks * len(cluster.names)
        try:
            await self._sim.on(application.MACHINE, self._application.fill(total))
        except NotEnoughBookiesError:
            # Ledgers are large and placed at random, so some bookies may be full first. Their disks are enlarged below.
            if sum(not cluster.bookies[name].state.read_only for name in cluster.names) >= deployment.quorums[0]:
                raise
        await self._timeline.stay_awake()
        for name in cluster.names:
            disk = cluster.machine(name).disk
            for root in cluster.config(name).ledgerDirectories:
                used = DISK_BYTES - disk.free_bytes(root)
                disk.volumes[root].size = size = max(DISK_BYTES, int(used / FULLEST))
                disk.volumes[root].foreign = max(0, int(deployment.usage * size) - used)

    async def _live_through(self, maintenance: Maintenance) -> None:
        """Inject the plan's faults and carry out its procedures. Returns when all passing faults have ended."""
        sim, nemesis, now = self._sim, self._nemesis, self._world.loop.time
        start, ends = now(), list[float]()
        for number, planned in enumerate(sim.report.plan):
            if number in sim.options.skip:
                continue
            for end in sorted([*(each for each in ends if each < start + planned.at), start + planned.at]):
                await self._timeline.until(end)
            if planned.kind not in PROCEDURES:
                nemesis.inject(number, planned)
                ends.append(now() + planned.duration)
            elif f"disks of {planned.target}" not in nemesis.pending_undo:
                self._world.note(OPERATOR, f"{number}: {planned}")
                if await maintenance.perform(planned):
                    sim.report.injected[planned.kind] += 1
                    self._world.feature(planned.kind)
        for end in sorted(ends):
            await self._timeline.until(end)
        await self._timeline.stay_awake(4)
        for name in self._cluster.names:
            self._cluster.machine(name).disk.faults = DiskFaults()
        self._world.note("nemesis", "the passing faults have ended")

    async def _let_weeks_pass(self) -> None:
        for seconds in WEEKS:
            await self._timeline.skip(seconds)
            await self._timeline.stay_awake(3)

    async def _attend(self, operator: Operator) -> None:
        """Follow `doctor` until it reports no problem. It gets some time to itself after each round."""
        for seconds in PATIENCE[:ROUNDS]:
            diagnosis = await self._diagnose()
            if not diagnosis.problems and not await self._service_problem(unattended=False):
                return
            await operator.follow(diagnosis)
            await self._timeline.stay_awake()
            await self._timeline.skip(seconds)
            await self._timeline.stay_awake()
        # A garbage collection pass outlasts one waking period, so each restart by the operator may have ended one.
        await self._wait_for(self._warnings, WEEKS, f"after the operator has followed its advice {ROUNDS} times")

    # --- checks ---

    async def _warnings(self) -> str | None:
        diagnosis = await self._diagnose()
        return str(diagnosis) if diagnosis.problems else await self._service_problem(unattended=False)

    async def _wait_for(
        self, problem: Callable[[], Awaitable[str | None]], skips: tuple[float, ...], when: str
    ) -> None:
        """Let time pass until there is no `problem`. Raises `Violation` after the last skip."""
        for seconds in (*skips, None):
            if (found := await problem()) is None:
                return
            if seconds is None:
                raise Violation(f"{when}, {found}")
            await self._timeline.stay_awake(5)
            await self._timeline.skip(seconds)
            await self._timeline.stay_awake(6)

    async def _await_service(self, *, unattended: bool) -> None:
        skips = (0.0, 10.0, *[40.0] * int(SERVICE_SECONDS / 60))
        await self._wait_for(lambda: self._service_problem(unattended=unattended), skips, "minutes after the faults")

    async def _diagnose(self) -> Diagnosis:
        return await self._sim.on(OPERATOR, diagnose(self._bk))

    def _needs_operator(self) -> set[str]:
        """The bookies that have lost data or a disk for good."""
        removed = {
            each.target for each in self._sim.report.plan if each.kind == REMOVE and each.kind in self._world.features
        }
        return {*self._nemesis.damaged, *removed}

    async def _service_problem(self, *, unattended: bool) -> str | None:
        """Require writable bookies, and that ledgers can be created and recovered. Before the operator acts, a bookie
        with lasting damage is exempt, and so is what needs it."""
        cluster, excused, writable = self._cluster, self._needs_operator() if unattended else set(), 0
        for name in cluster.names:
            state = cluster.bookies[name].state if cluster.is_serving(name) else None
            if state is not None and state.registered and not state.read_only:
                writable += 1
            elif name not in excused:
                return f"{name} is {'read-only or unregistered' if state else 'down'}: {await self._diagnose()}"
        if writable < self._deployment.quorums[0]:
            return None
        try:
            await self._sim.on(application.MACHINE, self._application.probe())
            await self._sim.on(OPERATOR, self._recover_all(self._bk))
        except BookKeeperError as error:
            return f"ledgers cannot be written or recovered ({error!r}): {await self._diagnose()}"
        return None

    async def _recover_all(self, bk: BookKeeper) -> None:
        history = self._sim.history
        for ledger in list(history.ledgers.values()):
            if ledger.closed is None and not ledger.delete_started:
                safe = ledger.safe
                async with await recover(bk, ledger.ledger_id) as reader:
                    history.opened(ledger.ledger_id, safe, reader.last_add_confirmed, reader.metadata.length)

    async def _problem(self, *, unattended: bool) -> str | None:
        """Require complete replicas and a content `doctor`. Before the operator acts, a gap may remain if `doctor`
        reports it, and autorecovery is off or a bookie has lasting damage."""
        gaps, diagnosis = await self._audit.gaps(), await self._diagnose()
        if unattended and (self._needs_operator() or not self._repairing):
            gaps = [gap for gap in gaps if not self._audit.is_reported(gap, diagnosis)]
        elif diagnosis.problems and not gaps:
            return str(diagnosis)
        return f"{gaps[0]}, and {diagnosis}" if gaps else await self._service_problem(unattended=unattended)

    async def _check_end(self) -> None:
        """Require complete replicas, also after a power cut has emptied the caches."""
        sim, cluster = self._sim, self._cluster
        await self._wait_for(lambda: self._problem(unattended=False), PATIENCE, "after the operator's work")
        if self._world.rng_for("end").random() < 0.3:
            for name in cluster.names:
                cluster.machine(name).power_off()
            await self._await_service(unattended=False)
            await self._wait_for(lambda: self._problem(unattended=False), PATIENCE, "after a power cut")
        await self._named.check_all()
        for ledger in sim.history.ledgers.values():
            metadata = sim.metadata.current(ledger.ledger_id)
            if metadata is not None and not ledger.delete_started:
                exempt = ledger.given_up.intersection(range(metadata.last_entry_id + 1))
                if silent := exempt.difference(
                    lost_entries(metadata) or (), self._audit.intact_copies(ledger) if exempt else ()
                ):
                    raise Violation(
                        f"entries {sorted(silent)} of ledger {ledger.ledger_id} are lost, and nothing says so"
                    )
