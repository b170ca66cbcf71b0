"""Enforces the bookie-wide limits on connections, request memory and requests in progress.

Spec bookie-server §8 explains them. Scarce resources are divided among *peers*, where a peer is one client address, so
a client gains nothing by opening more connections.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Hashable
from typing import Generic, Protocol, TypeVar

from ...config import ServerConfiguration
from ...runtime import Runtime
from ...runtime.waiting.wait_queue import OneByOne
from ..memory_budget import memory_budget
from .scheduler import Peer

MIN_MEMORY_FRAMES = 16
"""A floor for the request memory budget: it must hold at least this many messages of the maximum size."""

REQUEST_BYTES = 512
"""The memory charged for each pending request, in addition to its payload."""

MIN_PENDING_REQUESTS = 64
"""A connection may have this many pending requests even when the bookie's memory budget is used up."""


class Permits:
    """Limits the number of requests in progress; tasks wait for a permit in FIFO order. A limit of 0 means unlimited.

    Waiting and acquiring are separate steps, because a woken task may no longer need a permit.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._waiters: OneByOne[int] = OneByOne(lambda _: self.free())  # at most one per connection
        self._idle = asyncio.Event()
        self.used = 0

    def free(self, count: int = 1) -> bool:
        return self._limit <= 0 or self.used + count <= self._limit

    def available(self, wanted: int) -> int:
        """How many more requests may start within the limit on requests in progress, up to `wanted`."""
        return wanted if self.free(wanted) else max(0, self._limit - self.used)

    def acquire(self, count: int = 1) -> None:
        """Take `count` permits, even if not enough are free: recovery requests may exceed the limit."""
        self.used += count

    def release(self, count: int = 1) -> None:
        self.used -= count
        assert self.used >= 0
        if not self.used:
            self._idle.set()
        if self._limit > 0:
            self._waiters.serve()

    async def wait(self) -> None:
        """Wait until the limit on requests in progress allows another. The caller must count its request as started
        before its next `await`."""
        if not self.free():
            await self._waiters.wait(1)

    async def wait_until_idle(self) -> None:
        """Wait until all permits have been released."""
        while self.used:
            self._idle.clear()
            await self._idle.wait()


class FairSemaphore:
    """A weighted semaphore that serves waiting clients round-robin and lets none hold more than `peer_limit` units."""

    def __init__(self, limit: int, peer_limit: int) -> None:
        assert 0 < peer_limit <= limit
        self._limit = limit
        self.peer_limit = peer_limit
        self.used = 0
        self._used_by: dict[Hashable, int] = {}  # no zeros
        self._waiters: dict[Hashable, deque[tuple[int, asyncio.Future[None]]]] = {}  # next peer first; none is empty
        self._exhausted = False  # the next peer waits for the total limit, so later arrivals must not overtake it

    @property
    def contended(self) -> bool:
        return bool(self._waiters)

    def try_acquire(self, peer: Hashable, units: int = 1) -> bool:
        """Acquire `units` for `peer` without waiting. Returns False if too few are free or a waiter comes first."""
        held = self._used_by.get(peer, 0) + units
        if self._exhausted or peer in self._waiters or held > self.peer_limit or self.used + units > self._limit:
            return False
        self._used_by[peer] = held
        self.used += units
        return True

    def acquire(self, peer: Hashable, units: int = 1) -> asyncio.Future[None]:
        """Request `units` for `peer`. The future completes when they are granted; call `abandon` to give up."""
        assert units <= self.peer_limit
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(peer, deque()).append((units, future))
        self._grant()
        return future

    def abandon(self, peer: Hashable, units: int, future: asyncio.Future[None]) -> None:
        """Undo a request for `units` of the semaphore: release them if granted, or else cancel the waiting `future`."""
        if future.done() and not future.cancelled():
            self.release(peer, units)
        else:
            future.cancel()
            self._grant()

    def release(self, peer: Hashable, units: int = 1) -> None:
        held = self._used_by.pop(peer) - units
        assert held >= 0
        if held:
            self._used_by[peer] = held
        self.used -= units
        if self._waiters:
            self._grant()

    def _grant(self) -> None:
        self._exhausted = False
        skipped = 0  # consecutive peers that are at their own limit
        while skipped < len(self._waiters):
            peer, queue = next(iter(self._waiters.items()))
            units, future = queue[0]
            held = self._used_by.get(peer, 0) + units
            if future.cancelled():
                queue.popleft()
                skipped = 0
            elif held > self.peer_limit:
                skipped += 1
            elif self.used + units > self._limit:
                self._exhausted = True
                return
            else:
                self._used_by[peer] = held
                self.used += units
                queue.popleft()[1].set_result(None)
                skipped = 0
            del self._waiters[peer]
            if queue:
                self._waiters[peer] = queue


class Evictable(Protocol):
    """A connection whose memory use the bookie tracks, and which it may close to stay within its limits."""

    peer: Peer
    memory: int

    @property
    def idle_seconds(self) -> float: ...

    @property
    def last_progress(self) -> float: ...

    def recount_output(self) -> None: ...

    def abort(self, reason: str = "", level: int = ...) -> None:
        """Close the connection immediately. Implementations must unregister it with `Limits.remove` before
        returning."""


C = TypeVar("C", bound=Evictable)


class Limits(Generic[C]):
    """Enforces the bookie's limits on connections and request memory, by evicting idle or stalled connections."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._config = config
        self.add_permits = Permits(config.maxAddsInProgressLimit)
        self.read_permits = Permits(config.maxReadsInProgressLimit)

        message = max(config.nettyMaxFrameSizeBytes, config.maxBatchReadSize)
        configured = config.requestMemoryMaxSizeMb
        total = memory_budget(runtime, config) // 4 if configured is None else configured << 20
        self.memory_total = total = max(total, MIN_MEMORY_FRAMES * message)
        # Twice the threads, because some reads need no disk.
        slots = max(2, min(2 * config.numReadWorkerThreads, total // message // 4))
        priority_slots = max(2, min(config.numHighPriorityWorkerThreads, total // message // 8))
        self.read_slots = FairSemaphore(slots, slots * 3 // 4)
        self.priority_read_slots = FairSemaphore(priority_slots, priority_slots * 3 // 4)
        self.memory_limit = limit = total - (slots + priority_slots) * message
        """The bytes of memory that all connections together may use, not counting responses still being built."""
        self.memory_used = 0
        self.large_frames = FairSemaphore(limit // 2, max(limit // 4, config.nettyMaxFrameSizeBytes))
        """Caps the total bytes reserved for partly received large frames at half of `memory_limit`."""
        self.memory_evictions = 0
        self._reclaiming = False

        self.connections: dict[C, None] = {}
        self._peers: dict[str, Peer] = {}  # only peers with a connection
        self.without_idle: set[str | None] = set()
        """The client addresses found to have no idle connection since the last timeout check; None stands for all.
        They are not searched again, so refusing a flood of connections stays cheap."""
        self.set_open_files(runtime.open_files_limit())

    # --- connections ---

    def set_open_files(self, open_files: int) -> None:
        """Derive the connection limits from the available file descriptors."""
        self.max_connections = limit = connection_limit(self._config, open_files)
        per_peer = self._config.maxConnectionsPerPeer
        self.max_peer_connections = limit if limit <= 4 else min(limit, per_peer) if per_peer > 0 else limit * 3 // 4

    def peer_at(self, address: str) -> Peer:
        return self._peers.get(address) or Peer(address)

    def admit(self, connection: C) -> bool:
        """Register a new connection, evicting an idle one if there are too many. Returns False if none is idle."""
        peer = connection.peer
        at_peer_limit = peer.connections >= self.max_peer_connections
        if at_peer_limit or len(self.connections) >= self.max_connections:
            victim = self._longest_idle(peer if at_peer_limit else None)
            if victim is None:
                return False
            victim.abort()
        self.connections[connection] = None
        peer.connections += 1
        self._peers[peer.address] = peer
        return True

    def _longest_idle(self, peer: Peer | None) -> C | None:
        """Return the longest-idle connection of `peer`, or None. Without a `peer`, prefer the client with the most
        connections."""
        address = None if peer is None else peer.address
        if address in self.without_idle:
            return None
        seconds = self._config.idleConnectionEvictionMs / 1000
        idle = [each for each in self.connections if peer in (None, each.peer) and each.idle_seconds > seconds]
        if not idle:
            self.without_idle.add(address)
        return max(idle, key=lambda each: (each.peer.connections, each.idle_seconds), default=None)

    def remove(self, connection: C) -> None:
        """Unregister a connection and release its memory. Idempotent."""
        if connection in self.connections:
            self.charge(connection, -connection.memory)
            del self.connections[connection]
            peer = connection.peer
            peer.connections -= 1
            if not peer.connections:
                del self._peers[peer.address]

    # --- memory ---

    def may_queue(self, pending: int) -> bool:
        """Whether a connection with `pending` requests may queue another. One connection's requests may use up to a
        quarter of the memory that is still free under `memory_limit`."""
        return pending < MIN_PENDING_REQUESTS or pending * REQUEST_BYTES < (self.memory_limit - self.memory_used) // 4

    def charge(self, connection: C, size: int) -> None:
        """Add `size` bytes (possibly negative) to a connection's memory use. If the total exceeds `memory_limit`,
        connections are evicted, possibly including this one."""
        if connection in self.connections:
            connection.memory += size
            connection.peer.memory += size
            self.memory_used += size
            if size > 0 and self.memory_used > self.memory_limit and not self._reclaiming:
                self._reclaiming = True
                self._reclaim_memory()
                self._reclaiming = False

    def _reclaim_memory(self) -> None:
        """Close connections until memory use falls to 7/8 of the limit. The client that uses the most memory goes
        first, starting with its longest-stalled connection."""
        for connection in self.connections:
            connection.recount_output()
        if self.memory_used <= self.memory_limit * 15 // 16:  # the margin keeps these scans infrequent
            return
        victims: dict[Peer, list[C]] = {}  # longest-stalled last
        for connection in sorted(self.connections, key=lambda each: -each.last_progress):
            if connection.memory > 0:
                victims.setdefault(connection.peer, []).append(connection)
        largest = sorted((-peer.memory, number, peer) for number, peer in enumerate(victims))
        while largest and self.memory_used > self.memory_limit * 7 // 8:
            _, number, peer = heapq.heappop(largest)
            victim = victims[peer].pop()
            victim.abort("the memory limit for requests and responses is reached", logging.WARNING)
            self.memory_evictions += 1
            if victims[peer]:
                heapq.heappush(largest, (-peer.memory, number, peer))


def connection_limit(config: ServerConfiguration, open_files: int) -> int:
    """The connection limit. It leaves file descriptors spare, because a bookie that cannot open a file must stop."""
    reserved = config.reservedFileDescriptors
    if reserved is None:
        reserved = min(open_files // 2, 1024)
    return max(1, min(config.maxConnections, open_files - reserved))
