"""Finds ensembles that name a ledger's surviving replicas. No I/O.

A set of entry ids is an integer with a bit for each, so the work grows with the fragments and not with the entries.
An ensemble is kept until some entry is missing in its write set although another bookie has it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...protocol.availability import Availability
from ...types import BookieId

Holdings = Mapping[BookieId, int]
"""The entries that each bookie holds."""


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


def find_ensembles(
    held: Holdings, first_ensemble: Sequence[BookieId], write_quorum: int, count: int
) -> tuple[dict[int, tuple[BookieId, ...]], set[BookieId]]:
    """Return the ensembles of the first `count` entries, and their bookies that lack some entry."""
    ensemble, size = [*first_ensemble], len(first_ensemble)
    stripes = [
        _repeated(sum(1 << entry for entry in range(size) if (index - entry) % size < write_quorum), size, count)
        for index in range(size)
    ]
    ensembles, incomplete, start = {}, set[BookieId](), 0
    while True:
        ensembles[start], assigned = tuple(ensemble), dict(zip(ensemble, stripes, strict=True))
        lacks = {bookie: (stripe & ~held.get(bookie, 0)) >> start for bookie, stripe in assigned.items()}
        missing = elsewhere = 0
        for bits in lacks.values():
            missing |= bits
        for bookie, bits in held.items():
            elsewhere |= (bits & ~assigned.get(bookie, 0)) >> start
        length = lowest(missing & elsewhere) if missing & elsewhere else count - start
        incomplete.update(bookie for bookie, bits in lacks.items() if bits & (1 << length) - 1)
        if (start := start + length) == count:
            return ensembles, incomplete
        _name_another_replica(ensemble, stripes, held, start)


def _name_another_replica(ensemble: list[BookieId], stripes: Sequence[int], held: Holdings, entry: int) -> None:
    """Move a holder of the entry into its write set, at the index where it has the longest run of entries."""

    def run(choice: tuple[int, BookieId]) -> int:
        stripe = stripes[choice[0]] >> entry
        return lowest(stripe & ~(held[choice[1]] >> entry) | 1 << stripe.bit_length())

    write_set = {ensemble[index]: index for index, stripe in enumerate(stripes) if stripe >> entry & 1}
    holders = [bookie for bookie, bits in held.items() if bits >> entry & 1]
    vacant = [index for bookie, index in write_set.items() if bookie not in holders]
    index, bookie = max(((index, each) for index in vacant for each in holders if each not in write_set), key=run)
    if bookie in ensemble:
        ensemble[ensemble.index(bookie)] = ensemble[index]
    ensemble[index] = bookie
