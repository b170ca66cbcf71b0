"""Refuses the fastest growing topics while the disks are almost full, so that the others continue (spec broker §6.6).

A bookie's *headroom* is what it can still store before it becomes read-only. Its *margin* is the headroom that it has
at `diskUsageWarnThreshold`. Within the margin, a topic may grow only so fast that the headroom would last for hours.
That limit falls with the headroom, so the largest writers stop first. Refused batches count towards a topic's rate.
Otherwise its producers' retries would take the remaining space bit by bit.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ..client.client import BookKeeper
from ..errors import BKError
from ..protocol.messages import HEADROOM, GetBookieInfoRequest, GetBookieInfoResponse
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..types import BookieId
from ..units import human_bytes

log = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
"""The interval of `DiskSpace.check`, and how long a bookie gets to respond."""

REMEASURE_SECONDS = 10.0
"""While the disks have room, the bookies are asked only this often, unless much was produced."""

AVERAGE_SECONDS = 600.0
"""The time constant of a topic's average rate."""

LASTING_SECONDS = 4 * 3600.0
"""Within the margin, a topic is refused if its average rate would use up the headroom in less than this."""

DISK_BYTES_PER_BYTE = 2
"""A produced byte is in the journal and in an entry log for a while, which may share a disk."""

WRITING_MACHINES = 2
"""Writers continue while this many machines are writable, with the default ack quorum."""

WARNING_SECONDS = 60.0


class _Room(NamedTuple):
    """A bookie's *room*: its headroom and its margin, in bytes."""

    headroom: float
    margin: float

    @property
    def share(self) -> float:
        """Below 1 within the margin."""
        return self.headroom / self.margin


_UNLIMITED = _Room(math.inf, 1)
"""That of a bookie that does not report its headroom, such as Java's."""


def _refusal_reason(topic: str) -> str:
    return (
        f"the bookies' disks are almost full, and topic {topic} grows too fast for the space that is left: "
        "free space or add a disk, after which writes resume; `bookkeeper doctor` lists what holds the space"
    )


