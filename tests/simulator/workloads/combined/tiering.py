"""Gives a combined run a bucket, with its faults, damaged objects and clones (`--tiering`; spec tiering §9).

The periods are seconds, so that ledgers are uploaded, evicted, read back and swept while the other faults strike.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from bookkeeper.autorecovery.daemon import AutoRecovery
from bookkeeper.autorecovery.space import Space
from bookkeeper.autorecovery.tiering import checking, switching
from bookkeeper.autorecovery.tiering.status import read_status
from bookkeeper.bucket import keys
from bookkeeper.client.client import BookKeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError, BucketUnavailable
from bookkeeper.metadata.api import MetadataDriver
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from bookkeeper.metadata.cluster_state.tier_record import needs_upload, tier_record
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.update import remove_ledger
from bookkeeper.sites.keeper import RecoveryPoints
from bookkeeper.types import BookieId

from ...checkers.history import Violation
from ...checkers.tiers import TierChecker
from ...faults.plan import KINDS, Group
from ...world.bucket import BucketFaults
from ...world.cluster import URI
from ..ledgers.autorecovery import FINAL_SETTINGS
from ..ledgers.configuration import Configuration
from ..ledgers.programs import eventually
from ..planned_faults import PlannedFaults
from ..simulation import Simulation
from .clones import Clone

T = TypeVar("T")

URL = "s3://simulated/cluster"
OPERATOR = "tier-operator"
SETTLE_SECONDS = 400.0
"""Virtual seconds in which a healthy cluster must upload, sweep or recall everything. After a sweep that has waited
30 s for a silent bucket, the leader pauses ten times as long."""

WORKER_SETTINGS = FINAL_SETTINGS | {"auditorPeriodicCheckInterval": 86_400, "auditorLedgerVerificationPercentage": 0}


class TieredRun:
    """The bucket of one run, the autorecovery processes that upload to it, and its operator."""

    def __init__(self, sim: Simulation, configuration: Configuration, faults: PlannedFaults) -> None:
        self._sim, self._cluster, self._faults = sim, sim.cluster, faults
        self._rng = rng = sim.world.rng_for("tiering")
        self._configuration = configuration
        self.checker = TierChecker(sim, URL)
        self.workers = [f"tierer{number}" for number in range(1, rng.choice((1, 1, 2)) + 1)]
        self._tuning = Tuning(
            head_seconds=rng.choice((0.5, 2.0)),
            round_seconds=rng.choice((0.3, 1.0)),
            local_seconds=rng.choice((0.0, 0.0, 3.0)),
            sweep_seconds=rng.choice((2.0, 6.0)),
            block_bytes=rng.choice((300, 3000, 1 << 20)),
            part_bytes=rng.choice((1000, 10_000, 1 << 24)),
        )
        self.checker.bucket.page_objects = rng.choice((3, 20, 1000))
        self._clone: Clone | None = None
        self._disturbing: asyncio.Future[None] | None = None
        self._stopped = False

    async def enable(self) -> None:
        for name in self.workers:
            self._launch(name)
        enable = partial(switching.enable, url=URL, tuning=self._tuning)
        await eventually("the bucket cannot be enabled", partial(self._operate, enable))
        self._sim.world.feature("tiering")

    def _launch(self, name: str) -> None:
        if not self._stopped:
            self._sim.begin(name, self._run_autorecovery(name))
            restart = partial(self._sim.world.loop.call_later, 1.0, self._launch, name)
            self._cluster.machine(name).death().add_done_callback(lambda _: restart())

    async def _run_autorecovery(self, name: str) -> None:
        runtime, config = self._cluster.client_runtime(name), ServerConfiguration.from_mapping(WORKER_SETTINGS)
        while True:
            with suppress(BookKeeperError):
                async with self._cluster.client(runtime) as bk:
                    driver, points = self._cluster.driver(name), partial(RecoveryPoints, uri=URI)
                    daemon = AutoRecovery(runtime, config, BookieId(f"{name}:0"), driver, bk, points)
                    await daemon.run_until_restore()
            await asyncio.sleep(0.5)

    async def _operate(self, work: Callable[[MetadataDriver, BookKeeper], Awaitable[T]]) -> T:
        async def run() -> T:
            async with self._cluster.client(self._cluster.client_runtime(OPERATOR)) as bk:
                return await work(self._cluster.driver(OPERATOR), bk)

        return await self._sim.on(OPERATOR, run())

    # --- faults ---

    def disturb(self) -> None:
        """Start the bucket's faults, which last as long as the run's other faults."""
        self._disturbing = asyncio.ensure_future(self._disturb())

    async def _disturb(self) -> None:
        rng, seconds, bucket = self._rng, self._configuration.seconds, self.checker.bucket
        if self._keeps_all_copies() and rng.random() < 0.6:
            self._sim.metadata.listeners.append(self._damage_new_upload)
        cloning = asyncio.ensure_future(self._run_clone(seconds))
        end = self._sim.world.loop.time() + seconds
        while (left := end - self._sim.world.loop.time()) > 0:
            bucket.faults = rng.choice(
                (
                    BucketFaults(),
                    BucketFaults(),
                    BucketFaults(failure=0.02, lost_response=0.02, late_effect=0.03, bad_transfer=0.03),
                    BucketFaults(late_effect=0.1, hang=0.005),
                    BucketFaults(is_down=True),
                    BucketFaults(is_silent=rng.random() < 0.2),
                )
            )
            await asyncio.sleep(min(left, rng.uniform(0.5, 3.0)))
        bucket.faults = BucketFaults()
        await cloning

    def _keeps_all_copies(self) -> bool:
        """Whether only eviction removes local copies, so that they survive an upload that is damaged at once."""
        run = self._configuration
        moves_names = not {"rebalancers", "recoverers", "replacers", "drainers"}.isdisjoint(run.programs)
        loses_data = run.acknowledges_early or any(KINDS[kind].group is Group.ON_REQUEST for kind in run.kinds)
        return not (moves_names or loses_data or run.restores or run.fault_count)

    def _damage_new_upload(self, before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        record = tier_record(now)
        is_first_upload = record is not None and before is not None and tier_record(before) is None
        if is_first_upload and self._rng.random() < 0.3:
            upload, objects = keys.Upload(record.ledger, record.token), self.checker.bucket.objects
            key = self._rng.choice([key for key in objects if keys.upload_of(key) == upload])
            self.checker.damaged.add(upload)
            if self._rng.random() < 0.5:
                del objects[key]
            else:
                objects[key] = objects[key]._replace(data=objects[key].data[:-1])
            self._sim.world.feature("a damaged upload")

    async def _run_clone(self, seconds: float) -> None:
        """In some runs, start a clone that deletes all ledgers, sometimes while the original's workers are stopped."""
        rng, world = self._rng, self._sim.world
        kind = rng.choice((None, None, None, "new disks", "copied disks"))
        await asyncio.sleep(rng.uniform(0.3, 0.7) * seconds)
        if kind is None or self._configuration.restores or not self._cluster.is_serving("b1"):
            return
        clone = self._clone = Clone(self._sim)
        world.feature(f"a clone with {kind}")
        if kind == "new disks" and rng.random() < 0.5:
            for name in self.workers:
                self._cluster.machine(name).stall(seconds)
        await clone.start(disks_of="b1" if kind == "copied disks" else None)
        if kind == "copied disks":  # an exact copy may delete until one of the two has noticed the other
            await self._sim.until(lambda: keys.contested_key(1) in self.checker.bucket.objects, SETTLE_SECONDS)
        clone.delete_all_ledgers()

    # --- after the faults ---

    async def settle(self) -> None:
        """Check that every closed ledger gets uploaded, and that all other objects disappear (TI-10)."""
        await self._disturbing
        if self._clone is not None:
            await asyncio.sleep(4 * self._tuning.sweep_seconds)
            self._clone.destroy()
            await asyncio.sleep(1)  # for its last request
            if self._clone.has_copied_disks or keys.contested_key(1) in self.checker.bucket.objects:
                await eventually("the claim fails", partial(self._operate, partial(switching.claim, force=True)))
        await eventually("the uploads do not finish", self._flush)
        await self._await(self._sweep_problem)
        verification = await self._operate(partial(checking.verify, progress=lambda *_: None))
        if verification.damaged:
            raise Violation(f"uploads stay damaged: {verification.damaged}")

    async def _flush(self) -> None:
        try:
            await self._operate(partial(checking.flush, progress=lambda *_: None))
        except BucketUnavailable:
            await self._operate(self._delete_revived)
            raise

    async def _delete_revived(self, driver: MetadataDriver, _: BookKeeper) -> None:
        """Delete the deleted ledgers that a restore has brought back without entries, so that they cannot be uploaded.

        In a real cluster, the maintenance of their namespace or the operator does that.
        """
        for ledger_id in sorted(self._sim.history.removed):
            metadata = self._sim.metadata.current(ledger_id)
            if metadata is not None and needs_upload(metadata):
                await remove_ledger(driver.ledgers, ledger_id, needs_upload)

    async def _sweep_problem(self) -> str | None:
        leftovers = self.checker.leftovers()
        return f"{len(leftovers)} objects are not swept, such as {leftovers[0]}" if leftovers else None

    async def maybe_disable(self) -> None:
        """In some runs, disable tiering and empty the bucket, so that the final checks read only the bookies."""
        if self._faults.lost or self._configuration.strands or self._rng.random() > 0.3:
            return

        async def begin(driver: MetadataDriver, bk: BookKeeper) -> None:
            await switching.begin_disabling(driver, bk, Space(ServerConfiguration.from_mapping({}), bk))

        async def problem() -> str | None:
            status = await self._status()
            return None if status.state == "disabled" else "tiering is not disabled"

        await eventually("tiering cannot be disabled", partial(self._operate, begin))
        await self._await(problem)
        self.checker.bucket.objects.clear()
        self._sim.world.feature("tiering is disabled")

    async def _status(self):
        return await self._operate(lambda driver, bk: read_status(driver, bk.context.runtime.wall_ms()))

    async def _await(self, problem: Callable[[], Awaitable[str | None]]) -> None:
        deadline = self._sim.world.loop.time() + SETTLE_SECONDS
        while found := await problem():
            if self._sim.world.loop.time() > deadline:
                raise Violation(f"{found}, {SETTLE_SECONDS:.0f} s after the faults; {await self._status()}")
            await asyncio.sleep(1)

    def stop(self) -> None:
        self._stopped = True
        for name in self.workers:
            self._cluster.machine(name).kill()
