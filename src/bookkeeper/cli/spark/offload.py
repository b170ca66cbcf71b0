"""The `spark offload` command, which copies stream segments to Parquet files (spec streams §18)."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..options import DEFAULT_NAMESPACE, NamespaceOption, duration_option
from ..output import EXIT_USAGE, cli_errors, console, counted, fail, human_bytes, print_notice, print_table
from ..settings import SparkClusterOptions
from .common import OptionOption, SparkOptions, namespace_uri, storage, with_settings
from .rereplicate import ApplyOption

if TYPE_CHECKING:
    from ...spark.jobs.offloading import OffloadReport

SHOWN = 20
"""Maximum segments listed in a dry run."""


@dataclass(frozen=True)
class OffloadOptions:
    """The options that select segments to offload, and whether to delete their ledgers."""

    older_than: Annotated[
        float,
        duration_option("--older-than", help="Copy and delete only segments completed at least this many seconds ago."),
    ] = 0.0
    keep: Annotated[
        int, typer.Option("--keep", min=0, help="Neither copy nor delete the newest N completed segments.")
    ] = 0
    delete: Annotated[
        bool,
        typer.Option("--delete", help="Delete the ledgers of offloaded segments after verifying their files."),
    ] = False
    at_once: Annotated[int | None, typer.Option("--at-once", min=1, help="Maximum number of concurrent tasks.")] = None
    repair: Annotated[
        bool, typer.Option("--repair", help="Rewrite missing or damaged files of segments that still have ledgers.")
    ] = False
    ignore_brokers: Annotated[
        bool, typer.Option("--ignore-brokers", help="With --delete, proceed although a broker cannot open the files.")
    ] = False


PREFER_TIERING = (
    "to save space, prefer `bookkeeper tier enable URL`: it needs no job, and serves every client. "
    "A cluster's bucket does not hold offloaded files, so a recovery from it restores only their index"
)


def offload(
    archive: Annotated[str, typer.Argument(help="A directory, or a URI such as s3://bucket/path.")],
    spark_options: SparkOptions,
    store: SparkClusterOptions,
    segments: OffloadOptions,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
    stream: Annotated[str | None, typer.Argument(help="Stream or topic. Omit it when using --pattern.")] = None,
    pattern: Annotated[
        str | None,
        typer.Option("--pattern", help="Offload all streams whose full name matches this regular expression."),
    ] = None,
    apply: ApplyOption = False,
    option: OptionOption = None,
) -> None:
    """Copy completed stream segments to verified Parquet files.

    After --delete, Spark and Python readers use the files; Java's readers no longer see these segments.
    Ledgers that a subscriber has not read are kept. Safe to rerun.
    To save space, prefer `bookkeeper tier enable URL`, which needs no job and serves every client.
    """
    if (stream is None) == (pattern is None):
        fail("name a stream, or give --pattern", EXIT_USAGE)
    with cli_errors(), storage(spark_options.conf):
        from ...spark import offload as work

        reading: dict[str, Any] = with_settings(store, "--option", option)
        namespace = namespace_uri(store, namespace, reading)
        if segments.delete:
            print_notice(PREFER_TIERING)
        if apply and segments.delete:
            print_notice(f"offloading {stream or pattern} in {namespace} and deleting the offloaded ledgers")
        on_spark = spark_options.on_spark("offload", "offloading") if apply else nullcontext((None, None))
        with on_spark as (spark, on_progress):
            report = work(
                spark,
                namespace,
                archive,
                stream=stream,
                pattern=pattern,
                apply=apply,
                on_progress=on_progress,
                **asdict(segments),
                **reading,
            )
    spark_options.show(report, _show)


def _show(report: OffloadReport) -> None:
    segments = counted(len(report.planned), "segment", "segments")
    if not report.applied:
        rows = [
            (each["stream"], str(each["segment"]), f"{each['records']:,}", human_bytes(each["bytes"]))
            for each in report.planned[:SHOWN]
        ]
        if rows:
            print_table(None, ("stream", "segment", "records", "size"), rows)
        console.print(f"{segments} ({human_bytes(report.bytes)}) would be offloaded to {report.archive}")
        _show_deletion(report, "would be deleted")
        console.print("dry run: nothing was changed; add --apply to run it")
        return
    files = human_bytes(report.file_bytes)
    console.print(f"{report.rows:,} records of {segments} offloaded to {report.archive}: {files}")
    _show_deletion(report, "deleted")


def _show_deletion(report: OffloadReport, outcome: str) -> None:
    if report.deleted:
        typer.echo(f"{len(report.deleted):,} ledgers {outcome} from {report.namespace}")
    for each in report.kept:
        typer.echo(f"{each['stream']}: keeping the ledgers from segment {each['segment']} on: {each['reason']}")
