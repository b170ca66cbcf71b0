"""Demotes a machine that most others find slow, and restores it (spec cluster §12).

A machine finds another slow if one of its writers does, or if its own probe does. It probes only a machine that is
demoted, or whose bookie some client has reported. Autorecovery on every machine draws the same conclusion from these
observations and publishes it, so nothing depends on the slow machine's link.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import NoReturn

from ..client.client import BookKeeper
from ..errors import BKError, MetadataError
from ..metadata.api import MetadataDriver, Mode
from ..metadata.bookie_records import SLOW, BookieRecords, cluster_directory
from ..metadata.observations import Observation, Observations, demoted_in
from ..runtime.tasks import first_completed, guarded
from ..types import BookieId
from .link_probe import has_slow_link

log = logging.getLogger(__name__)

ROUND_SECONDS, PROBE_INTERVAL_SECONDS = 1.0, 3.0
MAX_SUSPECTS = 3

HOLD_SECONDS, MAX_RELAPSES, RELAPSE_SECONDS = 30.0, 5, 3600.0
"""A machine stays demoted until few have found it slow for the first time. That doubles with each relapse: another
demotion within the last time."""


class Judge:
    """Decides which machine is demoted, as seen from the machine `own`. No I/O."""

    def __init__(self, own: str) -> None:
        self.demoted: str | None = None
        self._own = own
        self._last: str | None = None
        self._slow_at = -math.inf  # when most others last found that machine slow
        self._relapses = 0

    def update(
        self, now: float, observations: Sequence[Observation], machines: Collection[str], running: Collection[str]
    ) -> None:
        """`machines` are all that have a bookie, and `running` those with a registered one."""
        slow = [each for each in machines if _is_slow(each, observations, machines)]
        current = demoted_in(observations) or self.demoted
        if current not in slow and not (current and current == self.demoted and now < self._slow_at + self._hold):
            current = slow[0] if len(slow) == 1 and current in (None, self.demoted) else None
        others = {*machines} - {current}
        if current == self._own or current not in machines or not others <= {*running}:
            current = None
        if current is not None and current != self.demoted:
            is_relapse = current == self._last and now < self._slow_at + RELAPSE_SECONDS
            self._last, self._relapses = current, min(self._relapses + 1, MAX_RELAPSES) if is_relapse else 0
        self.demoted = current
        if current in slow:
            self._slow_at = now

    @property
    def _hold(self) -> float:
        return HOLD_SECONDS * (1 << self._relapses)


def _is_slow(machine: str, observations: Sequence[Observation], machines: Collection[str]) -> bool:
    others = {*machines} - {machine}
    votes = len(others.intersection(each.observer for each in observations if machine in each.slow))
    return votes > max(1, len(others) / 2)


class Demotion:
    """Observes the other machines from the machine `own`. While no bookie is reported, it only keeps two watches."""

    def __init__(self, driver: MetadataDriver, client: BookKeeper, own: str) -> None:
        self._driver, self._context, self._own = driver, client.context, own
        self._runtime = client.context.runtime
        self._observations, self._judge = Observations(driver), Judge(own)
        self._seen: Sequence[Observation] = ()
        self._has_reports = False
        self._changed = asyncio.Event()
        self._probed_at = -math.inf
        self._slow_probes: dict[str, int] = {}  # how many in a row

    async def run(self) -> NoReturn:
        try:
            while True:
                with guarded("demotion of slow machines"):
                    try:
                        await first_completed([self._watch_observations(), self._watch_reports(), self._observe()])
                    except MetadataError as error:
                        log.info("cannot look for slow machines, will retry: %s", error)
                await asyncio.sleep(ROUND_SECONDS)
        finally:
            await self._observations.withdraw()

    async def until(self, *, demoted: bool) -> None:
        """Wait until the own machine is demoted, or is not."""
        while (demoted_in(self._seen) == self._own) != demoted:
            await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _watch_observations(self) -> None:
        async with aclosing(self._observations.watch()) as changes:
            async for self._seen in changes:
                self._notify()

    async def _watch_reports(self) -> None:
        async with aclosing(self._driver.tree.watch_children(await cluster_directory(self._driver))) as changes:
            async for listing in changes:
                self._has_reports = any(name.startswith(SLOW) for name in (listing.names if listing else ()))
                self._notify()

    async def _observe(self) -> None:
        while True:
            while not (self._seen or self._has_reports or self._judge.demoted):
                await self._changed.wait()
            is_active = await self._round()
            with suppress(TimeoutError):  # a client that was killed leaves its report behind
                async with asyncio.timeout(0 if is_active else 10 * PROBE_INTERVAL_SECONDS):
                    await self._changed.wait()
            await asyncio.sleep(ROUND_SECONDS)

    async def _round(self) -> bool:
        """Probe if that is due, and publish the own observation. Return whether any machine is suspected."""
        discovery, machines, judge = self._driver.discovery, self._context.placement.machines, self._judge
        running = (await discovery.list(Mode.WRITABLE)).value | (await discovery.list(Mode.READ_ONLY)).value
        await machines.locate(members := (await discovery.list_all()).value | running)
        reported = await BookieRecords(self._driver).all_slow(self._runtime.wall_ms())
        suspects = [*filter(None, [judge.demoted]), *sorted({machines.of(each) for each in members & reported})]
        if not suspects or self._runtime.now() >= self._probed_at + PROBE_INTERVAL_SECONDS:
            await self._probe([*dict.fromkeys(suspects)], {machines.of(each): each for each in sorted(running)})
        before = judge.demoted
        judge.update(self._runtime.now(), self._seen, {*map(machines.of, members)}, {*map(machines.of, running)})
        if judge.demoted != before and before:
            log.warning("machine %s is no longer demoted", before)
        if judge.demoted != before and judge.demoted:
            log.warning("machine %s is slow, and is demoted: see docs/recover/slow-bookie.md", judge.demoted)
        slow = [machine for machine, count in self._slow_probes.items() if count > 1]
        await self._observations.publish(Observation(self._own, slow, judge.demoted))
        return bool(suspects or self._seen)

    async def _probe(self, suspects: Sequence[str], bookies: Mapping[str, BookieId]) -> None:
        """Compare each suspect's link with that of a third machine, because this machine's may be the slow one."""
        counts = {}
        for machine in [each for each in suspects if each != self._own][:MAX_SUSPECTS]:
            counts[machine] = self._slow_probes.get(machine, 0)
            thirds = [each for each in sorted(bookies) if each not in (machine, self._own)]
            if machine in bookies and thirds:
                third = self._runtime.random("probes").choice(thirds)
                with suppress(BKError):  # a bookie that is down is not slow
                    is_slow = await has_slow_link(self._context, bookies[machine], bookies[third])
                    counts[machine] = counts[machine] + 1 if is_slow else 0
        self._slow_probes, self._probed_at = counts, self._runtime.now()
