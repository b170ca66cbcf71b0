"""Commits to an Iceberg table with `pyiceberg`, through a catalog or in a plain folder."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pyarrow as pa
from pyiceberg import exceptions, manifest
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.io.pyarrow import (
    compute_statistics_plan,
)
from pyiceberg.table import Table, TableProperties, Transaction, update
from pyiceberg.table.delete_file_index import DeleteFileIndex
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.refs import MAIN_BRANCH
from pyiceberg.table.snapshots import Snapshot
from pyiceberg.transforms import UnknownTransform, parse_transform
from pyiceberg.typedef import Record

from ....spark.errors import JobError, OptionError
from ....streams.rows.types import DataType
from ...columns import Path, checked_row
from ...naming import Naming
from ...plan import IDENTITY, PartitionBy
from ...storage.files import Storage, is_absolute
from ...storage.layout import METADATA, version_of
from ..api import STATE_KEY, VERSION_KEY, Checkpoint, Commit, DataFile, FileLayout, Marking, TableFormat
from ..binding import Binding
from ..statistics import StoredBounds
from .catalog import create_table, open_catalog, storage_of, table_of, translated
from .folder import FolderCatalog
from .history import (
    MAX_REF_AGE,
    Expiry,
    ancestors,
    by_id,
    expired_refs,
    expired_snapshots,
    held_since,
    origins,
    statistics_files,
    without_history,
)
from .metrics import metrics, stored_bounds, with_metrics
from .schemas import arrow_schema, evolve, fields_by_path, iceberg_schema, moved_columns
from .snapshots import RowDelta, avro_name, delete_entry, describes_removed_rows, read_deletes, state_of, write_deletes

SEQUENCE_KEY = f"{VERSION_KEY}.sequence"
"""The property with the sequence number of the job's last snapshot."""
EXPIRED = "_bookkeeper/expired"
"""Lists the files of expired snapshots until they are deleted, so that a crash leaves none behind."""
_MAX_AGE = TableProperties.MAX_SNAPSHOT_AGE_MS


