"""Lets hours and weeks pass cheaply, by alternating short waking periods with skips of the clock.

While the cluster is awake, everything runs in full and the application works. A waking period covers each of the
bookies' frequent checks, and goes on while data is being copied. Skips grow, so that minutes, hours and days each get
their turn. Periodic work runs once per skip (`SimulatedLoop.skip`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ..simulation import Simulation

AWAKE_SECONDS = 11.0
"""Longer than the default `flushInterval` and `diskCheckInterval`."""

LONGEST_AWAKE = 90.0
STEP_SECONDS = 3.0
HORIZON_SECONDS = 15.0
"""Timers that are this near move with the clock. It is longer than the default session timeout."""

QUIET_SECONDS = 0.06
"""A pause of this length shows that no message is in flight."""

FIRST_SKIP, GROWTH = 130.0, 20


class Timeline:
    """Advances the virtual time of one run."""

    def __init__(self, sim: Simulation) -> None:
        self._sim, self._loop = sim, sim.world.loop
        self.step: Callable[[], Awaitable[None]] | None = None
        """The application's work, which is done every few waking seconds."""

    async def until(self, end: float) -> None:
        """Let time pass until `end`."""
        now, skip = self._loop.time, FIRST_SKIP
        while now() < end:
            await self.stay_awake(min(AWAKE_SECONDS, end - now()), end)
            if end - now() > 2 * AWAKE_SECONDS:
                await self.skip(min(skip, end - now() - AWAKE_SECONDS))
                skip *= GROWTH

    async def stay_awake(self, seconds: float = AWAKE_SECONDS, end: float = float("inf")) -> None:
        """Run for `seconds`, and then while entries are copied or syncs fail, but not beyond `end`."""
        now, cluster = self._loop.time, self._sim.cluster
        least, end = now() + seconds, min(end, now() + LONGEST_AWAKE)
        while now() < end:
            if self.step is not None:
                await self.step()
            stored = self._stored()
            await asyncio.sleep(max(0.0, min(STEP_SECONDS, end - now())))
            unreliable = any(cluster.machine(name).disk.sync_errors for name in cluster.names)
            if now() >= least and not unreliable and self._stored() - stored < 64 << 10:
                return

    async def skip(self, seconds: float) -> None:
        """Skip `seconds`, if possible at a moment when nothing is in flight."""
        for _ in range(200):
            if (idle := self._loop.idle_seconds()) >= QUIET_SECONDS:
                break
            await asyncio.sleep(idle + 0.003)
        self._sim.world.note("clock", f"skips {seconds:.0f} s")
        self._loop.skip(seconds, HORIZON_SECONDS)

    def _stored(self) -> int:
        cluster = self._sim.cluster
        return sum(cluster.machine(name).disk.written for name in cluster.names)
