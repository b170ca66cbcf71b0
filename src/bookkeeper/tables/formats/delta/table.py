"""Commits to a Delta Lake table.

`deltalake` creates the table, reads its snapshots and writes its checkpoints. The job writes the commits, because the
library cannot commit deletion vectors, a change feed, or changed columns together with files. Its VACUUM is not used,
because it ignores that one file can be removed with several vectors.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import takewhile
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from deltalake import DeltaTable, Schema
from deltalake.exceptions import DeltaError, TableNotFoundError
from pyarrow import fs

from ....spark.errors import JobError, OptionError
from ....spark.files import locate
from ....streams.rows.types import DataType
from ....streams.rows.vectors import arrow_type
from ...columns import (
    CHANGE_TYPE,
    STRING,
    changed_types,
    checked_row,
    column_type,
    fields_of,
    overlap,
    schema_of,
    walk,
    with_fields,
)
from ...failures import CommitConflictError
from ...plan import IDENTITY, PartitionBy
from ...serde.conversions import YEARS_1_TO_9999
from ...storage.exchange import RowNumbers
from ...storage.files import Storage
from ...storage.layout import FEED, new_name
from ..api import STATE_KEY, VERSION_KEY, Checkpoint, Commit, DataFile, FileLayout, Marking, TableFormat
from ..binding import Binding
from ..ownership import check_unused_folder
from ..statistics import ColumnStatistics, Statistics, read_statistics
from . import protocol as rules
from .deletion_vectors import read_vector, write_vectors
from .history import CLEANED, DeltaHistory
from .log import LOG, PARENT_KEY, Action, DeltaLog, Entry, Gap, as_json, parsed
from .store import DeltaStore

LOG_SECONDS = 3600.0
"""How long a commit waits for a checkpoint in a table that erases rows."""
_FILE = ("path", "size", "partitionValues", "deletionVector")
_FEED_COLUMNS = {CHANGE_TYPE, "_commit_version", "_commit_timestamp"}
_DERIVED = b"bookkeeper.partition"
"""In the metadata of a partition column that the job computes: the transform, a space, and the source column."""
_PERIODS = {"year": "%Y", "month": "%Y-%m", "day": "%Y-%m-%d", "hour": "%Y-%m-%d-%H"}
_BOUNDED = (pa.int32(), pa.int64(), pa.date32(), pa.string())
"""The types whose Parquet bounds are valid as Delta's statistics. Timestamps are rounded for them."""


