"""Ingest: files and JDBC tables become records of a stream, each row exactly once.

A run lists the source, finds the rows that its checkpoint does not know, and writes them in batches. Each batch is
one atomic write to the sink, so a refused file leaves nothing of its batch behind. A JDBC table is a single write,
identified by sink id and epoch. The parts are in `ingestion`.
"""

from __future__ import annotations

import base64
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from threading import Event
from typing import Any, TypeVar

import pyarrow as pa
from pyarrow import fs
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.types import StructType

from .. import EpochConflictError, Namespace, PublishKey, StreamSchema
from ..spark import zones
from ..spark.errors import JobError, OptionError, from_spark
from ..spark.files import locate, reach
from ..spark.jobs.running import JobProgress, OnProgress, dataframe_job, spark_errors
from ..spark.session import namespace_session
from ..spark.typed import stored_type
from ..spark.writing.partitioning import listed_topic
from ..spark.writing.sink_options import SinkOptions
from ..streams.formats.sink_marker import Marker
from ..streams.formats.sink_marker import State as PublishState
from ..streams.publishing.publisher import Publisher
from ..streams.rows.arrow import arrow_schema
from ..streams.rows.types import DataType
from ..streams.rows.vectors import arrow_type
from ..topics.catalog import Topics
from . import native
from .checkpoint import Checkpoint, Decisions
from .files.listing import UPLOADING, Listing, SourceFile, require_existing
from .files.rotation import natural_key
from .files.writers import is_open
from .frames import FileFrames, native_reasons, survey_files
from .kinds.cumulative import CumulativeExports
from .kinds.deliveries import Deliveries
from .kinds.logs import Logs
from .kinds.rule import Classification, Delivery, FileRecord, FileState, Rule, upgraded
from .kinds.unstated import UnstatedFiles
from .parsing.columns import Types
from .parsing.matching import FileColumns, Matcher
from .parsing.scanning import CHANGED, PROBLEM, Scanner
from .reader_options import AUTO, CUMULATIVE, DELIVERIES, LOGS, ReaderOptions
from .records import PAYLOAD, RecordShape, as_json, data_columns
from .schema_change import SchemaChange

log = logging.getLogger(__name__)
T = TypeVar("T")

FORMATS = ("text", "json", "csv", "parquet", "orc", "jdbc")
"""The input formats of ingest. The first is the default."""
GROWN_SETTLE_SECONDS = 60.0
"""How long the unterminated last line of a growing file is held back, and a file with unknown writers is kept."""
LISTINGS = 5
"""How often a run lists logs that are rotated while it examines them."""


@dataclass(frozen=True)
class IngestPlan:
    """The source, target stream and options of an ingest. Raises `OptionError` for arguments that conflict."""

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
        options = ReaderOptions(self.format, self.reading)
        for name in options.ignored() if self.format == "text" else ():  # the default, so it may be an oversight
            raise OptionError(f"the option {name} does not apply to text; name the files' format, or remove the option")
        if options.file_kind is not None:
            options.check_kind(options.file_kind)


@dataclass(frozen=True)
class IngestReport:
    """The row and file counts of one ingest run, with its skipped files and warnings."""

    rows: int
    """Rows added to the stream."""
    batches: int
    seconds: float
    files: int = 0
    dead_letters: int = 0
    """Bad rows added to the dead-letter stream."""
    known_files: int = 0
    """The number of source files that earlier runs ingested."""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The reason for each file, directory or table that was left out."""
    changed: Sequence[str] = ()
    """Files that were edited after they were ingested, and that `changedFiles=skip` has left out."""
    warnings: Sequence[str] = ()
    schema_changes: Sequence[str] = ()
    """Each column that the run added to an existing typed stream, or widened."""

    @property
    def notices(self) -> list[str]:
        """One line for each skipped file, changed file, warning and change of the schema."""
        skipped = (f"skipped {name}: {reason}" for name, reason in self.skipped.items())
        changed = (
            f"{name} has changed since it was ingested, and was not read again; changedFiles=store stores all its "
            "rows, and changedFiles=accept with fileKind=cumulative only the new and corrected ones"
            for name in self.changed
        )
        return [*skipped, *changed, *self.warnings, *self.schema_changes]

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return asdict(self)


@dataclass(frozen=True)
class IngestPreview:
    """The result of a dry run: the columns, first records and counts that ingest would store."""

    columns: str
    """The names and SQL types of the source's columns, comma-separated."""
    records: Sequence[bytes]
    """The first records; typed rows as JSON."""
    report: IngestReport = IngestReport(0, 0, 0)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        records = [record.decode(errors="replace") for record in self.records]
        return {**self.report.as_dict(), "columns": self.columns, "records": records}


