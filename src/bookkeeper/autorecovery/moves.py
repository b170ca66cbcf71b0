"""Chooses a fragment's replacement bookies and builds the new metadata. No I/O (spec autorecovery-admin §5.3, §5.4).

- The placement policy picks a replacement for each bad ensemble index, never a bad bookie or one in the ensemble.
- With too few spares, a running bookie gets its missing entries in place, and as many lost ones as possible are
  replaced. Java's worker does nothing then, and may never repair the ledger.
- The metadata changes only after every target has acknowledged all its entries. Otherwise readers would be sent to
  missing copies, and recovery would count their absence as proof.
- The change applies only if the fragment is unchanged since planning. After a concurrent repair, one bookie could
  otherwise appear in the ensemble twice, and count as two copies. The ledger is then checked again.
- An ensemble that violates the placement policy is replaced in the same way. Its bookies may change positions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from ..client.placement.policy import Adherence
from ..errors import BookKeeperError, NotEnoughBookiesError
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId, Quorums
from .fragments import Fragment, fragments_of

Choose = Callable[[Sequence[BookieId], int, Sequence[BookieId]], BookieId]
"""Ensemble, index, excluded bookies -> a bookie for that index. Raises `NotEnoughBookiesError`."""


class SupersededError(BookKeeperError):
    """Another client changed the ledger after its copies were planned, so it must be checked again."""


def targets(fragment: Fragment, bad: Collection[int], choose: Choose) -> dict[int, BookieId]:
    """Choose a replacement bookie for each of these ensemble indexes. Raises `NotEnoughBookiesError`."""
    chosen, refusal = _targets(fragment, sorted(bad), choose, ())
    if refusal is not None:
        raise refusal
    return chosen


def possible_targets(
    fragment: Fragment, bad: Collection[int], choose: Choose, writable: Collection[BookieId]
) -> dict[int, BookieId]:
    """Choose replacements for as many indexes as possible. Without a spare, an index keeps a `writable` bookie.

    Raises `NotEnoughBookiesError` if there is none at all.
    """
    gone_first = sorted(bad, key=lambda index: (fragment.ensemble[index] in writable, index))
    chosen, refusal = _targets(fragment, gone_first, choose, writable)
    if refusal is not None and not chosen:
        raise refusal
    return chosen


def _targets(
    fragment: Fragment, bad: Sequence[int], choose: Choose, writable: Collection[BookieId]
) -> tuple[dict[int, BookieId], NotEnoughBookiesError | None]:
    """Return the chosen bookies by ensemble index, and the error if an index got none."""
    ensemble = list(fragment.ensemble)
    excluded = [fragment.ensemble[index] for index in sorted(bad)]
    chosen: dict[int, BookieId] = {}
    refusal = None
    for index in bad:
        try:
            chosen[index] = ensemble[index] = choose(ensemble, index, excluded)
            excluded.append(chosen[index])
        except NotEnoughBookiesError as error:
            if ensemble[index] in writable:
                chosen[index] = ensemble[index]
            else:
                refusal = error
    return chosen, refusal


def misplaced(metadata: LedgerMetadata, judge: Callable[[Sequence[BookieId], Quorums], Adherence]) -> list[Fragment]:
    """Return the fragments of a closed ledger that violate the placement policy, in order."""
    return [
        fragment
        for fragment in fragments_of(metadata, metadata.last_entry_id)
        if judge(fragment.ensemble, fragment.quorums) is Adherence.FAIL
    ]


def differences(fragment: Fragment, ensemble: Sequence[BookieId]) -> dict[int, BookieId]:
    """Return the bookies of this ensemble that differ from the fragment's, by index."""
    pairs = zip(fragment.ensemble, ensemble, strict=True)
    return {index: new for index, (old, new) in enumerate(pairs) if new != old}


def copies(fragment: Fragment, chosen: Mapping[int, BookieId], first: int, last: int) -> dict[BookieId, list[int]]:
    """Return the entry ids from `first` to `last` that each replacement bookie must store."""
    part = fragment.part(first, last)
    return {chosen[index]: [*part.holds(index)] for index in sorted(chosen)}


def is_moved(record: LedgerMetadata, fragment: Fragment, chosen: Mapping[int, BookieId]) -> bool:
    """Return whether the metadata already has the replacement bookies in this fragment's ensemble."""
    return record.ensembles.get(fragment.first) == fragment.with_bookies(chosen).ensemble


def moved(record: LedgerMetadata, fragment: Fragment, chosen: Mapping[int, BookieId]) -> LedgerMetadata:
    """Return the metadata with the new bookies. Raises `SupersededError` if the fragment has changed."""
    following = record.next_ensemble_change(fragment.first)
    end = following - 1 if following != -1 else max(record.last_entry_id, fragment.first - 1)
    if record.ensembles.get(fragment.first) != fragment.ensemble or end != fragment.last:
        raise SupersededError(
            f"ledger {fragment.ledger_id}: the fragment at entry {fragment.first} was changed while it was copied"
        )
    return record.with_ensemble(fragment.first, fragment.with_bookies(chosen).ensemble)
