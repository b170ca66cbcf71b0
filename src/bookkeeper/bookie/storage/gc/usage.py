"""The garbage collector's record of how much of an entry log is live."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class LogUsage:
    """The live and garbage bytes of a closed entry log."""

    total: int
    """The bytes of the log's records, without those that holes have replaced."""
    ledgers: dict[int, int] | None
    """The bytes in this log of each ledger that existed at the last pass; None if evicted from memory or outdated."""
    proven: bool
    """Whether the `ledgers` field is certain to list every ledger with live entries in this entry log."""
    scanned: bool = False
    """Whether the entry log's list of ledgers came from a full scan of the log, and so would be expensive to
    rebuild."""
    checked_at: int = -1
    """The value of `Partition.deletions` when `live` was computed. If it has changed, `live` must be recomputed."""
    live: int = 0
    """The bytes still in use in this entry log: the records of existing ledgers, except superseded copies."""
    superseded: dict[int, int] = field(default_factory=dict)
    """For each ledger, the bytes of its records in this entry log that the index no longer points at."""
    scanned_after: int = -1
    """The number of flushes completed when this log was last scanned for superseded records. Only an entry overwritten
    in a later flush calls for another scan."""
    orphans_counted: bool = False
    """Whether this log has been checked for orphans: records that a crash or a failed flush left out of the index.
    Their bytes are included in `superseded`."""
    freed: int = 0
    """The bytes that holes have replaced."""
    live_when_punched: int | None = None
    """The value of `live` at the last attempt to punch holes."""
    holes_left: bool = False
    """Whether that attempt found holes that it did not punch."""

    def count_live(self, sizes: dict[int, int]) -> None:
        live = sum(sizes.values()) - sum(size for i, size in self.superseded.items() if i in sizes)
        self.live = min(live, self.total) if self.freed else live  # a ledger may return after it was punched out

    def count_freed(self, freed: int) -> None:
        if freed > self.freed:
            self.total, self.freed = max(1, self.total + self.freed - freed), freed
            self.live = min(self.live, self.total)

    def wants_holes(self, threshold: float, *, full: bool) -> bool:
        """Whether enough has been deleted since the last attempt to scan the log for holes again."""
        if self.live_when_punched is None or (full and self.holes_left):
            return self.live < threshold * self.total
        return self.live < threshold * self.live_when_punched

    @property
    def has_garbage(self) -> bool:
        """Whether the log may have bytes of records that are not in use. Holes leave some at their edges."""
        return self.live < self.total or self.freed > 0

    def is_sparse(self, share: float) -> bool:
        """Whether the log has holes, and its live bytes are below this share of its length."""
        return self.freed > 0 and self.live < share * (self.total + self.freed)

    def live_share(self, log_size_limit: int | None) -> float:
        """The fraction of an entry log's bytes that are live. With `log_size_limit` (`useTargetEntryLogSizeForGc`), a
        log that has garbage is measured against that limit if the limit exceeds its real size."""
        if self.total == 0:
            return 0.0
        if log_size_limit is not None and self.live < self.total:
            return self.live / max(self.total, log_size_limit)
        return self.live / self.total
