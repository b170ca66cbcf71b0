"""A bookie's metrics, under BookKeeper's names (spec bookie-server §7). They are updated once per batch of requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ..histogram import Histogram


class OpStats:
    """The outcomes and latencies of one kind of operation."""

    __slots__ = ("failed", "failed_seconds", "latency", "ok")

    def __init__(self) -> None:
        self.latency = Histogram()
        """The latency of the successful operations, in seconds."""
        self.ok = self.latency.record
        """Call `ok(seconds, count=1)` to record `count` successful operations with that latency."""
        self.failed = 0
        self.failed_seconds = 0.0

    @property
    def succeeded(self) -> int:
        return self.latency.count

    @property
    def seconds(self) -> float:
        """The total duration of the successful operations."""
        return self.latency.total

    def fail(self, seconds: float = 0.0, count: int = 1) -> None:
        self.failed += count
        self.failed_seconds += seconds * count

    @contextmanager
    def timed(self, now: Callable[[], float]) -> Iterator[None]:
        """Time the `with` block as one operation, and count it as failed if the block raises."""
        started = now()
        try:
            yield
        except Exception:
            self.fail(now() - started)
            raise
        self.ok(now() - started)


class ScrubStats:
    """The counters of scrubbing and repair. Counters that also exist in Java's `scrubber` scope have Java's names."""

    def __init__(self) -> None:
        self.runTime = OpStats()
        """The duration of complete scrubs."""
        self.detectedScrubErrors = 0
        """How often a damaged entry was detected. The same entry may be counted repeatedly."""
        self.detectedFatalScrubErrors = 0
        """The number of ledgers whose index could not be read."""
        self.entriesRepaired = 0
        self.entriesNotRepaired = 0
        """The number of damaged entries for which no intact replica could be read."""
        self.repairsLeftOut = 0
        """The number of damaged entries that reads found but could not queue for repair, because the queue was full."""


class TierStats:
    """The counters of a bookie's use of the bucket."""

    def __init__(self) -> None:
        self.reads = OpStats()
        """The reads that were served from the bucket, or failed while they waited for it or for the metadata."""
        self.downloaded_bytes = 0
        self.evictions = 0
        self.errors = 0
        """The downloads and evictions that met an outage or a damaged object."""
        self.cached_bytes = 0
        """An estimate of the local bytes of uploaded ledgers."""


class BookieStats:
    def __init__(self) -> None:
        self.tier = TierStats()
        self.scrubber = ScrubStats()
        self.ADD_ENTRY = OpStats()
        self.READ_ENTRY = OpStats()
        self.READ_ENTRY_FENCE_REQUEST = OpStats()
        self.READ_ENTRY_LONG_POLL_REQUEST = OpStats()
        self.FORCE_LEDGER = OpStats()
        self.WRITE_LAC = OpStats()
        self.READ_LAC = OpStats()
        self.GET_BOOKIE_INFO = OpStats()
        self.GET_LIST_OF_ENTRIES_OF_LEDGER = OpStats()
        self.ADD_ENTRY_REJECTED = 0
        self.READ_ENTRY_REJECTED = 0
        self.ADD_ENTRY_BLOCKED = 0
        """The number of connections whose adds are currently waiting for capacity."""
        self.READ_ENTRY_BLOCKED = 0
        """The number of connections whose reads are currently waiting because of `maxReadsInProgressLimit`."""
        self.WRITE_BYTES = 0
        self.READ_BYTES = 0
        self.subscriptions = 0
        """The current number of tailing readers' subscriptions."""
        self.pushes = 0
        self.socket_reads = 0
        self.connections_refused = 0
        self.connections_broken = 0
        """The number of connections closed because of a malformed message."""
        self.responses_dropped = 0
