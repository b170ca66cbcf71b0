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
from typing import NamedTuple, NoReturn

from ..client.client import BookKeeper
from ..errors import BKError, MetadataError
from ..metadata.api import MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import SLOW, BookieRecords, cluster_directory
from ..metadata.cluster_state.observations import Observation, Observations, demoted_in
from ..runtime.tasks import first_completed, guarded
from ..types import BookieId
from .link_probe import has_slow_link

log = logging.getLogger(__name__)

ROUND_SECONDS = 1.0
PROBE_INTERVAL_SECONDS = 3.0
MAX_SUSPECTS = 3

EVIDENCE_SECONDS = 5 * PROBE_INTERVAL_SECONDS
"""A probe's result counts this long while the next probes fail, as some do on a very slow link."""

HOLD_SECONDS = 30.0
"""A demotion ends this long after a majority last found the machine slow."""
RELAPSE_SECONDS = 3600.0
"""Another demotion of the machine within this time doubles the hold."""
MAX_RELAPSES = 5
"""So the longest hold is 16 minutes."""


class _Evidence(NamedTuple):
    slow_probes: int
    """How many probes in a row have found the machine slow."""
    probed_at: float


class Judge:
    """Decides which machine is demoted, as seen from the machine `own`. No I/O.

    A demoted machine is *slow* while a majority finds it so, and then *held* until the hold time has passed.
    """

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
        chosen = self._choose(now, slow, published=demoted_in(observations))
        if chosen is not None and not self._can_be_spared(chosen, machines=machines, running=running):
            chosen = None
        if chosen is not None and chosen != self.demoted:
            is_relapse = chosen == self._last and now < self._slow_at + RELAPSE_SECONDS
            self._relapses = min(self._relapses + 1, MAX_RELAPSES) if is_relapse else 0
            self._last = chosen
        self.demoted = chosen
        if chosen in slow:
            self._slow_at = now

    def _choose(self, now: float, slow: Sequence[str], published: str | None) -> str | None:
        current = published or self.demoted
        if current in slow:
            return current
        if current != self.demoted:  # another machine holds it, and ends its demotion
            return None
        is_held = current is not None and now < self._slow_at + HOLD_SECONDS * (1 << self._relapses)
        if is_held:
            return current
        return slow[0] if len(slow) == 1 else None

    def _can_be_spared(self, machine: str, *, machines: Collection[str], running: Collection[str]) -> bool:
        others_run = all(each in running for each in machines if each != machine)
        return machine != self._own and machine in machines and others_run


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
        self._evidence: dict[str, _Evidence] = {}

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
        slow = [machine for machine, evidence in self._evidence.items() if evidence.slow_probes > 1]
        await self._observations.publish(Observation(self._own, slow, judge.demoted))
        return bool(suspects or self._seen)

    async def _probe(self, suspects: Sequence[str], bookies: Mapping[str, BookieId]) -> None:
        """Renew the evidence against the suspects, and forget all other evidence."""
        renewed = {}
        for machine in [each for each in suspects if each != self._own][:MAX_SUSPECTS]:
            before = self._evidence.get(machine, _Evidence(0, -math.inf))
            is_slow = await self._has_slow_link(machine, bookies)
            now = self._runtime.now()
            if is_slow:
                renewed[machine] = _Evidence(before.slow_probes + 1, now)
            elif is_slow is None and now < before.probed_at + EVIDENCE_SECONDS:
                renewed[machine] = before
        self._evidence = renewed
        self._probed_at = self._runtime.now()

    async def _has_slow_link(self, machine: str, bookies: Mapping[str, BookieId]) -> bool | None:
        """Compare a machine's link with that of a third one, because this machine's may be the slow one. Return None if
        either cannot be probed."""
        thirds = [each for each in sorted(bookies) if each not in (machine, self._own)]
        if machine not in bookies or not thirds:
            return None
        third = self._runtime.random("probes").choice(thirds)
        try:
            return await has_slow_link(self._context, bookies[machine], bookies[third])
        except BKError:
            return None
