"""Reads the clocks of a cluster's machines, and bounds the time of day by their majority (spec streams §10.3).

A machine has one vote, however many bookies it runs. While only a minority of the clocks is wrong, every majority
contains a right one. So a time that a majority has reached has passed, and one that a majority has not passed has not.
Machines that are down count too: otherwise the first one to return from a power failure would decide alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from ..errors import BKError, MetadataError
from ..protocol.messages import WALL_CLOCK, GetBookieInfoRequest, GetBookieInfoResponse
from ..runtime import Runtime
from ..types import BookieId

if TYPE_CHECKING:
    from .client import BookKeeper

TOLERANCE_MS = 1000
"""Clocks that differ by no more than this agree."""

TIMEOUT_SECONDS = 2.0
SIBLING_SECONDS = 0.25
"""The other bookies of a machine are asked if the first has not responded after this time."""


class Offset(NamedTuple):
    """The bounds of a time of day minus the local monotonic time, in ms. Setting the local clock changes neither."""

    low: int
    high: int


@dataclass(slots=True)
class Votes:
    """The clocks that a cluster's machines have reported. No I/O."""

    machines: int = 0
    """The number of machines that have a vote."""
    offsets: dict[str, Offset | None] = field(default_factory=dict)
    """The response of each machine; None from Java's bookies, which do not report their time."""

    def bounds(self, local: int) -> Offset | None:
        """Bound the true offset, or return None if too few machines have responded.

        The `local` offset has no vote, because this may be one of the machines. It only widens the bounds of a single
        clock, and stands in if there is none.
        """
        clocks = [each for each in self.offsets.values() if each is not None]
        if not clocks:
            return Offset(local, local) if 2 * len(self.offsets) > self.machines else None
        majority = (self.machines - len(self.offsets) + len(clocks)) // 2 + 1
        if len(clocks) < majority:
            return None
        lows, highs = sorted(each.low for each in clocks), sorted(each.high for each in clocks)
        low, high = lows[-majority], highs[majority - 1]
        return Offset(min(low, local), max(high, local)) if len(clocks) == 1 else Offset(low, high)

    @property
    def has_clocks(self) -> bool:
        return any(self.offsets.values())

    def is_decided(self, local: int) -> bool:
        """Return whether a majority agrees, so that further responses would change little."""
        return self.has_clocks and (found := self.bounds(local)) is not None and found.high - found.low <= TOLERANCE_MS


def monotonic_ms(runtime: Runtime) -> int:
    return round(runtime.now() * 1000)


def local_offset(runtime: Runtime) -> int:
    return runtime.wall_ms() - monotonic_ms(runtime)


async def read_clocks(client: BookKeeper, *, from_all: bool = False) -> Votes:
    """Ask the machines for their time until a majority agrees, or with `from_all`, until all have responded."""
    runtime, votes = client.context.runtime, Votes()
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            running, votes.machines = await _voters(client)
    except (TimeoutError, BKError, MetadataError):
        return votes

    async def ask(machine: str, bookie: BookieId, delay: float) -> None:
        await asyncio.sleep(delay)
        if machine not in votes.offsets:
            with suppress(BKError):
                votes.offsets.setdefault(machine, await _offset(client, bookie))

    tasks = [
        runtime.spawn(ask(machine, bookie, SIBLING_SECONDS if index else 0), name="read a clock")
        for machine, bookies in running.items()
        for index, bookie in enumerate(bookies)
    ]
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                for task in asyncio.as_completed(tasks):
                    await task
                    if len(votes.offsets) == len(running) or (not from_all and votes.is_decided(local_offset(runtime))):
                        break
    finally:
        for each in tasks:
            each.cancel()
    return votes


async def _voters(client: BookKeeper) -> tuple[Mapping[str, Sequence[BookieId]], int]:
    """Return the registered bookies by machine, and the number of machines that have a vote."""
    placement, members = client.context.placement, await client.all_bookies()
    machines, registered = placement.machines, sorted({*placement.writable, *placement.read_only})
    await machines.locate(members := members.union(registered))
    running: dict[str, list[BookieId]] = {}
    for bookie in registered:
        running.setdefault(machines.of(bookie), []).append(bookie)
    if running and 2 * len(running) <= machines.count(members):  # the cookies of replaced machines may have piled up
        sample = await client._absent.sample()
        if sample.is_complete or len(running) > 1:
            members = members.intersection(sample.in_use).union(registered)
    return running, machines.count(members)


async def _offset(client: BookKeeper, bookie: BookieId) -> Offset | None:
    sent = monotonic_ms(client.context.runtime)
    response = await client._ask(bookie, GetBookieInfoRequest(WALL_CLOCK))
    assert isinstance(response, GetBookieInfoResponse)
    if (time := response.wall_clock_ms) is None:
        return None
    low = time - monotonic_ms(client.context.runtime)
    return Offset(low, max(low, time - sent - TOLERANCE_MS))  # they differ if this process was paused meanwhile