class DiskSpace:
    """Estimates the bookies' headroom, and decides which produced batches to refuse.

    `in_flight` returns the produced bytes that the bookies have not confirmed. `brokers` returns the number of brokers.
    """

    def __init__(self, client: BookKeeper, in_flight: Callable[[], int], brokers: Callable[[], int]) -> None:
        self._client = client
        self._runtime = client.context.runtime
        self._in_flight = in_flight
        self._brokers = brokers

        # The estimate of the headroom: the last measurement, less what was accepted since.
        self._rooms: dict[BookieId, _Room] = {}
        """Each bookie's room at the last measurement."""
        self._room = _UNLIMITED
        """The room of the machine whose becoming read-only would stop all writes."""
        self._measured_at = -math.inf
        self._disk_bytes_per_byte = DISK_BYTES_PER_BYTE
        """The headroom that one accepted byte costs, assuming that each other broker accepts as much as this one."""
        self._unmeasured = 0
        """The bytes that this broker has accepted, and that the last measurement may not include."""

        # The topics' rates.
        self._offered: Counter[str] = Counter()
        """By topic, the bytes of accepted and refused batches since the last check."""
        self._average_bytes: dict[str, float] = {}
        """By topic, its average rate times `AVERAGE_SECONDS`, as of the last check."""
        self._checked_at = self._runtime.now()
        self._warned_at = -math.inf

    def refusal(self, topic: str, size: int) -> str | None:
        """Decide on a batch of `size` bytes: return why it is refused, or None if it is accepted.

        Call this once for each batch. Every batch adds to its topic's rate, and an accepted one also uses up headroom.
        """
        self._offered[topic] += size
        headroom = self._headroom()
        is_within_margin = headroom < self._room.margin
        if is_within_margin:
            rate = (self._average_bytes.get(topic, 0) + self._offered[topic]) / AVERAGE_SECONDS
            grows_too_fast = rate * LASTING_SECONDS > headroom
            if grows_too_fast:
                reason = _refusal_reason(topic)
                self._warn(reason, headroom)
                return reason
        self._unmeasured += size
        return None

    def _headroom(self) -> float:
        """Estimate the present headroom."""
        return self._room.headroom - self._unmeasured * self._disk_bytes_per_byte

    def _warn(self, reason: str, headroom: float) -> None:
        """Log a refusal, at most once in `WARNING_SECONDS`."""
        if self._runtime.now() >= self._warned_at + WARNING_SECONDS:
            self._warned_at = self._runtime.now()
            log.warning("refusing records with %s of headroom, because %s", human_bytes(int(max(headroom, 0))), reason)

    async def check(self) -> None:
        """Update the topics' rates, and ask the bookies for their headroom if it may matter. Call this periodically."""
        self._update_averages()
        if self._needs_measurement():
            await self._measure()

    def _needs_measurement(self) -> bool:
        """Return whether the bookies' real headroom could change which batches are refused."""
        headroom = self._headroom()
        if headroom < self._room.margin:
            return True  # topics may be refused, and only a measurement finds that space was freed
        is_near_margin = headroom < 2 * self._room.margin
        is_outdated = self._runtime.now() >= self._measured_at + REMEASURE_SECONDS
        if not self._unmeasured:
            # Space may be freed while this broker is idle. An old figure near the margin would refuse its next batches.
            return is_near_margin and is_outdated
        return is_near_margin or is_outdated

    def _update_averages(self) -> None:
        """Let each topic's `_average_bytes` decay, and add its bytes since the last check. Forget those below one byte.

        At a steady rate, this decaying sum settles at the rate times `AVERAGE_SECONDS`.
        """
        now = self._runtime.now()
        decay = math.exp((self._checked_at - now) / AVERAGE_SECONDS)
        self._checked_at = now
        averages = {topic: size * decay for topic, size in self._average_bytes.items() if size >= 1}
        for topic, size in self._offered.items():
            averages[topic] = averages.get(topic, 0) + size
        self._average_bytes = averages
        self._offered = Counter()

    async def _measure(self) -> None:
        """Ask all bookies for their headroom, and base the estimate on their responses."""
        # The responses will reflect the accepted bytes that the bookies have confirmed by now. Bytes that are still in
        # flight, or are accepted during the waits below, must stay in `_unmeasured`.
        confirmed = max(self._unmeasured - self._in_flight(), 0)
        bookies = sorted({*await self._client.writable_bookies(), *await self._client.readonly_bookies()})
        rooms = await gather_bounded(self._ask, bookies, AT_ONCE)
        self._rooms = {bookie: room for bookie, room in zip(bookies, rooms, strict=True) if room is not None}
        self._room = self._critical_room()
        self._unmeasured -= confirmed
        self._disk_bytes_per_byte = DISK_BYTES_PER_BYTE * max(self._brokers(), 1)
        self._measured_at = self._runtime.now()

    async def _ask(self, bookie: BookieId) -> _Room | None:
        """Ask a bookie for its headroom and margin. Return `_UNLIMITED` if its response does not report them.

        If the request fails or times out, return the bookie's previous room, or None if that is unknown too.
        """
        with suppress(TimeoutError, BKError):
            async with asyncio.timeout(CHECK_SECONDS):
                info = await self._client.context.bookies.request(bookie, GetBookieInfoRequest(HEADROOM))
            # The response to `HEADROOM` reuses the standard fields: the capacity is the margin, and the free space is
            # the headroom.
            if isinstance(info, GetBookieInfoResponse) and info.total_disk_capacity:
                return _Room(headroom=info.free_disk_space or 0, margin=info.total_disk_capacity)
            return _UNLIMITED
        return self._rooms.get(bookie)

    def _critical_room(self) -> _Room:
        """Return the room of the machine whose becoming read-only would stop all writes.

        A machine has the room of its emptiest bookie. Writers need `WRITING_MACHINES` machines, so the critical one is
        the fullest among that many emptiest machines.
        """
        emptiest_first = sorted(self._rooms, key=lambda bookie: self._rooms[bookie].share, reverse=True)
        best_by_machine: dict[str, _Room] = {}
        for bookie in emptiest_first:
            machine = self._client.context.placement.machines.of(bookie)
            best_by_machine.setdefault(machine, self._rooms[bookie])
        needed = list(best_by_machine.values())[:WRITING_MACHINES]
        return needed[-1] if needed else _UNLIMITED