@dataframe_job
def preview(spark: SparkSession, plan: IngestPlan, count: int = 5) -> IngestPreview:
    """Dry-run an ingest: validate all new rows and return the first `count`, writing nothing. Raises `JobError`."""
    columns, records = "", list[bytes]()
    with job_errors():
        run = Run(spark, plan)
        batches = (
            [([], run.table(), Decisions())] if plan.format == "jdbc" else run.batches(run.load(checkpoint_of(plan)))
        )
        for files, rows, _ in batches:
            change = run.schema_change(rows)
            record = as_json(rows).cast("binary") if run.shape.typed else F.col(PAYLOAD)
            totals = rows.agg(F.count(F.lit(1)), F.count(PROBLEM), F.max(F.length(record))).collect()[0]
            run.count(len(files), totals[0], totals[1], change)
            first = rows.where(F.isnull(PROBLEM)).select(record).take(count - len(records))
            records += [bytes(row[0] or b"") for row in first]
            columns = ", ".join(f"{name} {rows.schema[name].dataType.simpleString()}" for name in data_columns(rows))
    return IngestPreview(columns, records, run.report)


@dataframe_job
def ingest(spark: SparkSession, plan: IngestPlan, on_progress: OnProgress | None = None) -> IngestReport:
    """Append the new rows of files or a JDBC table to a stream. Raises `OptionError` and `JobError`."""
    with job_errors():
        run = Run(spark, plan)
        if plan.format == "jdbc":
            run.store_table()
            return run.report
    try:
        with job_errors(), (checkpoint := checkpoint_of(plan)).locked():
            run.store_files(run.open(checkpoint), on_progress)
    except JobError as error:
        if run.report.batches:
            raise JobError(f"{error} (rows stored by earlier batches of this run: {run.report.rows:,})") from error
        raise
    finally:
        run.log_notices()
    return run.report


def check_source(plan: IngestPlan) -> None:
    """Raise `JobError` if the source of a first run is missing, without starting Spark."""
    if plan.format != "jdbc" and plan.checkpoint:
        with job_errors():
            system, path = reach(plan.checkpoint)
            if system.get_file_info(path).type is fs.FileType.NotFound:
                require_existing(plan.source)


def checkpoint_of(plan: IngestPlan) -> Checkpoint:
    assert plan.checkpoint is not None
    sink = SinkOptions.parse(_write_options(plan), streaming=True)
    return Checkpoint(plan.checkpoint, lambda name: _call(sink, lambda namespace: namespace.last_published(name)))


def _write_options(plan: IngestPlan) -> dict[str, str]:
    writing = {key.lower(): value for key, value in plan.writing.items()} | {"uri": plan.uri, "stream": plan.stream}
    if writing.get("delivery") == "at-least-once":
        del writing["delivery"]  # a batch must be atomic, which also satisfies this
    return writing


def _call(sink: SinkOptions, action: Callable[[Namespace], Coroutine[Any, Any, T]]) -> T:
    with namespace_session(sink.uri, sink.configuration(), sink.metadata_timeout) as here:
        return here.run(action(here.client))


@contextmanager
def job_errors() -> Iterator[None]:
    try:
        with spark_errors():
            yield
    except OSError as error:
        raise JobError(str(error)) from error


