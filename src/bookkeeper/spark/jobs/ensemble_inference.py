"""Infers a ledger's quorums and ensembles from the entries that each bookie lists. No I/O (spec streams §18).

- With ensemble size E and write quorum W, the bookie at index k stores entry e if (k - e) mod E < W. So each entry
  restricts which bookies can be at which index.
- A fragment is a run of entries for which one ensemble meets all restrictions. Extending each as far as possible gives
  the fewest fragments. An ensemble change that left no trace cannot be found.
- W is the most common number of replicas. E is the smallest size that needs the fewest fragments: with too small a
  size, a striped ledger seems to change its ensemble at every entry.
- An entry with more than W replicas was resent or copied, and W of them must form its write set. One with fewer has
  lost replicas, and the rest must be in its write set. The result is *exact* only if every entry has W replicas;
  otherwise a scrub reports the missing ones.
- The ack quorum leaves no trace, and a closed ledger does not need it. It is set to the smallest majority of W.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ...types import Quorums

LARGEST_ENSEMBLE = 32

MAX_BOOKIES = 62
"""The most bookies whose bit mask fits a 64-bit integer."""


@dataclass(frozen=True)
class Inferred:
    """A ledger's quorums and ensembles, inferred from which entries each bookie stores."""

    quorums: Quorums
    ensembles: dict[int, tuple[int, ...]]
    """Each ensemble by its first entry, as indexes into the list of the bookies that store the ledger."""
    exact: bool
    """Every entry is listed by as many bookies as should have it."""


def infer(
    held: Sequence[int], bookies: int, *, ensemble: int | None = None, quorum: int | None = None
) -> Inferred | None:
    """Infer a ledger's quorums and ensembles. Return None if none fit, or if no bookie has some entry.

    - `held`: for each entry from 0 on, the mask of the bookies that list it. `bookies`: how many there are.
    - `ensemble`, `quorum`: the ensemble size and the write quorum, where they are known.
    """
    if not held or not all(held):
        return None
    write = quorum or Counter(mask.bit_count() for mask in held).most_common(1)[0][0]
    best: dict[int, tuple[int, ...]] | None = None
    for size in [ensemble] if ensemble else range(write, min(bookies, LARGEST_ENSEMBLE) + 1):
        found = _fragments(held, bookies, size, write, len(best) - 1 if best else len(held))
        if found is not None:
            best = found
    if best is None:
        return None
    size = len(next(iter(best.values())))
    exact = all(mask.bit_count() == write for mask in held)
    return Inferred(Quorums(size, write, write // 2 + 1), best, exact)


def _fragments(
    held: Sequence[int], bookies: int, size: int, write: int, most: int
) -> dict[int, tuple[int, ...]] | None:
    """Infer the ensemble of each fragment of a ledger, for a given ensemble size and write quorum. Return the ensembles
    by first entry id, or None if none fit or more than `most` fragments are needed."""
    if write > size or size > bookies:
        return None
    ensembles: dict[int, tuple[int, ...]] = {}
    at = 0
    while at < len(held):
        if len(ensembles) == most:
            return None
        fragment = _Fragment(size, write, (1 << bookies) - 1)
        start = at
        while at < len(held) and fragment.extend(at, held[at]):
            at += 1
        if at == start:
            return None
        ensembles[start] = fragment.chosen
    return ensembles


class _Fragment:
    """A run of consecutive entries whose replicas are consistent with one ensemble."""

    def __init__(self, size: int, write: int, all_bookies: int) -> None:
        self._size = size
        self._write = write
        self._possible = [all_bookies] * size
        """For each ensemble index, the bit mask of the bookies that can be there."""
        self._required = 0
        """The mask of the bookies that must be in the ensemble, because they hold an under-replicated entry."""
        self.chosen: tuple[int, ...] = tuple(range(size))

    def extend(self, entry: int, held: int) -> bool:
        """Extend the fragment by an entry if some ensemble still fits. Return whether it did."""
        count = held.bit_count()
        possible = self._possible.copy()
        for index in range(self._size):
            if (index - entry) % self._size < self._write:
                if count >= self._write:
                    possible[index] &= held
            elif count <= self._write:
                possible[index] &= ~held
        required = self._required | (held if count < self._write else 0)
        if possible == self._possible and required == self._required:
            return True
        chosen = _match_bookies(possible, required)
        if chosen is None:
            return False
        self._possible, self._required, self.chosen = possible, required, chosen
        return True


def _match_bookies(possible: Sequence[int], required: int) -> tuple[int, ...] | None:
    """Assign a distinct bookie to each ensemble index, including all `required` ones. Return None if impossible.

    This is bipartite matching. An augmenting path keeps matched vertices matched, so the required bookies go first.
    """
    bookie_at: dict[int, int] = {}
    index_of: dict[int, int] = {}

    def match_bookie(bookie: int, tried: set[int]) -> bool:
        for index, mask in enumerate(possible):
            if mask >> bookie & 1 and index not in tried:
                tried.add(index)
                if index not in bookie_at or match_bookie(bookie_at[index], tried):
                    bookie_at[index], index_of[bookie] = bookie, index
                    return True
        return False

    def match_index(index: int, tried: set[int]) -> bool:
        for bookie in _numbers(possible[index]):
            if bookie not in tried:
                tried.add(bookie)
                if bookie not in index_of or match_index(index_of[bookie], tried):
                    bookie_at[index], index_of[bookie] = bookie, index
                    return True
        return False

    if not all(match_bookie(bookie, set()) for bookie in _numbers(required)):
        return None
    if not all(index in bookie_at or match_index(index, set()) for index in range(len(possible))):
        return None
    return tuple(bookie_at[index] for index in range(len(possible)))


def _numbers(mask: int) -> Iterator[int]:
    """Yield the bookie numbers in a bit mask, in ascending order."""
    while mask:
        yield (mask & -mask).bit_length() - 1
        mask &= mask - 1
