"""Commits to an Iceberg table with `pyiceberg`, through a catalog or in a plain folder.

Each snapshot lists all its files in one manifest, so manifests never pile up. In a folder, the layout is that of
Iceberg's Hadoop tables: the commit is the exclusive creation of `metadata/vN.metadata.json`.
"""

from __future__ import annotations

import itertools
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import fs
from pyiceberg import exceptions, types
from pyiceberg.catalog import load_catalog
from pyiceberg.io import FileIO
from pyiceberg.io.pyarrow import PyArrowFileIO, parquet_file_to_data_file, schema_to_pyarrow
from pyiceberg.manifest import ManifestContent, ManifestEntry, ManifestEntryStatus, write_manifest, write_manifest_list
from pyiceberg.partitioning import UNPARTITIONED_PARTITION_SPEC
from pyiceberg.schema import Schema
from pyiceberg.table import update
from pyiceberg.table.metadata import TableMetadata, TableMetadataUtil, new_table_metadata
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import Operation, Snapshot, Summary
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER

from ....streams.internal import DataType
from ...errors import JobError, OptionError
from ...files import locate, make_durable, open_files, publish, sync_file, sync_name
from .columns import column_type
from .formats import VERSION_KEY, Commit, CommitConflictError, TableFormat
from .layout import TableFile, new_name, version_of

KEPT_METADATA_FILES = 10
_PROPERTIES = {
    "write.metadata.previous-versions-max": str(KEPT_METADATA_FILES),
    "write.metadata.delete-after-commit.enabled": "true",
}
_SCALARS: dict[str, Any] = {
    "boolean": types.BooleanType, "int": types.IntegerType, "bigint": types.LongType, "float": types.FloatType,
    "double": types.DoubleType, "string": types.StringType, "binary": types.BinaryType, "date": types.DateType,
    "timestamp": types.TimestamptzType, "timestamp_ntz": types.TimestampType,
}  # fmt: skip


