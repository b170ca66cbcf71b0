"""What PyIceberg's snapshots lack: position deletes, the operation `replace`, and a place for the job's state."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyiceberg.avro.file import AvroFile
from pyiceberg.io import FileIO
from pyiceberg.manifest import (
    DataFile,
    DataFileContent,
    FileFormat,
    ManifestContent,
    ManifestEntry,
    ManifestEntryStatus,
    ManifestFile,
    ManifestWriter,
    ManifestWriterV2,
    write_manifest_list,
)
from pyiceberg.partitioning import PartitionSpec
from pyiceberg.table import TableProperties, Transaction
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import (
    Operation,
    Snapshot,
    SnapshotSummaryCollector,
    Summary,
    update_snapshot_summaries,
)
from pyiceberg.table.update import AddSnapshotUpdate, SetSnapshotRefUpdate
from pyiceberg.table.update.snapshot import _FastAppendFiles, _ManifestMergeManager
from pyiceberg.typedef import EMPTY_DICT
from pyroaring import BitMap64

from ...storage.exchange import RowNumbers
from ...storage.files import Storage
from ...storage.layout import DATA, TableFile, new_name, new_uuid, version_of
from .. import api as formats
from ..api import STATE_KEY, VERSION_KEY, Commit
from .metrics import with_metrics

MANIFEST_BYTES, MANIFESTS_TO_MERGE = 256 << 10, 32
"""Less than Iceberg's defaults, because removing a file rewrites its manifest."""
_PATH_ID, _POSITION_ID = 2147483546, 2147483545
_DELETES = pa.schema(
    pa.field(name, kind, False, {"PARQUET:field_id": str(number)})
    for name, kind, number in (("file_path", pa.string(), _PATH_ID), ("pos", pa.int64(), _POSITION_ID))
)


def read_deletes(paths: Sequence[str], target: str, storage: Storage) -> BitMap64:
    """Return the rows of the data file `target` that these files delete."""
    rows = BitMap64()
    for path in paths:
        with storage.open(path) as source:
            for batch in pq.ParquetFile(source).iter_batches(columns=_DELETES.names, use_threads=False):
                rows.update(batch["pos"].filter(pc.equal(batch["file_path"], target)).to_pylist())
    return rows


def write_deletes(
    storage: Storage, version: int, uris: Mapping[str, str], unit: Sequence[tuple[formats.DataFile, RowNumbers]]
) -> list[tuple[TableFile, int]]:
    """Write a durable file with all deleted rows of each data file, and count them. `uris` has the manifests' paths."""
    encoding, written = {"use_dictionary": ["file_path"], "column_encoding": {"pos": "DELTA_BINARY_PACKED"}}, []
    for file, rows in unit:
        positions = np.asarray((file.deleted(storage) | rows.read(storage)).to_array(), np.int64)
        with storage.create(path := f"{DATA}/{new_name(version)}.parquet") as sink:
            table = pa.table([pa.repeat(uris[file.path], len(positions)), positions], schema=_DELETES)
            pq.write_table(table, sink, store_schema=False, **encoding)
            written.append((TableFile(path, sink.tell()), len(positions)))
    return written


def delete_entry(storage: Storage, target: DataFile, deletes: TableFile, count: int) -> DataFile:
    """Describe a result of `write_deletes` for a manifest."""
    bounds = {_PATH_ID: target.file_path.encode()}
    file = DataFile.from_args(
        content=DataFileContent.POSITION_DELETES, file_path=f"{storage.location}/{deletes.path}",
        file_format=FileFormat.PARQUET, partition=target.partition, record_count=count,
        file_size_in_bytes=deletes.size, lower_bounds=bounds, upper_bounds=bounds,
    )  # fmt: skip
    file.spec_id = target.spec_id
    return file


def describes_removed_rows(manifest: ManifestFile) -> bool:
    """Return whether a manifest has values of removed files: bounds, which the job leaves out, or partitions."""
    return bool(manifest.deleted_files_count and (manifest.partitions or not version_of(manifest.manifest_path)))


