"""Makes the bookies fix the ends of their ledgers at one instant (spec sites §2).

Each bookie that responds to a hold acknowledges nothing beyond its ends until the release. The instant is when the
releases are sent. A bookie *takes part* if it had responded by then, and its hold lasted until its release.

A bookie reports only the ledgers with adds since its previous report. So after a gap in its reports, as after a restart
of either side, it counts for a ledger only once that ledger's last entry was read from it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ..autorecovery.checker import digest_of
from ..client.context import ClientContext
from ..client.reads.replicas import Replicas
from ..client.wire.results import EXPLICIT_NEGATIVES
from ..errors import BKError, ProtocolError
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.cut_ends import decode_ends
from ..protocol.entry import MIN_STORED_SIZE, entry_id_of
from ..protocol.messages import CutRequest, CutResponse, Response, Status
from ..runtime.concurrency import concurrently, gather_bounded
from ..types import LAST_ADD_CONFIRMED, BookieId

REPORT_SECONDS = 1.0
"""How long a cut waits for the responses that delay no writer."""
HOLD_FACTOR = 2
"""A bookie ends its hold by itself after this many times the leader's wait, in case the leader freezes."""
READS_AT_ONCE = 32


@dataclass(slots=True)
class _Bookie:
    """What one bookie has reported."""

    ends: dict[int, int] = field(default_factory=dict)
    """The highest entry of each ledger, as far as no cut has used it yet."""
    serial: int | None = None
    has_gap: bool = True
    unread: set[int] = field(default_factory=set)
    """The ledgers of which it may have later entries than it has reported."""
    release: asyncio.Future[bool] | None = None
    """The latest release. Its result says whether the bookie was holding, and has missed no report."""

    @property
    def is_responsive(self) -> bool:
        return self.serial is not None and self.release is not None and self.release.done()


@dataclass(frozen=True, slots=True)
class Instant:
    """The result of one round of holds."""

    time_ms: int
    """A time before the instant."""
    ends: Mapping[int, int]
    """By ledger, the highest entry that a participant has reported since it last took part."""
    participants: Mapping[BookieId, Collection[int]]
    """Each with the ledgers for which it does not count."""
    was_hurried: bool
    """Whether a longer wait might have let more bookies take part."""

    def counts(self, bookie: BookieId, ledger_id: int) -> bool:
        return bookie in self.participants and ledger_id not in self.participants[bookie]


