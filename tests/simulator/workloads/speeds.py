"""Writers on machines whose links and disks keep changing their speed (spec safety LV-12, PI-22).

Each machine has a bookie and autorecovery behind one network interface. In every phase, each writer must reach most of
the pace that repair leaves to its best ack quorum. At the end, every copy must be restored and no machine demoted,
without an operator.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import NamedTuple

from bookkeeper.autorecovery.checker import digest_of
from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.config import ServerConfiguration
from bookkeeper.metadata.cluster_state.observations import Observations, demoted_in
from bookkeeper.quorum.lag import EQUAL_PACE
from bookkeeper.types import BookieId

from ..checkers.history import Violation
from ..world.network import WINDOW
from .simulation import Simulation

SIZE, RATE = 20_000, 12
"""Of an entry, and the entries per second of all writers together."""

BUFFER = 64 << 10
SETTINGS = {"clientWriteBufferHighWaterMark": BUFFER, "clientWriteBufferLowWaterMark": BUFFER // 2}
BACKLOG_SECONDS = 5.0
"""The application sheds what it could not append for this long."""

PHASES, SETTLING_SECONDS, MEASURED_SECONDS, REPAIR_SECONDS = 3, 30.0, 15.0, 300.0
LINKS = math.inf, math.inf, math.inf, 0.6, 0.3, 0.1
"""As shares of the offered rate."""
DISKS = 0.0, 0.0, 0.0, 0.0, 0.2, 1.2
"""The seconds that each call takes. A group commit keeps such a disk's throughput."""

BESIDE_SLOW_DISKS = 0.5
"""A writer waits for a bookie that has `EQUAL_PACE`, or this share if its peers take seconds to respond. Their
latency then takes half of the time for which it may run ahead to compare them."""

REPAIR_SHARE = 0.75
"""The most of a link that repair may take from the writers. It yields only to bookies that are reported as slow, and
its minimum rate is much of these narrow links."""

TRIAL_SECONDS = 5.0
"""What a writer may lose by an ensemble change. The spare may be slow too, which only its adds can show."""


class Speed(NamedTuple):
    link: float = math.inf
    disk: float = 0.0


