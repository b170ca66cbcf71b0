"""Computes from a ledger's metadata which entries a bookie must store (spec bookie-storage §11.5).

An entry is assigned to its write set in its fragment's ensemble. The last fragment of an unclosed ledger is ignored,
because its end is unknown and its entries may still be in flight. A tiered ledger assigns nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain

from ...metadata.cluster_state.lost_entries import lost_entries
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...quorum.distribution import Distribution
from ...types import BookieId


def has_bookie(metadata: LedgerMetadata, bookie: BookieId) -> bool:
    """Whether any fragment of the ledger is on this bookie."""
    return bookie in chain.from_iterable(metadata.ensembles.values())


def end_id(metadata: LedgerMetadata) -> int:
    """The first entry id past the end of a closed ledger. For an unclosed ledger, the start of its last fragment, whose
    entries may still move to other bookies. For a tiered ledger, 0."""
    if is_tiered(metadata):
        return 0
    return metadata.last_entry_id + 1 if metadata.closed else metadata.last_ensemble[0]


def assigned(metadata: LedgerMetadata, bookie: BookieId, first: int, stop: int) -> Iterator[int]:
    """The ids in `range(first, stop)` that the bookie must store, ascending."""
    distribution = Distribution(*metadata.quorums)
    stop = min(stop, end_id(metadata))
    firsts = [*metadata.ensembles, stop]
    for number, members in enumerate(metadata.ensembles.values()):
        if bookie not in members:
            continue
        index = members.index(bookie)
        for entry_id in range(max(first, firsts[number]), min(stop, firsts[number + 1])):
            if distribution.has_entry(entry_id, index):
                yield entry_id


def missing(metadata: LedgerMetadata, bookie: BookieId, held: Sequence[int], first: int, stop: int) -> list[int]:
    """The entry ids in `range(first, stop)` that the bookie must store but that are not in the sorted `held`."""
    here = frozenset(held[bisect_left(held, first) : bisect_left(held, stop)])
    given_up = lost_entries(metadata) or ()
    return [each for each in assigned(metadata, bookie, first, stop) if each not in here and each not in given_up]


def stripes(metadata: LedgerMetadata, bookie: BookieId) -> Iterator[range]:
    """All entry ids that the bookie must store, as ranges whose step is the ensemble size."""
    distribution, stop = Distribution(*metadata.quorums), end_id(metadata)
    firsts = [*metadata.ensembles, stop]
    for number, members in enumerate(metadata.ensembles.values()):
        if bookie in members:
            ids = range(firsts[number], min(stop, firsts[number + 1]))
            for stripe in (ids[offset :: len(members)] for offset in range(len(members))):
                if distribution.has_entry(stripe.start, members.index(bookie)):
                    yield stripe
