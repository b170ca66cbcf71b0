"""TCP between simulated machines: latency, fragmentation, back-pressure, partitions, resets and half-open connections.

The bytes of a connection arrive once and in order, after a random latency per write. They are unchanged unless the
world corrupts traffic on purpose. A blocked link delivers nothing until it is unblocked, and neither side is notified.
A killed process closes its connections. A machine that loses power leaves them half-open, until the peer times out or
the machine reboots and resets them.

The receive window is modelled, so that back-pressure bugs can be found: bytes that the receiver has not read count
against the sender, whose `pause_writing` is eventually called.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from bookkeeper.runtime.api import DEFAULT_OPTIONS, Network, PauseAfter, ServiceListener, SocketOptions, no_pause

from .loop import QUANTUM, SimulatedLoop, io_callback
from .options import NetworkOptions, WorldOptions

WINDOW = 256 * 1024
"""The most bytes that may be in flight or unread on one connection. Further writes wait in the sender's buffer."""

SEGMENT = 16 * 1024
"""Largest piece that a throttled link sends at once, so that its connections share the bandwidth."""


class Tap(Protocol):
    """Observes the traffic of all connections."""

    def sent(self, transport: SimulatedTransport, data: bytes) -> None:
        """Called when a program writes `data` to `transport`."""

    def received(self, transport: SimulatedTransport, data: bytes) -> None:
        """Called just before a program receives `data` from `transport`."""


@dataclass
class Port:
    """One direction of a machine's network interface. Its connections take turns, with one piece each."""

    bandwidth: float = math.inf
    """Bytes per second."""
    free_at: float = 0.0


@dataclass
class Link:
    """The network path from one machine to another, in one direction."""

    blocked: bool = False
    latency: float = NetworkOptions.latency
    spread: float = NetworkOptions.spread
    tail_chance: float = NetworkOptions.tail_chance
    tail: float = NetworkOptions.tail
    """The maximum extra delay, in seconds, of a write that is randomly delayed (with probability `tail_chance`)."""
    bandwidth: float = math.inf
    """Bytes per second, shared by all connections on the link."""
    free_at: float = 0.0
    refused: bool = False
    """New connections are refused at once."""
    ports: tuple[Port, ...] = ()
    throttled_bytes: int = 0

    @property
    def takes_turns(self) -> bool:
        return any(port.bandwidth != math.inf for port in self.ports)

    @property
    def throttled(self) -> bool:
        return self.bandwidth != math.inf or self.takes_turns

    def sent_at(self, now: float, size: int) -> float:
        """Reserve bandwidth for `size` bytes, and return the time at which the last of them is sent."""
        if not self.throttled:
            return now
        self.throttled_bytes += size
        parts: tuple[Link | Port, ...] = self, *self.ports
        for each in parts:
            each.free_at = max(each.free_at, now) + size / each.bandwidth
        return max(each.free_at for each in parts)

    def sample_latency(self, rng: random.Random) -> float:
        delay = self.latency + rng.random() * self.spread
        if rng.random() < self.tail_chance:
            delay += rng.random() * self.tail
        return delay


class Host(Protocol):
    """A simulated machine as the network sees it: only its name. `Machine` implements this protocol."""

    @property
    def name(self) -> str: ...


class Owner(Protocol):
    """The simulated process that owns a listener or one end of a connection."""

    @property
    def machine(self) -> Host: ...
    @property
    def alive(self) -> bool: ...
    @property
    def context(self) -> contextvars.Context: ...


