"""Follows the database tables whose change events share a topic, such as a table's partitions or shards. No I/O.

A database sends no events for the rows that a change of its columns affects. The next event only shows that the columns
differ, so the job keeps the places between which each source table had each list of columns. Rows under an earlier list
are outdated until a snapshot or a truncation follows them. All facts merge by their places, so the order in which
partitions are read does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cmp_to_key
from itertools import pairwise, product
from typing import NamedTuple, TypeVar

from .ordering import Order, Place

T = TypeVar("T")

ColumnNames = tuple[str, ...]
BEGINNING = Place(-1, -1, -1, -1)
"""Precedes every record."""


class Sighting(NamedTuple):
    """The events of one source table with the same columns, in one partition of the topic."""

    table: str
    columns: ColumnNames
    first: Place
    last: Place
    filled: frozenset[str]
    """The columns that may have a value in older rows, if the first of these events is the first to have them."""


class Span(NamedTuple):
    """The first and the last event of a source table with one list of columns."""

    layout: int
    """The list's index in `SourceTables.layouts`."""
    first: Place
    last: Place


class SourceTable(NamedTuple):
    spans: Sequence[Span] = ()
    """In the order of their last events."""
    refreshed: Place | None = None
    """The last truncation, or the last row of a snapshot. The job may have looked ahead for it."""
    truncation: Place | None = None


class ColumnChange(NamedTuple):
    """A column that the stored rows of a source table lack, or should no longer have."""

    column: str
    is_added: bool
    table: str
    last: Place
    """The last event before the change."""


