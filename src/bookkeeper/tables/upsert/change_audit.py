"""Checks that a batch of change events leaves a table in the mode `latest` equal to its source.

The database reports no rows for a change of its columns, and Debezium sends null for some unchanged values. A snapshot
corrects both. So the job commits such a batch if the topic has a later snapshot, and otherwise stops.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ..columns import SOURCE_TABLE
from ..doubts import ADDED, DROPPED, NULLS, SEPARATE, SUCCESSOR, TRUNCATION, UNCHANGED, Doubt, case_of
from ..ordering import Order, Place, Truncations
from ..serde.omission import Omission
from ..source_tables import BEGINNING, Sighting, SourceTables, in_order
from ..state import State
from ..table import Table
from ..tasks import Staged

LookAhead = Callable[[], Iterable[Sequence[tuple[str, Place]]]]
"""Yields the snapshots and truncations of each later batch."""
NAMED_TABLES = 5
"""How many source tables an error names."""


@dataclass(frozen=True)
class ChangeAudit:
    """Checks one batch."""

    table: Table
    order: Order
    staged: Sequence[Staged]
    look_ahead: LookAhead

    def known(self) -> SourceTables:
        """Return the source tables before the batch.

        Releases up to 0.7.0 kept only the last truncation. The table's columns show what their events had.
        """
        state = self.table.state
        if state.sources is not None:
            return state.sources
        rows = [row for each in self.staged for row in each.sightings.rows]
        known = SourceTables()
        if state.truncation is not None:
            known = known.with_truncations(self.order, [(name, state.truncation) for name in self._own_topics()])
        if rows and self._has_older_rows():
            first = in_order(self.order, rows, lambda each: each.first)[0]
            columns = tuple(filter(self._may_have_had, first.columns))
            known = known.with_sightings(
                self.order, [Sighting(first.table, columns, BEGINNING, BEGINNING, frozenset())]
            )
        return known

    def merged(self) -> SourceTables | None:
        """Return the source tables after the batch, or None if the topic has had no change events."""
        if self.table.state.sources is None and not self._own_topics():
            return None
        sightings = [each.sightings for each in self.staged]
        sources = self.known().with_sightings(self.order, (row for each in sightings for row in each.rows))
        sources = sources.with_refreshes(self.order, (place for each in sightings for place in each.snapshots))
        sources = sources.with_truncations(self.order, [place for each in sightings for place in each.truncations])
        for parent, part in self._truncated_parts(sources):
            if self.table.accepted().is_given(TRUNCATION, part):
                sources = sources.with_truncations(self.order, [(parent, sources.truncations[part])])
        return replace(sources, unlabelled=self._unlabelled(sources))

    def _truncated_parts(self, sources: SourceTables) -> list[tuple[str, str]]:
        pairs = sources.truncated_parts(self.table.state.job["source"])
        return [(parent, part) for parent, part in pairs if not self.table.accepted().has(SEPARATE, parent)]

    def partial_truncations(self, sources: SourceTables) -> Truncations:
        """Return for each table the last truncation of what may be one of its partitions."""
        places: dict[str, Place] = {}
        for parent, part in self._truncated_parts(sources):
            places[parent] = self.order.later(places.get(parent), sources.truncations[part])
        return Truncations(self.order, places)

    def check_parents(self, state: State, with_old_rows: Collection[str]) -> State:
        """Raise `DoubtError` if some tables have rows that a truncation of one of their partitions may have removed."""
        sources = state.sources or SourceTables()
        last = self.partial_truncations(sources).places
        for parent, part in sources.truncated_parts(state.job["source"]):
            if self.table.accepted().has(SEPARATE, parent):
                state = self.table.with_accepted(state, SEPARATE, parent)
            elif parent in with_old_rows and sources.truncations[part] == last[parent]:
                raise self.table.stop_for([_parent_doubt(parent, part)])
        return state

    def _has_older_rows(self) -> bool:
        """Return whether an earlier release, which keeps no `started_ms`, may have stored some of the rows."""
        state = self.table.state
        is_older = state.offset is not None and state.started_ms is None
        return is_older and self.table.format.file_count() > 0

    def _own_topics(self) -> dict[str, Sequence[str]]:
        return {name: topics for each in self.staged for name, topics in each.sightings.own_topics.items()}

    def _unlabelled(self, sources: SourceTables) -> str | None:
        """Return the source of the rows that do not name one, including those that this batch is about to store."""
        table = self.table
        if table.state.options.get("source_tables"):
            return sources.unlabelled if SOURCE_TABLE in table.names else None
        if sources.unlabelled is not None:
            return sources.unlabelled
        if not self._has_older_rows():
            return min(sources.with_rows, default=None)
        if len(sources.tables) != 1:
            return None
        (name,) = sources.tables
        has_own_topic = table.state.job["source"] in self._own_topics().get(name, ())
        return name if has_own_topic or not name else None

    def needs_labels(self, sources: SourceTables) -> bool:
        """Return whether the table must get the column that names each row's source."""
        names = sources.with_rows | ({sources.unlabelled} - {None})
        return len(names) > 1 and not self.table.state.options.get("source_tables")

    def _is_wanted(self, field: str) -> bool:
        is_omitted = Omission(self.table.omitted()).omits(field)
        return not is_omitted and self.table.naming.column((), field) is not None

    def _may_have_had(self, field: str) -> bool:
        """Return whether stored events may have had a field. Release 0.4.0 made no column for only empty values."""
        is_column = self.table.naming.column((), field) in dict(self.table.values.fields)
        return is_column or self.table.state.legacy or not self._is_wanted(field)

    def check_omitted(self, state: State) -> State:
        """Raise `DoubtError` if a new column may be an omitted one under another name. No snapshot settles that."""
        assert state.sources is not None
        omission = Omission(self.table.omitted())
        former_names = {new: old for old, new in state.sources.replacements() if omission.concerns(old)}
        successors = [new for new in former_names if self._is_wanted(new) and not omission.concerns(new)]
        return self.table.despite([_successor_doubt(new, former_names[new]) for new in successors], state)

    def check_columns(self, state: State, stored: Iterable[str]) -> State:
        """Raise `DoubtError` if a change of the columns has outdated rows. The table gets the columns `stored`."""
        assert state.sources is not None
        columns = set(stored)
        outdated: dict[tuple[str, bool], dict[str, Place]] = defaultdict(dict)
        for change in state.sources.column_changes(self.order):
            has_values = change.is_added or self.table.naming.column((), change.column) in columns
            if has_values and self._is_wanted(change.column):
                places = outdated[change.column, change.is_added]
                places[change.table] = self.order.later(places.get(change.table), change.last)
        return self._despite([_column_doubt(*change, places) for change, places in outdated.items()], state)

    def check_nulls(self, state: State, nulled: Iterable[tuple[str, str, Place]]) -> State:
        """Raise `DoubtError` if a null may stand for the long value that it follows."""
        outdated: dict[str, dict[str, Place]] = defaultdict(dict)
        for column, name, place in nulled:
            outdated[column][name] = self.order.later(outdated[column].get(name), place)
        return self._despite([_null_doubt(column, places) for column, places in outdated.items()], state)

    def _despite(self, doubts: Sequence[Doubt], state: State) -> State:
        if not doubts:
            return state
        sources = state.sources or SourceTables()
        accepted = self.table.accepted()
        later = iter(self.look_ahead())
        while True:
            doubts = [each for each in doubts if not self._is_corrected(sources, each)]
            is_settled = all(accepted.has(each.kind, each.subject) for each in doubts)
            if is_settled or (refreshes := next(later, None)) is None:
                return self.table.despite(doubts, replace(state, sources=sources))
            sources = sources.with_refreshes(self.order, refreshes)

    def _is_corrected(self, sources: SourceTables, doubt: Doubt) -> bool:
        return all(sources.is_replaced(self.order, name, place) for name, place in doubt.outdated.items())