def avro_name(name: str) -> str:
    """Escape the characters that Avro forbids in a name. PyIceberg lets letters outside ASCII pass."""
    return re.sub(r"^\d|\W", lambda found: f"_x{ord(found[0]):X}", name, flags=re.ASCII)


class _ManifestWriter(ManifestWriterV2):
    @property
    def _meta(self) -> dict[str, str]:
        return super()._meta | {"schema-id": str(self._schema.schema_id)}

    def _with_partition(self, format_version: Any) -> Any:
        """Return the Avro schema, with valid names for any partition fields. Readers find those by their ids."""
        renamed = copy(self)
        fields = (each.model_copy(update={"name": avro_name(each.name)}) for each in self._spec.fields)
        renamed._spec = PartitionSpec(*fields, spec_id=self._spec.spec_id)
        return ManifestWriterV2._with_partition(renamed, format_version)


class _DeleteManifestWriter(_ManifestWriter):
    def content(self) -> ManifestContent:
        return ManifestContent.DELETES

    @property
    def _meta(self) -> dict[str, str]:
        return super()._meta | {"content": "deletes"}


class RowDelta(_FastAppendFiles):
    """A snapshot that adds and removes data files and delete files. It rewrites only the manifests that lose one."""

    def __init__(
        self,
        change: Transaction,
        commit: Commit,
        storage: Storage,
        entries: Callable[[ManifestFile], Sequence[ManifestEntry]],
    ) -> None:
        operation = Operation.APPEND
        if commit.removed or commit.marked:
            operation = Operation.OVERWRITE if commit.added else Operation.DELETE
        summary, self._state = {VERSION_KEY: str(commit.version)}, commit.state
        super().__init__(operation, change, change._table.io, new_uuid(commit.version), summary)
        self._storage, self._entries, self._replaces = storage, entries, not commit.changes_data
        self._metadata, self._content = change.table_metadata, ManifestContent.DATA
        self._erases = commit.erases
        self._corrected: dict[DataFile, DataFile] = {}
        specs = () if commit.corrected is None else self._metadata.partition_specs
        self._misnamed = {spec.spec_id for spec in specs if not all(each.name.isascii() for each in spec.fields)}

    def correct(self, file: DataFile) -> None:
        """Replace the metrics of a present file. It keeps its sequence numbers, and so its deletions."""
        self._corrected[file] = file

    def new_manifest_writer(self, spec: Any) -> ManifestWriter:
        kind = _ManifestWriter if self._content == ManifestContent.DATA else _DeleteManifestWriter
        sources = {field.source_id for field in spec.fields}  # an older spec may use a column that was dropped
        schemas = self._metadata.schema(), *reversed(self._metadata.schemas)
        schema = next(each for each in schemas if sources <= each.field_ids)
        return kind(spec, schema, self.new_manifest_output(), self.snapshot_id, self._compression)

    def _manifests(self) -> list[ManifestFile]:
        existing, found, properties = self._existing_manifests(), [], self._metadata.properties
        size = int(properties.get(TableProperties.MANIFEST_TARGET_SIZE_BYTES, MANIFEST_BYTES))
        count = int(properties.get(TableProperties.MANIFEST_MIN_MERGE_COUNT, MANIFESTS_TO_MERGE))
        enabled = properties.get(TableProperties.MANIFEST_MERGE_ENABLED, "").lower() != "false"
        for content in ManifestContent:
            self._content = content
            own = self._changed([each for each in existing if each.content == content])
            found += _ManifestMergeManager(size, count, enabled, self).merge_manifests(own)
        return found

    def _changed(self, manifests: list[ManifestFile]) -> list[ManifestFile]:
        """Apply the added and removed files to the manifests of one kind."""
        removed, kept, written = self._deleted_data_files, [], []
        steps: dict[int, list[tuple[Any, ManifestEntry]]] = defaultdict(list)
        for file in self._added_data_files:
            if int(file.content) == int(self._content):
                entry = ManifestEntry.from_args(status=ManifestEntryStatus.ADDED, data_file=file)
                steps[file.spec_id].append((ManifestWriter.add, entry))
        changed = removed.union(self._corrected)
        for manifest in manifests:
            affected = changed and not changed.isdisjoint(entry.data_file for entry in self._entries(manifest))
            revealing = self._erases and describes_removed_rows(manifest)
            if not (affected or revealing or manifest.partition_spec_id in self._misnamed):
                kept.append(manifest)
                continue
            for entry in self._entries(manifest):
                step = ManifestWriter.delete if entry.data_file in removed else ManifestWriter.existing
                file = self._corrected.get(entry.data_file, entry.data_file)
                if file in removed and not file.content:  # its bounds can be the values of deleted rows
                    file = with_metrics(file, {})
                numbers = entry.snapshot_id, entry.sequence_number, entry.file_sequence_number
                steps[manifest.partition_spec_id].append((step, ManifestEntry(entry.status, *numbers, file)))
        for spec_id, rest in steps.items():
            while rest:
                with self.new_manifest_writer(self._metadata.specs()[spec_id]) as writer:
                    full = writer.tell() + MANIFEST_BYTES
                    while rest and writer.tell() < full:
                        step, entry = rest.pop()
                        step(writer, entry)
                written.append(writer.to_manifest_file())
        return written[::-1] + kept

    def _summary(self, snapshot_properties: dict[str, str] = EMPTY_DICT) -> Summary:
        counts, parent = SnapshotSummaryCollector(), self._metadata.current_snapshot()
        for file in self._added_data_files:  # not by partition, which fails for dates that Python cannot represent
            counts.metrics.add_file(file)
        for file in self._deleted_data_files:
            counts.metrics.remove_file(file)
        summary = Summary(self._operation, **counts.build(), **snapshot_properties)
        summary = update_snapshot_summaries(summary, parent.summary if parent else None)
        return Summary(Operation.REPLACE, **summary.additional_properties) if self._replaces else summary

    def commit(self) -> None:
        """Add the snapshot to its transaction. It is not registered for retries, which would ignore a second job."""
        metadata, parent = self._metadata, self._metadata.current_snapshot()
        snapshot = Snapshot(
            snapshot_id=self.snapshot_id,
            parent_snapshot_id=self._parent_snapshot_id,
            sequence_number=metadata.next_sequence_number(),
            manifest_list=self._write_list(),
            # Streams start at a time, which must tell two snapshots apart.
            timestamp_ms=max(int(time.time() * 1000), parent.timestamp_ms + 1 if parent else 0),
            summary=self._summary(self.snapshot_properties),
            schema_id=metadata.current_schema_id,
        )
        for path in (*self._written_manifests, snapshot.manifest_list):
            self._storage.sync(self._storage.relative(path))
        names = "min_snapshots_to_keep", "max_snapshot_age_ms", "max_ref_age_ms"
        policy = {name: getattr(metadata.refs.get(MAIN_BRANCH), name, None) for name in names}
        branch = SetSnapshotRefUpdate(
            ref_name=MAIN_BRANCH, type=SnapshotRefType.BRANCH, snapshot_id=self.snapshot_id, **policy
        )
        self._transaction._apply((AddSnapshotUpdate(snapshot=snapshot), branch))

    def _write_list(self) -> str:
        """Write the manifest list, with the state in its header. In the summary, every later commit would copy that."""
        manifests, name = self._manifests(), f"snap-{self.snapshot_id}-0-{self.commit_uuid}.avro"
        path = self._transaction._table.location_provider().new_metadata_location(name)
        numbers = self.snapshot_id, self._parent_snapshot_id, self._metadata.next_sequence_number()
        writer = write_manifest_list(2, self._io.new_output(path), *numbers, self._compression)
        writer._meta[STATE_KEY] = self._state
        with writer:
            writer.add_manifests(manifests)
        return path


def state_of(snapshot: Snapshot, io: FileIO) -> str | None:
    """Return the job's state in one of its snapshots. Release 0.5.0 stored it in the summary."""
    with AvroFile[ManifestFile](io.new_input(snapshot.manifest_list)) as file:
        return file.header.meta.get(STATE_KEY) or (snapshot.summary[STATE_KEY] if snapshot.summary else None)
