"""Divides a ledger into fragments, and computes which entries each bookie must store (spec autorecovery-admin §5.1).

A *fragment* runs from an ensemble's first entry id to the entry before the next ensemble's. That first id identifies
it, because two ensembles may have the same bookies.

A fragment is *settled* when nothing can be added to it: in a closed ledger always, and in an open one if it precedes
the current ensemble and all entries before that are confirmed. Only settled fragments are moved. In others, a missing
entry may still arrive, and a present one may not become part of the ledger. No I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from ..metadata.cluster_state.lost_entries import first_surviving, lost_entries
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.availability import Availability
from ..runtime.api import Random
from ..types import BookieId, LedgerState, Quorums


@dataclass(frozen=True, slots=True)
class Fragment:
    """The range of a ledger's entries that one ensemble stores."""

    ledger_id: int
    first: int
    """The first entry id, which is the ensemble's key in the metadata."""
    last: int
    """`first - 1` if it is empty."""
    ensemble: tuple[BookieId, ...]
    quorums: Quorums
    settled: bool
    """Whether nothing is added to it any more."""
    lost: Availability | None = field(default=None, compare=False)
    """The entries whose loss an operator has accepted. No bookie must have them."""
    is_tiered: bool = field(default=False, compare=False)
    """Whether the bucket holds the entries, so that the ensemble only says where clients read them."""

    def needs(self, index: int, entry_id: int) -> bool:
        """Whether the bookie at an index of the ensemble must have the entry."""
        if self.lost is not None and entry_id in self.lost:
            return False
        size = self.quorums.ensemble_size
        return self.first <= entry_id <= self.last and (index - entry_id) % size < self.quorums.write_quorum

    def holds(self, index: int) -> Iterator[int]:
        """Yield the entry ids that the bookie at an ensemble index must store, in ascending order."""
        entries = range(self.first, self.last + 1)
        if self.lost is not None:
            return (entry for entry in entries if self.needs(index, entry))
        size, quorum = self.quorums.ensemble_size, self.quorums.write_quorum
        return iter(entries) if size == quorum else (entry for entry in entries if (index - entry) % size < quorum)

    def part(self, first: int, last: int) -> Fragment:
        """Return a copy of the fragment, limited to the entries from `first` to `last`."""
        return replace(self, first=max(first, self.first), last=min(last, self.last))

    def with_bookies(self, chosen: Mapping[int, BookieId]) -> Fragment:
        """Return a copy of the fragment with other bookies at these ensemble indexes."""
        return replace(self, ensemble=tuple(chosen.get(index, bookie) for index, bookie in enumerate(self.ensemble)))

    def fewest_copies(self, available: Collection[BookieId]) -> int:
        """Return the lowest number of available bookies in any write set that holds, or may yet hold, an entry."""
        size, quorum = self.quorums.ensemble_size, self.quorums.write_quorum
        if self.is_tiered:
            return quorum  # no entry depends on a bookie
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
            interval = span // wanted
            for start in range(first, last - interval + 1, interval):
                entry = random.randrange(start, start + interval)
                if first < entry < last and self.needs(index, entry):
                    yield entry
        if last != first:
            yield last

    def gone(self, available: Collection[BookieId]) -> frozenset[int]:
        """Return the ensemble indexes whose bookies are not among the given ones."""
        return frozenset(index for index, bookie in enumerate(self.ensemble) if bookie not in available)


def fragments_of(metadata: LedgerMetadata, last_confirmed: int) -> list[Fragment]:
    """Return all fragments of a ledger in order. Unless it is closed, the last one ends at `last_confirmed`."""
    keys, lost = [*metadata.ensembles], lost_entries(metadata)
    end = metadata.last_entry_id if metadata.closed else last_confirmed
    tiered = is_tiered(metadata)
    return [
        Fragment(
            metadata.ledger_id,
            first,
            max(first - 1, end if position == len(keys) - 1 else keys[position + 1] - 1),
            metadata.ensembles[first],
            metadata.quorums,
            _settled(metadata, first, last_confirmed),
            lost,
            tiered,
        )
        for position, first in enumerate(keys)
    ]


def _settled(metadata: LedgerMetadata, first: int, last_confirmed: int) -> bool:
    if metadata.state is not LedgerState.OPEN:
        return metadata.closed
    current = metadata.last_ensemble[0]
    return first < current and last_confirmed >= current - 1


def bookies_of(metadata: LedgerMetadata) -> frozenset[BookieId]:
    """Return the bookies of all of a ledger's ensembles."""
    return frozenset(bookie for ensemble in metadata.ensembles.values() for bookie in ensemble)


def open_end(metadata: LedgerMetadata, last_confirmed: int) -> list[Fragment]:
    """Return the fragments that a writer or a recovery may still add to (spec §4.4). A closed ledger has none.

    If the last add confirmed is behind the current ensemble, the fragment before it counts too.
    """
    if metadata.closed:
        return []
    found = fragments_of(metadata, last_confirmed)
    return found[-2:] if last_confirmed < found[-1].first - 1 else found[-1:]


def open_end_at_risk(metadata: LedgerMetadata, last_confirmed: int, writable: Collection[BookieId]) -> bool:
    """Return whether a ledger is not closed, and a fragment that may still grow has a bookie that is not writable."""
    return any(fragment.gone(writable) for fragment in open_end(metadata, last_confirmed))