class Holds:
    """The leader's side of the holds. Calls must not overlap."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._random = context.runtime.random("holds")
        self._bookies: dict[BookieId, _Bookie] = {}

    def reported_ledgers(self) -> set[int]:
        return {ledger_id for each in self._bookies.values() for ledger_id in each.ends}

    # --- before the instant ---

    async def collect(self) -> list[BookieId]:
        """Collect the running bookies' reports, and return those that have responded. Only they get a hold."""
        placement = self._context.placement
        running = sorted({*placement.writable, *placement.read_only})
        self._bookies = {bookie: self._bookies.get(bookie) or _Bookie() for bookie in running}
        idle = [bookie for bookie, each in self._bookies.items() if each.release is None or each.release.done()]
        await _wait([self._release(bookie, 0) for bookie in idle], REPORT_SECONDS)
        return [bookie for bookie, each in self._bookies.items() if each.is_responsive]

    def with_gaps(self, bookies: Iterable[BookieId]) -> list[BookieId]:
        return [bookie for bookie in bookies if self._bookies[bookie].has_gap]

    def close_gaps(self, bookies: Iterable[BookieId], open_ledgers: Collection[LedgerMetadata]) -> None:
        """Note what these bookies may hold unreported. The ledgers must have been listed after `collect`."""
        for bookie in bookies:
            state = self._bookies[bookie]
            state.unread = {each.ledger_id for each in open_ledgers if _names(each, bookie)}
            state.has_gap = False

    async def read_ends(
        self, bookies: Iterable[BookieId], open_ledgers: Mapping[int, LedgerMetadata], seconds: float
    ) -> None:
        """Read the unreported ends for up to this long, so that a slow bookie catches up over several cuts."""

        async def read_from(bookie: BookieId) -> None:
            state = self._bookies[bookie]
            state.unread.intersection_update(open_ledgers)
            ledgers = [open_ledgers[ledger_id] for ledger_id in sorted(state.unread)]
            await gather_bounded(partial(self._read_end, bookie), ledgers, READS_AT_ONCE)

        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await concurrently(map(read_from, bookies))

    async def _read_end(self, bookie: BookieId, metadata: LedgerMetadata) -> None:
        state = self._bookies[bookie]
        reply = await Replicas(self._context, metadata, digest_of(metadata)).one(bookie, LAST_ADD_CONFIRMED)
        has_entry = reply.ok and len(reply.body) >= MIN_STORED_SIZE
        if has_entry:
            raise_ends(state.ends, {metadata.ledger_id: entry_id_of(reply.body)})
        if has_entry or reply.code in EXPLICIT_NEGATIVES:
            state.unread.discard(metadata.ledger_id)

    def forget(self, ledger_ids: Collection[int]) -> None:
        """Drop what was reported about deleted ledgers."""
        for state in self._bookies.values():
            state.ends = {ledger_id: end for ledger_id, end in state.ends.items() if ledger_id not in ledger_ids}

    # --- the instant ---

    async def hold(self, bookies: Collection[BookieId], seconds: float) -> Instant:
        """Hold these bookies until all have responded, but for at most this long. The caller must keep the ends."""
        time_ms = self._context.runtime.wall_ms()
        number = 1 + self._random.getrandbits(62)
        request = CutRequest(number, round(1000 * HOLD_FACTOR * seconds))
        holds = {bookie: self._send(bookie, request) for bookie in bookies}
        await _wait(holds.values(), seconds)
        holding = [bookie for bookie, hold in holds.items() if hold.done() and hold.result() is not None]
        releases = {bookie: self._release(bookie, number) for bookie in bookies}
        await _wait([releases[bookie] for bookie in holding], REPORT_SECONDS)

        ends: dict[int, int] = {}
        participants = {}
        for bookie in holding:
            if releases[bookie].done() and releases[bookie].result():
                state = self._bookies[bookie]
                raise_ends(ends, state.ends)
                state.ends = {}
                participants[bookie] = frozenset(state.unread)
        return Instant(time_ms, ends, participants, was_hurried=len(participants) < len(bookies))

    def _release(self, bookie: BookieId, number: int) -> asyncio.Future[bool]:
        state = self._bookies[bookie]
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        response = self._send(bookie, CutRequest(number, 0))
        response.add_done_callback(lambda _: result.set_result(_note_report(state, response.result())))
        state.release = result
        return result

    def _send(self, bookie: BookieId, request: CutRequest) -> asyncio.Future[CutResponse | None]:
        """Send a request at once, on a connection without bulk reads. The result is None after any failure."""
        result: asyncio.Future[CutResponse | None] = asyncio.get_running_loop().create_future()

        def on_reply(_code: int, response: Response | None) -> None:
            if isinstance(response, CutResponse) and response.status == Status.EOK:
                result.set_result(response)
            else:
                result.set_result(None)

        try:
            self._context.bookies.call(bookie, request, None, on_reply, isolated=True)
        except BKError:
            result.set_result(None)
        return result


def _note_report(state: _Bookie, response: CutResponse | None) -> bool:
    """Add a release's response to a bookie's reports. Return whether the bookie has taken part."""
    previous = state.serial
    state.serial = None
    if response is not None:
        with suppress(ProtocolError):
            raise_ends(state.ends, decode_ends(response.ends or b""))
            state.serial = response.serial
    if previous is None or state.serial != previous + 1:
        state.has_gap = True
    return response is not None and bool(response.was_held) and not state.has_gap


def raise_ends(ends: dict[int, int], more: Mapping[int, int]) -> None:
    for ledger_id, entry_id in more.items():
        ends[ledger_id] = max(entry_id, ends.get(ledger_id, -1))


def _names(metadata: LedgerMetadata, bookie: BookieId) -> bool:
    return any(bookie in ensemble for ensemble in metadata.ensembles.values())


async def _wait(futures: Collection[asyncio.Future[Any]], seconds: float) -> None:
    if futures:
        await asyncio.wait(futures, timeout=seconds)
