"""The ranges of stored user records that no reader may deliver (spec streams §9.6). Pure.

`Decisions.visibility` decides them. Decoders get this value with their input, and only apply it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from itertools import pairwise

from .stored import StoredRecords


@dataclass(frozen=True, slots=True)
class Visibility:
    """Hidden records keep their sequence ids and positions, like those that compaction has removed."""

    bounds: tuple[int, ...] = ()
    """The first sequence id and the exclusive end of each hidden range. A record is visible if an even number of these
    are at or below its sequence id."""

    def __post_init__(self) -> None:
        assert len(self.bounds) % 2 == 0
        assert all(low < high for low, high in pairwise(self.bounds))

    def shows(self, sequence_id: int) -> bool:
        return not bisect_right(self.bounds, sequence_id) & 1

    def next_shown(self, sequence_id: int) -> int:
        """Return the lowest sequence id from this one on that is not hidden."""
        index = bisect_right(self.bounds, sequence_id)
        return self.bounds[index] if index & 1 else sequence_id

    def hidden(self, start: int, stop: int) -> list[range]:
        """Return the hidden ranges among the sequence ids from `start` to before `stop`."""
        if not (bounds := self.bounds) or start >= stop:
            return []
        indexes = range(bisect_right(bounds, start) & ~1, bisect_left(bounds, stop), 2)
        return [range(max(bounds[index], start), min(bounds[index + 1], stop)) for index in indexes]

    def select(self, users: StoredRecords, first_sequence_id: int) -> StoredRecords:
        """Return the visible ones of some user records, given the first sequence id of their segment."""
        before = first_sequence_id - 1
        if not users or not self.hidden(before + users.positions[0], before + users.positions[-1] + 1):
            return users
        return users.where(self.shows(before + number) for number in users.positions)


ALL_VISIBLE = Visibility()
