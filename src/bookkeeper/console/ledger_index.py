"""An inverted index of ledger ids, built by one scan of the metadata. No I/O."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence

from ..doctor.replicas import awaits_new_member, replicas_left
from ..errors import CorruptMetadata
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId

MAX_VALUES = 200_000
"""Distinct custom metadata values in the index."""
MAX_VALUE_BYTES = 256
MAX_CANDIDATES = 5000
"""Ids that one page examines when filters are combined."""

Term = tuple[str, str]
ALL: Term = ("all", "")


def problems(record: LedgerMetadata | CorruptMetadata, available: Collection[BookieId]) -> list[str]:
    """The names of the `doctor` findings that count a ledger, the worst first."""
    if isinstance(record, CorruptMetadata):
        return ["corrupt-metadata"]
    if all(bookie in available for members in record.ensembles.values() for bookie in members):
        return []
    replicas = replicas_left(record, available)
    conditions = {
        "unreadable": replicas.fewest == 0,
        "unrecoverable": not replicas.recoverable,
        "last-copy": 1 == replicas.fewest < record.write_quorum,
        "under-replicated": 1 < replicas.fewest < record.write_quorum or awaits_new_member(record, available),
    }
    return [name for name, holds in conditions.items() if holds]


def terms_of(record: LedgerMetadata | CorruptMetadata, available: Collection[BookieId]) -> set[Term]:
    """The search terms that a ledger matches."""
    terms = {ALL}
    for name in problems(record, available):
        terms |= {("health", name), ("health", "problem")}
    if isinstance(record, LedgerMetadata):
        terms.add(("state", record.state.name.lower()))
        terms.update(("bookie", bookie) for members in record.ensembles.values() for bookie in members)
        values = record.custom_metadata.values()
        terms.update(("value", each.decode(errors="replace")) for each in values if len(each) <= MAX_VALUE_BYTES)
    return terms


class LedgerIndex:
    """Ascending ledger ids by search term."""

    def __init__(self) -> None:
        self._postings: dict[Term, array[int]] = {}
        self._values = 0
        self.has_all_values = True

    def add(self, ledger_id: int, terms: Collection[Term]) -> None:
        for term in terms:
            ids = self._postings.get(term)
            if ids is None:
                if term[0] == "value" and self._values == MAX_VALUES:
                    self.has_all_values = False
                    continue
                self._values += term[0] == "value"
                ids = self._postings[term] = array("q")
            assert not ids or ids[-1] < ledger_id
            ids.append(ledger_id)

    def count(self, term: Term) -> int:
        return len(self._postings.get(term, ()))

    def page(self, terms: Collection[Term], start: int, limit: int) -> tuple[list[int], int | None]:
        """Ids from `start` downwards that match all terms, and the start of the next page."""
        postings: list[Sequence[int]] = [self._postings.get(term, ()) for term in terms]
        shortest, *others = sorted(postings, key=len)
        found: list[int] = []
        for examined, position in enumerate(reversed(range(bisect_right(shortest, start)))):
            ledger_id = shortest[position]
            if len(found) == limit or examined == MAX_CANDIDATES:
                return found, ledger_id
            if all(_contains(ids, ledger_id) for ids in others):
                found.append(ledger_id)
        return found, None


def _contains(ids: Sequence[int], wanted: int) -> bool:
    position = bisect_left(ids, wanted)
    return position < len(ids) and ids[position] == wanted
