"""Collects what a task's change events show of their source tables. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from ..ordering import Place
from ..source_tables import ColumnNames, Sighting
from .debezium import Change
from .logical_types import Shape

_Group = tuple[str, ColumnNames, bool]
"""A source table, the fields of its rows, and whether they are from a snapshot."""
Numbered = tuple[int, Change]


class Sightings:
    """Takes the events of one partition at a time. Only the first and last of each group need a place.

    The events between two calls of `locate` must be in order.
    """

    def __init__(self) -> None:
        self._found: dict[tuple[int, _Group], Sighting] = {}
        self._first: dict[_Group, tuple[Numbered, frozenset[str]]] = {}
        self._last: dict[_Group, Numbered] = {}
        self._truncations: list[Numbered] = []
        self.truncations: list[tuple[str, Place]] = []
        self.own_topics: dict[str, Sequence[str]] = {}
        """The value of `Source.topics` for each table."""

    def add(self, number: int, shape: Shape | None, change: Change) -> None:
        """Note an event by its number among those since the last `locate`."""
        if (table := change.table) is None or change.operation == "d":
            return
        if change.operation == "t":
            self._truncations.append((number, change))
            self.own_topics[table.name] = table.topics
        elif isinstance(change.row, dict):
            group = table.name, tuple(change.row), change.operation == "r"
            self._last[group] = number, change
            if group not in self._first:
                self._first[group] = (number, change), _filled(shape, change)
                self.own_topics[table.name] = table.topics

    def locate(self, places: Callable[[Sequence[Numbered]], Iterable[Place]]) -> None:
        """Replace the numbers of the events so far with their places."""
        firsts = places([event for event, _ in self._first.values()])
        lasts = places([self._last[group] for group in self._first])
        for (group, (_, filled)), first, last in zip(self._first.items(), firsts, lasts, strict=True):
            columns = tuple(sorted(name for name in group[1] if not name.startswith("__")))  # flattening adds those
            new = Sighting(group[0], columns, first, last, filled)
            known = self._found.get((first.partition, group), new)
            earliest = known if known.first.offset <= first.offset else new
            latest = known if known.last.offset > last.offset else new
            self._found[first.partition, group] = earliest._replace(last=latest.last)
        for (_, change), place in zip(self._truncations, places(self._truncations), strict=True):
            assert change.table is not None
            self.truncations.append((change.table.name, place))
        self._first, self._last, self._truncations = {}, {}, []

    @property
    def rows(self) -> list[Sighting]:
        return list(self._found.values())

    @property
    def snapshots(self) -> list[tuple[str, Place]]:
        return [(each.table, each.last) for each in self._found.values() if each.last.snapshot]


def _filled(shape: Shape | None, change: Change) -> frozenset[str]:
    """Return the columns for which an event suggests values in the rows that are older than the column."""
    has_schema = shape is not None and shape.filled is not None
    filled = set(shape.filled or ()) if shape is not None else set()
    if change.operation == "u" and isinstance(change.before, dict):
        filled.update(name for name, value in change.before.items() if value is not None)
    elif not has_schema:
        filled.update(name for name, value in change.row.items() if value is not None)
    return frozenset(filled.intersection(change.row))