class DeltaFormat(TableFormat):
    """A Delta table. The job's version is that of an application transaction, and its state is in the commit's info."""

    usual_retention = 7 * 86_400.0

    def __init__(self, location: str, binding: Binding) -> None:
        place, self.binding = locate(location), binding
        self._store = DeltaStore(place)
        self.name, self.storage = place.name, self._store.storage
        self._options: dict[str, str] = {}
        """The settings with which the snapshot was opened."""
        self._log = DeltaLog(self.storage, self._store)
        self._history = DeltaHistory(self.storage, self._store, self._log)
        self._number = self._synced = -1
        self._last: tuple[int, bytes | None] = -1, None
        """The number and the text of the last commit that was read or written."""
        self._checked = 0
        """The job's version at the last `check_commits`."""
        self._wanted: dict[str, str] = {}
        """The properties that the next commit sets."""
        self._counted = -1, 0
        """A commit's number, and the files after it."""

    def exists(self) -> bool:
        return self._open() is not None

    def load(self, initial: DataType) -> None:
        options = self._store.options()
        if self._number < 0:
            self._table = self._open() or self._create(initial)
        else:
            self.confirm()
            if self._options != options:
                self._table = self._open() or self._table
            elif self._last[0] > self._number or self._log.has(self._number + 1):
                self._table.update_incremental()
        self._options = options
        if self._number != self._table.version():
            self._describe()

    def _open(self) -> DeltaTable | None:
        """Read the table without any cache. Returns None if there is none yet."""
        try:
            exists = not self._store.is_local or self.storage.info("").type != fs.FileType.NotFound
            table = DeltaTable(self.name, storage_options=self._store.options()) if exists else None
        except TableNotFoundError:
            table = None
        except DeltaError as error:
            if "Unsupported" not in str(error):
                raise
            raise OptionError(f"table {self.name}: the job cannot read it ({error}); write a new table") from None
        self.binding.check(None if table is None else str(table.metadata().id))
        return table

    def _create(self, initial: DataType) -> DeltaTable:
        check_unused_folder(self.storage, self.name)
        if self._store.is_local:  # `deltalake` would not tell a denial from an outage
            self.storage.locate("")[0].create_dir(f"{self.name}/{LOG}")
        self.storage.delete([CLEANED])
        table = DeltaTable.create(self.name, schema_of(initial), storage_options=self._store.options())
        self.binding.check(str(table.metadata().id))
        return table

    def confirm(self) -> None:
        number, known = self._last
        if (text := self._log.text(number)) is None or text != known:
            self._open()
        if text != known:
            raise CommitConflictError(f"commit {number} of {self.name} has changed or is gone, so it is read again")

    def _describe(self) -> None:
        metadata, number = self._table.metadata(), self._table.version()
        self.binding.check(str(metadata.id))
        self._settings = metadata.configuration
        if refused := rules.refusals(self._table.protocol(), self._settings, self._table.schema().to_json()):
            raise OptionError(f"table {self.name}: the job does not support {'. Nor '.join(refused)}")
        self._full = full = pa.schema(self._table.schema().to_arrow())
        derived = {each.name: each.metadata[_DERIVED].decode() for each in full if _DERIVED in (each.metadata or {})}
        self._partitions = {
            name: PartitionBy(*derived.get(name, f"{IDENTITY} {name}").split(" ", 1))
            for name in metadata.partition_columns
        }
        self.schema = pa.schema(each for each in full if each.name not in derived)
        self.row, self.retention = checked_row(self.schema, self.name), rules.file_retention(self._settings)
        features = self._table.protocol().writer_features or ()
        self.marks_rows = rules.is_on(self._settings, rules.VECTORS) and "deletionVectors" in features
        self.has_feed = rules.is_on(self._settings, rules.CHANGE_FEED)
        self._listed: Mapping[DataFile, Action] | None = None
        if self._last[0] != number:
            self._last = number, self._log.text(number)
        self._head, self._number = parsed(number, self._last[1] or b""), number
        self._find_checkpoint()
        self._sync()

    def _find_checkpoint(self) -> None:
        version = self._table.transaction_version(VERSION_KEY) or 0
        found = self._log.checkpoint(self._head, version)
        self.version = max(version, found.version)  # the owner can let transactions expire
        last_state = None if found.version == self.version else self._log.last_state(self._number)
        self._checkpoint = found._replace(last_state=last_state)

    def checkpoint(self) -> Checkpoint:
        return self._checkpoint

    def _sync(self) -> None:
        """Make the last commits durable, including those of a job that was killed."""
        self._log.sync(range(max(self._synced + 1, self._number - 8), self._number + 1))
        self._synced = self._number

    def check_commits(self, *, replays: bool) -> int | None:
        lost = self._lost_statement(self._head, self._checkpoint.version)
        if (gap := self._log.first_gap(self._head, self._checked or self._checkpoint.version)) is not None:
            before = DeltaTable(self.name, version=gap.number - 1, storage_options=self._store.options())
            if before.transaction_version(VERSION_KEY) != gap.parent:
                self._roll_back(gap, before, replays=replays)
            lost = self._lost_statement(self._log.read(gap.number - 1), gap.parent) or lost
        self._checked = self._checkpoint.version
        return lost

    def _lost_statement(self, head: Entry | None, version: int) -> int | None:
        """Return the commit that has overwritten the job's commit `version`, if it would have changed the table.

        Readers see the job's commit. If the log lacks it, they get it from a checkpoint, which the job wrote at that
        commit. So the first snapshot that has it is that of the other commit, which readers miss.
        """
        entries = self._log.in_place_of(head, version)
        if not any(each.changes_table for each in entries):
            return None
        with_commit = list(takewhile(lambda each: self._version_at(each.number) == version, entries))
        if with_commit and with_commit[-1].changes_table:
            return with_commit[-1].number
        return None

    def _version_at(self, number: int) -> int | None:
        table = DeltaTable(self.name, version=number, storage_options=self._store.options())
        return table.transaction_version(VERSION_KEY)

    def _roll_back(self, gap: Gap, before: DeltaTable, *, replays: bool) -> None:
        """Restore the version before a gap, as Spark's RESTORE would. The job then reads the later records again."""
        cause = f"another writer has overwritten a commit of the job in {self.name}, before version {gap.number}"
        present = self._open()
        assert present is not None
        old, new = ({self._key(each): each for _, each in self._listing(table)} for table in (before, present))
        for entry in filter(None, map(self._log.read, range(gap.number, self._number + 1))):
            # The library hides deletion vectors if the lost commit has enabled them.
            for each in entry.of("remove"):
                new.pop(self._key(each), None)
            new |= {self._key(each): {name: each[name] for name in _FILE if name in each} for each in entry.of("add")}
        added, removed = ([one[key] for key in one.keys() - other.keys()] for one, other in ((old, new), (new, old)))
        paths = (path for each in added for path in self._history.paths(each))
        if not replays or not all(self.storage.info(path).is_file for path in paths):
            raise JobError(f"{cause}, so rows are missing; use a new table")
        if gap.owners_changes:
            raise JobError(f"{cause}; run RESTORE with VERSION AS OF {gap.number - 1}, and repeat your later changes")
        counts = {self._history.path(each["path"]): each["num_records"] for each in _add_actions(before)}
        for each in added:  # a deletion vector needs the count
            rows = counts[self._history.path(each["path"])]
            each["stats"] = None if rows is None else as_json({"numRecords": rows, "tightBounds": False})
        actions = _file_actions("RESTORE", {"operationParameters": {"version": str(gap.number - 1)}}, added, removed)
        columns = [(table.schema().to_json(), table.metadata().partition_columns) for table in (before, present)]
        if columns[0] != columns[1]:
            actions.append(self._metadata(*columns[0]))
        self.confirm()
        self._log.write(self._number + 1, actions)
        raise CommitConflictError(f"{cause}, so the job has restored the version before, and reads on from there")

    def _key(self, action: Action) -> tuple[Any, ...]:
        """Return what identifies a file in the log."""
        vector = action.get("deletionVector") or {}
        return self._history.path(action["path"]), vector.get("pathOrInlineDv"), vector.get("offset")

    def files(self) -> list[DataFile]:
        return list(self._actions())

    def file_count(self) -> int:
        if self._counted[0] != self._number:
            self._counted = self._number, len(self._table.file_uris())
        return self._counted[1]

    def _actions(self) -> Mapping[DataFile, Action]:
        """Return the fields that identify each file in an action."""
        if self._listed is None:
            self._listed = dict(self._listing(self._table))
        return self._listed

    def _listing(self, table: DeltaTable) -> list[tuple[DataFile, dict[str, Any]]]:
        """Return each file with its action. After a lost commit, a file can have two."""
        return list(map(partial(self._listed_file, table.metadata().partition_columns), _add_actions(table)))

    def _listed_file(self, partitions: Sequence[str], found: Mapping[str, Any]) -> tuple[DataFile, dict[str, Any]]:
        values = {name: (found["partition"] or {}).get(name) for name in partitions}
        action = {"path": found["path"], "size": found["size_bytes"], "partitionValues": _as_texts(values)}
        if vector := found.get("deletion_vector"):
            action["deletionVector"] = {key: value for key, value in vector.items() if value is not None}
        deletions = partial(read_vector, vector) if vector else None
        share = vector["cardinality"] / (found.get("num_records") or math.inf) if vector else 0.0
        path = self._history.path(found["path"])
        return DataFile(path, action["size"], (*values.values(),), deletions, values, marked_share=share), action

    def never_empty(self, partitions: Sequence[PartitionBy] | None) -> list[str]:
        return [each.column for each in (self._partitions.values() if partitions is None else partitions)]

    def set_retention(self, seconds: float, *, replace: bool) -> None:
        days = f"interval {math.ceil(seconds / 86_400) + 1} days"  # release 0.4.0 stored this for the files too
        if replace or self._settings.get(rules.FILE_RETENTION, days) == days:
            longest = max(self._settings.get(rules.LOG_RETENTION, days), days, key=rules.seconds_of)
            self._wanted |= {rules.LOG_RETENTION: longest, rules.FILE_RETENTION: rules.interval_of(seconds)}

    def allow_marks(self) -> None:
        self._wanted[rules.VECTORS] = "true"

    def marking(self, version: int, files: Iterable[DataFile]) -> Marking:  # noqa: ARG002
        return partial(_mark, self.storage, version, list(self._partitions))

    def prepare(
        self, row: DataType, partitions: Sequence[PartitionBy] | None, renamed: Mapping[str, str]
    ) -> FileLayout:
        if partitions is None:
            partitions = [PartitionBy(how, renamed.get(name, name)) for how, name in self._partitions.values()]
        named = {
            name if how == IDENTITY else f"_{name.lstrip('_')}_{how}": PartitionBy(how, name)
            for how, name in partitions
        }
        old = pa.struct(each.with_name(renamed.get(each.name, each.name)) for each in self.schema)
        schema = full = pa.schema(_evolved(old, row))
        for name, (how, source) in named.items():
            if how != IDENTITY:
                if name.lower() in map(str.lower, full.names):
                    raise OptionError(f"{name} is both a field and a partition column; choose another --partition-by")
                kind = pa.date32() if how == "day" else pa.string()
                full = full.append(pa.field(name, kind, metadata={_DERIVED: f"{how} {source}"}))
        if self.has_feed and (taken := _FEED_COLUMNS.intersection(map(str.lower, full.names))):
            raise OptionError(
                f"the change feed of {self.name} reserves the name {min(taken)}; "
                f"use --omit, or unset {rules.CHANGE_FEED}"
            )
        same_columns = overlap(self.row, row) == self.row and not changed_types(self.row, row)
        self._replaces = not same_columns or named != self._partitions
        same_periods = all(each.transform == IDENTITY for _, each in named.items() ^ self._partitions.items())
        if not self._replaces:  # new columns go last, also after a computed one
            places = {name: place for place, name in enumerate(self._full.names)}
            full = pa.schema(sorted(full, key=lambda each: places.get(each.name, len(places))))
        self._next = row, full, list(named)
        transforms = [((name,), partial(_partition_values, how, name)) for how, name in partitions]
        return FileLayout(schema, transforms, self._replaces, same_columns and same_periods)

    def commit(self, commit: Commit) -> None:
        names, changes = self._next[2], commit.changes_data
        removed = [self._actions()[file] for file in (*commit.removed, *commit.marked)]
        if removed and changes and rules.is_on(self._settings, rules.APPEND_ONLY):
            raise OptionError(f"the job must replace rows of {self.name}; unset its property {rules.APPEND_ONLY}")
        added: list[Action] = [
            _action(file, names) | {"stats": _stats(file.statistics, names)} for file in commit.added
        ]
        added += [{**self._actions()[file], **marks} for file, marks in commit.marked.items()]
        operation = "OPTIMIZE" if not changes else "MERGE" if removed and not self._replaces else "WRITE"
        info = {STATE_KEY: commit.state, PARENT_KEY: self._checkpoint.version}
        actions = [
            *_file_actions(operation, info, added, removed),
            {"txn": {"appId": VERSION_KEY, "version": commit.version}},
            *({"cdc": _action(file, names) | {"dataChange": False}} for file in self._feed(commit)),
            *self._changed_metadata(),
        ]
        number, count = self._number + 1, self.file_count() + len(added) - len(removed)
        self.confirm()
        self._last = number, self._log.write(number, actions)
        self._counted, self._wanted = (number, count), {}
        if commit.erases or (number + 1) % int(self._settings.get("delta.checkpointInterval", 100)) == 0:
            self.load(self.row)
            if self._number == number:  # otherwise the owner's commit may have settings that the library misreads
                self._table.create_checkpoint()

    def _changed_metadata(self) -> list[Action]:
        """Return the actions that give the table the next commit's columns and properties, and their features."""
        (row, schema, names), actions = self._next, list[Action]()
        features = {"deletionVectors"} if rules.VECTORS in self._wanted else set()
        if row != self.row and any(kind.name == "timestamp_ntz" for _, kind in walk(row)):
            features.add("timestampNtz")
        if protocol := rules.with_features(self._table.protocol(), features):
            actions.append({"protocol": protocol})
        if row != self.row or self._replaces:
            actions.append(self._metadata(Schema.from_arrow(schema).to_json(), names))
        elif self._next_settings() != self._settings:
            actions.append(self._metadata(self._table.schema().to_json(), self._table.metadata().partition_columns))
        return actions

    def _next_settings(self) -> dict[str, str]:
        return self._settings | rules.respelled(self._settings) | self._wanted

    def _metadata(self, schema: str, partitions: Sequence[str]) -> Action:
        old = self._table.metadata()
        kept = {"id": old.id, "name": old.name, "description": old.description, "createdTime": old.created_time}
        kept |= {"format": {"provider": "parquet", "options": {}}, "configuration": self._next_settings()}
        return {"metaData": kept | {"schemaString": schema, "partitionColumns": partitions}}

    def _feed(self, commit: Commit) -> Sequence[DataFile]:
        """Return the files of a commit's change feed. An empty one says that a rewrite has kept every value."""
        row, schema, names = self._next
        rewrites = self._replaces and commit.removed and commit.changes_data
        if not (self.has_feed and rewrites) or any(new == STRING for _, new in changed_types(self.row, row).values()):
            return commit.feed
        with self.storage.create(path := f"{FEED}/{new_name(commit.version)}.parquet") as sink:
            pq.ParquetWriter(sink, schema.append(pa.field(CHANGE_TYPE, pa.string())), store_schema=False).close()
            return [DataFile(path, sink.tell(), (None,) * len(names))]

    def expiring(self, *, streamed: bool) -> AbstractContextManager[set[str]]:  # noqa: ARG002
        return self._history.cleaning(self._number, self.retention)

    def unused(self, paths: set[str]) -> set[str]:
        rest = paths.difference(*map(self._history.paths, self._actions().values()))
        return rest and rest - self._history.retained(rest, self._number, self.retention)

    def expire_log(self) -> None:
        seconds, protected = rules.log_retention(self._settings), int(self._settings.get(rules.PROTECTED_BEFORE, 0))
        if self._history.first_recent(self._number, rules.FOREVER) < self._history.first_recent(self._number, seconds):
            expired = self._history.expired_log(self._history.log_files(), seconds, protected)
            self.confirm()
            self.storage.delete(expired)

    def describes_removed_rows(self) -> bool:
        """The last checkpoint, its commit and all later ones never expire."""
        files, old = self._history.log_files(), time.time() - LOG_SECONDS
        last = max(files.checkpoints, default=-1)
        if files.commits.get(last + 1, files.commits.get(last, math.inf)) > old:
            return False
        if last < self._number or not self._head.version or self._head.of("remove"):
            return True
        cutoff = (time.time() - self.retention) * 1000
        return any((each.get("deletionTimestamp") or 0) < cutoff for each in self._revealing(files.checkpoints[last]))

    def _revealing(self, checkpoint: Sequence[str]) -> list[Action]:
        """Return the tombstones that have values of rows."""
        stored = {name for name, (transform, _) in self._partitions.items() if transform == IDENTITY}
        return [
            each
            for each in self._history.tombstones(checkpoint)
            if each.get("stats") or not stored.isdisjoint(dict(each.get("partitionValues") or ()))
        ]

    def holders(self, seconds: float) -> list[str]:
        kept = rules.log_retention(self._settings) + 3 * LOG_SECONDS
        settings = f"{rules.LOG_RETENTION} and {rules.LOG_CLEANUP}"
        if kept > seconds:
            return [
                f"Delta's log keeps each file's least and greatest values; check {settings}, or raise the limit to "
                "twice the log's retention plus six hours"
            ]
        if kept + self.retention <= seconds:
            return []
        checkpoints = self._history.log_files().checkpoints
        if any(self._revealing(checkpoints[each]) for each in sorted(checkpoints)):
            return [
                "Delta's checkpoints keep values of removed files for the history and then for the log's retention; "
                f"lower --history or {rules.LOG_RETENTION}"
            ]
        return []