class Topology(Protocol):
    """The interface through which the network reaches the simulated `World`: its event loop, links and listeners."""

    loop: SimulatedLoop
    network_rng: random.Random
    options: WorldOptions
    tap: Tap | None
    on_buffered: Callable[[SimulatedTransport], None] | None
    listeners: dict[tuple[str, int], SimulatedListener]
    addresses: dict[str, str]

    def has_power(self, machine: str) -> bool | None:
        """Whether a machine has power; None if no machine has that name."""

    def sometimes(self, name: str) -> None: ...
    def link(self, source: str, target: str) -> Link: ...
    async def wait_unblocked(self, *links: Link) -> None: ...
    def add_connection(self, transport: SimulatedTransport) -> None: ...
    def remove_connection(self, transport: SimulatedTransport) -> None: ...
    def listen(self, owner: Owner, port: int, factory: Callable[[], asyncio.Protocol]) -> SimulatedListener: ...
    def stop_listening(self, listener: SimulatedListener) -> None: ...


class SimulatedTransport(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, world: Topology, owner: Owner, peer_machine: str, *, accepted: bool) -> None:
        super().__init__()
        self.accepted = accepted
        """Whether this is the server's end of the connection."""
        self._world = world
        self.owner = owner
        self.peer_machine = peer_machine
        self.peer: SimulatedTransport | None = None
        self.protocol: asyncio.BaseProtocol | None = None
        self._high = 64 * 1024
        self._low = 16 * 1024
        self._paused_writing = False
        self._outgoing: list[bytes] = []
        self._outgoing_bytes = 0
        self._in_flight = 0
        """The number of bytes that were sent and that the peer has not read yet."""
        self._unread: list[bytes] = []
        self._reading_paused = False
        self._eof_pending = False
        self._closing = False
        self._closed = False
        self._last_arrival = 0.0
        self._wire: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._arrivals: deque[asyncio.TimerHandle] = deque()
        self._stalled = 0
        """The number of writes and close notifications that are waiting for a blocked link to be restored."""
        self._queued = 0
        """The number that are waiting for their turn at a `Port`."""

    # --- asyncio.Transport ---

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "peername":
            return (self.peer_machine, 0)
        if name == "sockname":
            return (self.owner.machine.name, 0)
        return default

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self.protocol is not None
        return self.protocol

    def is_closing(self) -> bool:
        return self._closing

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high if high is not None else 64 * 1024
        self._low = low if low is not None else self._high // 4

    def get_write_buffer_size(self) -> int:
        return self._outgoing_bytes

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        if self._reading_paused:
            self._reading_paused = False
            self._world.loop.call_soon(self._read_buffered, context=self.owner.context)

    def is_reading(self) -> bool:
        return not self._reading_paused and not self._closing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or not data:
            return
        if self._world.tap is not None:
            self._world.tap.sent(self, bytes(data))
        self._outgoing.append(bytes(data))
        self._outgoing_bytes += len(data)
        self._pump()
        if self._outgoing_bytes > self._high and self._world.on_buffered is not None:
            self._world.on_buffered(self)
        if self._outgoing_bytes > self._high and not self._paused_writing:
            self._paused_writing = True
            assert self.protocol is not None
            self.protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        """Flush the write buffer, then close both ends."""
        if self._closing:
            return
        self._closing = True
        if not self._outgoing:
            self._finish()

    def abort(self) -> None:
        """Discard the write buffer and reset the connection."""
        self._closing = True
        self._outgoing.clear()
        self._outgoing_bytes = 0
        self._finish(ConnectionResetError("connection reset (simulated)"))

    # --- sending ---

    def _pump(self) -> None:
        """Send buffered bytes to the peer until `WINDOW` bytes are in flight or unread."""
        rng, options = self._world.network_rng, self._world.options.network
        throttled = self._world.link(self.owner.machine.name, self.peer_machine).throttled
        while self._outgoing and self._in_flight < WINDOW:
            piece = self._outgoing.pop(0)
            self._outgoing_bytes -= len(piece)
            if throttled and len(piece) > SEGMENT:
                self._outgoing.insert(0, piece[SEGMENT:])
                self._outgoing_bytes += len(piece) - SEGMENT
                piece = piece[:SEGMENT]
            if len(piece) > 1 and rng.random() < options.fragment_chance:
                cut = rng.randrange(1, len(piece))
                self._outgoing.insert(0, piece[cut:])
                self._outgoing_bytes += len(piece) - cut
                piece = piece[:cut]
            self._in_flight += len(piece)
            if options.corrupt_chance and rng.random() < options.corrupt_chance:
                self._world.sometimes("network: a bit was flipped")
                damaged = bytearray(piece)
                damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
                piece = bytes(damaged)
            assert self.peer is not None
            self._deliver(self.peer._arrived, piece)
        if self._paused_writing and self._outgoing_bytes <= self._low:
            self._paused_writing = False
            assert self.protocol is not None
            self.protocol.resume_writing()
        if self._closing and not self._outgoing and not self._closed:
            self._finish()

    def _deliver(self, call: Callable[..., None], *args: Any) -> None:
        """Run `call` at the connection's other end after the network latency, and never before an earlier delivery."""
        self._wire.append((call, args))
        link = self._world.link(self.owner.machine.name, self.peer_machine)
        if link.blocked or self._stalled:
            self._stalled += 1
        elif self._arrivals and link.takes_turns:
            self._queued += 1
        else:
            self._schedule_arrival(args)

    def _schedule_arrival(self, args: tuple[Any, ...]) -> None:
        link = self._world.link(self.owner.machine.name, self.peer_machine)
        loop = self._world.loop
        # Strictly after the previous arrival, whatever the rounding to QUANTUM, so that bytes stay in order.
        left = link.sent_at(loop.time(), len(args[0]) if args and isinstance(args[0], bytes) else 0)
        at = max(self._last_arrival + 2 * QUANTUM, left + link.sample_latency(self._world.network_rng))
        self._last_arrival = at
        assert self.peer is not None
        self._arrivals.append(loop.call_at(at, self._arrive, context=self.peer.owner.context))

    @io_callback
    def _arrive(self) -> None:
        """Deliver the oldest data or close notification in flight, unless the link has been blocked meanwhile."""
        self._arrivals.popleft()
        if self._world.link(self.owner.machine.name, self.peer_machine).blocked:
            self._stalled += 1 + self._queued  # the link went down while the bytes were in flight
            self._queued = 0
        else:
            call, args = self._wire.popleft()
            if self._queued:
                self._queued -= 1
                self._schedule_arrival(self._wire[len(self._arrivals)][1])
            call(*args)

    def link_restored(self) -> None:
        """Resume the deliveries that a blocked link held back."""
        stalled, self._stalled = self._stalled, 0
        for _, args in list(self._wire)[len(self._wire) - stalled :]:
            self._schedule_arrival(args)

    def bandwidth_changed(self) -> None:
        """Reschedule the bytes in flight at the link's new speed."""
        arrivals, self._arrivals, self._last_arrival = self._arrivals, deque(), 0.0
        for arrival, (_, args) in zip(arrivals, list(self._wire), strict=False):
            arrival.cancel()
            self._schedule_arrival(args)

    # --- receiving; these run on the receiving machine ---

    def _arrived(self, data: bytes) -> None:
        if self._closed:
            return
        self._unread.append(data)
        self._read_buffered()

    def _read_buffered(self) -> None:
        if self._unread and self.protocol is None:  # they arrived just as a pause ended, before the held `_accept`
            return
        while self._unread and not self._reading_paused and not self._closed:
            data = self._unread.pop(0)
            self._world.loop.note(self.owner.machine.name, "received", data)
            if self._world.tap is not None:
                self._world.tap.received(self, data)
            assert isinstance(self.protocol, asyncio.Protocol)
            self.protocol.data_received(data)
            if self.peer is not None:
                self.peer._consumed(len(data))
        if self._eof_pending and not self._unread and not self._closed:
            self._lost(None)

    def _consumed(self, size: int) -> None:
        self._in_flight -= size
        if not self._closed and self.owner.alive:
            self._world.loop.call_soon(self._pump, context=self.owner.context)

    # --- closing ---

    def _finish(self, error: Exception | None = None) -> None:
        """Close this end, and notify both the peer and the local protocol."""
        if self._closed:
            return
        self._closed = True
        self._world.remove_connection(self)
        if self.peer is not None:
            self._deliver(self.peer._peer_closed, error)
        self._world.loop.call_soon(self._notify_closed, None, context=self.owner.context)

    def _peer_closed(self, error: Exception | None) -> None:
        if self._closed:
            return
        if error is None and self._unread:
            self._eof_pending = True
        else:
            self._lost(error)

    def _lost(self, error: Exception | None) -> None:
        if self._closed:
            return
        self._closed = True
        self._closing = True
        self._world.remove_connection(self)
        self._notify_closed(error)

    def _notify_closed(self, error: Exception | None) -> None:
        if self.protocol is not None:
            self.protocol.connection_lost(error)

    def process_died(self) -> None:
        """Close the connection as the operating system does when its process is killed."""
        if not self._closed:
            self._closed = True
            self._world.remove_connection(self)
            if self.peer is not None:
                self._deliver(self.peer._peer_closed, ConnectionResetError("peer's process died (simulated)"))

    def peer_rebooted(self) -> None:
        """Reset this half-open connection, because the peer's machine has rebooted after a power loss."""
        self._lost(ConnectionResetError("connection reset by peer (simulated)"))


