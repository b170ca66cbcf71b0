"""Filters, sorts and pages the rows of a list. No I/O.

The parameters are `q`, `sort` and `start`. `sort` names a column, after a minus sign for descending order. On a page
with several lists, each parameter starts with the list's name and a dot.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from operator import itemgetter
from typing import Any, NamedTuple, Self

from ..web.messages import BadBodyError, Request

PAGE_SIZE = 25

Row = dict[str, Any]


class Listing(NamedTuple):
    """The part of a list that a request asks for."""

    query: str
    sort: str
    start: int
    size: int

    @classmethod
    def of(cls, request: Request, default_sort: str, name: str = "", size: int = PAGE_SIZE) -> Self:
        prefix = f"{name}." if name else ""
        query = request.parameters.get(f"{prefix}q", "").strip()
        sort = request.parameters.get(f"{prefix}sort") or default_sort
        return cls(query, sort, request.integer(f"{prefix}start"), size)

    @property
    def is_descending(self) -> bool:
        return self.sort.startswith("-")

    def column(self, known: Container[str]) -> str:
        """Return the column to sort by. Raises `BadBodyError`."""
        column = self.sort.removeprefix("-")
        if column not in known:
            raise BadBodyError(f"this list cannot be sorted by {column!r}")
        return column

    def positions(self, total: int) -> range:
        """Return the positions on the page. If the list has shrunk below `start`, that is its last page."""
        start = self.start if self.start < total else max(total - 1, 0) // self.size * self.size
        return range(start, min(start + self.size, total))

    def as_json(self, rows: Sequence[Row], total: int) -> dict[str, Any]:
        """Describe the page that has these rows."""
        start = self.positions(total).start
        return {"rows": rows, "total": total, "start": start, "size": self.size, "sort": self.sort}

    def page(self, rows: Iterable[Row], searched: Sequence[str] = ("name",)) -> dict[str, Any]:
        """Return a page of the rows that have the query in a `searched` column. Rows without a value come last."""
        query = self.query.casefold()
        found = [row for row in rows if any(query in str(row[column] or "").casefold() for column in searched)]
        if found:
            column = self.column(found[0])
            known = [row for row in found if row[column] is not None]
            unknown = [row for row in found if row[column] is None]
            found = sorted(known, key=itemgetter(column), reverse=self.is_descending) + unknown
        return self.as_json([found[position] for position in self.positions(len(found))], len(found))