class IcebergFormat(TableFormat):
    """An Iceberg table of format version 2.

    The job's version and state are in each of its snapshots. The last ones are also properties, which remain when those
    snapshots expire.
    """

    usual_retention = TableProperties.MAX_SNAPSHOT_AGE_MS_DEFAULT / 1000

    def __init__(self, table: str, catalog: str | None, binding: Binding) -> None:
        self.name, self.binding, self._catalog = table, binding, open_catalog(catalog, table)
        self.storage = Storage("")
        self._list: tuple[str, list[manifest.ManifestFile]] = "", []
        self._read: dict[str, list[manifest.ManifestEntry]] = {}
        self._named: dict[str, list[str]] = {}
        """Manifests never change, so these cache the last list, the current entries and some retained paths."""
        self._found: tuple[object, Checkpoint] = None, Checkpoint()
        """The result of the last search through the history, after what it depends on."""
        self._remaining: TableMetadata | None = None
        """The metadata with all snapshots, within `expiring`."""
        self._held: dict[str, int] = {}
        self._outside: list[str] = []
        """The files of expired snapshots that are not in the table's folder."""
        self._tables: dict[str, str] = {}
        """The UUID in each metadata file of the folder that the table's log does not name."""

    def close(self) -> None:
        self._catalog.close()

    def _find(self, *, history: bool) -> Table | None:
        """Load the table, or return None if there is none yet."""
        try:
            if isinstance(self._catalog, FolderCatalog) and not history:
                table = self._catalog.load_head(self.name)
            else:
                self._catalog.properties["snapshot-loading-mode"] = "all" if history else "refs"  # for a REST catalog
                with translated(self.name):
                    table = self._catalog.load_table(self.name)
                table.metadata = table.metadata if history else without_history(table.metadata)
        except (exceptions.NoSuchTableError, exceptions.NoSuchNamespaceError):
            self.binding.check(None)
            return None
        self.binding.check(str(table.metadata.table_uuid))
        return table

    def _load(self, *, history: bool) -> Table:
        table = self._find(history=history)
        assert table is not None, "a table that has existed is missed with an error"
        return table

    def exists(self) -> bool:
        return self._find(history=False) is not None

    def confirm(self) -> None:
        if isinstance(self._catalog, FolderCatalog):  # in a catalog, a table keeps its folder under any name
            self._load(history=False)

    def load(self, initial: DataType) -> None:
        if (table := self._find(history=False)) is None:
            with translated(self.name):
                self.binding.check(
                    str(create_table(self._catalog, self.name, iceberg_schema(initial)).metadata.table_uuid)
                )
        self._table = table or self._load(history=False)
        metadata, storage = self._table.metadata, storage_of(self._table)
        if metadata.format_version != 2:
            raise OptionError(
                f"the table {self.name} has format version {metadata.format_version}, not 2; use a new table"
            )
        for field in metadata.spec().fields:
            if isinstance(field.transform, UnknownTransform):
                raise OptionError(f"the partition field {field.name} of {self.name} has an unknown transform; drop it")
        for name in _MAX_AGE, MAX_REF_AGE, TableProperties.MIN_SNAPSHOTS_TO_KEEP:
            if not metadata.properties.get(name, "0").removeprefix("+").isdecimal():
                raise OptionError(f"the property {name} of {self.name} is not a whole number; correct it")
        if (self.storage.location, self.storage.properties) != (storage.location, storage.properties):
            self.storage = storage
        self.schema = arrow_schema(metadata.schema())
        self.row, self.version = checked_row(self.schema, self.name), int(metadata.properties.get(VERSION_KEY, 0))
        self.retention = int(metadata.properties.get(_MAX_AGE, TableProperties.MAX_SNAPSHOT_AGE_MS_DEFAULT)) / 1000
        self.deletes_files = metadata.properties.get("gc.enabled", "true").lower() == "true"  # as Java reads it
        self._listed: dict[DataFile, tuple[manifest.DataFile, set[manifest.DataFile]]] | None = None

    def other_tables(self) -> list[str]:
        """A table that was only created has no other files, and a lost race to create this one leaves such a file."""
        known = self._table.metadata_location, *(each.metadata_file for each in self._table.metadata.metadata_log)
        listed = {path for path in self.storage.listing(METADATA) if ".metadata.json" in path and "/00000-" not in path}
        paths = sorted(listed.difference(map(self.storage.relative, known)))
        tables = ((path, self._tables.get(path) or table_of(self.storage, path)) for path in paths)
        self._tables = {path: found for path, found in tables if found}
        return list({found: path for path, found in self._tables.items() if found != self.binding.identity}.values())

    def checkpoint(self) -> Checkpoint:
        metadata, current = self._table.metadata, self._table.current_snapshot()
        if current and current.summary and current.summary[VERSION_KEY] == str(self.version):
            last = metadata.properties.get(STATE_KEY)
            return Checkpoint(self.version, last or state_of(current, self._table.io), last)
        facts = metadata.last_updated_ms, metadata.current_snapshot_id, metadata.current_schema_id, self.version
        if self._found[0] != facts:
            self._found = facts, self._search_history()
        return self._found[1]

    def _search_history(self) -> Checkpoint:
        metadata, sequence = self._table.metadata, 0
        last = metadata.properties.get(STATE_KEY)
        for each in ancestors(metadata.current_snapshot(), by_id(self._load(history=True).metadata)):
            sequence = each.sequence_number or 0
            if each.summary is not None and (version := int(each.summary[VERSION_KEY] or 0)):
                if version == self.version or self._is_readable(each):
                    return Checkpoint(version, state_of(each, self._table.io), last)
                break
        else:
            if sequence >= int(metadata.properties.get(SEQUENCE_KEY, 0)):
                return Checkpoint(self.version, last)
        raise JobError(
            f"the table {self.name} was rolled back to before a change of a column's type, or before the job's oldest "
            "snapshot; make a later snapshot current with set_current_snapshot, or use a new table"
        )

    def _is_readable(self, snapshot: Snapshot) -> bool:
        """Return whether no column of a snapshot was replaced since. A rollback does not restore the schema."""
        now, naming = dict(fields_by_path(self._table.schema())), Naming(self.moved_columns(), frozenset())
        ids, then = self._table.schema().field_ids, self._table.schemas().get(snapshot.schema_id or 0)
        return all(field.field_id in ids or naming.present(path) not in now for path, field in fields_by_path(then))

    def moved_columns(self) -> dict[Path, str | None]:
        return moved_columns(self._table.metadata)

    def _manifests(self, snapshots: Iterable[Snapshot | None]) -> dict[str, manifest.ManifestFile]:
        found: dict[str, manifest.ManifestFile] = {}
        for snapshot in filter(None, snapshots):
            if snapshot.manifest_list != self._list[0]:
                self._list = snapshot.manifest_list, snapshot.manifests(self._table.io)
            found |= {each.manifest_path: each for each in self._list[1]}
        return found

    def _entries(self, source: manifest.ManifestFile) -> list[manifest.ManifestEntry]:
        if source.manifest_path not in self._read:
            self._read[source.manifest_path] = source.fetch_manifest_entry(self._table.io)
        return self._read[source.manifest_path]

    def files(self) -> list[DataFile]:
        return list(self._scan())

    def file_count(self) -> int:
        data = [each for each in self._manifests([self._table.current_snapshot()]).values() if not each.content]
        return sum((each.added_files_count or 0) + (each.existing_files_count or 0) for each in data)

    def _scan(self) -> dict[DataFile, tuple[manifest.DataFile, set[manifest.DataFile]]]:
        """Return each file's entry, and the delete files that apply to it."""
        if self._listed is not None:
            return self._listed
        manifests, self._deletes = self._manifests([self._table.current_snapshot()]), DeleteFileIndex()
        found: dict[DataFile, tuple[manifest.DataFile, set[manifest.DataFile]]] = {}
        entries = [entry for each in manifests.values() for entry in self._entries(each)]
        self._read = {path: self._read[path] for path in manifests}
        for entry in sorted(entries, key=lambda each: -each.data_file.content):
            file = entry.data_file
            if (
                file.content == manifest.DataFileContent.EQUALITY_DELETES
                or file.file_format != manifest.FileFormat.PARQUET
            ):
                raise OptionError(
                    f"the job reads only Parquet without equality deletes, not {file.file_path}; run rewrite_data_files"
                )
            if file.content == manifest.DataFileContent.POSITION_DELETES:
                self._deletes.add_delete_file(entry, file.partition)
                continue
            deletes = self._deletes.for_data_file(entry.sequence_number or 0, file, file.partition)
            paths = [self.storage.relative(each.file_path) for each in deletes]
            reader = partial(read_deletes, paths, file.file_path) if paths else None
            partition = (file.spec_id, *(file.partition[at] for at in range(len(file.partition))))
            # Another program's delete file can also have the rows of other data files.
            share = sum(each.record_count for each in deletes if version_of(each.file_path)) / (file.record_count or 1)
            path = self.storage.relative(file.file_path)
            found[DataFile(path, file.file_size_in_bytes, partition, reader, marked_share=share)] = file, deletes
        self._listed = found
        return found

    def unproven_bounds(self) -> dict[DataFile, StoredBounds]:
        return {file: stored_bounds(entry) for file, entry in self._own_files().items()}

    def _own_files(self) -> dict[DataFile, manifest.DataFile]:
        """Return the entries of the job's data files. Unlike `_scan`, this accepts any files of the owner."""
        manifests = (each for each in self._manifests([self._table.current_snapshot()]).values() if not each.content)
        files = (entry.data_file for each in manifests for entry in self._entries(each))
        return {
            DataFile(self.storage.relative(each.file_path), each.file_size_in_bytes): each
            for each in files
            if version_of(each.file_path)
        }

    def set_retention(self, seconds: float, *, replace: bool) -> None:
        if replace or _MAX_AGE not in self._table.properties:
            with translated(self.name), self._table.transaction() as change:
                change.set_properties({_MAX_AGE: str(max(1, round(seconds * 1000)))})

    def marking(self, version: int, files: Iterable[DataFile]) -> Marking:
        uris = {file.path: self._scan()[file][0].file_path for file in files}
        return partial(write_deletes, self.storage, version, uris)

    def prepare(
        self, row: DataType, partitions: Sequence[PartitionBy] | None, renamed: Mapping[str, str]
    ) -> FileLayout:
        change = self._change = self._table.transaction()
        change._requirements = _requirements(self._table)
        try:
            for old, new in renamed.items():
                change.update_schema().rename_column(old, new).commit()
            replaces = row != self.row and evolve(change, row)
            if partitions is not None:
                _partition(change, partitions)
        except (ValueError, exceptions.ValidationError) as error:
            raise OptionError(f"cannot change the columns or partitions of {self.name}: {error}") from None
        self._next = change.table_metadata
        sources = {each.field_id: (path, each.field_type) for path, each in fields_by_path(self._next.schema())}
        fields = [(*sources[each.source_id], str(each.transform)) for each in self._next.spec().fields]
        transforms = [(path, partial(_partition_values, transform, kind)) for path, kind, transform in fields]
        return FileLayout(arrow_schema(self._next.schema()), transforms, replaces, not replaces)

    def commit(self, commit: Commit) -> None:
        snapshot = RowDelta(self._change, commit, self.storage, self._entries)
        plan = compute_statistics_plan(self._next.schema(), self._next.properties)
        for file in commit.added:
            snapshot.append_data_file(self._described(file, metrics(file.statistics, plan)))
        entries = self._own_files() if commit.corrected else {}
        for file in commit.corrected or ():
            snapshot.correct(with_metrics(entries[file], metrics(file.statistics, plan)))
        for file, marks in commit.marked.items():
            snapshot.append_data_file(delete_entry(self.storage, self._scan()[file][0], *marks))
        if changed := {*commit.removed, *commit.marked}:
            needed = {each for file, (_, deletes) in self._scan().items() if file not in changed for each in deletes}
            for each in {
                *self._deletes.referenced_delete_files(),
                *(self._scan()[file][0] for file in commit.removed),
            } - needed:
                snapshot.delete_data_file(each)
        last = {VERSION_KEY: commit.version, STATE_KEY: commit.state, SEQUENCE_KEY: self._next.next_sequence_number()}
        self.confirm()
        with translated(self.name):
            snapshot.commit()
            self._change.set_properties({key: str(value) for key, value in last.items()}).commit_transaction()

    def _described(self, file: DataFile, statistics: Mapping[str, Any]) -> manifest.DataFile:
        found = manifest.DataFile.from_args(
            content=manifest.DataFileContent.DATA, file_path=f"{self.storage.location}/{file.path}",
            file_format=manifest.FileFormat.PARQUET, partition=Record(*file.partition), file_size_in_bytes=file.size,
            **statistics,
        )  # fmt: skip
        found.spec_id = self._next.default_spec_id
        return found

    @contextmanager
    def expiring(self, *, streamed: bool) -> Iterator[set[str]]:
        table, paths = self._load(history=True), set[str]()
        if table.metadata.current_snapshot_id != self._table.metadata.current_snapshot_id:
            yield paths  # the next cleaning checks whether that was a rollback
            return
        listed = f"{EXPIRED}.{self.binding.identity}" if self.other_tables() else EXPIRED
        with suppress(FileNotFoundError, ValueError):
            paths.update(json.loads(self.storage.read(listed)))
        if refs := expired_refs(table.metadata, time.time() * 1000):
            self._update(table, [update.RemoveSnapshotRefUpdate(ref_name=name) for name in refs])
        if expired := expired_snapshots(table.metadata, time.time() * 1000, self.retention * 1000, streamed=streamed):
            paths |= self._files_of(table, expired)
            self.storage.write(listed, json.dumps(sorted(paths)).encode())
            if isinstance(self._catalog, RestCatalog):  # a server of Iceberg 1.8.1 takes one snapshot per update
                self._update(table, [update.RemoveSnapshotsUpdate(snapshot_ids=[each]) for each in expired])
            else:
                self._update(table, [Expiry(snapshot_ids=list(expired))])
        self._remaining = table.metadata
        self._held = held_since(table.metadata, time.time() * 1000, self.retention * 1000)
        try:
            yield paths
            outside = set(filter(is_absolute, paths))
            self._outside = sorted(path for path in outside and self.unused(outside) if self.storage.info(path).is_file)
        finally:
            self._remaining = None
        if self._outside:
            self.storage.write(listed, json.dumps(self._outside).encode())
        elif paths:
            self.storage.delete([listed])

    def _files_of(self, table: Table, snapshots: set[int]) -> set[str]:
        """Return the files that some snapshots name, apart from those in the current one's manifests."""
        gone = [each for each in table.snapshots() if each.snapshot_id in snapshots]
        paths = {self.storage.relative(each.manifest_list) for each in gone}
        paths.update(map(self.storage.relative, statistics_files(table.metadata)))
        current = self._manifests([table.current_snapshot()])
        return paths.union(*(self._paths(each) for path, each in self._manifests(gone).items() if path not in current))

    def _update(self, table: Table, updates: Sequence[update.TableUpdate]) -> None:
        refs = table.metadata.refs.items()
        unchanged = (update.AssertRefSnapshotId(ref=name, snapshot_id=ref.snapshot_id) for name, ref in refs)
        with translated(self.name):
            table._do_commit(tuple(updates), (update.AssertTableUUID(uuid=table.metadata.table_uuid), *unchanged))

    def describes_removed_rows(self) -> bool:
        return any(map(describes_removed_rows, self._manifests([self._table.current_snapshot()]).values()))

    def holders(self, seconds: float) -> list[str]:
        if not self.deletes_files:
            return ["the property gc.enabled is false; unset it"]
        cutoff = (time.time() - seconds) * 1000
        found = [f"{name} keeps an old snapshot; remove it" for name, since in self._held.items() if since < cutoff]
        return found + [
            f"the expired file {path} is outside the table's folder; delete it" for path in self._outside[:1]
        ]

    def _paths(self, source: manifest.ManifestFile) -> list[str]:
        if (path := source.manifest_path) in self._named:
            return self._named[path]
        entries = self._read.get(path) or source.fetch_manifest_entry(self._table.io)
        return [
            sys.intern(self.storage.relative(uri)) for uri in (path, *(each.data_file.file_path for each in entries))
        ]

    def unused(self, paths: set[str]) -> set[str]:
        metadata = self._remaining or self._load(history=True).metadata
        few, versions = origins(metadata.snapshots)
        manifests = self._manifests([*few, self._table.current_snapshot()])
        self._named = {path: self._paths(each) for path, each in manifests.items()}
        rest = paths.difference((self.storage.relative(each.manifest_list) for each in few), *self._named.values())
        rest.difference_update(map(self.storage.relative, statistics_files(metadata)))
        return {path for path in rest if version_of(path) not in versions}


