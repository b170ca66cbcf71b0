"""Peers that misbehave towards bookies: they never read responses, send partial frames, or send oversized requests.

They use raw connections and write only to ledgers of their own. The protocol checker (`WireTap`) ignores them, because
what matters is that other clients do not suffer. The exception is a flood of large but valid adds (`_large_adds`), each
of which must get a response.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any, cast

from bookkeeper.client.client import BookKeeper
from bookkeeper.protocol import v2, v3
from bookkeeper.protocol.entry import HEADER, LAC_HEADER
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import AddRequest, BatchReadRequest, ReadRequest, Request, Status, WriteLacRequest

from ...checkers.history import Violation
from ...world.cluster import PORT
from ...world.world import SimulatedRuntime
from .programs import OPERATION_SECONDS, Programs

OWN_LEDGERS = 1 << 40
"""The first ledger id that the simulation's deliberately misbehaving clients write to."""

LARGE = 40 << 10
"""The size in bytes of the large entries, oversized master keys and explicit LACs that misbehaving clients send."""

LARGE_ADD = 200 << 10
"""The entry size in bytes for `_large_adds`. Three such entries fill more than half of the journal queue, which holds
at most 1 MiB in runs with misbehaving clients."""

KEY = bytes(20)


class RawConnection(asyncio.Protocol):
    """A connection to a bookie that bypasses the client library."""

    def __init__(self, reads_responses: bool) -> None:
        self._reads_responses = reads_responses
        self._frames = FrameSplitter(64 << 20)
        self.transport: asyncio.Transport | None = None
        self.responses: list[Any] = []
        self.changed = asyncio.Event()
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if not self._reads_responses:
            self.transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        for body in self._frames.feed(data):
            self.responses.append(v2.decode_response(body) if body[0] < 8 else v3.decode_response(body))
        self.changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self.changed.set()

    def send(self, *requests: Request) -> None:
        assert self.transport is not None
        frames = [(v2 if request.version < 3 else v3).encode_request(request) for request in requests]
        self.transport.write(b"".join(frames))


class HostilePeers:
    """Simulated clients that abuse bookies, such as by never reading responses. One instance serves all of them."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs
        self._cluster = programs.cluster
        self._next_ledger = OWN_LEDGERS

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        """Open several connections to one bookie, and send one kind of abusive traffic, such as partial frames."""
        runtime = bk.context.runtime
        assert isinstance(runtime, SimulatedRuntime)
        behaviours = (
            self._reads,
            self._batch_reads,
            self._polls,
            self._half_frames,
            self._oversized_keys,
            self._large_adds,
        )
        behaviour = rng.choice(behaviours)
        bookie = rng.choice(self._cluster.names)
        reads_responses = behaviour in (self._oversized_keys, self._large_adds)
        peers: list[RawConnection] = []
        try:
            for _ in range(rng.choice((2, 5, 12))):
                _, peer = await runtime.network.connect(
                    bookie, PORT, lambda: RawConnection(reads_responses), timeout=2.0
                )
                peers.append(cast(RawConnection, peer))
            self._cluster.world.note(
                runtime.hostname(), f"{behaviour.__name__[1:]} on {len(peers)} connections to {bookie}"
            )
            self._programs.sometimes(f"hostile: {behaviour.__name__[1:].replace('_', ' ')}")
            await behaviour(peers, rng)
            if not reads_responses:
                await asyncio.sleep(rng.choice((0.5, 5.0, 10.0)))
        except OSError:
            await asyncio.sleep(0.5)
        finally:
            for peer in peers:
                if peer.transport is not None:
                    peer.transport.abort()

    def _random_entries(self, rng: random.Random) -> list[tuple[int, int]]:
        """Choose random (ledger id, entry id) pairs to read from the workload's ledgers. Some entries do not exist."""
        ledgers = [ledger for ledger in self._programs.history.ledgers.values() if ledger.sent]
        return [
            ((ledger := rng.choice(ledgers)).ledger_id, rng.randrange(ledger.sent + 2))
            for _ in range(rng.choice((50, 300)) if ledgers else 0)
        ]

    async def _reads(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Send single-entry read requests on each connection, and never read the responses."""
        for peer in peers:
            peer.send(*(ReadRequest(ledger, entry) for ledger, entry in self._random_entries(rng)))
            await asyncio.sleep(0.001)

    async def _batch_reads(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Store large entries, then flood the bookie with batch reads of them and never read the responses."""
        ledger, writer = self._own_ledger(), peers[0]
        writer.send(*(AddRequest(ledger, number, _entry(ledger, number, LARGE), KEY) for number in range(20)))
        await asyncio.sleep(0.5)
        for peer in peers:
            peer.send(*(BatchReadRequest(ledger, 0, number, 0, 5 << 20) for number in range(90)))
            await asyncio.sleep(0.001)

    async def _polls(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Flood the bookie with one-minute long polls for a LAC that no ledger will reach."""
        ledgers = list(self._programs.history.ledgers) or [0]
        for peer in peers:
            ledger = rng.choice(ledgers[-3:])
            peer.send(
                *(
                    ReadRequest(ledger, 0, previous_lac=1 << 40, timeout_ms=60_000, txn_id=number, version=3)
                    for number in range(200)
                )
            )
            await asyncio.sleep(0.001)

    async def _half_frames(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Send only the beginning of a large request, so that the bookie is left waiting for the rest."""
        for peer in peers:
            frame = v2.encode_request(AddRequest(0, 0, _entry(OWN_LEDGERS - 1, 0, LARGE), KEY))
            assert peer.transport is not None
            peer.transport.write(frame[: rng.randint(1, len(frame) - 1)])
            await asyncio.sleep(0.001)

    async def _oversized_keys(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Send oversized master keys and explicit LACs. A bookie must refuse them, since it keeps both in memory."""
        for peer in peers:
            ledger = self._own_ledger()
            peer.send(
                AddRequest(ledger, 0, _entry(ledger, 0, 10), bytes(LARGE), txn_id=1, version=3),
                WriteLacRequest(ledger, 0, bytes(LARGE), LAC_HEADER.pack(ledger, 0) + bytes(LARGE), txn_id=2),
            )
        await asyncio.sleep(2.0)
        for peer in peers:
            for response in peer.responses:
                if response.status == Status.EOK:
                    raise Violation(f"a bookie keeps {LARGE} bytes of a ledger's {type(response).__name__} in memory")

    async def _large_adds(self, peers: list[RawConnection], rng: random.Random) -> None:
        """Send large adds on several connections at once, and require a response to each."""
        count = rng.choice((2, 3, 4))
        for peer in peers:
            ledger = self._own_ledger()
            peer.send(*(AddRequest(ledger, number, _entry(ledger, number, LARGE_ADD), KEY) for number in range(count)))
        deadline = asyncio.get_running_loop().time() + OPERATION_SECONDS
        for peer in peers:
            while len(peer.responses) < count and not peer.lost:
                peer.changed.clear()
                try:
                    async with asyncio.timeout_at(deadline):
                        await peer.changed.wait()
                except TimeoutError:
                    raise Violation(
                        f"{count - len(peer.responses)} of {count} large adds got no response in "
                        f"{OPERATION_SECONDS:.0f} seconds"
                    ) from None

    def _own_ledger(self) -> int:
        self._next_ledger += 1
        return self._next_ledger


def _entry(ledger_id: int, entry_id: int, size: int) -> bytes:
    return HEADER.pack(ledger_id, entry_id, -1, size) + bytes(size)