class Run:
    """Performs one ingest run and builds its report. `settle` is the default number of seconds for which a file must be
    unmodified before it counts as completely written."""

    def __init__(self, spark: SparkSession, plan: IngestPlan, settle: float = 0) -> None:
        self._spark, self._plan, self._settle, self._started = spark, plan, settle, time.monotonic()
        self._quiet_at = 0.0  # when the files with unknown writers will have settled
        self.report = IngestReport(0, 0, 0)
        self.logged: set[str] = set()
        self._writing = _write_options(plan)
        self._sink = SinkOptions.parse(self._writing, streaming=True)
        self._declared = self._parse_schema()
        self._frames: FileFrames | None = None
        self._found = Classification()
        self._stored = next(map(self._schema, self._streams(plan.stream)), None)
        self._stored_columns = pa.schema([]) if self._stored is None else arrow_schema(self._stored)
        # A JDBC driver's options are not ours to validate.
        own = {
            key: value for key, value in plan.reading.items() if plan.format != "jdbc" or key.lower() == "checkcolumns"
        }
        self._options = ReaderOptions(plan.format, own)
        if plan.format != "jdbc":
            types = {each.name: each.type for each in self._stored_columns} | dict(self._declared)
            texts = {name.lower() for name, kind in types.items() if kind == pa.string()}
            self._listing = Listing(plan.source, self._options, plan.checkpoint or "", texts, missing_ok=True)
        typed = plan.typed or (self._stored is not None and not plan.payload)
        self.shape = RecordShape(plan.payload, typed, plan.key, plan.event_time, plan.dead_letters)

    def load(self, checkpoint: Checkpoint) -> Checkpoint:
        plan, sink = self._plan, self._sink
        checkpoint.load(plan.stream, plan.sink_id or sink.sink_id, self._exists, reset=sink.reset)
        self._kind(checkpoint)
        return checkpoint

    def open(self, checkpoint: Checkpoint) -> Checkpoint:
        """Load and return the locked ingest checkpoint, and complete any commit that a crash interrupted."""
        self._finish_publishing(self.load(checkpoint).state.sink)
        checkpoint.save()
        return checkpoint

    def table(self) -> DataFrame:
        """Return the converted and validated rows of the JDBC table."""
        plan, stored = self._plan, self._stored_columns if self.shape.typed else pa.schema([])
        given = {key: value for key, value in plan.reading.items() if key.lower() not in self._options.given}
        rows = self._spark.read.format("jdbc").options(dbtable=plan.source, **given).load()
        if self.shape.typed and self._stored and self._options.flag("checkColumns", True):
            first = [name.lower() for name, _ in self._stored.versions[0].fields]
            matcher = Matcher(set(map(str.lower, stored.names)), first, [name.lower() for name in self._declared])
            for reason in matcher.compare({plan.source: FileColumns(dict.fromkeys(rows.columns))}):
                raise JobError(reason)
        scanner = self._scanner(Decisions(inferred=[name.lower() for name in stored.names]))
        rows = native.converted(rows, plan.source, scanner, stored)
        return self.shape.checked(self.shape.evaluate(native.padded(rows, stored), verbatim=False), "row")

    def batches(self, checkpoint: Checkpoint) -> Iterator[tuple[list[Delivery], DataFrame, Decisions]]:
        """Yield each batch to write: its files, its validated rows, and the parsing choices to checkpoint."""
        state, shape = checkpoint.state, self.shape
        scanner = self._classify(checkpoint)
        if not self._found.deliveries:
            return
        earlier = pa.schema([])
        if state.columns and not shape.typed:
            earlier = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(state.columns)))
        stored = self._stored if shape.typed else None
        self._frames = FileFrames(self._spark, self._found.deliveries, scanner, shape, stored, earlier, state.decisions)
        for files, decisions in self._frames.batches:
            rows = self._frames.rows(files)
            if shape.typed and not data_columns(rows):
                raise JobError(
                    f"{files[0].file.name}: found no columns for typed rows; check the format, or give a schema"
                )
            yield files, shape.checked(rows, self._options.row_unit), decisions

    def schema_change(self, rows: DataFrame) -> SchemaChange:
        """Return how the rows change the stream's schema. Raises `JobError` if their types are incompatible."""
        return SchemaChange.of(self._plan.stream, self._stored if self.shape.typed else None, rows)

    def count(self, files: int, rows: int, bad: int, change: SchemaChange) -> None:
        """Add a batch's file and row counts, warnings and schema changes to the run's report."""
        report = self.report
        self.report = replace(
            report,
            rows=report.rows + rows - bad,
            batches=report.batches + 1,
            seconds=time.monotonic() - self._started,
            files=report.files + files,
            dead_letters=report.dead_letters + bad,
            warnings=[*self._found.warnings, *(self._frames.warnings if self._frames else ())],
            schema_changes=list(dict.fromkeys([*report.schema_changes, *change.descriptions])),
        )

    def store_table(self) -> None:
        sink, epoch = self._plan.sink_id, self._plan.epoch
        assert sink is not None
        before = self._marker(sink)
        change = self.schema_change(rows := self.table())
        counts = self._write(rows, change, {"sinkid": sink, "epoch": str(epoch)})
        after = self._marker(sink)
        if before and after and before.run == after.run:
            skipped = {self._plan.source: f"the sink {sink} has already stored epoch {epoch}"}
            self.report = IngestReport(0, 0, time.monotonic() - self._started, skipped=skipped)
        else:
            self.count(0, *counts, change)
        self.log_notices()

    def log_notices(self) -> None:
        """Log the report's notices that are not yet in `logged`."""
        for notice in self.report.notices:
            if notice not in self.logged:
                self.logged.add(notice)
                self._log(notice)

    def _log(self, notice: str) -> None:
        log.warning("%s", notice)

    def store_files(self, checkpoint: Checkpoint, on_progress: OnProgress | None, stop: Event | None = None) -> None:
        """Append the source files' new rows to the stream, batch by batch.

        `checkpoint` must be locked and open. `stop` ends the run after the current batch.
        """
        done = 0
        for files, rows, decisions in self.batches(checkpoint):
            assert self._frames is not None
            self._note(checkpoint)
            change, marker = self.schema_change(rows), self._marker(checkpoint.state.sink)
            columns = base64.b64encode(self._frames.schema.serialize()).decode()
            copies = {key: copy for each in files for key, copy in each.copies.items()}
            records = {each.id: each.known for each in files} | copies
            checkpoint.store_rows(self._rule.row_hashes(records.values()))
            batch = checkpoint.begin(records, columns, decisions)
            identity = {"sinkid": batch.sink, "epoch": str(batch.epoch), "fingerprint": str(batch.token)}
            takeover = marker is not None and marker.query is not None
            counts = self._write(rows, change, identity | {"sinkidreset": str(takeover)}, files)
            if counts[0] == counts[1] and self._sink.create_streams and not self._exists(self._plan.stream):
                # The next run would miss the stream.
                self._call(lambda namespace: namespace.create(self._plan.stream, exist_ok=True))
            checkpoint.commit(batch)
            self.count(len(files), *counts, change)
            if self._options.clean_source != "off":
                stored = {each.id: each.file for each in files}
                self._clean(
                    checkpoint, stored, lambda file, _: not self._may_be_open(file) and self._listing.clean(file)
                )
            done += sum(each.size for each in files)
            if on_progress is not None:
                total = sum(each.size for each in self._found.deliveries)
                on_progress(JobProgress(self.report.rows, 0, done, total, self.report.seconds))
            if stop is not None and stop.is_set():
                return
        self._note(checkpoint)
        if self._options.clean_source != "off":
            if stop is None:  # the next delivery may need the names
                time.sleep(max(self._quiet_at - time.time(), 0))
            self._clean_leftovers(checkpoint)

    def _may_be_open(self, file: SourceFile) -> bool:
        """Return whether a writer may have a file open. If that is unknown, it counts as open until it has settled."""
        has_writer = is_open(file)
        if has_writer is None and self._is_unsettled(file, True):
            self._quiet_at = max(self._quiet_at, file.modified / 1000 + GROWN_SETTLE_SECONDS + 1)
            return True
        return bool(has_writer)

    def _clean_leftovers(self, checkpoint: Checkpoint) -> None:
        """Apply the option `cleanSource` to files that earlier runs ingested but did not delete or archive.

        Each file is read again to confirm that its content is what was stored. A file that differs or cannot be removed
        only causes a warning, so that it does not fail every later run.
        """
        listed: dict[object, SourceFile] = {(each.name, each.size, each.modified): each for each in self._listing.files}
        scanner, warnings = self._scanner(checkpoint.state.decisions), list(self.report.warnings)

        def clean(file: SourceFile, known: FileRecord) -> bool:
            try:
                if file.has_changed() or self._may_be_open(file):
                    warnings.append(f"{file.name} is kept for now, because it may still be written to")
                    return False
                if scanner.survey(file).whole.digest == known.digest:
                    return self._listing.clean(file)
                warnings.append(f"{file.name} is kept: its content is not what was stored; touch it to have it read")
            except (OSError, JobError) as error:
                warnings.append(f"{file.name} is stored, but cleanSource cannot remove it: {error}")
            return False

        records = checkpoint.state.files.items()
        self._clean(checkpoint, {key: file for key, each in records if (file := listed.get(each[:3]))}, clean)
        self.report = replace(self.report, warnings=warnings)

    def _clean(
        self, checkpoint: Checkpoint, files: Mapping[str, SourceFile], clean: Callable[[SourceFile, FileRecord], bool]
    ) -> None:
        """Remove the source files that are fully ingested and no longer being written, and record that in the
        checkpoint. The callback `clean` deletes or archives one file, and returns whether it did."""
        removed: dict[str, FileRecord] = {}
        try:
            for key, file in files.items():
                known = checkpoint.state.files[key]
                if known.state == FileState.STORED and self._rule.may_clean(file, known) and clean(file, known):
                    removed[key] = known._replace(state=FileState.REMOVED)
        finally:
            checkpoint.note(removed)

    def _note(self, checkpoint: Checkpoint) -> None:
        self.log_notices()  # after a crash, the next run would not repeat those that the checkpoint has settled
        checkpoint.set_kind(self._kind(checkpoint))
        checkpoint.store_rows(self._rule.row_hashes(self._found.notes.values()))
        checkpoint.note(self._found.notes)
        self._found.notes = {}

    def _scanner(self, before: Decisions) -> Scanner:
        options, shape = self._options, self.shape
        if options.format == "csv" and options.get("header") is None and before.header is not None:
            options = ReaderOptions("csv", {**options.given, "header": before.header})
        names = before.names
        if not names and shape.typed and options.format == "csv":
            partitions = {name.lower() for file in self._listing.files for name, _ in file.partition}
            names = [name for name in self._stored_columns.names if name.lower() not in partitions]
        scanner = Scanner(
            options,
            self._declared,
            zones.zone_named(self._spark.conf.get(zones.SETTING) or "UTC"),
            parse_json=bool(shape.typed or shape.expressions or self._declared),
            require_utf8=bool(shape.typed or shape.payload),
            keep_text=bool(shape.dead_letters),
            declared_before=set(before.declared),
            inferred=set(before.inferred).difference(before.declared, map(str.lower, self._declared)),
            names=names,
            escape=before.escape,
            array_lines=before.array_lines,
            delimiter=options.delimiter or before.delimiter,
        )
        return scanner.with_delimiter(self._listing.files) if options.format == "csv" else scanner

    def _kind(self, checkpoint: Checkpoint) -> str:
        """Return what the source's files are. Raises `OptionError`, and `JobError` if the source matches nothing."""
        kind = self._options.file_kind or checkpoint.state.kind
        self._options.check_kind(kind)
        if kind != LOGS or not checkpoint.state.files:  # a log may be absent between its rotation and its next line
            self._listing.require_match()
        return kind

    def _compare(self, checkpoint: Checkpoint, known: Mapping[str, FileRecord]) -> tuple[Scanner, Classification]:
        """Apply the rule for the source's kind of files. Return a scanner for the new rows, and the result."""
        kind, options, scanner = self._kind(checkpoint), self._options, self._scanner(checkpoint.state.decisions)
        rules: dict[str, Callable[..., Rule]] = {
            AUTO: UnstatedFiles,
            LOGS: Logs,
            DELIVERIES: Deliveries,
            CUMULATIVE: partial(CumulativeExports, read_hashes=checkpoint.read_rows),
        }
        self._rule = rules[kind](known, self._listing, scanner, self._is_unsettled)
        reasons = native_reasons(options, self.shape, self._rule.unrecognised)
        if reasons and kind in (LOGS, CUMULATIVE):
            raise OptionError(
                f"fileKind={kind} reads parts of files, but {', '.join(reasons)} needs Spark's own reader, which "
                "cannot; do without it, or set fileKind=deliveries"
            )
        surveys = survey_files(self._spark, scanner, self._rule)
        scanner = scanner.with_dialect(surveys)
        if records := upgraded(known, surveys, name_only=options.flag("fileNameOnly")):
            scanner, found = self._compare(checkpoint, {**known, **records})
            found.notes = records | found.notes
            return scanner, found
        return scanner, self._rule.classify(surveys, tails=not reasons)

    def _compare_between_rotations(self, checkpoint: Checkpoint) -> tuple[Scanner, Classification]:
        for _ in range(LISTINGS - 1 if self._kind(checkpoint) == LOGS else 0):
            try:
                return self._compare(checkpoint, checkpoint.state.files)
            except JobError as error:
                if CHANGED not in str(error):
                    raise
                self._listing = self._listing.again()
        return self._compare(checkpoint, checkpoint.state.files)

    def _classify(self, checkpoint: Checkpoint) -> Scanner:
        """Find the source's rows that are not yet ingested, and return a scanner to read them.

        Empty files are not recorded in the checkpoint, so they are read once they have content.
        """
        scanner, found = self._compare_between_rotations(checkpoint)
        listing, known, files, self._found = self._listing, checkpoint.state.files, self._rule.files, found
        if self._would_infer_from_nothing(scanner, found.deliveries):
            found.skipped |= {each.file.name: "it has no rows to infer types from" for each in found.deliveries}
            found.deliveries = []
        found.warnings += self._hidden_topic() if found.deliveries else []
        stored, read = {each.name for each in known.values() if listing.skipped}, {file.name for file in files}
        excluded = {name: why for name, why in listing.skipped.items() if name not in read}
        reasons = {name: why for name, why in excluded.items() if name not in stored or why == UPLOADING}
        reasons |= found.skipped
        reasons |= {file.name: "the file is empty" for file in listing.files if not file.size}
        new = {each.file.name for each in found.deliveries}
        self.report = IngestReport(
            0,
            0,
            time.monotonic() - self._started,
            known_files=sum(file.name not in new and file.name not in reasons for file in files),
            skipped={name: reasons[name] for name in sorted(reasons, key=natural_key)},
            changed=found.changed,
            warnings=list(found.warnings),
        )
        for each in found.deliveries:
            if each.survey.error is not None:
                raise JobError(each.survey.error)
        return scanner

    def _would_infer_from_nothing(self, scanner: Scanner, deliveries: Sequence[Delivery]) -> bool:
        """Return whether headers alone would give a stream its schema, which would make every column text for good."""
        infers_schema = self.shape.typed and self._stored is None and self._options.flag("inferSchema")
        return infers_schema and not any(each.survey.error or scanner.has_rows(each.survey) for each in deliveries)

    def _is_unsettled(self, file: SourceFile, grown: bool) -> bool:
        if (settle := self._options.settle_time) is None:
            settle = max(self._settle, GROWN_SETTLE_SECONDS if grown else 0)
        return abs(time.time() - file.modified / 1000) < settle

    def _write(
        self, rows: DataFrame, change: SchemaChange, identity: dict[str, str], files: Sequence[Delivery] = ()
    ) -> tuple[int, int]:
        """Write one batch atomically. Return the number of rows, and of bad ones among them."""
        if (converted := change.converted) is not None:
            streams = self._streams(self._plan.stream)
            behind = [name for name in streams if (schema := self._schema(name)) and schema.row != converted]
            change.check_conversion(self._spark, self._writing, rows, behind)
            for name in reversed(streams):  # the first partition tells the next run whether this has finished
                self._convert_schema(name, converted)
            self._stored = self._schema(streams[0])
        if self._frames and (written := self._frames.write_directly(files, self._writing | identity)):
            return written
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

    def _finish_publishing(self, sink: str) -> None:
        """Complete the sink's last commit if a crash of the Spark driver interrupted it."""
        marker = self._marker(sink)
        if marker is not None and marker.state is PublishState.PUBLISHING:
            key = PublishKey(sink, marker.epoch, marker.fingerprint, marker.query)
            with suppress(EpochConflictError):
                self._call(
                    lambda namespace: namespace.publish_segments({}, key, lock_timeout=self._sink.commit_timeout)
                )
        elif marker is not None:
            self._call(lambda namespace: Publisher(namespace.context).confirm(sink, marker))

    def _marker(self, sink: str) -> Marker | None:
        return self._call(lambda namespace: namespace.last_published(sink))

    def _exists(self, stream: str) -> bool:
        return bool(self._streams(stream))

    def _streams(self, name: str) -> Sequence[str]:
        """Return the existing streams that `name` refers to: all partitions if it is a topic, otherwise at most one."""
        if topic := self._call(lambda namespace: listed_topic(namespace, name)):
            return topic.streams
        return [name] if self._call(lambda namespace: namespace.exists(name)) else []

    def _schema(self, stream: str) -> StreamSchema | None:
        return self._call(lambda namespace: namespace.schema(stream))

    def _convert_schema(self, stream: str, row: DataType) -> None:
        self._call(lambda namespace: namespace.context.settings(stream).evolve_schema(row, convert=True))

    def _hidden_topic(self) -> list[str]:
        """Return a warning if the target stream shares its name with a topic whose consumers will not see the rows."""
        name = self._plan.stream
        topic = (self._call(lambda namespace: Topics(namespace).stored()) or {}).get(name)
        if topic is None or name in topic.streams or name not in self._streams(name):
            return []
        return [f"the rows go to the stream {name}, which consumers of the topic {name} do not see; use another topic"]

    def _call(self, action: Callable[[Namespace], Coroutine[Any, Any, T]]) -> T:
        return _call(self._sink, action)