def _requirements(table: Table) -> tuple[update.TableRequirement, ...]:
    """Make a commit fail if the table's rows, columns or partitions have changed since it was loaded."""
    return (
        update.AssertRefSnapshotId(ref=MAIN_BRANCH, snapshot_id=table.metadata.current_snapshot_id),
        update.AssertCurrentSchemaId(current_schema_id=table.metadata.current_schema_id),
        update.AssertDefaultSpecId(default_spec_id=table.metadata.default_spec_id),
    )


def _partition(change: Transaction, wanted: Sequence[PartitionBy]) -> None:
    """Partition new files in this way. The present ones keep their partitions."""
    schema, fields = change.table_metadata.schema(), change.table_metadata.spec().fields
    present = {(str(each.transform), schema.find_column_name(each.source_id)): each.name for each in fields}
    if present.keys() != set(wanted):
        with change.update_spec() as spec:
            for key in present.keys() - wanted:
                spec.remove_field(present[key])
            for transform, column in (each for each in wanted if each not in present):
                name = column if transform == IDENTITY else f"_{column.lstrip('_')}_{transform}"
                spec.add_field(column, transform, avro_name(name))


def _partition_values(transform: str, source: Any, values: pa.Array) -> pa.Array:
    """Return the partition of each value, as manifests store it."""
    found = parse_transform(transform).pyarrow_transform(source)(values)
    if pa.types.is_temporal(found.type):
        return found.view(pa.int32() if pa.types.is_date(found.type) else pa.int64())
    return found
