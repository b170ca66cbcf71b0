"""Runs applications under faults, loses their site once or twice, and checks each successor."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from itertools import count

from bookkeeper.autorecovery.tiering import switching
from bookkeeper.bucket import keys
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError, UnsafeOperationError
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from bookkeeper.sites import takeover

from ...checkers.cuts import CutChecker
from ...checkers.history import Violation
from ...world.bucket import BucketFaults
from ..ledgers.programs import eventually
from ..simulation import Simulation
from .applications import Applications
from .audit import Audit
from .site import URL, Site

BUCKET_FAULTS = (
    BucketFaults(),
    BucketFaults(),
    BucketFaults(),
    BucketFaults(failure=0.02, lost_response=0.02, late_effect=0.03, bad_transfer=0.03),
    BucketFaults(is_down=True),
)
NEVER = 3600.0
NOTICE_SECONDS = 15.0
"""Within this time, a healthy site must notice a takeover."""


class SiteWorkload:
    """Each loss is one of: a destruction, a planned move, a site that still runs, and one that is frozen."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._rng = rng = sim.world.rng_for("sites")
        self._tuning = Tuning(
            head_seconds=rng.choice((0.7, 1.5)),
            backup_periods=rng.choice((1, 5, 50)),
            pack_periods=rng.choice((2, 60)),
            round_seconds=rng.choice((0.3, 1.0)),
            local_seconds=rng.choice((0.0, 3.0, NEVER)),
            sweep_seconds=rng.choice((2.0, 2.0, NEVER)),
            block_bytes=rng.choice((300, 1 << 20)),
            part_bytes=rng.choice((1000, 1 << 24)),
        )
        self._site = self._new_site("", rng.choice((3, 4, 5)))
        self._names = count(2)
        self._bucket = sim.world.bucket(URL)
        self._bucket.page_objects = 100
        self._bucket.listeners.append(self._object_changes)
        self._checker = CutChecker(sim.cluster.client_runtime(self._site.operator).wall_ms)
        self._applications = Applications(sim, self._checker)
        self._without_head: set[str] = set()
        """The machines that must not write `head`."""
        self._drill_machines: set[str] = set()
        sim.report.description = str(self._tuning)
        sim.time_limit = 400.0

    def _new_site(self, prefix: str, bookies: int) -> Site:
        site = Site(self._sim, prefix, bookies, self._rng.choice((1, 2)), self._rng.choice((1, 1, 2)))
        for bookie in site.cluster.names:  # so that a cut reaches the bookies several appends apart
            self._sim.world.link(site.workers[0], bookie).latency += self._rng.choice((0.0, 0.0, 0.008, 0.018))
        return site

    def _successor(self) -> Site:
        site = self._new_site(f"site{next(self._names)}-", self._rng.choice((3, 3, 4)))
        if self._rng.random() < 0.3:
            site.share_one_machine()
        return site

    def _object_changes(self, machine: str, key: str, _: bytes | None) -> None:
        if machine in self._drill_machines or (key == keys.HEAD and machine in self._without_head):
            self._sim.fail(Violation(f"{machine} has changed {key}, although its site does not own the bucket"))
        if key == keys.HEAD and self._rng.random() < 0.3:
            self._applications.expect_cut()

    async def run(self) -> None:
        first = self._site
        first.start_workers()
        await first.operate(self._applications.prepare)
        await first.insist("no bucket", lambda bk: switching.enable(first.driver_of(bk), bk, URL, self._tuning))
        await first.flush()
        first.start_brokers()
        for _ in range(self._rng.choice((1, 2, 2))):
            await self._work(self._rng.choice((0.5, 4.0, 10.0)) if self._site is not first else None)
            if not await self._lose_site():
                return
        await self._finish()

    async def _work(self, seconds: float | None) -> None:
        """Run the applications under faults, which are still in effect afterwards."""
        rng, options = self._rng, self._sim.options
        seconds = (seconds or options.seconds or 12.0) * rng.uniform(0.5, 1.0)
        self._applications.start(self._site, rng)
        drawn = rng.choice((0, 2, 6))
        self._site.disturb(rng, seconds, drawn if options.fault_count is None else options.fault_count)
        has_faults = rng.random() < 0.4 and options.fault_count != 0
        for _ in range(8):
            self._bucket.faults = rng.choice(BUCKET_FAULTS) if has_faults else BucketFaults()
            await asyncio.sleep(seconds / 8)
        self._bucket.faults = BucketFaults()
        if self._tuning.sweep_seconds == NEVER and rng.random() < 0.5:
            await self._drill()

    async def _drill(self) -> None:
        drill = self._successor()
        revoked = set(self._applications.revoked)
        self._drill_machines |= {drill.operator, *drill.cluster.names, *drill.workers, *drill.brokers}
        source = await drill.take_over(is_drill=True)
        self._applications.stop(self._site, keep=("guard",))
        await drill.start_from(source)
        await drill.roll_forward()
        if not source.point.incomplete:
            audit = Audit(self._sim, drill, self._applications)
            self._checker.verify(await audit.contents(), source.point.point.time_ms)
            await audit.check_revocations(revoked)
            self._sim.world.feature("a drill")
        drill.destroy()

    # --- losses ---

    async def _lose_site(self) -> bool:
        """Replace the site. Return False if its point was incomplete, so that nothing more can be expected."""
        rng, old = self._rng, self._site
        kind = rng.choice(("is destroyed", "is destroyed", "moves", "still runs", "is frozen"))
        self._sim.world.note(old.operator, f"the site {kind}")
        promised_ms = await self._prepare_loss(kind)

        source = await self._take_over(force=kind == "still runs")
        self._without_head.update(old.machines)
        if source.point.incomplete:
            self._sim.world.feature("an incomplete point")
            return False
        cut_ms = max(source.point.point.time_ms, promised_ms)
        if rng.random() < 0.25:
            source = await self._interrupt(source)
        await self._start(source)
        if kind in ("still runs", "is frozen"):
            await self._check_read_only(old)
        old.destroy()
        await self._audit(cut_ms)
        self._sim.world.feature(f"a site {kind}" if not old.prefix else f"a second site {kind}")
        return True

    async def _prepare_loss(self, kind: str) -> float:
        """Return the time before which nothing may be lost, whatever the recovery point's is."""
        old, applications = self._site, self._applications
        if kind == "moves":
            await old.heal()
            promised_ms = self._sim.cluster.client_runtime(old.operator).wall_ms()
            await old.flush()
            old.destroy()
            return promised_ms
        if kind == "still runs":
            await old.heal()
            await old.flush()
            await self._check_refusal()
            applications.stop(old, keep=("ledgers", "creator", "guard"))
        elif kind == "is frozen":
            await old.heal()
            applications.stop(old, keep=("ledgers", "creator", "guard"))
            for name in old.machines:
                old.cluster.machine(name).stall(self._rng.uniform(4, 8) * self._tuning.head_seconds)
        else:
            old.destroy()
        return -math.inf

    async def _check_refusal(self) -> None:
        try:
            await self._successor().take_over()
        except UnsafeOperationError:
            return
        raise Violation("a site was taken over without --force while it ran")

    async def _take_over(self, *, force: bool) -> takeover.Site:
        self._site = self._successor()
        try:
            return await self._site.take_over(force=force)
        except UnsafeOperationError:  # a frozen site has woken, a late write has arrived, or the point is incomplete
            self._sim.world.sometimes("sites: a takeover is refused")
            return await eventually("a takeover fails", partial(self._site.take_over, force=True))

    async def _interrupt(self, source: takeover.Site) -> takeover.Site:
        """Lose the new site too, at some moment of its start."""
        await self._site.start_from(source)
        await asyncio.sleep(self._rng.uniform(0, 4))
        self._site.destroy()
        self._sim.world.feature("a start is interrupted")
        return await self._take_over(force=False)

    async def _start(self, source: takeover.Site) -> None:
        site = self._site
        await site.start_from(source)
        if self._rng.random() < 0.4 and self._sim.options.fault_count != 0:
            site.disturb(self._rng, 2.0, 3)
            await asyncio.sleep(2.0)
            await site.heal()
        await site.roll_forward()

    async def _audit(self, cut_ms: float) -> None:
        site, counts = self._site, self._sim.report.counts
        audit = Audit(self._sim, site, self._applications)
        await audit.check_revocations(self._applications.revoked)
        await audit.check_uploads()
        await audit.resume_producers()
        found = await audit.contents()
        self._checker.verify(found, cut_ms)
        counts["writes recovered"] += len(found)
        counts["writes lost"] += self._checker.recovered(found)
        new_record = await site.insist("the new site is not writable", self._applications.append_followed)
        await audit.resume_readers(found, new_record)
        if self._rng.random() < 0.7:
            await site.resume_gc()

    async def _check_read_only(self, old: Site) -> None:
        async def write(bk: BookKeeper) -> None:
            async with bk.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as writer:
                await writer.append(b"too late")

        await asyncio.sleep(NOTICE_SECONDS)
        self._applications.stop(old)
        try:
            await old.operate(write)
        except BookKeeperError:
            return
        raise Violation(f"the earlier site is still writable: {await old.status()}")

    # --- the last site ---

    async def _finish(self) -> None:
        """Check that the last site works, and that a planned move from it loses nothing."""
        await self._work(2.0)
        site = self._site
        await site.heal()
        self._applications.stop(site)
        await site.flush()
        site.destroy()
        await self._start(await self._take_over(force=False))
        await self._audit(math.inf)
