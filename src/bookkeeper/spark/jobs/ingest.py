"""Ingest: files and JDBC tables become records of a stream, each row exactly once.

A run lists the source, drops the files that its checkpoint knows, and writes the rest in batches. Each batch is one
atomic write to the sink, so a refused file leaves nothing of its batch behind. A JDBC table is a single write,
identified by sink id and epoch. The parts are in `ingestion`.
"""

from __future__ import annotations

import base64
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, TypeVar

import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.types import StructType

from ...streams.errors import EpochConflictError
from ...streams.namespace import Namespace
from ...streams.publishing.marker import Marker, PublishKey, State
from ...streams.rows.arrow import arrow_schema
from ...streams.rows.vectors import arrow_type
from ..errors import JobError, OptionError, from_spark
from ..files import locate
from ..session import namespace_session
from ..typed import stored_type
from ..writing.sink_options import SinkOptions
from .ingestion import native
from .ingestion.checkpoint import Checkpoint
from .ingestion.columns import Types
from .ingestion.frames import FileFrames
from .ingestion.listing import Listing, SourceFile, natural_key
from .ingestion.reader_options import ReaderOptions
from .ingestion.records import PAYLOAD, RecordShape, as_json, data_columns
from .ingestion.scanning import PROBLEM
from .running import JobProgress, OnProgress, spark_errors, spark_job

log = logging.getLogger(__name__)
T = TypeVar("T")

FORMATS = ("text", "json", "csv", "parquet", "orc", "jdbc")
"""The first is the default."""


@dataclass(frozen=True)
class IngestPlan:
    """The arguments of `bookkeeper.spark.ingest`. Raises `OptionError` for those that conflict."""

    uri: str
    stream: str
    source: str
    format: str = FORMATS[0]
    checkpoint: str | None = None
    sink_id: str | None = None
    epoch: int | None = None
    payload: str | None = None
    reading: Mapping[str, str] = field(default_factory=dict)
    writing: Mapping[str, str] = field(default_factory=dict)
    typed: bool = False
    schema: str | None = None
    key: str | None = None
    event_time: str | None = None
    dead_letters: str | None = None

    def __post_init__(self) -> None:
        if self.format not in FORMATS:
            raise OptionError(f"format={self.format!r} must be one of {', '.join(FORMATS)}")
        if self.typed and self.payload:
            raise OptionError("typed rows store the columns, so they take no payload expression")
        if self.schema and self.format == "text":
            raise OptionError("text has only the column value and takes no schema; choose another format")
        if self.dead_letters == self.stream:
            raise OptionError("dead letters need a stream of their own")
        if self.format == "jdbc":
            if self.sink_id is None or self.epoch is None or self.checkpoint is not None:
                raise OptionError("ingesting over JDBC needs a sink id and an epoch, and takes no checkpoint")
            return
        if self.checkpoint is None or self.epoch is not None:
            raise OptionError("ingesting files needs a checkpoint and takes no epoch")
        if locate(self.source).name == locate(self.checkpoint).name:
            raise OptionError("the checkpoint needs a directory of its own")
        ReaderOptions.parse(self.format, self.reading)


