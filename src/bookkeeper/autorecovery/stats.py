"""The metrics of the auditor and the replication worker, with Java's names (spec autorecovery-admin §10.3, §10.4).

The auditor's restart with each term. Three of Java's are absent: `BOOKIE_TO_LEDGERS_MAP_CREATION_TIME` and
`URL_PUBLISH_TIME_FOR_LOST_BOOKIE`, because ledgers are marked during the scan, and `NUM_SKIPPING_CHECK_TASK_TIMES`,
because checks are delayed instead of skipped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from ..bookie.stats import OpStats
from ..histogram import Histogram


class AuditorStats:
    """The counters and timings of one term as auditor. Its gauges are in `ReplicasReport` and `PlacementReport`."""

    def __init__(self) -> None:
        self.NUM_UNDER_REPLICATED_LEDGERS = Histogram()
        """Ledgers that an audit of the bookies marked."""
        self.UNDER_REPLICATED_LEDGERS_TOTAL_SIZE = Histogram()
        """Their length in bytes; open ones count nothing."""
        self.AUDIT_BOOKIES_TIME = OpStats()
        self.CHECK_ALL_LEDGERS_TIME = OpStats()
        self.PLACEMENT_POLICY_CHECK_TIME = OpStats()
        self.REPLICAS_CHECK_TIME = OpStats()
        self.NUM_FRAGMENTS_PER_LEDGER = Histogram()
        self.NUM_BOOKIES_PER_LEDGER = Histogram()
        self.NUM_LEDGERS_CHECKED = 0
        self.NUM_BOOKIE_AUDITS_DELAYED = 0
        self.NUM_DELAYED_BOOKIE_AUDITS_CANCELLED = 0

    def audited(self, marked: int, size: int) -> None:
        """Record the number and total bytes of the ledgers that a bookie audit marked as under-replicated."""
        if marked:
            self.NUM_UNDER_REPLICATED_LEDGERS.record(marked)
            self.UNDER_REPLICATED_LEDGERS_TOTAL_SIZE.record(size)

    def checked(self, shapes: Mapping[tuple[int, int], int]) -> None:
        """Record a completed check of all ledgers. `shapes` counts them by their numbers of fragments and bookies."""
        for (fragments, bookies), ledgers in shapes.items():
            self.NUM_LEDGERS_CHECKED += ledgers
            self.NUM_FRAGMENTS_PER_LEDGER.record(fragments, ledgers)
            self.NUM_BOOKIES_PER_LEDGER.record(bookies, ledgers)


class WorkerStats:
    """The re-replication counters and timings of one process, including its manual repairs."""

    def __init__(self) -> None:
        self.rereplicate = OpStats()
        """The duration of each attempt at a ledger, which succeeds if the ledger is then fully replicated."""
        self.NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED = 0
        self.NUM_NOT_ADHERING_PLACEMENT_LEDGERS_REPLICATED = 0
        self.NUM_DEFER_LEDGER_LOCK_RELEASE_OF_FAILED_LEDGER = 0
        self.NUM_ENTRIES_UNABLE_TO_READ_FOR_REPLICATION = 0
        self.NUM_ENTRIES_READ = 0
        self.NUM_ENTRIES_WRITTEN = 0
        """An entry that two bookies needed counts twice."""
        self.NUM_BYTES_READ = Histogram()
        self.NUM_BYTES_WRITTEN = Histogram()
        self.READ_DATA_LATENCY = OpStats()
        """The time to read a batch, counted once for each of its entries."""
        self.WRITE_DATA_LATENCY = OpStats()
        """The time until a batch's last acknowledgement."""
        self.exceptions: Counter[str] = Counter()
        """By the name of the error that ended a repair. Java exports `exceptions_<its class>`."""
        self.fragments_failed = 0
        """Not a Java name."""

    def read(self, sizes: Collection[int], seconds: float) -> None:
        """Record a batch of entries that was read: their sizes, and the seconds that it took."""
        self.NUM_ENTRIES_READ += len(sizes)
        self.READ_DATA_LATENCY.ok(seconds, len(sizes))
        self.NUM_BYTES_READ.record_all(sizes)

    def written(self, sizes: Collection[int], seconds: float) -> None:
        """Record a batch of replicas that was written: their sizes, and the seconds until the last acknowledgement."""
        self.NUM_ENTRIES_WRITTEN += len(sizes)
        self.WRITE_DATA_LATENCY.ok(seconds, len(sizes))
        self.NUM_BYTES_WRITTEN.record_all(sizes)
