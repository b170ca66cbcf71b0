"""An inverted index of ledger ids, built by one scan of the metadata. No I/O."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection, Hashable, Sequence
from functools import partial

from ..doctor.replicas import awaits_new_member, replicas_left
from ..errors import CorruptMetadata
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId

MAX_VALUES = 200_000
"""Distinct custom metadata values in the index."""
MAX_VALUE_BYTES = 256

PROBLEMS = ("corrupt-metadata", "unreadable", "unrecoverable", "last-copy", "under-replicated")
"""The worst first."""
COLUMNS = ("entries", "length", "created_ms", "fragment_count")
UNKNOWN = -1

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


def figures_of(record: LedgerMetadata | CorruptMetadata) -> dict[str, int | None]:
    """A ledger's values in the `COLUMNS`."""
    if isinstance(record, CorruptMetadata):
        return dict.fromkeys(COLUMNS)
    return {
        "entries": record.last_entry_id + 1 if record.closed else None,
        "length": record.length if record.closed else None,
        "created_ms": record.ctime if record.ctime > 0 else None,
        "fragment_count": len(record.ensembles),
    }


class LedgerIndex:
    """Ascending ledger ids by search term, and the values by which they can be sorted."""

    def __init__(self) -> None:
        self.has_all_values = True
        self.at_risk: dict[int, int] = {}
        """The rank of each such ledger's worst problem, which counts from 1 at the end of `PROBLEMS`."""
        self._postings: dict[Term, array[int]] = {}
        self._columns = {name: array("q") for name in COLUMNS}
        """In the order of the ids of `ALL`."""
        self._values = 0
        self._selection: tuple[Hashable, Sequence[int]] = None, ()

    def add(self, ledger_id: int, record: LedgerMetadata | CorruptMetadata, available: Collection[BookieId]) -> None:
        terms = terms_of(record, available)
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
        for name, value in figures_of(record).items():
            self._columns[name].append(UNKNOWN if value is None else value)
        if ("health", "problem") in terms:
            self.at_risk[ledger_id] = len(PROBLEMS) - PROBLEMS.index(problems(record, available)[0])

    def ids(self, term: Term) -> Sequence[int]:
        return self._postings.get(term, ())

    def count(self, term: Term) -> int:
        return len(self.ids(term))

    def select(self, terms: frozenset[Term], among: frozenset[int] | None, column: str) -> Sequence[int]:
        """Return the ids that match all terms, in ascending order of a column or of "id". Ledgers in `among` need not
        be in the index. The last result is kept, because an open page asks for it again and again."""
        if among is None and len(terms) <= 1 and column == "id":
            return self.ids(next(iter(terms), ALL))
        key = terms, among, column, self.count(ALL)
        if self._selection[0] != key:
            sets: list[Collection[int]] = [*map(self.ids, terms), *([] if among is None else [among])]
            smallest, *others = sorted(sets or [self.ids(ALL)], key=len)
            found = sorted(set(smallest).intersection(*others) if others else smallest)
            if column != "id":
                found.sort(key=partial(self._value, column))
            self._selection = key, array("q", found)
        return self._selection[1]

    def _value(self, column: str, ledger_id: int) -> int:
        ids = self.ids(ALL)
        position = bisect_left(ids, ledger_id)
        is_indexed = position < len(ids) and ids[position] == ledger_id
        return self._columns[column][position] if is_indexed else UNKNOWN