def _add_actions(table: DeltaTable) -> list[dict[str, Any]]:
    found = pa.table(table.get_add_actions())
    wanted = {"path", "size_bytes", "num_records", "partition", "deletion_vector"}.intersection(found.column_names)
    return list(found.select(list(wanted)).to_pylist())


def _file_actions(operation: str, info: Action, added: Sequence[Action], removed: Sequence[Action]) -> list[Action]:
    """Return the actions that describe a commit, and add and remove its files."""
    now, changes = int(time.time() * 1000), {"dataChange": operation != "OPTIMIZE"}
    usual = {"timestamp": now, "operation": operation, "operationParameters": {}, "isBlindAppend": False}
    return [
        {"commitInfo": {**usual, **info}},
        *({"remove": {**each, **changes, "deletionTimestamp": now, "extendedFileMetadata": True}} for each in removed),
        *({"add": {**each, **changes, "modificationTime": now}} for each in added),
    ]


def _action(file: DataFile, partitions: Sequence[str]) -> dict[str, Any]:
    values = _as_texts(dict(zip(partitions, file.partition, strict=True)))
    return {"path": file.path, "size": file.size, "partitionValues": values}


def _mark(
    storage: Storage, version: int, partitions: Sequence[str], unit: Sequence[tuple[DataFile, RowNumbers]]
) -> list[Action]:
    vectors = write_vectors(storage, version, (file.deleted(storage) | rows.read(storage) for file, rows in unit))
    stats = (_stats(read_statistics(storage, file.path, floats=False), partitions, tight=False) for file, _ in unit)
    return [{"deletionVector": vector, "stats": each} for vector, each in zip(vectors, stats, strict=True)]