@dataclass(frozen=True)
class SourceTables:
    """What a table's events have shown of their sources, by the names of those."""

    tables: Mapping[str, SourceTable] = field(default_factory=dict)
    layouts: Sequence[ColumnNames] = ()
    filled: Sequence[str] = ()
    """The columns that may have had values in older rows when they appeared."""
    unlabelled: str | None = None
    """The source of the stored rows that do not name theirs, or None if that is unknown."""

    @property
    def with_rows(self) -> set[str]:
        """The tables that have sent rows."""
        return {name for name, table in self.tables.items() if table.spans}

    @property
    def truncations(self) -> dict[str, Place]:
        return {name: table.truncation for name, table in self.tables.items() if table.truncation is not None}

    def with_sightings(self, order: Order, sightings: Iterable[Sighting]) -> SourceTables:
        tables, layouts, filled = dict(self.tables), list(self.layouts), set(self.filled)
        for each in in_order(order, sightings, lambda each: each.first):
            if each.columns not in layouts:
                new = set(each.columns).difference(*layouts)
                filled = (filled - new) | (each.filled & new)
                layouts.append(each.columns)
            table = tables.get(each.table, SourceTable())
            spans = _with_span(order, table.spans, Span(layouts.index(each.columns), each.first, each.last))
            tables[each.table] = table._replace(spans=spans)
        return replace(self, tables=tables, layouts=layouts, filled=sorted(filled))

    def with_refreshes(self, order: Order, places: Iterable[tuple[str, Place]]) -> SourceTables:
        tables = dict(self.tables)
        for name, place in places:
            table = tables.get(name, SourceTable())
            tables[name] = table._replace(refreshed=order.later(table.refreshed, place))
        return replace(self, tables=tables)

    def with_truncations(self, order: Order, places: Sequence[tuple[str, Place]]) -> SourceTables:
        tables = dict(self.with_refreshes(order, places).tables)
        for name, place in places:
            known = tables[name].truncation
            if known is None or order.is_truncated(known, place):
                tables[name] = tables[name]._replace(truncation=place)
        return replace(self, tables=tables)

    def truncated_parts(self, topic: str) -> Iterator[tuple[str, str]]:
        """Yield each pair of a table with rows, and a truncated table that may be one of its partitions.

        A snapshot of a partitioned table has the rows of its partitions under its own name. No event shows that
        relation, so this goes by the names: a parent has the topic's name, or its partitions extend its own.
        """
        topic_table = _short_name(topic)
        for parent, part in product(sorted(self.with_rows), sorted(self.truncations)):
            names_topic = _short_name(parent) == topic_table and _short_name(part) != topic_table
            if names_topic or part.startswith(f"{parent}_"):
                yield parent, part

    def is_replaced(self, order: Order, name: str, row: Place) -> bool:
        """Return whether a snapshot or a truncation of a source table follows one of its rows."""
        refreshed = self.tables.get(name, SourceTable()).refreshed
        return refreshed is not None and order.is_truncated(row, refreshed)

    def column_changes(self, order: Order) -> Iterator[ColumnChange]:
        """Yield the changes that have outdated some rows."""
        if len(self.layouts) < 2:
            return
        starts: dict[int, Place] = {}
        for table in self.tables.values():
            for present in table.spans[-1:]:
                starts[present.layout] = order.later(starts.get(present.layout), present.first)
        for name, table in self.tables.items():
            steps = [(old, new.layout) for old, new in pairwise(table.spans)]
            for present in table.spans[-1:]:  # an idle partition changes with the others
                steps += [(present, layout) for layout, start in starts.items() if order.precedes(present.last, start)]
            for old, layout in steps:
                if not self.is_replaced(order, name, old.last):
                    yield from self._differences(name, old, layout)

    def replacements(self) -> Iterator[tuple[str, str]]:
        """Yield each pair of a column that a table has lost and one that it has gained at once, as by a rename."""
        for table in self.tables.values():
            for old, new in pairwise(table.spans):
                before = set(self.layouts[old.layout])
                after = set(self.layouts[new.layout])
                yield from product(sorted(before - after), sorted(after - before))

    def _differences(self, name: str, old: Span, layout: int) -> Iterator[ColumnChange]:
        before, after = set(self.layouts[old.layout]), set(self.layouts[layout])
        for column in sorted((after - before).intersection(self.filled)):
            yield ColumnChange(column, True, name, old.last)
        for column in sorted(before - after):
            yield ColumnChange(column, False, name, old.last)

    def settled(self, order: Order, horizon_ms: int) -> SourceTables:
        """Forget each table's earlier columns, and the tables that have been empty since before `horizon_ms`."""
        tables: dict[str, SourceTable] = {}
        numbers: dict[int, int] = {}
        for name, table in self.tables.items():
            if not _has_stayed_empty(order, table, horizon_ms):
                spans = [
                    each._replace(layout=numbers.setdefault(each.layout, len(numbers))) for each in table.spans[-1:]
                ]
                tables[name] = table._replace(spans=spans)
        layouts = [self.layouts[number] for number in numbers]
        filled = sorted(set().union(*layouts).intersection(self.filled))
        return replace(self, tables=tables, layouts=layouts, filled=filled)


def _short_name(name: str) -> str:
    return name.rpartition(".")[2]


def _has_stayed_empty(order: Order, table: SourceTable, horizon_ms: int) -> bool:
    truncation = table.truncation
    if truncation is None or truncation.time >= horizon_ms:
        return False
    return all(order.is_truncated(each.last, truncation) for each in table.spans)


def _with_span(order: Order, spans: Sequence[Span], new: Span) -> list[Span]:
    for known in spans:
        if known.layout == new.layout:
            first = new.first if order.precedes(new.first, known.first) else known.first
            new = Span(new.layout, first, order.later(known.last, new.last))
    others = [each for each in spans if each.layout != new.layout]
    return in_order(order, [*others, new], lambda each: each.last)


def in_order(order: Order, items: Iterable[T], place: Callable[[T], Place]) -> list[T]:
    def compare(first: T, second: T) -> int:
        return -1 if order.precedes(place(first), place(second)) else 1

    return sorted(items, key=cmp_to_key(compare))
