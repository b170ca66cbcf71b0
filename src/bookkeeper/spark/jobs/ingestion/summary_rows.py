"""Finds the row of units below a CSV header and the row of totals at the end, which describe the data.

Either may also be data. So each is a bad row, unless the option `unitsRow` or `totalsRow` says to skip or keep it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

from .csv_dialect import Dialect
from .csv_rows import CsvBatch

_TOTAL = re.compile(
    r"\W*(grand |sub)?(total|totals|totale|totalt|totaal|total général|total general|total geral|sum|summe|summa|suma"
    r"|somme|gesamt|gesamtsumme|gesamtergebnis|insgesamt|razem|celkem|yhteensä|toplam|итого|всего|合計|合计|総計|总计|합계)"
    r"\b\W*",
    re.IGNORECASE,
)
_CAUSE = "this looks like a row of {0}; set {0}Row=skip to leave it out, or {0}Row=keep to store it"


def with_units_row(batches: Iterable[CsvBatch], line: int, choice: str | None) -> Iterator[CsvBatch]:
    """Apply the option `unitsRow` to the row that starts at this line."""
    for batch in batches:
        is_units = choice != "keep" and batch.lines[0] == line
        yield _set_aside(batch, 0, "units", choice) if is_units else batch


def with_totals_row(
    batches: Iterable[CsvBatch], dialect: Dialect, choice: str | None, warn: Callable[[str], None]
) -> Iterator[CsvBatch]:
    """Apply the option `totalsRow` to the last row, if it starts with the label of a total and has a figure."""
    last = None
    for batch in batches:
        if last is not None:
            yield last
        last = batch
    if last is None:
        return
    label = _totals_label(last, dialect) if len(last.lines) and choice != "keep" else None
    if label is not None and choice == "skip" and not _TOTAL.fullmatch(label):
        warn(f"skipped line {last.lines[-1]} ({label[:40]!r}) as a row of totals")
    yield last if label is None else _set_aside(last, len(last.lines) - 1, "totals", choice)


def _totals_label(batch: CsvBatch, dialect: Dialect) -> str | None:
    text = batch.texts()[-1].as_py().decode(errors="replace")
    fields = [field for row in dialect.rows([text], 1) for field in row.fields]
    filled = [field for field in fields if field.strip()]
    if not any(re.search(r"\d", field) for field in filled[1:]):
        return None
    has_gaps = len(filled) < len(batch.columns)
    # Names such as `Total Energies` start with the word too, but they come in complete rows.
    is_label = _TOTAL.match(filled[0]) if has_gaps else _TOTAL.fullmatch(filled[0])
    return filled[0] if is_label else None


def _set_aside(batch: CsvBatch, row: int, kind: str, choice: str | None) -> CsvBatch:
    return batch.without(row) if choice == "skip" else batch.refusing(row, _CAUSE.format(kind))