def _stats(statistics: Statistics | None, partitions: Sequence[str], *, tight: bool = True) -> str:
    """Return the row count and the bounds of top-level columns as Delta's JSON."""
    assert statistics is not None
    found: dict[str, Any] = {"numRecords": statistics.rows, "minValues": {}, "maxValues": {}, "nullCount": {}}
    for column in statistics.columns:
        if len(column.path) == 1 and (name := column.path[0]) not in partitions and column.nulls is not None:
            found["nullCount"][name] = column.nulls
            if bounds := _bounds(column):
                found["minValues"][name], found["maxValues"][name] = bounds
    return as_json(found if tight else found | {"tightBounds": False})


def _bounds(column: ColumnStatistics) -> list[Any] | None:
    instant = pa.types.is_timestamp(column.kind) and column.kind.tz
    if column.bounds is None or not (instant or column.kind in _BOUNDED):
        return None
    try:
        bounds = [pa.scalar(each, column.kind).as_py() for each in column.bounds]
    except (OverflowError, ValueError):  # a date that Python cannot represent
        return None
    if instant:  # Delta's readers allow for the truncation to milliseconds
        return [each.isoformat(timespec="milliseconds") for each in bounds]
    return bounds if all(len(str(each)) <= 64 for each in bounds) else None


def _evolved(old: pa.DataType, new: DataType) -> pa.DataType:
    """Return the Arrow type of `new`, with the comments and constraints that its fields have in `old`."""
    if (present := column_type(old)) == new or present.name != new.name or not new.fields:
        return old if present == new else arrow_type(new)
    known = fields_of(arrow_type(new)) | fields_of(old)
    return with_fields(old, [known[name].with_type(_evolved(known[name].type, kind)) for name, kind in new.fields])


