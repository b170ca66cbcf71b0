"""Finds ensembles that name a ledger's surviving replicas. No I/O.

A set of entry ids is an integer with a bit for each, so the work grows with the fragments and not with the entries.
An ensemble is kept until some entry is missing in its write set although another bookie has it. Replicas that
have moved can leave surplus copies, so a machine gets no more members than the first ensemble has on any one, unless
an entry has no other replica.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import reduce
from itertools import pairwise, product
from operator import or_
from typing import NamedTuple

from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.availability import Availability
from ..types import BookieId

Holdings = Mapping[BookieId, int]
"""The entries that each bookie holds."""


class Move(NamedTuple):
    """A bookie, and the index in the ensemble that it could take."""

    place: int
    bookie: BookieId
    crowds: bool
    """Whether its machine would have too many members."""


def as_bits(listed: Availability) -> int:
    bits = 0
    for first, last, size, period in listed.groups:
        bits |= _repeated((1 << size) - 1, period or size, last - first + size) << first
    return bits


def lowest(bits: int) -> int:
    """Return the lowest entry id of a set that is not empty."""
    return (bits & -bits).bit_length() - 1


def _repeated(pattern: int, period: int, length: int) -> int:
    while period < length:
        pattern, period = pattern | pattern << period, 2 * period
    return pattern & (1 << length) - 1


def _stripes(size: int, write_quorum: int, count: int) -> list[int]:
    """Return the entries that belong to each index of an ensemble."""
    return [
        _repeated(sum(1 << entry for entry in range(size) if (index - entry) % size < write_quorum), size, count)
        for index in range(size)
    ]


def named_replicas(held: Holdings, closed: LedgerMetadata) -> tuple[int, set[BookieId]]:
    """Return the entries that a reader finds through a ledger's metadata, and its bookies that lack some entry."""
    count, named, incomplete = closed.last_entry_id + 1, 0, set[BookieId]()
    stripes = _stripes(closed.ensemble_size, closed.write_quorum, count)
    for first, stop in pairwise([*sorted(closed.ensembles), count]):
        for bookie, stripe in zip(closed.ensembles[first], stripes, strict=True):
            wanted = (stripe & (1 << stop) - 1) >> first << first
            named |= wanted & held.get(bookie, 0)
            if wanted & ~held.get(bookie, 0):
                incomplete.add(bookie)
    return named, incomplete


def find_ensembles(
    held: Holdings,
    first_ensemble: Sequence[BookieId],
    write_quorum: int,
    count: int,
    machine_of: Callable[[BookieId], Hashable] = str,
) -> tuple[dict[int, tuple[BookieId, ...]], set[BookieId]]:
    """Return the ensembles of the first `count` entries, and their bookies that lack some entry."""
    ensemble, stripes = [*first_ensemble], _stripes(len(first_ensemble), write_quorum, count)
    ensembles, incomplete, start = {}, set[BookieId](), 0
    limit = max(Counter(map(machine_of, ensemble)).values())
    while True:
        ensembles[start], assigned = tuple(ensemble), dict(zip(ensemble, stripes, strict=True))
        lacks = {bookie: (stripe & ~held.get(bookie, 0)) >> start for bookie, stripe in assigned.items()}
        named = reduce(or_, (stripe & held.get(bookie, 0) for bookie, stripe in assigned.items())) >> start
        gains: dict[Move, int] = {}
        for (index, old), (bookie, bits) in product(enumerate(ensemble), held.items()):
            neighbours = sum(machine_of(each) == machine_of(bookie) for each in ensemble if each != old)
            crowds = bookie not in assigned and neighbours >= limit
            if gain := lacks[old] & (bits & ~assigned.get(bookie, 0)) >> start & (~named if crowds else -1):
                gains[Move(index, bookie, crowds)] = gain
        length = min(map(lowest, gains.values()), default=count - start)
        incomplete.update(bookie for bookie, bits in lacks.items() if bits & (1 << length) - 1)
        if (start := start + length) == count:
            return ensembles, incomplete
        moves = [move for move, gain in gains.items() if gain >> length & 1]
        _name_another_replica(ensemble, stripes, held, start, moves)


def _name_another_replica(
    ensemble: list[BookieId], stripes: Sequence[int], held: Holdings, entry: int, moves: Sequence[Move]
) -> None:
    """Move a holder of the entry into its write set, at the index where it has the longest run of entries."""

    def merit(move: Move) -> tuple[bool, int]:
        stripe = stripes[move.place] >> entry
        return not move.crowds, lowest(stripe & ~(held[move.bookie] >> entry) | 1 << stripe.bit_length())

    index, bookie, _ = max(moves, key=merit)
    if bookie in ensemble:
        ensemble[ensemble.index(bookie)] = ensemble[index]
    ensemble[index] = bookie
