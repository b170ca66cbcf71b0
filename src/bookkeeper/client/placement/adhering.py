"""Finds the fewest changes that make an ensemble satisfy its placement policy (spec client §11.1, §11.5).

Adherence depends only on the locations within each write set. So the search assigns locations to ensemble indexes, and
the caller then picks bookies.

- It changes one index of a violating write set at a time, preferring changes that leave the fewest violations.
- A replacement is a spare bookie or a member displaced from another index, so swapping two members can be a solution.
- It allows one change, then two, and so on. Disjoint violating write sets each need a change, which prunes the search.

Each such depth limit gets `ATTEMPTS` tries. The work is thus bounded, but the result may not be minimal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TypeVar

ATTEMPTS = 1000
"""The most candidate changes that the search tries at each depth limit before it raises the limit."""

Place = str | None
"""An ensemble member's network location, such as its rack, or None if that bookie is unavailable."""
Adheres = Callable[[Sequence[Place]], bool]
"""A predicate that says whether a write set with the given locations satisfies the placement policy."""

T = TypeVar("T")


def windows(ensemble: Sequence[T], write_quorum: int) -> Iterator[list[T]]:
    """Yield every write set of an ensemble: the `write_quorum` members from each index on, wrapping around."""
    size = len(ensemble)
    for first in range(size):
        yield [ensemble[(first + i) % size] for i in range(min(write_quorum, size))]


def fewest_changes(
    places: Sequence[Place],
    write_quorum: int,
    adheres: Adheres,
    free: Mapping[str, int],
    movable: Collection[int] = (),
) -> dict[int, str] | None:
    """Choose which ensemble members to replace, and from which locations (such as racks), to satisfy the placement
    policy. Returns the new location for each changed index, or None if no solution is found.

    `free` maps each location to its number of spare bookies, preferred locations first. `movable` lists the indexes
    whose bookies may be reused elsewhere in the ensemble.
    """
    search = _Search(places, write_quorum, adheres, free, movable)
    for most in range(len(places) + 1):
        found = search.within(most)
        if found is not None:
            return found
    return None


class _Search:
    """A depth-limited search for which ensemble members to replace, and the locations of their replacements."""

    def __init__(
        self,
        places: Sequence[Place],
        write_quorum: int,
        adheres: Adheres,
        free: Mapping[str, int],
        movable: Collection[int],
    ) -> None:
        self._old = places
        self._places = list(places)  # in the current branch
        self._write_quorum = write_quorum
        self._adheres = adheres
        self._free = free
        self._movable = movable
        members = (location for index in sorted(movable) if (location := places[index]) is not None)
        self._locations = dict.fromkeys([*free, *members])
        self._changed: dict[int, str] = {}
        self._left = 0  # remaining attempts

    def within(self, most: int) -> dict[int, str] | None:
        """Find a solution that replaces at most `most` members. Returns the new locations by index, or None."""
        self._left = ATTEMPTS
        return dict(self._changed) if self._solve(most) else None

    def _solve(self, most: int) -> bool:
        """Try to complete the partial solution in `_changed` with at most `most` further replacements. Returns whether
        it succeeded."""
        bad = self._violations()
        oversubscribed = self._oversubscribed()
        if not bad and not oversubscribed:
            return True
        if self._apart(bad) > most or most == 0:
            return False
        where = self._members(bad[0]) if bad else oversubscribed
        for index, location in self._choices(where):
            if self._left <= 0:
                return False
            self._left -= 1
            self._change(index, location)
            if self._solve(most - 1):
                return True
            self._change_back(index)
        return False

    def _choices(self, indexes: Collection[int]) -> list[tuple[int, str]]:
        """The candidate replacements, as (ensemble index, location of the new bookie). Those that leave the fewest
        policy violations come first."""
        choices = [
            (index, location)
            for index in indexes
            if index not in self._changed
            for location in self._locations
            if location != self._places[index] and self._can_supply(location)
        ]
        return sorted(choices, key=lambda choice: self._violations_after(*choice))

    def _violations_after(self, index: int, location: str) -> int:
        self._change(index, location)
        bad = len(self._violations())
        self._change_back(index)
        return bad

    def _change(self, index: int, location: str) -> None:
        self._places[index] = self._changed[index] = location

    def _change_back(self, index: int) -> None:
        del self._changed[index]
        self._places[index] = self._old[index]

    def _members(self, first: int) -> list[int]:
        """The indexes of the write set that starts at `first`."""
        size = len(self._places)
        return [(first + i) % size for i in range(min(self._write_quorum, size))]

    def _violations(self) -> list[int]:
        """The write sets that violate the placement policy, each identified by its first ensemble index."""
        if self._write_quorum >= len(self._places):  # all write sets are equal
            return [] if self._adheres(self._places) else [0]
        write_sets = enumerate(windows(self._places, self._write_quorum))
        return [first for first, write_set in write_sets if not self._adheres(write_set)]

    def _apart(self, bad: Sequence[int]) -> int:
        """A lower bound on the replacements still needed to satisfy the policy. It counts the disjoint write sets in
        `bad`, because each needs its own replacement."""
        count, free_from = 0, 0
        for first in bad:
            if free_from <= first <= max(0, len(self._places) - self._write_quorum):
                count += 1
                free_from = first + self._write_quorum
        return count

    # --- how many bookies a location can give ---

    def _can_supply(self, location: str) -> bool:
        """Whether `location` can supply another replacement: a spare bookie, or a member moved from another index."""
        members = sum(self._old[index] == location for index in self._movable)
        return self._taken()[location] < self._free.get(location, 0) + members

    def _taken(self) -> Counter[str]:
        return Counter(self._changed.values())

    def _oversubscribed(self) -> list[int]:
        """Find a location that must supply more replacements than it has bookies available. Returns the indexes of its
        movable members, one of which must be replaced to free a bookie; empty if there is no such location."""
        for location, taken in self._taken().items():
            leaving = sum(self._old[index] == location for index in self._changed if index in self._movable)
            if taken > self._free.get(location, 0) + leaving:
                return [index for index in sorted(self._movable) if self._places[index] == location]
        return []
