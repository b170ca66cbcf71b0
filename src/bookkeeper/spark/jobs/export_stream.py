"""Exports a stream as Parquet files with the same columns and types that `spark.read` returns for the stream.

    OUTPUT/part-<first sequence id>-<last sequence id>.parquet

A manifest lists the files, and stores the sequence id at which a later export with `append` continues. A topic
has one such export for each partition, in `OUTPUT/partition=<number>/`, which Spark reads as one table.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any

import google_crc32c
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import SparkSession

from ... import StreamSchema
from ...streams.rows.types import leaves
from ...topics.offsets import stream_offsets
from ..errors import ExportError, OptionError, plain_errors
from ..files import join, location_of, make_directory, open_files, publish, sync_file
from ..option_table import OptionValues
from ..options import ReadOptions
from ..session import namespace_session
from ..streaming.stream_options import StreamOptions
from ..streaming.typed_rows import DELETED
from ..writing.partitioning import topic_named
from .export import ExportReport, Output
from .export_file import TEMPORARY, row_groups
from .running import dataframe_job, spark_errors

_PART = re.compile(r"part-\d{19}-\d{19}\.parquet")
_RESULT = "path string, first long, last long, rows long, payload_bytes long, file_bytes long, sums string"
_MARKED = f"*,{DELETED}"
"""The only value of the option `columns` that an export takes."""
_SEEN = "seen_sequence_id"
"""The manifest's key for the end of the stream when an export with a filter was planned."""
_TOTALS = ("ledgers", "files", "rows", "bytes", "file_bytes", "damaged_copies", "lost_entries")
_RECORD = ("sequence_id", "timestamp", "key", "headers")


class StreamExport:
    """Plans a stream's export without writing anything. Raises `OptionError`, `ExportError`, `StreamNotFoundError`."""

    def __init__(self, options: Mapping[str, str], output: str, *, append: bool = False, resume: bool = False) -> None:
        given = {key.lower(): value for key, value in options.items()}
        requests_marker = given.get("columns", "").replace(" ", "") == _MARKED and bool(given.pop("columns"))
        reads, self.stream = _read_options(given), given["stream"]
        self.output, self._reads = Output(output), reads
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
            namespace = here.client
            self.identity = {
                "stream": f"{namespace.path}/{self.stream}",
                "stream_id": here.run(namespace.context.offloads(self.stream).incarnation()),
                "instance_id": here.run(namespace.client.context.driver.instance_id()),
                "where": given.get("where"),
            }
            schema = here.run(namespace.schema(self.stream))
            self.offsets = here.run(stream_offsets(namespace, self.stream)) if "where" in given else None
            """For an export with a filter: the stream's first and next sequence id before the read."""
        self.start = self._start(append)
        self.stored = set() if schema is None else set(map(str.lower, schema.columns))
        # Readers take a folder's columns from one file, so an export without the marker gains it only on request.
        wants_marker = requests_marker or self._earlier().get("columns") == _MARKED or not self.start
        marked = schema is not None and wants_marker and DELETED not in self.stored
        self.identity["columns"] = _MARKED if marked else None
        self.types = _types_of(schema)
        self._check_types()
        self.leftovers = self._leftovers(resume)
        self.contiguous = reads.fail_on_data_loss and "where" not in given
        self.skips_tombstones = OptionValues(given)["tombstones"] == "skip"
        self._check_filtered_gap()
        columns = ["payload", *_RECORD] if schema is None else ["*", *(f"_{name}" for name in _RECORD)]
        columns += [DELETED] if marked else []
        if clash := set(columns[1:]) & self.stored:
            raise ExportError(f"{self.stream} has a column {min(clash)}, which an export adds; write it with Spark")
        self.position = columns[1]
        conditions = filter(None, [given.get("where"), f"sequence_id >= {self.start}"])
        self.options = given | {"columns": ",".join(columns), "where": " and ".join(conditions)}

    def _earlier(self) -> Mapping[str, Any]:
        """Return the summary of the previous run, which is empty for a new export."""
        manifest = self.output.manifest
        return manifest.summary() if manifest.generations else {}

    def _start(self, append: bool) -> int:
        root, manifest = self.output.root, self.output.manifest
        if not manifest.generations:
            return 0
        if not append:
            raise ExportError(f"{root} holds a finished export: use --append, choose another output, or remove it")
        before = manifest.summary()
        if any(before.get(key) != value for key, value in self.identity.items()):
            raise ExportError(f"{root} holds an export of another stream or with other options: choose another output")
        return int(before["next_sequence_id"])

    def _check_types(self) -> None:
        """Raise `ExportError` if a column's type changed since the last export, as Spark cannot read such a mix."""
        before = self._earlier().get("types", {})
        for path, kind in self.types.items():
            if before.get(path, kind) != kind:
                raise ExportError(
                    f"{self.output.root} has the column {path} as {before[path]}, but it is now {kind}: export the "
                    "stream to another output"
                )

    def _check_filtered_gap(self) -> None:
        """Raise `ExportError` if truncation has removed records that no run of a filtered export has seen."""
        if self.offsets is None or not self._earlier() or not self._reads.fail_on_data_loss:
            return
        seen = max(self.start, self._earlier().get(_SEEN, 0))
        if self.offsets.start > seen:
            raise ExportError(
                f"{self.stream}: the records from sequence id {seen} to {self.offsets.start - 1} were truncated, and "
                "some may have matched the filter. Skip them with failOnDataLoss=false"
            )

    @property
    def has_unseen_records(self) -> bool:
        """Whether a filter sees new records, which the manifest must note even if none matches."""
        return self.offsets is not None and self.offsets.end > max(self.start, self._earlier().get(_SEEN, 0))

    def check_schema_unchanged(self) -> None:
        """Raise `ExportError` if the stream's columns have changed since planning, so that the files may lack some."""
        reads = self._reads
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
            schema = here.run(here.client.schema(self.stream))
        if _types_of(schema) != self.types:
            raise ExportError(f"the schema of {self.stream} changed during the export: repeat it with --resume")

    def lost(self, missing: int, expected: int, first: int) -> int:
        """Return how many of the `missing` records of an export were lost rather than removed or hidden. `expected`
        is the sequence id at which the export should start, and `first` is the one at which it does."""
        reads = self._reads
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
            segments = here.run(here.client.info(self.stream)).segments
            has_all = all(each.stored_records == each.records and not each.transactional for each in segments)
            if has_all and not self.skips_tombstones:
                return missing
            return max(min(here.run(stream_offsets(here.client, self.stream)).start, first) - expected, 0)

    def _leftovers(self, resume: bool) -> list[str]:
        names = sorted(self.output.unlisted(resume))
        if foreign := [name for name in names if not _PART.fullmatch(name)]:
            raise ExportError(f"{self.output.root} holds {foreign[0]}, which is not part of this export")
        return names


