"""A table together with the job's state, which change in one atomic step.

Each commit holds the state, and thus the position in the source that matches its rows, even after a rollback. A copy
in a file outlasts the format's history. Versions only grow, and every file's name has the version for which it was
written.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa

from ..spark.errors import JobError, OptionError
from ..streams.rows.types import DataType, leaves, struct_of
from .columns import (
    CHANGE_TYPE,
    DELETED,
    OPTIONAL_COLUMNS,
    OPTIONAL_TYPES,
    RECORD_COLUMNS,
    STRING,
    walk,
)
from .doubts import LOST_COMMIT, Accepted, Doubt, DoubtError, cases_for, doubt_error
from .formats.api import Commit, DataFile, FileLayout, TableFormat
from .formats.ownership import Ownership, check_unused_folder, has_committed_files
from .formats.statistics import audit
from .index_format import KeyRange
from .indexes import Indexes
from .naming import ICEBERG_RESERVED, PORTABLE, Naming
from .plan import APPEND, LATEST, MERGE_ON_READ, TablePlan, parse_fields
from .rows import RowReader
from .serde.key_kinds import Comparison
from .state import STATE, State
from .storage import layout
from .storage.exchange import RowNumbers
from .storage.layout import FEED, INDEXES, STAGING, STATES, TableFile, packed, small_file_groups, total_size, version_of
from .tasks import Input, RunTasks, Writing

_RECORD_TYPES = RECORD_COLUMNS | OPTIONAL_TYPES
_UNSET = {"updates": None, "portable_names": False, "headers": False}

_KEPT_BY_ROLLBACK = ("omit", "erase_after", "default_erase_after", "accept")
_RESTORED_WITH_ROWS = ("offset", "tombstones", "truncation", "sources", "pending")
ERASE_SECONDS = 7 * 86_400.0
"""The default of `erase_after` in the mode `latest`."""
MARKED_BYTES = 8 * layout.FILE_BYTES
"""The size of the files in which one task marks rows."""
SHORT_HISTORY = 900.0
"""The default history in the mode `latest`, where each version can be a copy of the table."""


class Edit(NamedTuple):
    """What a commit does to the files of a table."""

    units: Sequence[Sequence[Input]] = ()
    """The input of each task that writes data files. The data files among it are removed."""
    emptied: Sequence[DataFile] = ()
    marked: Mapping[DataFile, RowNumbers] = {}
    """The rows to mark as deleted."""
    feed: Sequence[Input] = ()
    renaming: Naming | None = None
    corrected: Sequence[DataFile] | None = None
    erases: bool = False


class Table:
    """A table that the job writes. A new one gets the columns `values`, and those that describe a record."""

    def __init__(
        self, format: TableFormat, plan: TablePlan, job: Mapping[str, Any], values: DataType, run: RunTasks
    ) -> None:
        self.format, self.run, self._plan, self._job = format, run, plan, job
        self._record = [name for name in RECORD_COLUMNS if name != DELETED or job["mode"] == APPEND]
        own = [
            (PORTABLE.get(name, name) if plan.portable_names else name, RECORD_COLUMNS[name]) for name in self._record
        ]
        self._initial = struct_of([*self._naming({}, [], portable=plan.portable_names).of_type(values).fields, *own])
        self.ownership, self._configured = Ownership(format), False
        self.state, self.values = State(job), values
        self._cases = cases_for(plan.source, plan.accept)
        self.key_ranges: dict[str, KeyRange] = {}
        """The keys that each file can have, as far as tasks have reported them."""

    def notify(self, message: str) -> None:
        self.format.binding.notify(message)

    def accepted(self, state: State | None = None) -> Accepted:
        return Accepted(self._cases, (state or self.state).options.get("accept", ()))

    def with_accepted(self, state: State, kind: str, subject: str = "") -> State:
        """Return a state that remembers an accepted case."""
        cases = self.accepted(state).with_case(kind, subject).remembered
        return replace(state, options={**state.options, "accept": cases})

    def despite(self, doubts: Sequence[Doubt], state: State) -> State:
        """Return a state that remembers the doubts. Raises `DoubtError` unless the user has accepted them all."""
        if refused := [each for each in doubts if not self.accepted().has(each.kind, each.subject)]:
            raise self.stop_for(refused)
        for each in doubts:
            state = self.with_accepted(state, each.kind, each.subject)
        return state

    def stop_for(self, doubts: Sequence[Doubt]) -> DoubtError:
        return doubt_error(self.format.name, doubts, f"{self._plan.source}/" if self._plan.shared else "")

    def peek(self) -> State | None:
        """Return the state of a table that may not exist, without any change."""
        if not self.format.exists():
            return None
        self.format.load(self._initial)
        self._read_checkpoint()
        return self.state

    @property
    def is_new(self) -> bool:
        """Whether no batch has ever been committed."""
        return self._unused and not self.state.replaying

    def inherit(self, omitted: Collection[str], erase_after: float | None) -> None:
        """Add to the options of this run, before they are applied."""
        plan = self._plan
        names = (parse_fields(plan.omit) | set(omitted)) - parse_fields(plan.stop_omitting)
        limit = erase_after if plan.erase_after is None else plan.erase_after
        self._plan = replace(plan, omit=",".join(sorted(names)), erase_after=limit)

    def load(self) -> None:
        """Read the table and its state, creating them if necessary. Raises `OptionError` for another job's table."""
        table = self.format
        table.load(self._initial)
        self._read_checkpoint()
        table.binding.options, table.binding.subscriber = self.state.options, self.state.subscriber
        unused = self._unused = not (self.state.offset or table.file_count())
        if unused:  # only failed attempts so far
            self.state = replace(self.state, job=self._job, audited=True)
        elif not table.version:
            raise OptionError(f"the table {table.name} was not written by this job; use a new one")
        for name, value in self._job.items():
            if (stored := self.state.job.get(name)) != value:
                raise OptionError(f"the table {table.name} has {name}={stored}, not {value}; use a new table")
        self._find_record_columns(unused=unused)
        if self.state.v == 1:
            maps = [".".join((*path, "")) for path, kind in walk(self.values) if kind.name == "map"]
            texts = [path for path, kind in leaves(self.values) if kind == STRING and not path.startswith(tuple(maps))]
            self.state = replace(self.state, v=2, legacy=not unused, inferred=() if unused else texts)

    def check_commits(self) -> None:
        """Check that no earlier commit was overwritten. The loaded files would then not be the table's.

        Raises `DoubtError` if the owner's commit was lost instead. The state keeps that, since the check looks only at
        recent commits.
        """
        found = self.format.check_commits(replays=self._job["mode"] in (APPEND, LATEST))
        if (number := self.state.lost_commit or found) is None:
            return
        if self.state.lost_commit is None and not self.accepted().has(LOST_COMMIT, str(number)):
            self.rearrange(replace(self.state, lost_commit=number))
        text = (
            f"your statement in version {number} has overwritten a commit of the job, but a checkpoint has that "
            "commit, so the statement has no effect; repeat it while the job is stopped, and then pass"
        )
        state = self.despite([Doubt(LOST_COMMIT, str(number), text)], replace(self.state, lost_commit=None))
        if state != self.state:
            self.rearrange(state)

    def check_folder(self) -> None:
        """Find out whether another table uses the folder. Raises `OptionError` if a new table would share it."""
        table, state = self.format, self.state
        if not table.version and has_committed_files(table.storage):
            self.load()  # a second job may have written them
            if not table.version:
                check_unused_folder(table.storage, table.name)
        usual, named = self.indexes, (*state.tombstones, *state.pending, *state.dead_letters)
        self.ownership.refresh([table.version, *(version_of(file.path) for file in named)])
        if self.ownership.others and usual.folder == INDEXES and self._job["mode"] == LATEST:
            table.storage.delete(map(usual.path, self.indexed_files()))

    def _read_checkpoint(self) -> None:
        table, found = self.format, self.format.checkpoint()
        if found.state is not None:
            state = STATE.decode(found.state.encode(), table.name)
        else:
            try:
                state = self.read_state(found.version) if found.version else State(self._job)
            except FileNotFoundError:
                raise JobError(f"the table {table.name} lacks {STATES}; restore that, or use a new table") from None
        self.rolled_back = found.version != table.version
        if self.rolled_back:
            self.notify("it was rolled back, so the job reads the records after that version again")
            if found.columns_state is not None:
                rows = {name: getattr(state, name) for name in _RESTORED_WITH_ROWS}
                state = replace(STATE.decode(found.columns_state.encode(), table.name), **rows)
            if found.last_state is not None:
                last = STATE.decode(found.last_state.encode(), table.name).options
                kept = {name: last[name] for name in _KEPT_BY_ROLLBACK if name in last}
                state = replace(state, options={**state.options, **kept})
            state = replace(state, dead_letters=(), spare_files=0, replaying=True, audited=None, key_encodings=None)
        self.state = state

    def read_state(self, version: int) -> State:
        path = f"{STATES}/{version}.json"
        return STATE.decode(self.format.storage.read(path), f"{self.format.name}/{path}")

    def _find_record_columns(self, *, unused: bool) -> None:
        columns, moved, options = dict(self.format.row.fields), self.format.moved_columns(), self.state.options
        self.names: dict[str, str] = {}
        """The table's name for each column that describes a record."""
        optional = (name for option, some in OPTIONAL_COLUMNS.items() if options.get(option) for name in some)
        for record in [*RECORD_COLUMNS, *optional]:
            needed = record in self._record
            known = [record, PORTABLE.get(record, record)][: 1 + (needed or bool(options.get("portable_names")))]
            present = [name for each in known if (name := moved.get((each,), each)) and name in columns]
            if present and columns[present[0]] == _RECORD_TYPES[record]:
                self.names[record] = present[0]
            elif needed and unused and record == DELETED:
                self.names[record] = known[self._plan.portable_names]
            elif needed:
                cause = (
                    f"has lost or changed the column {record}" if self.format.version else "was not written by this job"
                )
                raise OptionError(f"the table {self.format.name} {cause}; use a new one")
        self.values = struct_of(each for each in columns.items() if each[0] not in self.names.values())
        self.naming = self._naming(moved, [*self.names.values()], portable=options.get("portable_names", False))

    def _naming(self, moved: Any, taken: Sequence[str], *, portable: bool) -> Naming:
        reserved = {
            *RECORD_COLUMNS,
            *map(str.lower, taken),
            *((*ICEBERG_RESERVED, *PORTABLE.values()) if portable else ()),
        }
        return Naming(moved, frozenset(reserved), portable and self._plan.format == "delta")

    @property
    def reader(self) -> RowReader:
        return RowReader(self.format.storage, self.format.schema, self.names, self.naming)

    @property
    def comparison(self) -> Comparison:
        if self._plan.debezium:
            return Comparison.PRIMARY
        return Comparison.FIELDS if self.state.compares_fields else Comparison.EXACT

    @property
    def indexes(self) -> Indexes:
        return Indexes(self.reader, self.comparison, self._plan.schemas, self.ownership.indexes)

    def indexed_files(self) -> list[DataFile | TableFile]:
        return [*self.format.files(), *self.state.tombstones]

    def with_values(self, values: DataType) -> DataType:
        """Return all of the table's columns, with these value columns."""
        own = {name: _RECORD_TYPES[record] for record, name in self.names.items()}
        return struct_of((dict(self.format.row.fields) | dict(values.fields) | own).items())

    def configure(self) -> None:
        """Apply the options that differ from those of the last run. The commit also stops a job of release 0.4.0."""
        if self.rolled_back or not self._configured:
            self._apply_options()
        if not self.state.audited:
            self._correct_statistics()

    def _correct_statistics(self) -> None:
        """Replace the bounds that older releases stored without proof, and report whether any was wrong."""
        self.state = replace(self.state, audited=True)
        if not (stored := self.format.unproven_bounds()):
            return
        units = [[(file.path, stored[file]) for file in group] for group in packed(stored)]
        results = (
            each for some in self.run(units, partial(audit, self.format.storage), total_size(stored)) for each in some
        )
        found = {file: each for file, each in zip(stored, results, strict=True) if each}
        if wrong := [each.wrong for each in found.values() if each.wrong]:
            self.notify(
                f"correcting wrong bounds of {', '.join(sorted(set().union(*wrong)))} in {len(wrong)} of {len(stored)} "
                "files; filters on these columns may have missed rows, and a DELETE may have removed other rows, so "
                "repeat such queries, and compare the table with its source if you have deleted rows"
            )
        else:
            self.notify(
                "checked the bounds of the present files, and none was wrong; a file that a DELETE has removed cannot "
                "be checked, so compare the table with its source if you have deleted rows"
            )
        corrected = [replace(file, statistics=each.statistics) for file, each in found.items()]
        self.rearrange(self.state, Edit(corrected=corrected))

    def _apply_options(self) -> None:
        given = {name: value for name, unset in _UNSET.items() if (value := getattr(self._plan, name)) is not unset}
        changed = {name: value for name, value in given.items() if self.state.options.get(name) != value}
        changed |= self._apply_history()
        if self._job["mode"] in (APPEND, LATEST):
            changed |= self._changed_row_options()
        if changed.get("updates") == MERGE_ON_READ and self._job["mode"] == LATEST:
            self.format.allow_marks()
        if changed or self.rolled_back:
            self.commit_options(changed)
        self._configured = True

    def _changed_row_options(self) -> dict[str, Any]:
        """Return the changes of the options that do not apply to dead letters."""
        plan, options, wanted = self._plan, self.state.options, dict[str, Any]()
        if plan.omit or plan.stop_omitting:
            wanted["omit"] = self.omitted()
            unknown = parse_fields(plan.stop_omitting).difference(options.get("omit", ()))
            if unknown and wanted["omit"]:
                self.notify(
                    f"--stop-omitting {', '.join(sorted(unknown))} changes nothing; "
                    f"the omitted fields are {', '.join(wanted['omit'])}"
                )
        if plan.erase_after is not None:
            wanted["erase_after"] = None if plan.erase_after == math.inf else plan.erase_after
        if MERGE_ON_READ in (plan.updates, options.get("updates")):
            wanted["default_erase_after"] = ERASE_SECONDS
        if plan.change_columns:
            wanted["change_columns"] = True
        return {name: value for name, value in wanted.items() if (name, value) not in options.items()}

    def omitted(self) -> list[str]:
        """Return the fields to omit. A shorter list lets none in, unless it corrects a first run that has failed."""
        corrects = self._plan.omit and self.is_new
        known = () if corrects else self.state.options.get("omit", ())
        return sorted(parse_fields(self._plan.omit).union(known) - parse_fields(self._plan.stop_omitting))

    @property
    def erase_after(self) -> float | None:
        """The seconds within which a deleted row must leave the files."""
        default = ERASE_SECONDS if self._job["mode"] == LATEST else None
        seconds: float | None = self.state.options.get("erase_after", default)
        return seconds

    @property
    def reports_delays(self) -> bool:
        """Whether the owner has chosen a limit, or merge-on-read. Otherwise the history alone keeps deleted rows."""
        options = self.state.options
        return options.get("erase_after", options.get("default_erase_after")) is not None

    def _apply_history(self) -> dict[str, Any]:
        """Store a changed history, or the default of a new table. Returns the options to remember.

        A default has a name of its own, so that release 0.5.0 takes it for the owner's setting and keeps it.
        """
        options, seconds = self.state.options, self._plan.history
        chosen = "history" in options or "default_history" in options
        if seconds is not None:
            wanted = {"history": seconds, "default_history": None}
        elif "history" in options or (chosen and not self._unused):
            return {}
        else:
            seconds = self.format.usual_retention if self._unused and self._job["mode"] != LATEST else SHORT_HISTORY
            wanted = {"default_history": seconds}
        if changed := {name: value for name, value in wanted.items() if options.get(name) != value}:
            self.format.set_retention(seconds, replace=chosen)
            self.load()
        return changed

    def commit_options(self, changed: Mapping[str, Any]) -> None:
        row, state = self.with_values(self.values), replace(self.state, options={**self.state.options, **changed})
        renaming, renamed = None, {}
        if changed.get("portable_names"):
            portable = self._naming({}, [], portable=True)
            names = {name: portable.column((), name) or name for name, _ in self.values.fields} | PORTABLE
            renamed = {name: names[name] for name, _ in row.fields if names.get(name, name) != name}
            renaming = Naming({(old,): new for old, new in renamed.items()}, frozenset(), portable.escapes)
            old, row = row, renaming.of_type(row)
            if len(list(walk(row))) != len(list(walk(old))):
                raise OptionError(
                    f"two columns of {self.format.name} would get the same portable name; use a new table"
                )
            state = with_present_names(state, renaming, row)
        for option in filter(changed.get, OPTIONAL_COLUMNS):
            added = OPTIONAL_COLUMNS[option]
            for name, kind in row.fields:  # a crash can leave the column without the option
                if name.lower() in added and (added.get(name) != kind or name in state.inferred):
                    raise OptionError(
                        f"the table {self.format.name} has a field {name}, whose name the job needs; use a new table"
                    )
            row = struct_of((dict(row.fields) | added).items())
        self.reshape(self.format.prepare(row, None, renamed), state, renaming)

    def reshape(self, files: FileLayout, state: State, renaming: Naming | None = None) -> None:
        """Commit new columns or partitions without any new rows, and rewrite the table if they need that."""
        stored = sorted(self.format.files(), key=lambda file: repr(file.partition)) if files.replaces_all else []
        edit = Edit(packed(map(Input, stored)), renaming=renaming)
        self.commit(self.next_version(), files, state, edit, changes_data=not files.same_rows)
        if stored:
            self.notify(
                "it was rewritten for a changed column or partitioning; start the streams that read it again from "
                "a full read, and do not let them skip this commit"
            )

    def rearrange(self, state: State, edit: Edit | None = None, least_version: int = 0) -> None:
        """Make a commit that changes no row, and says so. Streams that read the table skip it."""
        self.commit(
            self.next_version(least_version), self.unchanged_layout(), state, edit or Edit(), changes_data=False
        )

    def next_version(self, least: int = 0) -> int:
        """Return the version for an attempt to commit: the time in microseconds, so that attempts differ."""
        version = max(self.format.version + 1, time.time_ns() // 1000, least)
        self.ownership.claim(version)
        self.format.storage.write(f"{STAGING}/{layout.attempt_name(version)}", b"", durable=False)
        return version

    def unchanged_layout(self) -> FileLayout:
        return self.format.prepare(self.format.row, None, {})

    def commit(self, version: int, files: FileLayout, state: State, edit: Edit, *, changes_data: bool = True) -> None:
        """Write an edit's files, commit them with the state, and load the result. Raises `CommitConflictError`."""
        table = self.format
        rewritten = (each.file for unit in edit.units for each in unit if isinstance(each.file, DataFile))
        removed = [*edit.emptied, *rewritten]
        assert not files.replaces_all or set(removed) == set(table.files())
        indexes = self.indexes if self._job["mode"] == LATEST and edit.renaming is None else None
        added = self._write(edit.units, Writing(self.reader, version, files, edit.renaming, indexes=indexes))
        typed = files._replace(schema=files.schema.append(pa.field(CHANGE_TYPE, pa.string())))
        feed = self._write(packed(edit.feed), Writing(self.reader, version, typed, folder=FEED))
        marked = self._mark(version, edit.marked)
        most = max(Counter(file.partition for file in added).values(), default=0)
        text = replace(state, spare_files=state.spare_files - most).text()
        table.storage.write(f"{STATES}/{version}.json", text.encode())
        table.commit(Commit(version, text, added, removed, marked, changes_data, edit.corrected, feed, edit.erases))
        table.storage.delete(
            [f"{STAGING}/{layout.attempt_name(version)}", *(map(indexes.path, removed) if indexes else ())]
        )
        self.load()

    def _write(self, units: Sequence[Sequence[Input]], task: Writing) -> list[DataFile]:
        return [file for some in self.run(units, task, total_size(*units)) for file in some]

    def _mark(self, version: int, rows: Mapping[DataFile, RowNumbers]) -> dict[DataFile, Any]:
        units = [[(file, rows[file]) for file in group] for group in packed(rows, MARKED_BYTES)]
        size = sum(
            layout.REQUEST_BYTES + file.marked_share * file.size / 8 + 8 * new.total for file, new in rows.items()
        )
        results = self.run(units, self.format.marking(version, rows), size)
        return dict(zip(rows, (each for some in results for each in some), strict=True))

    def merge_small_files(self) -> None:
        """Bound each partition's small files."""
        if self.state.spare_files >= 0:
            return
        partitions = defaultdict(list)
        for file in self.format.files():
            if file.size < layout.SMALL_BYTES:
                partitions[file.partition].append(Input(file))
        groups = {partition: small_file_groups(files) for partition, files in partitions.items()}
        most = max((len(files) - sum(map(len, groups[key])) for key, files in partitions.items()), default=0)
        if len(partitions) > 1:  # the fullest one may never get another file
            most = min(most, layout.MAX_SMALL_FILES // 2)
        self.state = replace(self.state, spare_files=layout.MAX_SMALL_FILES - most)  # the next commit stores it
        if units := [group for some in groups.values() for group in some]:
            self.rearrange(self.state, Edit(units))

    def drop_staged(self) -> None:
        """Delete the temporary files of past batches."""
        if paths := self.settled(STAGING).keys() - {file.path for file in self.state.dead_letters}:
            self.format.confirm()
            self.format.storage.delete(paths)

    def settled(self, folder: str) -> dict[str, float]:
        """List the job's files of this table that are either committed or never will be, with their times."""
        found = self.format.storage.listing(folder).items()
        return {path: at for path, at in found if self.ownership.owns(path) and version_of(path) <= self.format.version}


def with_present_names(state: State, naming: Naming, row: DataType) -> State:
    """Return a state that names columns as they are now, and only those that exist."""
    present = dict(leaves(row))

    def renamed(paths: Sequence[str]) -> list[str]:
        return sorted({path if path in present else naming.of_path(path) for path in paths} & present.keys())

    return replace(state, large=renamed(state.large), inferred=renamed(state.inferred), untyped=renamed(state.untyped))
