"""The settings that control when a keyed stream is compacted (spec streams §10.7). No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass

from ...errors import ConfigurationError

DAY = 86_400.0


@dataclass(frozen=True, slots=True)
class CompactionPolicy:
    """Makes a keyed stream keep only the last record of each key. Raises `ConfigurationError` for invalid values.

    Store it as `StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy())`. New records then need a key, and stored
    ones without a key survive. An expired tombstone stays as long as it is the stream's last record.

    By default, compaction rewrites at most about twice what is appended. Its table of keys takes up to 128 MiB, and
    each further 670,000 new keys cost another read of the stream.
    """

    min_lag: float = 0.0
    """Seconds for which a record is not compacted."""
    max_lag: float | None = None
    """Seconds after which a record is compacted regardless of `min_dirty_ratio`; None disables the limit."""
    min_dirty_ratio: float = 0.5
    """Compaction runs once more than this fraction of the completed segments' bytes has never been compacted."""
    delete_retention: float = DAY
    """Seconds for which a tombstone stays readable after its first compaction."""
    grace: float = DAY
    """Seconds until a replaced ledger is deleted. A restore from an older backup must roll forward."""

    def __post_init__(self) -> None:
        for name in ("min_lag", "max_lag", "delete_retention", "grace"):
            value = getattr(self, name)
            if (name, value) != ("max_lag", None) and not (isinstance(value, int | float) and 0 <= value < math.inf):
                raise ConfigurationError(f"{name} {value!r} is invalid: expected 0 or more seconds")
        if not (isinstance(self.min_dirty_ratio, int | float) and 0 <= self.min_dirty_ratio <= 1):
            raise ConfigurationError(f"min_dirty_ratio {self.min_dirty_ratio!r} is invalid: expected 0 to 1")
        if self.max_lag is not None and self.max_lag < self.min_lag:
            raise ConfigurationError(f"max_lag {self.max_lag} is invalid: expected at least min_lag, {self.min_lag}")


@dataclass(frozen=True, slots=True)
class MergingPolicy:
    """Makes a stream merge its small segments, which Java's DistributedLog then cannot read. Raises
    `ConfigurationError` for invalid values.

    Store it as `StreamPolicy(merging=MergingPolicy())`. Merging writes up to about three bytes per byte appended.
    """

    segment_bytes: int = 128 << 20
    """The size limit of a merged segment. Segments below a quarter of it are small, so 0 turns merging off."""
    min_segments: int = 64
    """The number of small segments that start a merge, unless fewer reach a limit."""
    grace: float = DAY
    """Seconds until a replaced ledger is deleted. A compacted stream uses the grace period of its compaction policy."""

    def __post_init__(self) -> None:
        if not (isinstance(self.segment_bytes, int) and self.segment_bytes >= 0):
            raise ConfigurationError(f"segment_bytes {self.segment_bytes!r} is invalid: expected 0 or more")
        if not (isinstance(self.min_segments, int) and 2 <= self.min_segments <= 256):
            raise ConfigurationError(f"min_segments {self.min_segments!r} is invalid: expected 2 to 256")
        if not (isinstance(self.grace, int | float) and 0 <= self.grace < math.inf):
            raise ConfigurationError(f"grace {self.grace!r} is invalid: expected 0 or more seconds")