def _types_of(schema: StreamSchema | None) -> dict[str, str]:
    if schema is None:
        return {}
    return {path: str(kind) for path, kind in leaves(schema.row) if kind.name != "void"}


def _read_options(given: Mapping[str, str]) -> ReadOptions:
    if fixed := sorted({"columns", "rowmode"} & given.keys()):
        raise OptionError(
            f"a stream export has fixed columns, and does not take the option {fixed[0]}; columns={_MARKED} adds the "
            "deletion marker"
        )
    return StreamOptions.parse(given, streaming=False, typed=True).reads


def plan_exports(options: Mapping[str, str], output: str, *, append: bool, resume: bool) -> list[StreamExport]:
    """Plan the export of a stream, or of each partition of a topic. Raises the errors of `StreamExport`."""
    given = {key.lower(): value for key, value in options.items()}
    reads = _read_options({key: value for key, value in given.items() if key != "columns"})
    with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as here:
        topic = here.run(topic_named(here.client, given["stream"]))
    if topic is None:
        return [StreamExport(given, output, append=append, resume=resume)]
    root = Output(output)
    if root.manifest.generations or any(not name.startswith("partition=") for name in root.unlisted(resume=True)):
        raise ExportError(
            f"{root.root} holds files that are no export of the topic {topic.name}: choose another output"
        )
    plans = []
    for number, stream in enumerate(topic.streams):
        own = {**given, "stream": stream}
        directory = join(root.location, f"partition={number}")
        # An interrupted export may have finished some partitions.
        plans.append(plan := StreamExport(own, directory, append=append or resume, resume=resume))
        if "partition" in plan.stored:
            raise ExportError(f"{topic.name} has a column partition, which an export adds; write it with Spark")
        if stream == topic.name:  # by name, the read would refuse to omit the other partitions
            plan.options["streampattern"] = re.escape(plan.options.pop("stream"))
    return plans


