"""The `spark` command group, with ingest, export, usage and the demos. PySpark is imported only when one runs."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ...spark.launch import require_java, require_packages
from ..options import DEFAULT_NAMESPACE, Commands, NamespaceOption, PasswordOptions, duration_option, pairs
from ..output import (
    EXIT_USAGE,
    cli_errors,
    console,
    counted,
    fail,
    human_bytes,
    print_json,
    print_notice,
    print_result,
    print_table,
)
from ..settings import SparkClusterOptions
from .common import (
    DryRunOption,
    JobOptions,
    MasterOption,
    OptionOption,
    RowsOption,
    SparkOptions,
    namespace_uri,
    show_amounts,
    storage,
    until_signal,
    with_settings,
    write_rows,
)
from .mend import mend
from .offload import offload
from .rebuild import rebuild
from .rereplicate import rereplicate
from .scrub import scrub
from .to_table import to_table

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from ...ingest.job import IngestPlan, IngestPreview, IngestReport
    from ...spark.jobs.export import ExportReport
    from ...spark.jobs.usage import UsageReport

app = Commands("Run Apache Spark jobs: ingest, export, offload, verify and repair data.")
app.command()(rereplicate)
app.command()(rebuild)
app.command()(offload)
app.command()(scrub)
app.command()(mend)
app.command(name="to-table")(to_table)

# --- export ---


@app.command()
def export(
    output: Annotated[str, typer.Argument(help="A new directory, or a URI such as s3://bucket/path.")],
    job: JobOptions,
    password: PasswordOptions,
    resume: Annotated[bool, typer.Option("--resume", help="Continue an interrupted export.")] = False,
    append: Annotated[bool, typer.Option("--append", help="Add new ledgers and entries to a finished export.")] = False,
    compression: Annotated[str, typer.Option("--compression", help="zstd, snappy, gzip, lz4 or none.")] = "zstd",
) -> None:
    """Export ledgers to verified Parquet files with a manifest."""
    with cli_errors(), storage(job.spark.conf):
        options = job.reading(password.secret().decode(errors="replace"))
        from ...spark.jobs import export as work

        if job.dry_run:
            plan = work.plan_export(options, output, append=append, resume=resume)
            amounts = len(plan.snapshots), plan.entries, plan.bytes, len(plan.partitions)
            show_amounts(*amounts, f"would be written to {output}", job.spark.as_json)
            return
        with job.spark.on_spark("export", "exporting") as (spark, on_progress):
            report = work.export(
                spark, options, output, resume=resume, append=append, compression=compression, on_progress=on_progress
            )
    job.spark.show(report, _show_export)


def _show_export(report: ExportReport) -> None:
    print_table(
        None,
        ["what", "result"],
        [
            ("ledgers", f"{report.ledgers:,}"),
            ("entries", f"{report.rows:,}, {human_bytes(report.bytes)} of payload"),
            ("files", f"{report.files:,}, {human_bytes(report.file_bytes)}"),
            ("read back", "all files match the data read from the bookies"),
            ("damaged replicas skipped", f"{report.damaged_copies:,}"),
            ("manifest", report.manifest or "unchanged: no new data"),
        ],
    )


@app.command(name="export-stream")
def export_stream(
    output: Annotated[str, typer.Argument(help="A new directory, or a URI such as s3://bucket/path.")],
    stream: Annotated[str, typer.Argument(help="A stream, a topic, or one partition such as orders/0.")],
    spark_options: SparkOptions,
    store: SparkClusterOptions,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
    resume: Annotated[bool, typer.Option("--resume", help="Redo an interrupted export.")] = False,
    append: Annotated[bool, typer.Option("--append", help="Add new records to a finished export.")] = False,
    compression: Annotated[str, typer.Option("--compression", help="zstd, snappy, gzip, lz4 or none.")] = "zstd",
    option: OptionOption = None,
) -> None:
    """Export a stream or a topic to verified Parquet files. Typed rows keep their columns and types."""
    with cli_errors():
        require_packages()
        from ...spark.jobs import export_stream as work

        options = with_settings(store, "--option", option)
        options |= {"uri": namespace_uri(store, namespace, options), "stream": stream}
        with spark_options.on_spark("export", "exporting") as (spark, _):
            report = work.export_stream(spark, options, output, resume=resume, append=append, compression=compression)
    if spark_options.as_json:
        print_json(report.as_dict())
    else:
        files = f"{counted(report.files, 'file')}, {human_bytes(report.file_bytes)}"
        typer.echo(f"{counted(report.rows, 'record')} exported to {report.output}: {files}")
        if report.lost_entries:
            print_notice(f"skipped {counted(report.lost_entries, 'missing record')}")


# --- ingest ---


@dataclass(frozen=True)
class ExactlyOnceOptions:
    """The options that let a repeated ingest skip the rows that are already stored."""

    checkpoint: Annotated[
        str | None,
        typer.Option(
            "--checkpoint", help="For files: the directory that records ingested files. Reuse it on every run."
        ),
    ] = None
    sink_id: Annotated[
        str | None, typer.Option("--sink-id", help="For JDBC: the name of this writer. Requires --epoch.")
    ] = None
    epoch: Annotated[
        int | None, typer.Option("--epoch", min=0, help="For JDBC: the batch number. Repeating it writes nothing.")
    ] = None


@dataclass(frozen=True)
class RecordOptions:
    """The options that map input rows to stream records."""

    payload: Annotated[
        str | None,
        typer.Option("--payload", help="SQL expression for the record. Default: the line, or the row as JSON."),
    ] = None
    typed: Annotated[bool, typer.Option("--typed", help="Store the columns as typed rows.")] = False
    schema: Annotated[
        str | None, typer.Option("--schema", help="Types for some or all columns: 'id bigint, price decimal(10,2)'.")
    ] = None
    key: Annotated[str | None, typer.Option("--key", help="Column or SQL expression for the record's key.")] = None
    event_time: Annotated[
        str | None, typer.Option("--event-time", help="Column or SQL expression for the record's event time.")
    ] = None
    dead_letters: Annotated[
        str | None, typer.Option("--dead-letters", metavar="STREAM", help="Append bad rows here instead of failing.")
    ] = None


StrictOption = Annotated[
    bool, typer.Option("--strict", help="Exit with 1 after a warning, or a changed file that was skipped.")
]
FollowOption = Annotated[
    bool, typer.Option("--follow", help="Keep running, and take new files and lines until Ctrl-C or SIGTERM.")
]
IntervalOption = Annotated[float, duration_option("--interval", help="With --follow: seconds between two listings.")]


@app.command()
def ingest(
    source: Annotated[str, typer.Argument(help="A file, directory or glob pattern; with -f jdbc, a table name.")],
    stream: Annotated[str, typer.Argument(help="Stream or topic. A new stream needs an existing namespace.")],
    spark_options: SparkOptions,
    store: SparkClusterOptions,
    once: ExactlyOnceOptions,
    record: RecordOptions,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
    format: Annotated[
        str, typer.Option("--format", "-f", help="text (one record per line), json, csv, parquet, orc or jdbc.")
    ] = "text",
    option: Annotated[
        list[str] | None,
        typer.Option("--option", "-o", metavar="KEY=VALUE", help="A reader option, such as header=true. Repeatable."),
    ] = None,
    write_option: Annotated[
        list[str] | None,
        typer.Option("--write-option", metavar="KEY=VALUE", help="A write option (docs/spark-options.md). Repeatable."),
    ] = None,
    dry_run: DryRunOption = False,
    follow: FollowOption = False,
    interval: IntervalOption = 10.0,
    strict: StrictOption = False,
) -> None:
    """Append files or a JDBC table to a stream or a Kafka topic.

    Say what the files are with -o fileKind=logs, deliveries or cumulative.
    Rerun with the same checkpoint after a failure or to add new files; no row is duplicated.
    A file that cannot be stored exactly is refused with its line and the cause.
    """
    if strict and (follow or dry_run):
        fail("--strict cannot be combined with --follow or --dry-run", EXIT_USAGE)
    with cli_errors():
        require_packages()
        from ...ingest import job as work

        reading, writing = dict(pairs("--option", option)), with_settings(store, "--write-option", write_option)
        namespace = namespace_uri(store, namespace, writing)
        more = {**asdict(once), **asdict(record)}
        plan = work.IngestPlan(namespace, stream, source, format, reading=reading, writing=writing, **more)
        if not follow:
            work.check_source(plan)
        with spark_options.on_spark("ingest", "previewing" if dry_run else "ingesting") as (spark, on_progress):
            if dry_run:
                spark_options.show(work.preview(spark, plan), lambda found: _show_preview(found, stream))
                return
            report = _follow(spark, plan, interval) if follow else work.ingest(spark, plan, on_progress)
    print_result(spark_options.as_json, report.as_dict(), _totals(report))
    if strict and (report.changed or report.warnings):
        fail("the run has finished, but rows may be missing or repeated: see the notices above")


def _follow(spark: SparkSession, plan: IngestPlan, interval: float) -> IngestReport:
    """Ingest new files and lines continuously until a signal or an error, printing the row count as it grows."""
    from ...ingest.continuous import ContinuousIngest

    batches = 0
    with until_signal() as stopping:
        running = ContinuousIngest(spark, plan, interval)
        print_notice(f"following {plan.source}; press Ctrl-C to stop")
        while not running.wait(0.2) and not stopping.is_set():
            if running.report.batches > batches:
                batches = running.report.batches
                print_notice(f"{counted(running.report.rows, 'row')} stored")
    return running.stop()


def _totals(report: IngestReport) -> str:
    counts = {
        "dead letters": report.dead_letters,
        "new files": report.files,
        "ingested earlier": report.known_files,
        "changed": len(report.changed),
        "skipped": len(report.skipped),
    }
    details = "".join(f"; {name}: {count:,}" for name, count in counts.items() if count)
    batches = counted(report.batches, "batch", "batches")
    return f"{counted(report.rows, 'row')} in {batches}, {report.seconds:.1f} s{details}"


def _show_preview(found: IngestPreview, stream: str) -> None:
    for notice in (*found.report.notices, f"dry run: {_totals(found.report)}"):
        print_notice(notice)
    if found.columns:
        typer.echo(f"columns: {found.columns}")
    typer.echo(f"first records for {stream}:" if found.records else "there are no new rows")
    for record in found.records:
        typer.echo(record.decode(errors="replace"))


# --- usage ---


@app.command()
def usage(job: JobOptions, output: RowsOption = None) -> None:
    """Report storage use by ledger and bookie."""
    with cli_errors():
        options = job.reading_as_admin()
        from ...spark.jobs import usage as work

        plan = work.plan_usage(options)
        if job.dry_run:
            print_result(job.spark.as_json, {"ledgers": len(plan)}, f"{counted(len(plan), 'ledger')} would be measured")
            return
        with job.spark.on_spark("usage", "measuring") as (spark, on_progress):
            report = work.usage(spark, options, plan=plan, on_progress=on_progress)
            write_rows(report.rows, output)
    job.spark.show(report, _show_usage)


def _show_usage(report: UsageReport) -> None:
    print_table(
        "by bookie",
        ["bookie", "ledgers", "entries", "payload", "stored", "disk free"],
        [
            (
                each["bookie"],
                each["ledgers"],
                each["entries"],
                human_bytes(each["bytes"]),
                human_bytes(each["stored_bytes"]),
                human_bytes(each["disk_free"]) if "disk_free" in each else "not running",
            )
            for each in report.bookies
        ],
    )
    print_table(
        "largest ledgers",
        ["ledger", "state", "entries", "payload", "stored", "bookies"],
        [
            (
                str(each["ledger_id"]),
                each["state"],
                each["entries"],
                human_bytes(each["bytes"]),
                human_bytes(each["stored_bytes"]),
                each["bookies"],
            )
            for each in report.largest
        ],
    )
    console.print(
        f"{report.ledgers:,} ledgers, {report.entries:,} entries, {human_bytes(report.bytes)} of payload,"
        f" {human_bytes(report.stored_bytes)} stored"
    )


# --- demo ---


@app.command()
def demo(
    file: Annotated[
        Path | None,
        typer.Argument(help="Input file, one entry per line. Default: the sources of Python's standard library."),
    ] = None,
    chart: Annotated[Path, typer.Option("--chart", help="Output file for the chart.")] = Path("demo-spark.png"),
    master: MasterOption = None,
) -> None:
    """Ingest real data, read it with Spark while a bookie is killed, export it, scrub it, and draw a chart."""
    _check_demo(chart)
    from ..demos import ledger, spark

    ledger.run_demo(partial(spark.demo, chart=chart, master=master), file, None)


@app.command(name="demo-pipeline")
def demo_pipeline(
    file: Annotated[
        Path | None, typer.Argument(help="Input, lines of text. Default: the sources of Python's standard library.")
    ] = None,
    chart: Annotated[Path, typer.Option("--chart", help="Output file for the chart.")] = Path("demo-pipeline.png"),
    drive: Annotated[
        str | None, typer.Option("--drive", hidden=True, help="Run as the demo's driver, with FILE as its directory.")
    ] = None,
) -> None:
    """Stream files to a table while a worker, a bookie and the driver are killed."""
    if drive is not None:
        from ..demos import pipeline_job

        assert file is not None
        with cli_errors():
            pipeline_job.drive(drive, file)
        return
    _check_demo(chart)
    from ..demos import ledger, pipeline

    ledger.run_demo(partial(pipeline.demo, chart=chart), file, None)


def _check_demo(chart: Path) -> None:
    if not chart.absolute().parent.is_dir():
        fail(f"{chart.absolute().parent} is not a directory")
    with cli_errors():
        require_packages("matplotlib")
        require_java()
