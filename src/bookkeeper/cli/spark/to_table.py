"""The `spark to-table` command, which writes a topic or stream to a Delta or Iceberg table."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ...spark.launch import require_packages
from ..options import DEFAULT_NAMESPACE, NamespaceOption, duration_option
from ..output import cli_errors, counted, print_json, print_notice
from ..registry import RegistryOptions
from ..settings import SparkClusterOptions
from .common import OptionOption, SparkOptions, namespace_uri, until_signal, with_settings

if TYPE_CHECKING:
    from ...tables.plan import TableReport


def _time_or_never(text: str) -> float:
    return math.inf if text == "never" else float(duration_option().parser(text))


@dataclass(frozen=True)
class TableOptions:
    """The options that describe the table and its rows."""

    format: Annotated[str, typer.Option("--format", "-f", help="delta or iceberg.")] = "delta"
    mode: Annotated[str, typer.Option("--mode", help="append (every record) or latest (the last row of each key).")] = (
        "append"
    )
    schema: Annotated[
        str | None, typer.Option("--schema", help="Types for some or all columns: 'price decimal(10,2), at timestamp'.")
    ] = None
    debezium: Annotated[bool, typer.Option("--debezium", help="The values are Debezium's change events.")] = False
    dead_letters: Annotated[
        str | None, typer.Option("--dead-letters", metavar="TABLE", help="Append bad records here instead of failing.")
    ] = None
    catalog: Annotated[
        str | None, typer.Option("--catalog", help="An Iceberg catalog of PyIceberg's configuration.")
    ] = None
    follow: Annotated[bool, typer.Option("--follow", help="Keep running until Ctrl-C or SIGTERM.")] = False
    interval: Annotated[float, duration_option("--interval", help="With --follow: seconds between two batches.")] = 30.0
    history: Annotated[
        float | None,
        duration_option(
            "--history",
            help="Seconds for which earlier versions stay readable. Default: as in the last run; "
            "at first 7d in Delta and 5d in Iceberg, or 15m with --mode latest.",
        ),
    ] = None
    retry_timeout: Annotated[
        float | None,
        duration_option("--retry-timeout", help="Seconds to retry an error. Default: 300; with --follow, a day."),
    ] = None
    updates: Annotated[
        str | None,
        typer.Option(
            "--updates", help="copy-on-write or merge-on-read. Default: as in the last run, at first the former."
        ),
    ] = None
    partition_by: Annotated[
        list[str] | None,
        typer.Option("--partition-by", help="Columns, or the year, month, day or hour of one: 'day(placed), country'."),
    ] = None
    portable_names: Annotated[
        bool, typer.Option("--portable-names", help="Use only column names that Spark accepts, and rename the others.")
    ] = False
    headers: Annotated[bool, typer.Option("--headers", help="Store the records' headers in the column _headers.")] = (
        False
    )
    epoch_units: Annotated[
        list[str] | None,
        typer.Option(
            "--epoch-unit",
            metavar="UNIT",
            help="Of numbers in declared times: s, ms, us, ns, or COLUMN=UNIT. Repeatable.",
        ),
    ] = None
    pattern: Annotated[
        bool, typer.Option("--pattern", help="SOURCE is a regular expression for topics, and TABLE contains {topic}.")
    ] = False
    metrics: Annotated[
        str | None, typer.Option("--metrics", metavar="ADDRESS", help="Serve Prometheus metrics at PORT or HOST:PORT.")
    ] = None
    omit: Annotated[
        list[str] | None,
        typer.Option(
            "--omit", metavar="FIELDS", help="Never store these, also in later runs: 'email, address.street'."
        ),
    ] = None
    stop_omitting: Annotated[
        list[str] | None,
        typer.Option("--stop-omitting", metavar="FIELDS", help="Store these omitted fields from now on."),
    ] = None
    erase_after: Annotated[
        float | None,
        typer.Option(
            "--erase-after",
            metavar="TIME",
            parser=_time_or_never,
            help="Seconds within which deleted rows leave the files, or never. "
            "Default: as in the last run; at first 7d in the mode latest.",
        ),
    ] = None
    change_columns: Annotated[
        bool, typer.Option("--change-columns", help="With --debezium: store _operation and _source_position.")
    ] = False
    accept: Annotated[
        list[str] | None,
        typer.Option("--accept", metavar="CASE", help="Continue past a stop that names this case. Repeatable."),
    ] = None

    def arguments(self) -> dict[str, Any]:
        """Return the options as arguments of a `TablePlan`."""
        units = dict(each.rpartition("=")[::2] for each in self.epoch_units or ())
        partitions = ",".join(self.partition_by) if self.partition_by else None
        fields = {"omit": ",".join(self.omit or ()), "stop_omitting": ",".join(self.stop_omitting or ())}
        return asdict(self) | fields | {"epoch_units": units, "partition_by": partitions, "accept": self.accept or ()}


def to_table(
    source: Annotated[str, typer.Argument(help="The topic or stream to read.")],
    table: Annotated[str, typer.Argument(help="A directory, s3:// or abfss:// URI; with --catalog, NAMESPACE.TABLE.")],
    target: TableOptions,
    schemas: RegistryOptions,
    spark_options: SparkOptions,
    store: SparkClusterOptions,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
    option: OptionOption = None,
) -> None:
    """Write a topic or stream to a Delta or Iceberg table, exactly once.

    Decodes JSON, typed rows, and Avro, Protobuf or JSON of a schema registry. New columns extend the table.
    Rerun it to add new records: the table itself stores the position.
    """
    with cli_errors():
        require_packages(for_tables=True)
        from ...tables.plan import TablePlan

        reading = with_settings(store, "--option", option)
        uri = namespace_uri(store, namespace, reading)
        plan = TablePlan(uri, source, table, registry=schemas.settings(), options=reading, **target.arguments())
        from ...tables import job  # the plan has checked that its libraries are installed

        job.check_source(plan)
        with (
            spark_options.on_spark("to-table", "writing the table") as (spark, _),
            until_signal() if target.follow else nullcontext() as stop,
        ):
            if target.follow:
                print_notice(f"following {source}; press Ctrl-C to stop")
            report = job.to_table(spark, plan, _progress_printer(), stop)
    if spark_options.as_json:
        print_json(report.as_dict())
    else:
        for topic, each in (report.tables if plan.pattern else {source: report}).items():
            name = plan.for_topic(topic).table if plan.pattern else table
            batches = counted(each.batches, "batch", "batches")
            typer.echo(f"{_totals(each)}; {batches}, {report.seconds:.1f} s; {name} has {counted(each.files, 'file')}")
            if each.error is not None:
                print_notice(f"the last attempt for {name} has failed: {each.error}")


def _progress_printer() -> Callable[[TableReport], None]:
    """Return a callback that prints the totals and the schema changes after each batch."""
    batches, printed = 0, set[str]()

    def show(report: TableReport) -> None:
        nonlocal batches, printed
        for change in report.schema_changes:
            if change not in printed:
                print_notice(change)
        if report.batches > batches:
            print_notice(_totals(report))
        batches, printed = report.batches, set(report.schema_changes)

    return show


def _totals(report: TableReport) -> str:
    letters = f" (including {counted(report.dead_letters, 'dead letter')})" if report.dead_letters else ""
    return f"{counted(report.records, 'record')} stored{letters}, {report.lag:,} behind"
