"""Ledgers in Apache Spark: a data source, and jobs over whole clusters (docs/pipelines/spark.md).

    df = spark.read.format("bookkeeper").option("uri", "zk://zk1:2181/ledgers").option("ledgers", "5,10-20").load()

    import bookkeeper.spark
    df = bookkeeper.spark.read_ledgers(spark, "zk://zk1:2181/ledgers", "all", where="ledger_id > 9 and entry_id < 100")
    bookkeeper.spark.export(spark, uri, "all", "s3://archive/ledgers")
    report = bookkeeper.spark.scrub(spark, uri)

Requires Java 17 or newer and the spark extra (`pip install '.[spark]'` in a clone). Jobs raise subclasses of
`bookkeeper.BookKeeperError`, also for failures in Spark tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, overload

from ..types import parse_bookie_id
from .launch import require_packages

if TYPE_CHECKING:
    from threading import Event

    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

    from ..ingest.continuous import ContinuousIngest
    from ..ingest.job import IngestReport
    from ..tables.plan import TableReport
    from .backlog import BacklogListener
    from .jobs.export import ExportReport
    from .jobs.offloading import OffloadReport
    from .jobs.rebuild import RebuildReport
    from .jobs.replica_repair import MendPlan, MendReport
    from .jobs.rereplicate import RereplicatePlan, RereplicateReport
    from .jobs.running import OnProgress
    from .jobs.scrub import ScrubReport
    from .jobs.usage import UsageReport
    from .options import ReadOptions

__all__ = [
    "enable", "export", "export_stream", "ingest", "lag", "mend", "offload", "read_ledgers", "rebuild",
    "register_views", "rereplicate", "scrub", "start_ingest", "to_table", "usage", "watch_backlog", "write_stream",
]  # fmt: skip


def enable(spark: SparkSession) -> None:
    """Register the `bookkeeper` data source with a Spark session.

    Needed only where Spark does not discover it, such as a Spark Connect server started without this package.
    """
    require_packages()
    from .source import BookKeeperDataSource

    spark.dataSource.register(BookKeeperDataSource)


def read_ledgers(
    spark: SparkSession, uri: str, ledgers: str | int = "all", *, where: str | None = None, **options: Any
) -> DataFrame:
    """Return a DataFrame with one row per entry. Shorthand for `spark.read.format("bookkeeper")`.

    - `ledgers`: ids and ranges such as `"5,10-20"`, or `"all"`.
    - `where`: conditions on ids that limit what is fetched, such as `"ledger_id in (5, 7) and entry_id < 20"`.
    - `options`: read options. Values may be strings, numbers or booleans.

    The first action on the DataFrame fixes the entries it reads. Load again to see newer ones.
    """
    require_packages()
    if where is not None:
        options["where"] = where
    return spark.read.format("bookkeeper").options(**_texts(uri, ledgers, options)).load()


def lag(namespace: str, progress: Mapping[str, Any], **options: Any) -> dict[str, int]:
    """Return the number of unread records in each stream of a streaming query. Deleted streams are omitted.

    - `namespace`: the namespace URI, as in the query's `uri` option.
    - `progress`: `query.lastProgress`, or `event.progress` in a `StreamingQueryListener`.
    - `options`: client settings (`bk.*`) and `metadataTimeout`.
    """
    from .option_table import OptionValues
    from .options import ReadOptions
    from .profiles import uri_of
    from .session import namespace_session
    from .streaming.lag import records_behind

    given = {"uri": namespace, "ledgers": "all", **_as_text(options)}
    parsed = ReadOptions.parse(given | {"uri": uri_of(OptionValues(given), namespace=True)})
    with namespace_session(parsed.uri, parsed.configuration(), parsed.metadata_timeout) as connected:
        return connected.run(records_behind(connected.client, progress))


def watch_backlog(
    spark: SparkSession, namespace: str, *, port: int | None = None, host: str = "127.0.0.1", **options: Any
) -> BacklogListener:
    """Add a listener that counts the unread records of the session's queries after each batch.

    - `namespace`: the namespace URI, as in the queries' `uri` option.
    - `port`, `host`: serve the counts at `/metrics` for Prometheus, without authentication. Port 0 picks a free one.
    - `options`: as for `lag`.

    The result has `backlog`, `metrics()` and `close()`.
    """
    require_packages()
    from .backlog import BacklogListener

    lag(namespace, {"sources": []}, **options)  # fails now for a wrong address or option
    return BacklogListener(spark, partial(lag, namespace, **options), None if port is None else (host, port))


def write_stream(
    rows: DataFrame,
    uri: str,
    stream: str,
    *,
    checkpoint: str,
    output_mode: str = "append",
    trigger: Mapping[str, Any] | None = None,
    name: str | None = None,
    **options: Any,
) -> StreamingQuery:
    """Start a query that writes a streaming DataFrame to a stream exactly once.

    - `output_mode`: `append`; `update`, which appends each changed row of an aggregation; or `complete`, which
      replaces the stream's records with every batch.
    - `trigger`: the argument of `DataStreamWriter.trigger`, such as `{"processingTime": "30 seconds"}`.
    - `name`: the query's name.
    - `options`: write options, such as `keyColumn`.

    Raises `OptionError` for invalid arguments.
    """
    require_packages()
    from .jobs.stream_query import start_query

    given = {**_as_text(options), "uri": uri, "stream": stream}
    return start_query(rows, str(checkpoint), output_mode.lower(), trigger or {}, name, given)


def register_views(
    spark: SparkSession, uri: str, *, pattern: str = ".*", prefix: str = "", **options: Any
) -> dict[str, str]:
    """Register a namespace's streams as temporary SQL views, and return the stream of each view.

    A view keeps the records and columns that it first read. Call again to refresh all views, add those of new streams
    and drop those of deleted ones. `INSERT INTO` works for a view of a typed stream without read options. SQL can also
    create a view: `CREATE TEMPORARY VIEW entries USING bookkeeper OPTIONS (uri '...', ledgers 'all')`.

    - `pattern`: a regular expression for the full names of the streams.
    - `prefix`: precedes each stream's name in the name of its view.
    - `options`: read options.
    """
    require_packages()
    from . import views

    return views.register_views(spark, uri, pattern, prefix, _as_text(options))


def export(
    spark: SparkSession,
    uri: str,
    ledgers: str | int,
    output: str,
    *,
    resume: bool = False,
    append: bool = False,
    compression: str = "zstd",
    on_progress: OnProgress | None = None,
    **options: Any,
) -> ExportReport:
    """Export ledgers to verified Parquet files with a manifest.

    - `output`: a directory or URI shared by the driver and all executors.
    - `append`: add new ledgers and entries to a finished export.
    - `resume`: continue an interrupted export.
    - `options`: read options.

    Raises `ExportError` if the output holds other data or verification fails, and `JobError` if a task fails.
    """
    parsed = _parse(uri, ledgers, options)
    from .jobs import export as job

    return job.export(
        spark, parsed, output, resume=resume, append=append, compression=compression, on_progress=on_progress
    )


def export_stream(
    spark: SparkSession,
    uri: str,
    stream: str,
    output: str,
    *,
    resume: bool = False,
    append: bool = False,
    compression: str = "zstd",
    **options: Any,
) -> ExportReport:
    """Export a stream to verified Parquet files with a manifest. A typed stream keeps its columns and types.

    - `uri`: the namespace URI.
    - `stream`: a stream, or a topic, whose partitions go to `OUTPUT/partition=N`. The report then names the last new
      manifest.
    - `append`: add the new records to a finished export.
    - `resume`: redo an interrupted export. Its files move to `_interrupted/`.
    - `options`: read options.

    The files also hold each record's sequence id, time, key and headers. Intervals become `bigint` microseconds.

    Raises the errors of `export`, and `StreamNotFoundError`.
    """
    require_packages()
    from .jobs import export_stream as job

    given = {**_as_text(options), "uri": uri, "stream": stream}
    return job.export_stream(spark, given, output, resume=resume, append=append, compression=compression)


def ingest(
    spark: SparkSession,
    uri: str,
    stream: str,
    source: str,
    *,
    format: str = "text",
    checkpoint: str | None = None,
    sink_id: str | None = None,
    epoch: int | None = None,
    payload: str | None = None,
    reading: dict[str, str] | None = None,
    typed: bool = False,
    schema: str | None = None,
    key: str | None = None,
    event_time: str | None = None,
    dead_letters: str | None = None,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> IngestReport:
    """Append files or a JDBC table to a stream. A rerun does not duplicate rows.

    - `uri`: the namespace URI. `stream` is created if it does not exist.
    - `source`: a file, directory or glob pattern; for JDBC, a table name.
    - `format`: text, json, csv, parquet, orc or jdbc.
    - `checkpoint`: for files, the directory that records what was ingested.
    - `sink_id`, `epoch`: for JDBC, the identity of this write.
    - `payload`: SQL expression for the record. Default: the line for text and JSON, else the row as JSON.
    - `reading`: reader options, such as `header` or a database's `url`. For files, set `fileKind` to `logs`,
      `deliveries` or `cumulative`.
    - `typed`: store the columns as typed rows. A stream that has a schema always gets typed rows.
    - `schema`: types for some or all columns, such as `"id bigint, price decimal(10,2)"`.
    - `key`, `event_time`: a column or SQL expression for the record's key and event time.
    - `dead_letters`: a stream for bad rows. By default a bad row fails its whole batch.
    - `options`: write options.

    Skipped files, changed files and warnings are logged and returned in the report.
    Raises `OptionError` for invalid arguments, and `JobError` for a refused file or a Spark failure.
    """
    require_packages()
    from ..ingest import job as job

    writing = _as_text(options)
    plan = job.IngestPlan(
        uri,
        stream,
        source,
        format,
        checkpoint,
        sink_id,
        epoch,
        payload,
        reading or {},
        writing,
        typed,
        schema,
        key,
        event_time,
        dead_letters,
    )
    return job.ingest(spark, plan, on_progress)


def start_ingest(
    spark: SparkSession,
    uri: str,
    stream: str,
    source: str,
    *,
    checkpoint: str,
    interval: float = 10.0,
    format: str = "text",
    sink_id: str | None = None,
    payload: str | None = None,
    reading: dict[str, str] | None = None,
    typed: bool = False,
    schema: str | None = None,
    key: str | None = None,
    event_time: str | None = None,
    dead_letters: str | None = None,
    **options: Any,
) -> ContinuousIngest:
    """Start an ingest in the background that takes new files and lines as they arrive.

    It lists the source every `interval` seconds. The other arguments are those of `ingest`. The result has `report`,
    `is_active`, `wait()` and `stop()`. A refused file ends the ingest, and `wait()` and `stop()` then raise its error.
    """
    require_packages()
    from ..ingest.continuous import ContinuousIngest
    from ..ingest.job import IngestPlan

    record = (typed, schema, key, event_time, dead_letters)
    plan = IngestPlan(
        uri, stream, source, format, checkpoint, sink_id, None, payload, reading or {}, _as_text(options), *record
    )
    return ContinuousIngest(spark, plan, interval)


def to_table(
    spark: SparkSession | None, uri: str, source: str, table: str,
    *,
    format: str = "delta",
    mode: str = "append",
    schema: str | None = None,
    debezium: bool = False,
    registry: str | Mapping[str, Any] | None = None,
    dead_letters: str | None = None,
    catalog: str | None = None,
    follow: bool = False, interval: float = 30.0,
    history: float | None = None,
    retry_timeout: float | None = None,
    updates: str | None = None,
    partition_by: str | Sequence[str] | None = None,
    portable_names: bool = False,
    headers: bool = False,
    epoch_unit: str | Mapping[str, str] | None = None,
    pattern: bool = False,
    metrics: str | int | None = None,
    omit: str | Sequence[str] = (), stop_omitting: str | Sequence[str] = (),
    erase_after: float | None = None,
    change_columns: bool = False,
    accept: str | Sequence[str] = (),
    stop: Event | None = None,
    on_progress: Callable[[TableReport], None] | None = None,
    **options: Any,
) -> TableReport:  # fmt: skip
    """Write a topic or stream to a Delta or Iceberg table, exactly once. A rerun continues where the table ends.

    - `spark`: the session that runs the tasks of large batches. With None all tasks run in this process.
    - `uri`: the namespace URI. `source` names the topic or stream.
    - `table`: a directory or URI shared by the driver and all executors; with `catalog`, a name such as `shop.orders`.
    - `format`: `delta` or `iceberg`. Each needs the extra of that name.
    - `mode`: `append` stores every record; `latest` keeps the last row of each key, and applies deletions.
    - `schema`: types for some or all columns, such as `"price decimal(10,2), sold timestamp"`.
    - `debezium`: the values are Debezium's change events.
    - `registry`: a schema registry's URL, or the settings of Confluent's `SchemaRegistryClient`.
    - `dead_letters`: a table for records that cannot be decoded. By default they stop the job.
    - `catalog`: the name of an Iceberg catalog in PyIceberg's configuration.
    - `follow`: keep running, with a batch every `interval` seconds. By default the job stops at the present end.
    - `history`: the seconds for which the table's earlier versions stay readable. By default a table keeps its own.
      A new one gets 15 minutes in the mode `latest`, and otherwise seven days in Delta and five in Iceberg.
    - `retry_timeout`: the seconds for which an error is retried. Default: five minutes; with `follow`, a day.
    - `updates`: `copy-on-write` rewrites the files of changed rows; `merge-on-read` marks those rows as deleted.
    - `partition_by`: columns, or the `year`, `month`, `day` or `hour` of a time, as in `"day(placed), country"`.
    - `portable_names`: use only column names that Spark's table libraries accept, and rename the others.
    - `headers`: store the records' headers in the column `_headers`. The table remembers these four arguments.
    - `epoch_unit`: the unit of numbers in declared times, `s`, `ms`, `us` or `ns`, or a mapping from columns to units.
    - `pattern`: `source` is a regular expression, and each matching topic gets a table. In `table` and `dead_letters`,
      `{topic}` stands for the expression's first group, or else for the topic. Tables advance concurrently. With
      `follow`, a failed one has an `error` in its report and is retried, until all have failed.
    - `metrics`: serve Prometheus metrics at `[HOST:]PORT`, by default on the loopback interface.
    - `omit`: fields that reach neither the table nor its dead letters, as in `"email, address.street"`. The table
      remembers each until `stop_omitting` names it.
    - `erase_after`: the seconds within which deleted rows leave the files, or `math.inf`. By default a table keeps its
      own, which in the mode `latest` is seven days at first.
    - `change_columns`: with `debezium`, store `_operation` and `_source_position` from now on.
    - `accept`: the cases in which to continue although the table may then differ from its source, as the job's errors
      name them, such as `"added:origin"`. The table remembers each.
    - `stop`: an event that ends the job after its current batch.
    - `on_progress`: called with the report so far, before and after each batch. With `pattern`, the calls come from
      several threads, one at a time.
    - `options`: options of a streaming read. Here `startingOffsets` defaults to `earliest`, `targetPartitionBytes` to
      `16m` and `failOnSourceChange` to true. `maxBytesPerTrigger` defaults to 128 MiB for each of the session's cores,
      between 512 MiB and 32 GiB. `sourceId` names the job's subscriber. With `minPartitions`, small batches run on
      Spark too.

    Small integers of typed rows become `int`, and intervals microseconds. An Avro value that is not a record is the
    column `value`. Protobuf's `Timestamp` and wrappers become scalars, and its enums their names. Delta's log keeps
    commits for two days, or for a day beyond a longer `history`.

    Raises `OptionError` for invalid arguments, `StreamLossError`, and `JobError` for a bad record, a failed task or
    a batch that may be wrong.
    """
    require_packages(for_tables=True)
    from ..tables.plan import TablePlan

    plan = TablePlan(
        uri, source, str(table), format=format.lower(), mode=mode.lower(), schema=schema, debezium=debezium,
        registry={"url": registry} if isinstance(registry, str) else registry and _as_text(dict(registry)),
        dead_letters=None if dead_letters is None else str(dead_letters), catalog=catalog, follow=follow,
        interval=interval, history=history, retry_timeout=retry_timeout, options=_as_text(options), updates=updates,
        partition_by=None if partition_by is None else _listed(partition_by), change_columns=bool(change_columns),
        epoch_units={"": epoch_unit} if isinstance(epoch_unit, str) else dict(epoch_unit or {}), pattern=pattern,
        portable_names=bool(portable_names), headers=bool(headers), metrics=None if metrics is None else str(metrics),
        omit=_listed(omit), stop_omitting=_listed(stop_omitting), erase_after=erase_after,
        accept=[accept] if isinstance(accept, str) else list(accept),
    )  # fmt: skip
    from ..tables import job  # the plan has checked that its libraries are installed

    return job.to_table(spark, plan, on_progress, stop)


def _listed(names: str | Sequence[str] | None) -> str:
    return names if isinstance(names, str) else ",".join(names or ())


def offload(
    spark: SparkSession | None,
    uri: str,
    archive: str,
    *,
    stream: str | None = None,
    pattern: str | None = None,
    older_than: float = 0.0,
    keep: int = 0,
    delete: bool = False,
    repair: bool = False,
    apply: bool = False,
    at_once: int | None = None,
    ignore_brokers: bool = False,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> OffloadReport:
    """Copy completed stream segments to Parquet files, and optionally delete their ledgers.

    Spark, the Python reader and the CLI read offloaded segments as part of the stream; Java's readers do not.

    - `spark`: the session that runs the tasks. With None they run in this process, one at a time.
    - `uri`: the namespace URI. `stream` selects a stream or topic, and `pattern` streams by their full name.
    - `archive`: a directory or URI shared by the driver, the executors and all readers. With the role `write`, an
      administrator must have allowed it (`Namespace.add_archive`).
    - `older_than`: copy and delete only segments completed at least this many seconds ago.
    - `keep`: neither copy nor delete this many of the newest completed segments.
    - `delete`: compare the files with their ledgers, then delete the ledgers that all subscribers have read.
    - `ignore_brokers`: delete them even if a running broker cannot open the files.
    - `repair`: rewrite missing, damaged or wrong files of segments that still have ledgers.
    - `apply`: make the changes. By default only the plan is returned.
    - `at_once`: maximum number of concurrent tasks.
    - `options`: read options.

    Safe to rerun. Raises `ArchiveError`, `StreamNotFoundError`, and `JobError` if a task fails.
    """
    require_packages()
    from .jobs import offloading as work
    from .streaming.stream_options import StreamOptions

    named = {"stream": stream, "streamPattern": pattern}
    given = {"uri": uri, **{key: value for key, value in named.items() if value is not None}, **_as_text(options)}
    job = work.OffloadJob(
        StreamOptions.parse(given, streaming=False), archive, older_than, keep, delete, at_once, repair, ignore_brokers
    )
    return work.offload(spark, job, apply=apply, on_progress=on_progress)


@overload
def rereplicate(
    spark: SparkSession,
    uri: str,
    lost: Sequence[str],
    ledgers: str | int = "all",
    *,
    apply: Literal[False],
    **options: Any,
) -> RereplicatePlan: ...


@overload
def rereplicate(
    spark: SparkSession,
    uri: str,
    lost: Sequence[str],
    ledgers: str | int = "all",
    *,
    apply: Literal[True] = True,
    **options: Any,
) -> RereplicateReport: ...


@overload
def rereplicate(
    spark: SparkSession, uri: str, lost: Sequence[str], ledgers: str | int = "all", *, apply: bool, **options: Any
) -> RereplicateReport | RereplicatePlan: ...


def rereplicate(
    spark: SparkSession,
    uri: str,
    lost: Sequence[str],
    ledgers: str | int = "all",
    *,
    recover_open: bool = False,
    rate: int = -1,
    at_once: int | None = None,
    apply: bool = True,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> RereplicateReport | RereplicatePlan:
    """Re-replicate the data of lost bookies and remove them from the ledgers' ensembles.

    - `lost`: bookie ids. A running bookie is drained.
    - `recover_open`: fence, close and copy open ledgers too. By default they are skipped.
    - `rate`: maximum bytes per second read by each task; -1 for no limit.
    - `at_once`: maximum number of concurrent tasks.
    - `apply`: with False, change nothing and return the plan.
    - `options`: read options.

    Safe to rerun, and to run alongside autorecovery. Raises `ConfigurationError` for an invalid bookie id.
    """
    parsed = replace(_parse(uri, ledgers, options), as_admin=True)
    from .jobs import rereplicate as job

    bookies = [parse_bookie_id(name) for name in lost]
    if not apply:
        return job.plan_rereplicate(parsed, bookies, recover_open=recover_open)
    return job.rereplicate(
        spark, parsed, bookies, recover_open=recover_open, rate=rate, at_once=at_once, on_progress=on_progress
    )


def rebuild(
    spark: SparkSession,
    uri: str,
    ledgers: str,
    *,
    bookies: int,
    passwords: Sequence[bytes] = (),
    ensemble_size: int | None = None,
    write_quorum: int | None = None,
    end_at_gaps: bool = False,
    apply: bool = False,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> RebuildReport:
    """Reconstruct lost ledger metadata from the entries on the bookies.

    - `ledgers`: the ids to search, such as `"0-99999"`.
    - `bookies`: the number of bookies in the cluster. All must be running.
    - `passwords`: candidates for the ledgers' passwords. The empty password is always tried.
    - `ensemble_size`, `write_quorum`: the values that all these ledgers share, if known.
    - `end_at_gaps`: close a ledger before its first missing entry, unless that entry is known to be confirmed.
    - `apply`: fence the ledgers and write their metadata as closed. By default it is only proposed.
    - `options`: read options.

    Keep garbage collection off on the bookies until the report lists no ledger as undecided: see
    docs/recover/ledger-metadata.md. Raises `OptionError`, `JobError`.
    """
    parsed = replace(_parse(uri, ledgers, options), as_admin=True)
    from .jobs import rebuild as job

    known = job.RebuildHints(tuple(dict.fromkeys([*passwords, b""])), ensemble_size, write_quorum, bookies, end_at_gaps)
    return job.rebuild(spark, parsed, known, apply=apply, on_progress=on_progress)


def scrub(
    spark: SparkSession,
    uri: str,
    ledgers: str | int = "all",
    *,
    sample: str | None = None,
    sample_entries: str | None = None,
    since: str | None = None,
    seed: int | None = None,
    state: str | None = None,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> ScrubReport:
    """Verify every replica of every entry. Passwords are taken from the metadata.

    - `sample`: a fraction (`5%`, `0.05`) or a count of the ledgers.
    - `sample_entries`: the same for each ledger's entries. The bookies' lists of entry ids are still checked fully.
    - `seed`: the seed for sampling; random by default.
    - `since`: only ledgers that are open or were created since then (`7d`, `2026-05-01`). `last` selects those not yet
      verified according to `state`.
    - `state`: a shared directory for progress and results. An interrupted scrub resumes from it.
    - `options`: read options.

    A replica's status is `ok`, `digest_mismatch`, `missing`, `divergent` (valid, but unlike the majority), `unreadable`
    (a read error) or `unreachable`. An entry is `underreplicated` with fewer good replicas than the write quorum, and a
    `gap` if all bookies responded and none has one. A ledger that disappears during the scrub is `deleted`.

    Raises `OptionError`, and `JobError` if an unfinished scrub in `state` used different options.
    """
    parsed = replace(_parse(uri, ledgers, options), as_admin=True)
    from .jobs import scrub as job
    from .jobs.scrubbing.scope import ScrubScope

    choice = ScrubScope.parse(sample, sample_entries, since, seed)
    return job.scrub(spark, parsed, choice, state=state, on_progress=on_progress)


@overload
def mend(
    spark: SparkSession, uri: str, found: ScrubReport | DataFrame, *, apply: Literal[False], **options: Any
) -> MendPlan: ...


@overload
def mend(
    spark: SparkSession, uri: str, found: ScrubReport | DataFrame, *, apply: Literal[True] = True, **options: Any
) -> MendReport: ...


@overload
def mend(
    spark: SparkSession, uri: str, found: ScrubReport | DataFrame, *, apply: bool, **options: Any
) -> MendReport | MendPlan: ...


def mend(
    spark: SparkSession,
    uri: str,
    found: ScrubReport | DataFrame,
    *,
    rate: int = -1,
    at_once: int | None = None,
    apply: bool = True,
    on_progress: OnProgress | None = None,
    **options: Any,
) -> MendReport | MendPlan:
    """Rewrite the missing, damaged and divergent replicas that a scrub found.

    - `found`: a scrub report or its rows.
    - `rate`: maximum bytes per second read by each task; -1 for no limit.
    - `at_once`: maximum number of concurrent tasks.
    - `apply`: with False, change nothing and return the plan.
    - `options`: read options.

    Safe alongside autorecovery. The statuses `mended`, `moved` (to another bookie) and `superseded` (no longer needed)
    mean success. After `marked` (an unreachable bookie) and `failed`, the ledger is marked under-replicated. `locked`
    means that another process is repairing it, and `lost` that no bookie returned a good replica.
    """
    parsed = replace(_parse(uri, "all", options), as_admin=True)
    from .jobs import replica_repair as job
    from .jobs.scrub import ScrubReport

    rows = found.rows if isinstance(found, ScrubReport) else found
    if not apply:
        return job.plan_mend(rows)
    return job.mend(spark, parsed, rows, rate=rate, at_once=at_once, on_progress=on_progress)


def usage(
    spark: SparkSession, uri: str, ledgers: str | int = "all", *, on_progress: OnProgress | None = None, **options: Any
) -> UsageReport:
    """Report storage use by ledger and bookie, excluding indexes, journals and space that awaits compaction.

    `options` are read options; passwords come from the metadata.
    """
    parsed = replace(_parse(uri, ledgers, options), as_admin=True)
    from .jobs import usage as job

    return job.usage(spark, parsed, on_progress=on_progress)


def _parse(uri: str, ledgers: str | int, options: dict[str, Any]) -> ReadOptions:
    require_packages()
    from .options import ReadOptions

    return ReadOptions.parse(_texts(uri, ledgers, options))


def _texts(uri: str, ledgers: str | int, options: dict[str, Any]) -> dict[str, str]:
    return {"uri": uri, "ledgers": str(ledgers), **_as_text(options)}


def _as_text(options: dict[str, Any]) -> dict[str, str]:
    return {key: str(value).lower() if isinstance(value, bool) else str(value) for key, value in options.items()}