def _partition_values(transform: str, column: str, values: pa.Array) -> pa.Array:
    """Return the partition of each value. A period is in UTC, and null outside the years 1 to 9999."""
    if pa.types.is_temporal(values.type):
        day = pa.types.is_date(values.type)
        numbers, unit = values.view(pa.int32() if day else pa.int64()), 86_400_000_000 if day else 1
        outside = pc.or_(
            pc.less(numbers, YEARS_1_TO_9999.start // unit), pc.greater_equal(numbers, YEARS_1_TO_9999.stop // unit)
        )
        if transform != IDENTITY:
            times = pc.if_else(outside, None, values).cast(pa.timestamp("us"))
            periods = pc.floor_temporal(times, unit="hour").dictionary_encode()
            return pc.strftime(periods.dictionary, _PERIODS[transform]).take(periods.indices)
    else:
        outside = pc.equal(values.cast(pa.string()), "")
    if outside.true_count:
        raise OptionError(
            f"Delta cannot have empty text or an infinite date in {column}; choose another --partition-by"
        )
    return values


def _as_texts(values: Mapping[str, Any]) -> dict[str, str | None]:
    texts = {name: json.dumps(each) if isinstance(each, bool) else str(each) for name, each in values.items()}
    return {name: None if values[name] is None else text for name, text in texts.items()}