@dataclass
class _Writer:
    ledger: LedgerWriter
    acknowledged: int = 0
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class SpeedWorkload:
    """A seed draws the machines, the writers' settings and the speeds of each phase."""

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._world = sim, sim.world
        rng = self._rng = sim.world.rng_for("speeds")
        machines, self._writer_count = rng.choice((3, 3, 4)), rng.choice((1, 1, 3))
        settings = SETTINGS | {"delayEnsembleChange": rng.random() < 0.3}
        sim.create_cluster(machines, {"flushInterval": 10_000, **sim.options.settings}, settings)
        self._names = sim.cluster.names
        for name in self._names:
            sim.cluster.overrides[name] = {"machineId": name}
            sim.world.share_interface([name, f"repair-{name}"])
        self._phases = [self._draw_phase() for _ in range(PHASES)]
        sim.time_limit = PHASES * (SETTLING_SECONDS + MEASURED_SECONDS) + 2 * REPAIR_SECONDS
        sim.report.description = f"{self._writer_count} writers, {settings}, {[[*p.values()] for p in self._phases]}"
        self._ever_slow: set[str] = set()
        self._demoted: str | None = None

    def _draw_phase(self) -> dict[str, Speed]:
        def draw() -> Speed:
            return Speed(self._rng.choice(LINKS), self._rng.choice(DISKS))

        if self._rng.random() < 0.15:
            return dict.fromkeys(self._names, draw())
        return {name: draw() for name in self._names}

    async def run(self) -> None:
        sim = self._sim
        for name in self._names:
            await self._start_autorecovery(name)
        client, writers = await sim.connect("writer"), []
        sim.begin("writer", self._follow_demotions())
        for _ in range(self._writer_count):
            ledger = await sim.on("writer", client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2))
            sim.allow_unclosed(ledger)
            writers.append(writer := _Writer(ledger))
            writer.tasks.append(sim.begin("writer", self._write(writer)))
        if len({*self._phases[0].values()}) == 1:
            sim.begin("writer", self._expect_no_mark())
        for speeds in self._phases:
            await self._run_phase(speeds, writers)
        self._set_speeds(dict.fromkeys(self._names, Speed()))
        for writer in writers:
            writer.tasks[0].cancel()
            await sim.on("writer", writer.ledger.close(drain=True))
        await self._await_repair([each.ledger for each in writers])
        sim.report.appended = sum(each.acknowledged for each in writers)

    async def _start_autorecovery(self, name: str) -> None:
        sim, host = self._sim, f"repair-{name}"
        client, config = await sim.connect(host), ServerConfiguration.from_mapping({"machineId": name})

        async def run() -> None:
            runtime = client.context.runtime
            await AutoRecovery(runtime, config, BookieId(f"{name}:0"), sim.cluster.driver(host), client).run()

        sim.begin(host, run())

    def _set_speeds(self, speeds: Mapping[str, Speed]) -> None:
        self._world.note("nemesis", f"speeds: {speeds}")
        for name, speed in speeds.items():
            self._world.set_interface_bandwidth(name, speed.link * RATE * SIZE)
            self._sim.cluster.machine(name).disk.faults.slowness = speed.disk
        self._ever_slow.update(name for name, speed in speeds.items() if speed != Speed())

    async def _write(self, writer: _Writer) -> None:
        def count(done: asyncio.Future[int]) -> None:
            if (error := done.exception()) is not None:
                self._sim.fail(Violation(f"slowness has failed the writer of ledger {writer.ledger.id}: {error}"))
            writer.acknowledged += 1
            keeper = writer.ledger._keeper
            for index, bookie in enumerate(keeper.ensemble):
                if keeper.optional >> index & 1 and (writer.ledger.id, bookie) not in self._sim.metadata.ever_marked:
                    self._sim.fail(Violation(f"copies on {bookie} are given up without a mark"))

        now = self._world.loop.time
        due = now()
        while True:
            await asyncio.sleep(due - now())
            (await writer.ledger.append_soon(bytes(SIZE))).add_done_callback(count)
            due = max(due + self._writer_count / RATE, now() - BACKLOG_SECONDS)

    async def _run_phase(self, speeds: Mapping[str, Speed], writers: list[_Writer]) -> None:
        self._set_speeds(speeds)
        await asyncio.sleep(SETTLING_SECONDS)
        before = [(each.acknowledged, each.ledger.metadata) for each in writers]
        copied = {name: self._repair_bytes(name) for name in self._names}
        await asyncio.sleep(MEASURED_SECONDS)
        best, counts, left, changes = 1.0, [], {}, 0
        for name, speed in speeds.items():
            taken = (self._repair_bytes(name) - copied[name]) / (RATE * SIZE * MEASURED_SECONDS)
            left[name] = speed.link - min(taken, REPAIR_SHARE * speed.link)
        for writer, (count, earlier) in zip(writers, before, strict=True):
            if writer.tasks[0].done():
                writer.tasks[0].result()
            changes = max(changes, len(writer.ledger.metadata.ensembles) - len(earlier.ensembles))
            for each in earlier.last_ensemble[1], writer.ledger.metadata.last_ensemble[1]:
                best = min(best, sorted(left[bookie.partition(":")[0]] for bookie in each)[1])
            counts.append(writer.acknowledged - count)
        # A bookie that is needed again first stores its old queue.
        share = BESIDE_SLOW_DISKS if any(speed.disk > 1 for speed in speeds.values()) else EQUAL_PACE
        needed = share * best * RATE * (MEASURED_SECONDS - TRIAL_SECONDS * bool(changes)) - (WINDOW + BUFFER) / SIZE
        if sum(counts) < needed or (needed > 10 * len(writers) and not all(counts)):
            raise Violation(f"the writers appended {counts} entries, but their best quorum allows {best:.0%}: {speeds}")
        if best > min(speed.link for speed in speeds.values()):
            self._world.sometimes("the pace of the best quorum was kept")

    async def _expect_no_mark(self) -> None:
        """Watch a first phase with equal speeds, until an audit's reads have narrowed one machine's link."""
        end = self._world.loop.time() + SETTLING_SECONDS + MEASURED_SECONDS
        while self._world.loop.time() < end and max(map(self._repair_bytes, self._names)) < 2 * SIZE:
            if self._sim.metadata.ever_marked:
                self._sim.fail(Violation("a copy was given up although all bookies are equally slow"))
            await asyncio.sleep(0.1)

    def _repair_bytes(self, name: str) -> int:
        """Return what a machine has received from the others, while its link or theirs was narrow."""
        others = [host for each in self._names if each != name for host in (each, f"repair-{each}")]
        return sum(self._world.link(each, own).throttled_bytes for each in others for own in (name, f"repair-{name}"))

    async def _follow_demotions(self) -> None:
        async with aclosing(Observations(self._sim.cluster.driver("writer")).watch()) as changes:
            async for observations in changes:
                self._demoted = demoted_in(observations)
                if self._demoted is not None:
                    self._world.sometimes("a machine was demoted")
                    if self._demoted not in self._ever_slow:
                        self._sim.fail(Violation(f"the healthy machine {self._demoted} is demoted"))

    async def _await_repair(self, ledgers: list[LedgerWriter]) -> None:
        client = await self._sim.connect("reader")

        async def missing() -> str | None:
            for ledger in ledgers:
                record = self._sim.metadata.current(ledger.id)
                assert record is not None
                replicas = Replicas(client.context, record, digest_of(record))
                for entry_id in range(record.last_entry_id + 1):
                    for bookie in record.ensemble_at(entry_id):
                        if self._sim.tap.promises[bookie.partition(":")[0]].has(ledger.id, entry_id):
                            continue  # otherwise its connection may have ended before the response
                        if not (await self._sim.on("reader", replicas.one(bookie, entry_id))).ok:
                            is_marked = (ledger.id, bookie) in self._sim.metadata.ever_marked
                            return f"{bookie} lacks entry {entry_id} of ledger {ledger.id}, " + (
                                "which was not repaired" if is_marked else "which was given up without a mark"
                            )
            return self._demoted and f"{self._demoted} stays demoted"

        deadline = self._world.loop.time() + REPAIR_SECONDS
        while problem := await missing():
            if self._world.loop.time() > deadline:
                raise Violation(problem)
            await asyncio.sleep(5)
