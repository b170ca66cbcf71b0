"""The protocol as shipped keeps its invariants in every state of small ledgers; each planted bug is found."""

from __future__ import annotations

import pytest

from .table import REPLACED, Row, rows

ROWS = [pytest.param(row, marks=() if row.configuration is REPLACED else pytest.mark.long) for row in rows(big=False)]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.name} | {row.configuration}")
def test_row(row: Row) -> None:
    row.run()
