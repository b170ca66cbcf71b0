"""Checks that misbehaving clients neither starve other clients nor exhaust a bookie's memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..world.cluster import SimulatedCluster
from ..world.network import SimulatedTransport
from .history import Violation

MEMORY_MB = 4
READS_LIMIT = 100
"""The number of reads that one connection may have pending, in simulations with hostile clients."""

HOSTILE_SETTINGS: Mapping[str, Any] = {
    "maxPendingReadRequestsPerThread": READS_LIMIT,
    "numReadWorkerThreads": 4,
    "numHighPriorityWorkerThreads": 2,
    "nettyMaxFrameSizeBytes": 256 << 10,
    "maxBatchReadSize": 64 << 10,
    "journalMaxMemorySizeMb": 1,
    "requestMemoryMaxSizeMb": MEMORY_MB,
}
"""Bookie settings for runs with misbehaving clients. The limits are small, so that a few requests reach them."""

RESPONSES_LIMIT = 6 << 20
"""A bookie that buffers more response bytes than this fails the check. It is the bookie's own limit of 4 MiB (sixteen
frames of maximum size), plus 50% for requests in progress."""

JOURNAL_SLACK = 2 << 20
"""The bytes by which the check lets a journal's queue exceed its limit, as one loop iteration can admit that much."""


class IsolationChecker:
    """Checks that bookies bound their memory and keep serving well-behaved clients. Violations are passed to `fail`."""

    def __init__(self, cluster: SimulatedCluster, fail: Callable[[BaseException], None]) -> None:
        self._cluster = cluster
        self._fail = fail
        cluster.world.on_buffered = self._buffered

    def refused(self, name: str, in_flight: int) -> None:
        """Check that a bookie refuses a well-behaved client's read only under real load: such clients must have at
        least half of `READS_LIMIT` reads pending (`in_flight`)."""
        if in_flight < READS_LIMIT // 2:
            self._fail(Violation(f"{name} refuses a read with only {in_flight} in flight, because of hostile peers"))

    def _buffered(self, transport: SimulatedTransport) -> None:
        """Check that a bookie buffers at most `RESPONSES_LIMIT` bytes in total. Called when a send buffer fills."""
        name = transport.owner.machine.name
        bookie = self._cluster.bookies.get(name)
        if bookie is None or not transport.accepted:
            return
        ends = self._cluster.world.connections()
        held = sum(end.get_write_buffer_size() for end in ends if end.owner is transport.owner)
        if held > RESPONSES_LIMIT:
            self._fail(Violation(f"{name} buffers {held} bytes of unread responses"))

    def check_journals(self) -> None:
        """Check that no journal's queue exceeds its limit by more than `JOURNAL_SLACK`. Call this periodically."""
        for name in self._cluster.names:
            if self._cluster.is_serving(name):
                for journal in self._cluster.bookies[name].journals:
                    if journal.capacity.bytes > journal.capacity.limit + JOURNAL_SLACK:
                        self._fail(
                            Violation(
                                f"{name}: {journal.capacity.bytes} bytes wait for the journal; the limit is "
                                f"{journal.capacity.limit}"
                            )
                        )
