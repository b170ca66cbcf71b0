"""The sets of integers, such as ledger or entry ids, that the conditions of the read option `where` allow."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ..types import MAX_LEDGER_ID


@dataclass(frozen=True, slots=True)
class Bounds:
    """An inclusive range of integers, optionally restricted to those in `among`."""

    least: int = 0
    greatest: int = MAX_LEDGER_ID
    among: frozenset[int] | None = None

    def __contains__(self, number: int) -> bool:
        return self.least <= number <= self.greatest and (self.among is None or number in self.among)

    def within(self, least: int, greatest: int) -> Bounds:
        """Return the intersection with an inclusive range."""
        return Bounds(max(self.least, least), min(self.greatest, greatest), self.among)

    def one_of(self, numbers: Iterable[int]) -> Bounds:
        """Return the intersection with a set of numbers."""
        among = frozenset(numbers)
        return Bounds(self.least, self.greatest, among if self.among is None else among & self.among)

    def pieces(self, first: int, last: int) -> list[tuple[int, int]]:
        """Return the integers from `first` to `last` that these bounds allow, as ascending, inclusive ranges."""
        first, last = max(first, self.least), min(last, self.greatest)
        if self.among is None:
            return [(first, last)] if first <= last else []
        pieces: list[tuple[int, int]] = []
        for number in sorted(number for number in self.among if first <= number <= last):
            if pieces and pieces[-1][1] == number - 1:
                pieces[-1] = (pieces[-1][0], number)
            else:
                pieces.append((number, number))
        return pieces


ALL = Bounds()
