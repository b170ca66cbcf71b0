"""Finds the row of units below a CSV header and the row of totals at the end, which describe the data.

Either may also be data. So each is a bad row, unless the option `unitsRow` or `totalsRow` says to skip or keep it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice

from .csv_dialect import Dialect
from .csv_rows import CsvBatch

_TOTAL = re.compile(
    r"\W*(grand |sub)?(total|totals|totale|totalt|totaal|total général|total general|total geral|sum|summe|summa|suma"
    r"|somme|gesamt|gesamtsumme|gesamtergebnis|insgesamt|razem|celkem|yhteensä|toplam|итого|всего|合計|合计|総計|总计|합계)"
    r"\b\W*",
    re.IGNORECASE,
)
MAX_NOTES = 10
"""How many rows with a single field, such as the date of an export, may follow the totals."""
_CAUSE = "this looks like a row of {0}; set {0}Row=skip to leave it out, or {0}Row=keep to store it"


def with_units_row(batches: Iterable[CsvBatch], line: int, choice: str | None) -> Iterator[CsvBatch]:
    """Apply the option `unitsRow` to the row that starts at this line."""
    for batch in batches:
        is_units = choice != "keep" and batch.lines[0] == line
        yield _set_aside(batch, 0, "units", choice) if is_units else batch


def with_totals_row(
    batches: Iterable[CsvBatch], dialect: Dialect, choice: str | None, warn: Callable[[str], None]
) -> Iterator[CsvBatch]:
    """Apply the option `totalsRow` to a file's last row of figures if it starts with the label of a total, and to the
    notes below it."""
    tail: list[CsvBatch] = []
    for batch in batches:
        tail.append(batch)
        if len(tail) > 2:  # the notes may be in a batch of their own
            yield tail.pop(0)
    summary = [] if choice == "keep" else _summary_rows(tail, dialect)
    for index, row, first_field in summary:
        if choice == "skip" and not _TOTAL.fullmatch(first_field):
            warn(f"skipped line {tail[index].lines[row]} ({first_field[:40]!r}) as a row of totals or a note below it")
        tail[index] = _set_aside(tail[index], row, "totals", choice)
    yield from tail


def _summary_rows(tail: Sequence[CsvBatch], dialect: Dialect) -> list[tuple[int, int, str]]:
    """Return the batch, the index and the first field of the row of totals and of each note, from the last one up."""
    places = ((index, row) for index in reversed(range(len(tail))) for row in reversed(range(len(tail[index].lines))))
    found = []
    for index, row in islice(places, MAX_NOTES + 1):
        text = tail[index].texts()[row].as_py().decode(errors="replace")
        filled = [field for each in dialect.rows([text], 1) for field in each.fields if field.strip()]
        found.append((index, row, filled[0] if filled else ""))
        is_note = len(filled) <= 1
        if not is_note:
            return found if _are_totals(filled, len(tail[index].columns)) else []
    return []


def _are_totals(filled: Sequence[str], width: int) -> bool:
    if not any(re.search(r"\d", field) for field in filled[1:]):
        return False
    has_gaps = len(filled) < width
    # Names such as `Total Energies` start with the word too, but they come in complete rows.
    return bool(_TOTAL.match(filled[0]) if has_gaps else _TOTAL.fullmatch(filled[0]))


def _set_aside(batch: CsvBatch, row: int, kind: str, choice: str | None) -> CsvBatch:
    return batch.without(row) if choice == "skip" else batch.refusing(row, _CAUSE.format(kind))