def _snapshot_of(tables: Iterable[str]) -> str:
    names = sorted(filter(None, tables))
    more = f" and {len(names) - NAMED_TABLES:,} more tables" if len(names) > NAMED_TABLES else ""
    if not names:
        return "request a snapshot (flattened events show one only if they have the field __op)"
    return f"request a snapshot of {', '.join(names[:NAMED_TABLES])}{more}"


def _column_doubt(column: str, is_added: bool, outdated: Mapping[str, Place]) -> Doubt:
    if is_added:
        cause = f"the source has the new column {column}, which may have a default, and sends no events for older rows"
        choice = "leave it null in those"
    else:
        cause = f"the source has dropped or renamed the column {column}, and sends no events for older rows"
        choice = "leave its values in those"
    text = f"{cause}; {_snapshot_of(outdated)} and run the job again, or to {choice}, pass"
    return Doubt(ADDED if is_added else DROPPED, column, text, outdated)


def _successor_doubt(column: str, omitted: str) -> Doubt:
    text = (
        f"the source has lost the omitted column {omitted} and gained {column}, which may be its new name; add that "
        "name to --omit, or to store its values, pass"
    )
    return Doubt(SUCCESSOR, column, text)


def _null_doubt(column: str, outdated: Mapping[str, Place]) -> Doubt:
    text = (
        f"an update has null in the column {column}, which had a value, but Debezium also sends null for an unchanged "
        f"long value; set REPLICA IDENTITY FULL in PostgreSQL, {_snapshot_of(outdated)} and run the job again. If no "
        f"update sets that column to null, pass --accept {case_of(UNCHANGED, column)}, and if all its nulls are real,"
    )
    return Doubt(NULLS, column, text, outdated)


def _parent_doubt(parent: str, part: str) -> Doubt:
    text = (
        f"the source has truncated {part}, which may have had some of the rows that came from {parent}; if it is no "
        f"partition of that table, pass --accept {case_of(SEPARATE, parent)}. Otherwise request a snapshot of each "
        "partition, and to remove the earlier rows, pass"
    )
    return Doubt(TRUNCATION, part, text)


def truncation_doubt(name: str, rows: int) -> Doubt:
    text = (
        f"the source has truncated {name}, but {rows:,} rows were stored without the name of their source table; if "
        "the topic has several partitions or shards of a table, first request a snapshot of each. "
        "To remove all of those rows, pass"
    )
    return Doubt(TRUNCATION, name, text)
