"""The entry ids that a batch read selects (spec wire-protocol §2.6)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

MAX_PERIOD = 255
"""The largest period that a request can encode."""


@dataclass(frozen=True)
class Stripe:
    """The entry ids whose remainder modulo `period` is in `remainders`. The period is a ledger's ensemble size."""

    period: int
    remainders: tuple[int, ...]
    """Ascending, and not empty."""

    @classmethod
    def of(cls, period: int, entry_ids: Iterable[int]) -> Stripe:
        """Return the smallest stripe of this period that contains the ids."""
        return cls(period, tuple(sorted({entry_id % period for entry_id in entry_ids})))

    def __contains__(self, entry_id: int) -> bool:
        return entry_id % self.period in self.remainders

    @cached_property
    def steps(self) -> list[int]:
        """The distance from an id to the next higher id in the stripe, indexed by the id's remainder."""
        return [self.skip(remainder + 1, 0) - remainder for remainder in range(self.period)]

    def count(self, first: int, end: int) -> int:
        """Count the stripe's ids in `range(first, end)`."""
        return self._rank(end) - self._rank(first)

    def skip(self, first: int, count: int) -> int:
        """Return the id that follows the stripe's next `count` ids from `first` on."""
        periods, index = divmod(self._rank(first) + count, len(self.remainders))
        return periods * self.period + self.remainders[index]

    def ids(self, first: int, count: int) -> list[int]:
        """List the stripe's next `count` ids from `first` on."""
        ids, width, end = [0] * count, len(self.remainders), self.skip(first, count)
        for column in range(width):
            ids[column::width] = range(self.skip(first, column), end, self.period)
        return ids

    def _rank(self, entry_id: int) -> int:
        periods, remainder = divmod(entry_id, self.period)
        return periods * len(self.remainders) + bisect_left(self.remainders, remainder)


EVERY_ENTRY = Stripe(1, (0,))