class IcebergFormat(TableFormat):
    """An Iceberg table of format version 2. The job's version is in the summary of its snapshots, and a property."""

    def __init__(self, table: str, catalog: str | None, history: float) -> None:
        self._store = _Folder(table) if catalog is None else _Catalog(catalog, table)
        self._history_ms = history * 1000
        self._entries: dict[str, ManifestEntry] = {}

    def load(self, initial: DataType) -> None:
        metadata, self._io = self._store.load(Schema(*_iceberg_type(initial, None, itertools.count(1)).fields))
        self._metadata, self.location = metadata, metadata.location.rstrip("/")
        if metadata.format_version != 2 or not metadata.spec().is_unpartitioned():
            raise OptionError(f"the table {self.location} must have format version 2 and no partitions")
        self.row = column_type(pa.struct(schema_to_pyarrow(metadata.schema())))
        self.version = int(found) if (found := metadata.properties.get(VERSION_KEY)) else None
        self._entries = dict(self._live_entries(metadata.current_snapshot()))
        self.files = [TableFile(path, each.data_file.file_size_in_bytes) for path, each in self._entries.items()]

    def _live_entries(self, snapshot: Snapshot | None) -> Iterator[tuple[str, ManifestEntry]]:
        for manifest in snapshot.manifests(self._io) if snapshot else ():
            for entry in manifest.fetch_manifest_entry(self._io):
                path = entry.data_file.file_path
                if manifest.content != ManifestContent.DATA or not path.startswith(f"{self.location}/"):
                    raise OptionError(f"the job does not support delete files or files outside the table: {path}")
                yield path.removeprefix(f"{self.location}/"), entry

    def _schema(self, row: DataType) -> Schema:
        metadata = self._metadata
        struct = _iceberg_type(row, metadata.schema().as_struct(), itertools.count(metadata.last_column_id + 1))
        return Schema(*struct.fields, schema_id=max(each.schema_id for each in metadata.schemas) + 1)

    def file_schema(self, row: DataType) -> pa.Schema:
        return _narrow(pa.struct(schema_to_pyarrow(self._schema(row))), top=True)

    def commit(self, commit: Commit) -> None:
        metadata, updates = self._metadata, list[Any]()
        if commit.row != self.row:
            updates += [update.AddSchemaUpdate(schema_=self._schema(commit.row)), update.SetCurrentSchemaUpdate()]
            metadata = update.update_table_metadata(metadata, tuple(updates))
        snapshot = self._snapshot(commit, metadata)
        branch = {"ref-name": MAIN_BRANCH, "type": SnapshotRefType.BRANCH, "snapshot-id": snapshot.snapshot_id}
        updates += [
            update.AddSnapshotUpdate(snapshot=snapshot),
            update.SetSnapshotRefUpdate.model_validate(branch),
            update.SetPropertiesUpdate(updates={VERSION_KEY: str(commit.version)}),
        ]
        if expired := self._expired(snapshot):
            updates.append(update.RemoveSnapshotsUpdate(snapshot_ids=expired))
        self._store.commit(self._metadata, tuple(updates))

    def _snapshot(self, commit: Commit, metadata: TableMetadata) -> Snapshot:
        """Write the manifest and manifest list of a commit, and return its snapshot."""
        number, parent = metadata.new_snapshot_id(), metadata.current_snapshot_id
        sequence, removed = metadata.next_sequence_number(), {file.path for file in commit.removed}
        paths = [f"metadata/{new_name(commit.version)}.avro" for _ in range(2)]
        manifest, listing = (self._io.new_output(f"{self.location}/{path}") for path in paths)
        added = [parquet_file_to_data_file(self._io, metadata, f"{self.location}/{each.path}") for each in commit.added]
        manifests = []
        if added or self._entries:
            with write_manifest(2, metadata.spec(), metadata.schema(), manifest, number, "deflate") as writer:
                for file in added:
                    writer.add(ManifestEntry.from_args(status=ManifestEntryStatus.ADDED, data_file=file))
                for path, entry in self._entries.items():
                    (writer.delete if path in removed else writer.existing)(entry)
            manifests.append(writer.to_manifest_file())
        with write_manifest_list(2, listing, number, parent, sequence, "deflate") as list_writer:
            list_writer.add_manifests(manifests)
        files, root = open_files(self.location)
        for path in paths[not manifests :]:
            make_durable(files, f"{root}/{path}")
        live = [*added, *(entry.data_file for path, entry in self._entries.items() if path not in removed)]
        return Snapshot(
            snapshot_id=number,
            parent_snapshot_id=parent,
            sequence_number=sequence,
            manifest_list=listing.location,
            summary=_summary(commit, added, live),
            schema_id=metadata.current_schema_id,
        )

    def _expired(self, new: Snapshot) -> list[int]:
        """List the snapshots that have no name and were replaced longer ago than the history lasts."""
        named = {ref.snapshot_id for ref in self._metadata.refs.values()}
        ordered = sorted(self._metadata.snapshots, key=lambda each: each.sequence_number or 0)
        return [
            old.snapshot_id
            for old, successor in itertools.pairwise([*ordered, new])
            if old.snapshot_id not in named and successor.timestamp_ms < time.time() * 1000 - self._history_ms
        ]

    def clean(self) -> set[str]:
        metadata, (files, root) = self._metadata, open_files(self.location)
        used = {snapshot.manifest_list for snapshot in metadata.snapshots}
        used |= {each.manifest_path for snapshot in metadata.snapshots for each in snapshot.manifests(self._io)}
        names = {path.rpartition("/")[2] for path in used}
        for file in files.get_file_info(fs.FileSelector(f"{root}/metadata")):
            version = version_of(file.base_name)
            if version is not None and version <= (self.version or 0) and file.base_name not in names:
                files.delete_file(file.path)
        pinned = [
            metadata.snapshot_by_id(ref.snapshot_id) for name, ref in metadata.refs.items() if name != MAIN_BRANCH
        ]
        return {path for snapshot in pinned for path, _ in self._live_entries(snapshot)}