@dataclass(frozen=True)
class IngestReport:
    """What one ingest run stored."""

    rows: int
    """Rows added to the stream."""
    batches: int
    seconds: float
    files: int = 0
    dead_letters: int = 0
    """Bad rows added to the dead-letter stream."""
    known_files: int = 0
    """Files that earlier runs stored."""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The reason for each file, directory or table that was left out."""
    changed: Sequence[str] = ()
    """Known files whose size or modification time has changed. They were not read again."""
    warnings: Sequence[str] = ()

    @property
    def notices(self) -> list[str]:
        """One line for each skipped file, changed file and warning."""
        skipped = (f"skipped {name}: {reason}" for name, reason in self.skipped.items())
        changed = (f"{name} has changed since it was ingested, and was not read again" for name in self.changed)
        return [*skipped, *changed, *self.warnings]

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return asdict(self)


@dataclass(frozen=True)
class IngestPreview:
    """What a run would store."""

    columns: str
    """Names and SQL types."""
    records: Sequence[bytes]
    """The first records; typed rows as JSON."""
    report: IngestReport = IngestReport(0, 0, 0)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        records = [record.decode(errors="replace") for record in self.records]
        return {**self.report.as_dict(), "columns": self.columns, "records": records}


@spark_job
def preview(spark: SparkSession, plan: IngestPlan, count: int = 5) -> IngestPreview:
    """Check all new rows and return the first ones. Writes nothing. Raises `JobError`."""
    columns, records = "", list[bytes]()
    with _job_errors():
        run = _Run(spark, plan)
        batches = [((), run.table())] if plan.format == "jdbc" else run.batches(run.load(run.checkpoint()))
        for files, rows in batches:
            record = as_json(rows).cast("binary") if run.shape.typed else F.col(PAYLOAD)
            totals = rows.agg(F.count(F.lit(1)), F.count(PROBLEM), F.max(F.length(record))).collect()[0]
            run.count(len(files), totals[0], totals[1])
            first = rows.where(F.isnull(PROBLEM)).select(record).take(count - len(records))
            records += [bytes(row[0] or b"") for row in first]
            columns = ", ".join(f"{name} {rows.schema[name].dataType.simpleString()}" for name in data_columns(rows))
    return IngestPreview(columns, records, run.report)


@spark_job
def ingest(spark: SparkSession, plan: IngestPlan, on_progress: OnProgress | None = None) -> IngestReport:
    """Store what was not ingested before. Raises `OptionError` and `JobError`."""
    with _job_errors():
        run = _Run(spark, plan)
        if plan.format == "jdbc":
            run.store_table()
            return run.report
    try:
        with _job_errors():
            run.store_files(on_progress)
    except JobError as error:
        if run.report.batches:
            raise JobError(f"{error} (rows stored by earlier batches of this run: {run.report.rows:,})") from error
        raise
    finally:
        for notice in run.report.notices:
            log.warning("%s", notice)
    return run.report


@contextmanager
def _job_errors() -> Iterator[None]:
    try:
        with spark_errors():
            yield
    except OSError as error:
        raise JobError(str(error)) from error


class _Run:
    """One run of a plan, and its report so far."""

    def __init__(self, spark: SparkSession, plan: IngestPlan) -> None:
        self._spark, self._plan, self._started = spark, plan, time.monotonic()
        self.report = IngestReport(0, 0, 0)
        self._writing = {key.lower(): value for key, value in plan.writing.items()}
        self._writing |= {"uri": plan.uri, "stream": plan.stream}
        if self._writing.get("delivery") == "at-least-once":
            del self._writing["delivery"]  # a batch must be atomic, which also satisfies this
        self._sink = SinkOptions.parse(self._writing, streaming=True)
        self._declared = self._parse_schema()
        self._frames: FileFrames | None = None
        self._new_bytes = 0
        stored = self._call(lambda namespace: namespace.schema(plan.stream)) if self._exists(plan.stream) else None
        self._stored = pa.schema([]) if stored is None else arrow_schema(stored)
        if plan.format != "jdbc":
            types = {each.name: each.type for each in self._stored} | dict(self._declared)
            texts = {name.lower() for name, kind in types.items() if kind == pa.string()}
            self._options = ReaderOptions.parse(plan.format, plan.reading)
            self._listing = Listing(plan.source, self._options, plan.checkpoint or "", texts)
        typed = plan.typed or (stored is not None and not plan.payload)
        self.shape = RecordShape(plan.payload, typed, plan.key, plan.event_time, plan.dead_letters)

    def checkpoint(self) -> Checkpoint:
        assert self._plan.checkpoint is not None
        return Checkpoint(self._plan.checkpoint, self._marker)

    def load(self, checkpoint: Checkpoint) -> Checkpoint:
        plan, sink = self._plan, self._sink
        checkpoint.load(plan.stream, plan.sink_id or sink.sink_id, self._exists, reset=sink.reset)
        return checkpoint

    def table(self) -> DataFrame:
        """The checked rows of the JDBC table."""
        plan = self._plan
        rows = self._spark.read.format("jdbc").options(dbtable=plan.source, **plan.reading).load()
        rows = native.padded(native.with_origin(rows, plan.source, self._declared), self._stored)
        return self.shape.checked(self.shape.evaluate(rows, verbatim=False), "row")

    def batches(self, checkpoint: Checkpoint) -> Iterator[tuple[Sequence[SourceFile], DataFrame]]:
        """Yield the files and the checked rows of each batch."""
        new = self._new_files(checkpoint)
        if not new:
            return
        earlier = self._stored
        if checkpoint.state.columns and not self.shape.typed:
            earlier = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(checkpoint.state.columns)))
        self._frames = FileFrames(self._spark, new, self._options, self.shape, self._declared, earlier)
        for files in self._frames.batches():
            rows = self._frames.rows(files)
            if self.shape.typed and not data_columns(rows):
                raise JobError(f"{files[0].name}: found no columns for typed rows; check the format, or give a schema")
            yield files, self.shape.checked(rows, "row" if self._plan.format == "parquet" else "line")

    def count(self, files: int, rows: int, bad: int) -> None:
        """Add a batch to the report."""
        report = self.report
        self.report = replace(
            report,
            rows=report.rows + rows - bad,
            batches=report.batches + 1,
            seconds=time.monotonic() - self._started,
            files=report.files + files,
            dead_letters=report.dead_letters + bad,
            warnings=self._frames.warnings if self._frames else [],
        )

    def store_table(self) -> None:
        sink, epoch = self._plan.sink_id, self._plan.epoch
        assert sink is not None
        before = self._marker(sink)
        counts = self._write(self.table(), sinkid=sink, epoch=str(epoch))
        after = self._marker(sink)
        if before and after and before.run == after.run:
            skipped = {self._plan.source: f"the sink {sink} has already stored epoch {epoch}"}
            self.report = IngestReport(0, 0, time.monotonic() - self._started, skipped=skipped)
            log.warning("%s", *self.report.notices)
        else:
            self.count(0, *counts)

    def store_files(self, on_progress: OnProgress | None) -> None:
        checkpoint, done = self.checkpoint(), 0
        with checkpoint.locked():
            marker = self._finish_publishing(self.load(checkpoint).state.sink)
            takeover = marker is not None and marker.query is not None
            checkpoint.save()
            for files, rows in self.batches(checkpoint):
                assert self._frames is not None
                batch = checkpoint.begin(files, base64.b64encode(self._frames.schema.serialize()).decode())
                identity = {"sinkid": batch.sink, "epoch": str(batch.epoch), "fingerprint": str(batch.token)}
                counts = self._write(rows, **identity, sinkidreset=str(takeover))
                if counts[0] == counts[1] and self._sink.create_streams:  # else the next run would miss the stream
                    self._call(lambda namespace: namespace.create(self._plan.stream, exist_ok=True))
                checkpoint.commit(batch)
                self.count(len(files), *counts)
                self._listing.clean(files)
                takeover, done = False, done + sum(file.size for file in files)
                if on_progress is not None:
                    on_progress(JobProgress(self.report.rows, 0, done, self._new_bytes, self.report.seconds))

    def _new_files(self, checkpoint: Checkpoint) -> list[SourceFile]:
        """Empty files are not recorded, so they are read once they have content."""
        listing = self._listing
        new, changed = checkpoint.sort_out(listing.files, name_only=self._options.flag("fileNameOnly"))
        reasons = listing.skipped | {file.name: "the file is empty" for file in new if not file.size}
        skipped = {
            name: reasons[name] for name in sorted(reasons.keys() - checkpoint.state.files.keys(), key=natural_key)
        }
        known, seconds = len(listing.files) - len(new), time.monotonic() - self._started
        self.report = IngestReport(0, 0, seconds, known_files=known, skipped=skipped, changed=changed)
        self._new_bytes = sum(file.size for file in new)
        return [file for file in new if file.size]

    def _write(self, rows: DataFrame, **identity: str) -> tuple[int, int]:
        """Return the number of rows, and of bad ones among them."""
        counts = Observation()
        records, options = self.shape.for_sink(rows, self._plan.stream, counts)
        records.write.format("bookkeeper").options(**self._writing | options | identity).mode("append").save()
        return int(counts.get["rows"]), int(counts.get["bad"])

    def _parse_schema(self) -> Types:
        try:
            parsed = StructType.fromDDL(self._plan.schema) if self._plan.schema else StructType()
            if isinstance(parsed, StructType):
                return {each.name: each.type for each in arrow_type(stored_type(parsed))}
            cause = "it names no column"
        except PySparkException as error:
            cause = str(from_spark(error))
        raise OptionError(f"the schema must be like 'id bigint, price decimal(10,2)': {cause}")

    def _finish_publishing(self, sink: str) -> Marker | None:
        """Complete a batch that a killed driver published in part. Any publish of the sink does so first."""
        marker = self._marker(sink)
        if marker is not None and marker.state is State.PUBLISHING:
            key = PublishKey(sink, marker.epoch, marker.fingerprint, marker.query)
            with suppress(EpochConflictError):
                self._call(
                    lambda namespace: namespace.publish_segments({}, key, lock_timeout=self._sink.commit_timeout)
                )
        return marker

    def _marker(self, sink: str) -> Marker | None:
        return self._call(lambda namespace: namespace.last_published(sink))

    def _exists(self, stream: str) -> bool:
        return self._call(lambda namespace: namespace.exists(stream))

    def _call(self, action: Callable[[Namespace], Coroutine[Any, Any, T]]) -> T:
        with namespace_session(self._sink.uri, self._sink.configuration(), self._sink.metadata_timeout) as here:
            return here.run(action(here.client))
