"""The parts of a ledger, and what must be on which bookie. No I/O (spec autorecovery-admin §5.1).

Theory of operation

- A ledger has a *fragment* for every ensemble of its record: from that ensemble's key to the entry before the next key.
- A fragment is *settled* when nothing is added to it any more: all fragments of a closed ledger, and those of an open
  one that lie below its current ensemble, once everything below that is known to be confirmed. Only settled fragments
  are copied. Where a writer, or the recovery of its ledger, may still be at work, an entry that is not there may yet
  come, and one that is there may not be part of the ledger.
- Fragments are told apart by their keys. Two ensembles of one ledger may name the same bookies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.lost_entries import first_surviving, lost_entries
from ..protocol.availability import Availability
from ..runtime.api import Random
from ..types import BookieId, LedgerState, Quorums


@dataclass(frozen=True, slots=True)
class Fragment:
    """The range of a ledger's entries that one ensemble stores."""

    ledger_id: int
    first: int
    """Its key in the record."""
    last: int
    """`first - 1` if it is empty."""
    ensemble: tuple[BookieId, ...]
    quorums: Quorums
    settled: bool
    """Whether nothing is added to it any more."""
    lost: Availability | None = field(default=None, compare=False)
    """The entries whose loss an operator has accepted. No bookie must have them."""

    def needs(self, index: int, entry_id: int) -> bool:
        """Whether the bookie at an index of the ensemble must have the entry."""
        if self.lost is not None and entry_id in self.lost:
            return False
        size = self.quorums.ensemble_size
        return self.first <= entry_id <= self.last and (index - entry_id) % size < self.quorums.write_quorum

    def holds(self, index: int) -> Iterator[int]:
        """The entries that the bookie at an index of the ensemble must have, ascending."""
        entries = range(self.first, self.last + 1)
        if self.lost is not None:
            return (entry for entry in entries if self.needs(index, entry))
        size, quorum = self.quorums.ensemble_size, self.quorums.write_quorum
        return iter(entries) if size == quorum else (entry for entry in entries if (index - entry) % size < quorum)

    def part(self, first: int, last: int) -> Fragment:
        """The same fragment, limited to these entries."""
        return replace(self, first=max(first, self.first), last=min(last, self.last))

    def with_bookies(self, chosen: Mapping[int, BookieId]) -> Fragment:
        """The same fragment, with other bookies at these ensemble indexes."""
        return replace(self, ensemble=tuple(chosen.get(index, bookie) for index, bookie in enumerate(self.ensemble)))

    def fewest_copies(self, available: Collection[BookieId]) -> int:
        """The number of available bookies in the worst write set, among those that hold or may hold entries."""
        size, quorum = self.quorums.ensemble_size, self.quorums.write_quorum
        entries = range(self.first, self.last + 1 if self.settled else self.first + size)
        present = [bookie in available for bookie in self.ensemble] * 2
        starts = (entry % size for entry in first_surviving(entries, size, self.lost))
        return min((sum(present[start : start + quorum]) for start in starts), default=quorum)

    def ends(self, index: int) -> tuple[int, int] | None:
        """Return the first and last entry that the bookie at an index must have, or None if there are none."""
        entries = range(self.first, self.last + 1)
        first = next((entry for entry in entries if self.needs(index, entry)), None)
        if first is None:
            return None
        return first, next(entry for entry in reversed(entries) if self.needs(index, entry))

    def sample(self, index: int, percentage: int, random: Random) -> Iterator[int]:
        """Yield a sample of the entries that the bookie at an index must have, ascending.

        It has the first, the last, and a random entry from each equal interval between them, if the bookie must have
        that one. A `percentage` of 0 gives only the first and last, and 100 gives all.
        """
        ends = self.ends(index)
        if ends is None:
            return
        first, last = ends
        span = last - first + 1
        wanted = span * percentage // 100
        if wanted >= span:
            yield from self.holds(index)
            return
        yield first
        if wanted:
            stretch = span // wanted
            for start in range(first, last - stretch + 1, stretch):
                entry = random.randrange(start, start + stretch)
                if first < entry < last and self.needs(index, entry):
                    yield entry
        if last != first:
            yield last

    def gone(self, available: Collection[BookieId]) -> frozenset[int]:
        """Return the ensemble indexes whose bookies are not among the given ones."""
        return frozenset(index for index, bookie in enumerate(self.ensemble) if bookie not in available)


def fragments_of(metadata: LedgerMetadata, last_confirmed: int) -> list[Fragment]:
    """All fragments of a ledger, ascending.

    `last_confirmed`: the last entry known to be confirmed; of a closed ledger its end.
    """
    keys, lost = [*metadata.ensembles], lost_entries(metadata)
    end = metadata.last_entry_id if metadata.closed else last_confirmed
    return [
        Fragment(
            metadata.ledger_id,
            first,
            max(first - 1, end if position == len(keys) - 1 else keys[position + 1] - 1),
            metadata.ensembles[first],
            metadata.quorums,
            _settled(metadata, first, last_confirmed),
            lost,
        )
        for position, first in enumerate(keys)
    ]


def _settled(metadata: LedgerMetadata, first: int, last_confirmed: int) -> bool:
    if metadata.state is not LedgerState.OPEN:
        return metadata.closed
    current = metadata.last_ensemble[0]
    return first < current and last_confirmed >= current - 1


def bookies_of(metadata: LedgerMetadata) -> frozenset[BookieId]:
    """All bookies that the record names."""
    return frozenset(bookie for ensemble in metadata.ensembles.values() for bookie in ensemble)


def open_end(metadata: LedgerMetadata, last_confirmed: int) -> list[Fragment]:
    """The fragments that a writer or a recovery may still add to (spec §4.4); none if the ledger is closed.

    Where the last confirmed is behind the current ensemble, the ensemble before it counts as well.
    """
    if metadata.closed:
        return []
    found = fragments_of(metadata, last_confirmed)
    return found[-2:] if last_confirmed < found[-1].first - 1 else found[-1:]


def open_end_at_risk(metadata: LedgerMetadata, last_confirmed: int, writable: Collection[BookieId]) -> bool:
    """Whether the end of a ledger that is not closed lies on bookies that take no writes."""
    return any(fragment.gone(writable) for fragment in open_end(metadata, last_confirmed))