def _summary(commit: Commit, added: Sequence[Any], live: Sequence[Any]) -> Summary:
    operation = Operation.OVERWRITE if commit.removed else Operation.APPEND
    counts = {
        "added-data-files": len(added),
        "added-records": sum(file.record_count for file in added),
        "deleted-data-files": len(commit.removed),
        "total-data-files": len(live),
        "total-records": sum(file.record_count for file in live),
        "total-files-size": sum(file.file_size_in_bytes for file in live),
        **dict.fromkeys(("total-delete-files", "total-position-deletes", "total-equality-deletes"), 0),
        VERSION_KEY: commit.version,
    }
    return Summary(operation if commit.changes_data else Operation.REPLACE, **{k: str(v) for k, v in counts.items()})


def _iceberg_type(kind: DataType, old: Any, ids: Iterator[int]) -> Any:
    """Convert a column type, keeping the field ids of the type `old`. New fields take theirs from `ids`."""
    if kind.name == "struct":
        known = {field.name: field for field in old.fields} if old else {}
        return types.StructType(*(_field(name, child, known.get(name), ids) for name, child in kind.fields))
    if kind.name == "array":
        element = _field(*kind.fields[0], old and old.element_field, ids)
        return types.ListType(element.field_id, element.field_type, False)
    if kind.name == "map":
        key = _field(*kind.fields[0], old and old.key_field, ids)
        value = _field(*kind.fields[1], old and old.value_field, ids)
        return types.MapType(key.field_id, key.field_type, value.field_id, value.field_type, False)
    return types.DecimalType(kind.precision, kind.scale) if kind.name == "decimal" else _SCALARS[kind.name]()


def _field(name: str, kind: DataType, old: Any, ids: Iterator[int]) -> types.NestedField:
    """Convert a field. A changed type makes it a new field, since Iceberg allows only a few promotions."""
    converted = _iceberg_type(kind, old.field_type if old is not None else None, ids)
    if old is None or (not kind.fields and converted != old.field_type):
        return types.NestedField(next(ids), name, converted, required=False)
    return types.NestedField(old.field_id, name, converted, required=False, doc=old.doc)


def _narrow(kind: pa.DataType, *, top: bool = False) -> Any:
    """Replace Arrow's large types by those that tasks use, and keep the field ids."""

    def field(old: pa.Field) -> pa.Field:
        return old.with_type(_narrow(old.type))

    if pa.types.is_struct(kind):
        return (pa.schema if top else pa.struct)(list(map(field, kind)))
    if pa.types.is_map(kind):
        return pa.map_(field(kind.key_field), field(kind.item_field))
    if pa.types.is_large_list(kind) or pa.types.is_list(kind):
        return pa.list_(field(kind.value_field))
    return {pa.large_string(): pa.string(), pa.large_binary(): pa.binary()}.get(kind, kind)