@dataframe_job
def export_stream(
    spark: SparkSession, options: Mapping[str, str], output: str, *, resume: bool, append: bool, compression: str
) -> ExportReport:
    """Export a stream or topic to Parquet files, and then write their manifest. Raises `ExportError` and `JobError`."""
    run_id, plans = str(uuid.uuid4()), plan_exports(options, output, append=append, resume=resume)
    reports = [_export(spark, plan, run_id, compression) for plan in plans]
    totals = {name: sum(getattr(each, name) for each in reports) for name in _TOTALS}
    manifest = next((each.manifest for each in reversed(reports) if each.manifest), "")
    return ExportReport(run_id, location_of(output), manifest=manifest, **totals)


def _export(spark: SparkSession, plan: StreamExport, run_id: str, compression: str) -> ExportReport:
    output = plan.output
    output.set_aside(plan.leftovers)
    with spark_errors():
        rows = spark.read.format("bookkeeper").options(**plan.options).load()
        written = rows.mapInArrow(partial(_write_files, output.location, plan.position, compression), _RESULT).collect()
    plan.check_schema_unchanged()
    files = sorted((each.asDict() for each in written), key=lambda file: file["first"])
    totals = {"rows": "rows", "bytes": "payload_bytes", "file_bytes": "file_bytes"}
    counts = {name: sum(file[key] for file in files) for name, key in totals.items()}
    first, end = (plan.start or files[0]["first"], files[-1]["last"] + 1) if files else (plan.start, plan.start)
    lost = 0 if plan.identity["where"] else end - first - counts["rows"]
    if lost > 0:
        lost = plan.lost(lost, first, files[0]["first"])
    if lost < 0 or (lost and plan.contiguous):
        raise ExportError(
            f"{plan.stream}: read {counts['rows']:,} records between the sequence ids {first} and {end - 1}. If the "
            "others were truncated, skip them with --resume and failOnDataLoss=false"
        )
    output.remove_temporary_files()
    output.check_visible(files)
    # A retried task may have cut its files at other rows.
    stale = Output(output.location).unlisted(resume=True) - {file["path"] for file in files}
    output.set_aside(sorted(filter(_PART.fullmatch, stale)))
    counts |= {"ledgers": 0, "files": len(files), "damaged_copies": 0, "lost_entries": lost}
    manifest = ""
    if files or plan.has_unseen_records or not output.manifest.generations:
        about = {"run_id": run_id, "written": datetime.now(UTC).isoformat(timespec="seconds"), "next_sequence_id": end}
        if plan.offsets is not None:
            about[_SEEN] = plan.offsets.end
        manifest = output.manifest.add({**about, **plan.identity, **counts, "types": plan.types}, [], files)
    return ExportReport(run_id, output.location, manifest=manifest, **counts)


def _write_files(
    location: str, position: str, compression: str, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    with plain_errors():
        for table in row_groups(batches):
            yield pa.RecordBatch.from_pylist([_write_file(location, position, compression, table)])


def _write_file(location: str, position: str, compression: str, table: pa.Table) -> dict[str, Any]:
    first, last = table[position][0].as_py(), table[position][-1].as_py()
    name, buffer = f"part-{first:019d}-{last:019d}.parquet", pa.BufferOutputStream()
    pq.write_table(table, buffer, compression=compression, write_page_checksum=True)
    content = buffer.getvalue().to_pybytes()
    files, root = open_files(location)
    make_directory(files, root)
    temporary = f"{root}/.{uuid.uuid4()}{TEMPORARY}"
    with files.open_output_stream(temporary) as stream:
        stream.write(content)
    sync_file(files, temporary)
    with files.open_input_file(temporary) as stream:
        if stream.read() != content:
            raise ExportError(f"{name} differs from what was written: check the storage")
    publish(files, temporary, f"{root}/{name}")
    sizes = {"rows": table.num_rows, "payload_bytes": table.nbytes, "file_bytes": len(content)}
    return {"path": name, "first": first, "last": last, **sizes, "sums": f"file:{google_crc32c.value(content):08x}"}