class SimulatedListener(ServiceListener):
    """A listening port of a machine."""

    def __init__(self, world: Topology, owner: Owner, port: int, factory: Callable[[], asyncio.Protocol]) -> None:
        self._world = world
        self.owner = owner
        self.host = owner.machine.name
        self.port = port
        self.factory = factory

    async def close(self) -> None:
        self._world.stop_listening(self)


class SimulatedNetwork(Network):
    """The network interface of one process. A host name is a machine's name, unless `World.addresses` redirects it."""

    def __init__(self, world: Topology, owner: Owner) -> None:
        self._world = world
        self._owner = owner

    async def connect(
        self,
        host: str,
        port: int,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        timeout: float | None,
        options: SocketOptions = DEFAULT_OPTIONS,
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        world, owner = self._world, self._owner
        host = await self.resolve(host)
        async with asyncio.timeout(timeout):
            there = world.link(owner.machine.name, host)
            back = world.link(host, owner.machine.name)
            await world.wait_unblocked(there, back)
            await asyncio.sleep(there.sample_latency(world.network_rng) + back.sample_latency(world.network_rng))
            await world.wait_unblocked(there, back)
            powered = world.has_power(host)
            if powered is None:
                raise OSError(f"host {host} not found (simulated)")
            if not powered:
                await asyncio.Event().wait()  # no response comes, so the timeout fires
            listener = world.listeners.get((host, port))
            if listener is None or not listener.owner.alive or there.refused:
                raise ConnectionRefusedError(f"connection to {host}:{port} refused (simulated)")
        near = SimulatedTransport(world, owner, host, accepted=False)
        far = SimulatedTransport(world, listener.owner, owner.machine.name, accepted=True)
        near.peer, far.peer = far, near
        world.add_connection(near)
        world.add_connection(far)
        protocol = protocol_factory()
        near.protocol = protocol
        world.loop.call_soon(_accept, far, listener.factory, context=listener.owner.context)
        protocol.connection_made(near)
        return near, protocol

    async def listen(
        self,
        host: str | None,
        port: int,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        backlog: int = 1024,
        options: SocketOptions = DEFAULT_OPTIONS,
        pause_after: PauseAfter = no_pause,
    ) -> ServiceListener:
        return self._world.listen(self._owner, port, protocol_factory)

    async def resolve(self, host: str) -> str:
        return self._world.addresses.get(host, host)

    async def is_local(self, host: str) -> bool:
        return host == self._owner.machine.name


@io_callback
def _accept(transport: SimulatedTransport, factory: Callable[[], asyncio.Protocol]) -> None:
    if transport.is_closing():  # reset while it waited in the backlog
        return
    protocol = factory()
    transport.protocol = protocol
    protocol.connection_made(transport)
    if transport._unread:
        transport._read_buffered()