class _Folder:
    """The metadata files of a table without a catalog."""

    def __init__(self, location: str) -> None:
        if not (place := locate(location)).is_local:
            raise OptionError(
                f"an Iceberg table at {place.name} needs a catalog, because only that makes commits atomic"
            )
        if re.search("[#?]", place.name):
            raise OptionError(f"the path of an Iceberg table must not contain # or ?: {place.name}")
        self._root, self._number = Path(place.name), 0
        self._files = fs.LocalFileSystem()

    def _path(self, number: int) -> Path:
        return self._root / "metadata" / f"v{number}.metadata.json"

    def _numbers(self) -> list[int]:
        names = (re.fullmatch(r"v(\d+)\.metadata\.json", name) for name in os.listdir(self._root / "metadata"))
        return sorted(int(found[1]) for found in names if found)

    def load(self, initial: Schema) -> tuple[TableMetadata, FileIO]:
        (self._root / "metadata").mkdir(parents=True, exist_ok=True)
        if not self._numbers():
            if any((self._root / "metadata").glob("*.metadata.json")):
                raise OptionError(f"the table {self._root} belongs to a catalog; name that, and the table in it")
            unpartitioned = UNPARTITIONED_PARTITION_SPEC, UNSORTED_SORT_ORDER
            self._write(new_table_metadata(initial, *unpartitioned, str(self._root), dict(_PROPERTIES)))
        self._number = self._numbers()[-1]
        metadata = TableMetadataUtil.parse_raw(self._path(self._number).read_text())
        if not (os.path.exists(stored := locate(metadata.location).name) and self._root.samefile(stored)):
            raise OptionError(f"the table was created at {stored}, and Iceberg tables cannot be moved or copied")
        self._write_hint()
        return metadata, PyArrowFileIO()

    def commit(self, base: TableMetadata, updates: tuple[Any, ...]) -> None:
        self._write(update.update_table_metadata(base, updates, metadata_location=str(self._path(self._number))))
        self._write_hint()
        for number in self._numbers()[: -KEPT_METADATA_FILES - 1]:
            self._path(number).unlink(missing_ok=True)

    def _temporary(self, text: str) -> Path:
        path = self._root / "metadata" / f"{new_name(time.time_ns() // 1000)}.tmp"
        path.write_text(text)
        sync_file(self._files, str(path))
        return path

    def _write(self, metadata: TableMetadata) -> None:
        temporary, path = self._temporary(metadata.model_dump_json(exclude_none=True)), self._path(self._number + 1)
        try:
            if max(self._numbers(), default=0) != self._number:  # the next number may be free again by now
                raise FileExistsError
            os.link(temporary, path)
        except FileExistsError:
            raise CommitConflictError(f"another writer has changed the table {self._root}") from None
        finally:
            temporary.unlink(missing_ok=True)
        sync_name(self._files, str(path))
        self._number += 1

    def _write_hint(self) -> None:
        """Point readers to the current metadata file. A crash may have left the hint behind."""
        hint = self._root / "metadata" / "version-hint.text"
        if not hint.exists() or hint.read_text() != str(self._number):
            publish(self._files, str(self._temporary(str(self._number))), str(hint))


class _Catalog:
    """A table in a catalog that PyIceberg's configuration names."""

    def __init__(self, catalog: str, name: str) -> None:
        if "." not in name or "/" in name:
            raise OptionError(f"name the table in the catalog {catalog} as NAMESPACE.TABLE, not {name}")
        try:
            self._catalog, self._name = load_catalog(catalog), name
        except (ValueError, exceptions.NotInstalledError) as error:
            raise OptionError(f"cannot load the catalog {catalog}: {error}") from None

    def load(self, initial: Schema) -> tuple[TableMetadata, FileIO]:
        with self._translated():
            try:
                self._table = self._catalog.load_table(self._name)
            except (exceptions.NoSuchTableError, exceptions.NoSuchNamespaceError):
                with suppress(exceptions.NamespaceAlreadyExistsError):
                    self._catalog.create_namespace(self._name.rpartition(".")[0])
                self._table = self._catalog.create_table(self._name, initial, properties=dict(_PROPERTIES))
        return self._table.metadata, self._table.io

    def commit(self, base: TableMetadata, updates: tuple[Any, ...]) -> None:
        requirements = (
            update.AssertTableUUID(uuid=base.table_uuid),
            update.AssertRefSnapshotId(ref=MAIN_BRANCH, snapshot_id=base.current_snapshot_id),
            update.AssertCurrentSchemaId(current_schema_id=base.current_schema_id),
        )
        with self._translated():
            new = self._catalog.commit_table(self._table, requirements, updates).metadata
        kept = {each.metadata_file for each in new.metadata_log}
        if new.properties.get("write.metadata.delete-after-commit.enabled") == "true":
            for path in {each.metadata_file for each in base.metadata_log} - kept:
                with suppress(FileNotFoundError):  # some catalogs delete it themselves
                    self._table.io.delete(path)

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except (exceptions.CommitFailedException, exceptions.TableAlreadyExistsError) as error:
            raise CommitConflictError(f"cannot commit to {self._name}: {error}") from error
        except (
            exceptions.CommitStateUnknownException,
            exceptions.ServerError,
            exceptions.ServiceUnavailableError,
        ) as error:
            raise ConnectionError(f"the catalog of {self._name} has failed: {error}") from error
        except exceptions.RESTError as error:
            raise JobError(f"table {self._name}: {error}") from error
