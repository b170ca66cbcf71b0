"""When a diagnosis warns, and how many examples it gives."""

from __future__ import annotations

from dataclasses import dataclass

EXAMPLES = 5
"""The number of ledgers, streams or groups that a finding names. It only counts the rest."""


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds at which `doctor` warns."""

    disk_full: float = 0.9
    """The used fraction of a bookie's disks. Bookies become read-only at `diskUsageThreshold`, 0.95 by default."""
    slow_seconds: float = 1.0
    """A bookie's response time for a request that needs no disk access."""
    lag: int = 100_000
    """The number of records by which a consumer group is behind."""
