"""A model of a Spark streaming query's checkpoint, as far as a sink depends on it (spec streams §16, §17.6).

Spark writes `offsets/<batch>` before it runs a batch, and `commits/<batch>` after the sink has committed it. A
restarted query repeats a batch that has offsets but no commit, with the same offsets. If two Spark drivers share a
checkpoint, the slower one finds that a file it wants to create already exists, and stops.
"""

from __future__ import annotations

from dataclasses import dataclass, field


class ConcurrentDriverError(Exception):
    """Another Spark driver has already written this file of the query's checkpoint."""


@dataclass
class Checkpoint:
    """A model of the checkpoint of one Spark streaming query, whose input is the integers from 0 upwards."""

    query: str
    offsets: dict[int, bytes] = field(default_factory=dict)
    commits: set[int] = field(default_factory=set)

    def copy(self) -> Checkpoint:
        """Take a backup of the checkpoint."""
        return Checkpoint(self.query, dict(self.offsets), set(self.commits))

    def next_batch(self) -> int:
        """Return the number of the micro-batch to run next. A batch that was started but not committed runs again."""
        last = max(self.offsets, default=-1)
        return last + 1 if last in self.commits or last < 0 else last

    def end(self, batch: int) -> int:
        """Return the input offset at which a micro-batch ends (exclusive), or 0 for batch -1."""
        return int(self.offsets[batch].rpartition(b"\n")[2]) if batch >= 0 else 0

    def plan(self, batch: int, end: int, now: float) -> None:
        """Write a micro-batch's end offset to `offsets/<batch>`. Raises `ConcurrentDriverError` if the file exists."""
        if batch in self.offsets:
            raise ConcurrentDriverError
        self.offsets[batch] = b'v1\n{"batchTimestampMs":%d}\n%d' % (now * 1000, end)

    def committed(self, batch: int) -> None:
        """Mark a micro-batch as done in `commits/<batch>`. Raises `ConcurrentDriverError` if the file exists."""
        if batch in self.commits:
            raise ConcurrentDriverError
        self.commits.add(batch)
