"""Options, session setup and progress display shared by the Spark commands."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, Protocol, TypeVar

import typer
from rich.progress import TextColumn

from ...errors import ConfigurationError
from ...spark.launch import require_packages, spark_session
from ...streams.namespaces.address import namespace_address
from ..options import JsonOption, pairs
from ..output import (
    cli_errors,
    counted,
    entries_text,
    human_bytes,
    notes,
    print_json,
    print_line,
    print_notice,
    progress_bar,
)
from ..settings import SparkClusterOptions

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

    from ...spark.jobs.running import JobProgress, OnProgress
    from ...spark.options import ReadOptions


class _Result(Protocol):
    def as_dict(self) -> Mapping[str, Any]: ...


R = TypeVar("R", bound=_Result)

LedgersOption = Annotated[
    str, typer.Option("--ledgers", "-l", help="Ledger ids and ranges (5,10-20,100-), or all.", show_default=True)
]
WhereOption = Annotated[
    list[str] | None,
    typer.Option("--where", "-w", metavar="KEY=VALUE", help="Only ledgers with this custom metadata. Repeatable."),
]
OpenOption = Annotated[
    str,
    typer.Option(
        "--open-ledgers",
        help="Ledgers still being written: lac (read what is confirmed), skip, or recover (fence and close).",
    ),
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", "-n", help="Show the plan without changing anything.")]
MasterOption = Annotated[
    str | None,
    typer.Option("--master", "-m", envvar="MASTER", help="Spark master. Default: this machine's cores."),
]
ConfOption = Annotated[
    list[str] | None, typer.Option("--conf", "-c", metavar="KEY=VALUE", help="A Spark setting. Repeatable.")
]
OptionOption = Annotated[
    list[str] | None,
    typer.Option("--option", "-o", metavar="KEY=VALUE", help="A read option (docs/spark-options.md). Repeatable."),
]
VerboseOption = Annotated[bool, typer.Option("--verbose", help="Show Spark's log.")]


def _checked_location(address: str | None) -> str | None:
    """Refuse an unusable file path or URI before the Spark job runs."""
    if address is not None:
        with cli_errors():
            require_packages()
            from ...spark.files import locate

            locate(address)
    return address


RowsOption = Annotated[
    str | None,
    typer.Option(
        "--output", callback=_checked_location, help="Also write the full results to this directory as Parquet."
    ),
]


@dataclass(frozen=True)
class SparkOptions:
    """The options for the Spark session and the output format."""

    master: MasterOption = None
    conf: ConfOption = None
    verbose: VerboseOption = False
    as_json: JsonOption = False

    @contextmanager
    def on_spark(self, name: str, doing: str) -> Iterator[tuple[SparkSession, OnProgress | None]]:
        """Start a Spark session for the job `name`, and yield it with a progress callback."""
        settings = dict(pairs("--conf", self.conf))
        with (
            spark_session(f"bookkeeper {name}", self.master, settings, verbose=self.verbose) as spark,
            _bar(doing) as on_progress,
        ):
            yield spark, on_progress

    def show(self, result: R, as_text: Callable[[R], None]) -> None:
        """Print a job's plan or report: as JSON with --json, and otherwise with `as_text`."""
        if self.as_json:
            print_json(result.as_dict())
        else:
            as_text(result)


@dataclass(frozen=True)
class JobOptions:
    """The command line options of Spark jobs that read ledgers chosen by id or custom metadata."""

    store: SparkClusterOptions
    ledgers: LedgersOption = "all"
    where: WhereOption = None
    open_ledgers: OpenOption = "lac"
    dry_run: DryRunOption = False
    spark: SparkOptions = SparkOptions()
    option: OptionOption = None

    def reading(self, password: str = "") -> ReadOptions:
        """Build a Spark job's options for reading ledgers. Raises `BookKeeperError` if they are invalid or conflict."""
        require_packages()
        from ...spark.options import ReadOptions

        uri = self.store.cluster.address()
        given = {"uri": uri, "ledgers": self.ledgers, "password": password, "openLedgers": self.open_ledgers}
        given |= {f"ledgerMetadata.{key}": value for key, value in pairs("--where", self.where)}
        options = ReadOptions.parse(given | with_settings(self.store, "--option", self.option))
        if options.open_ledgers == "recover" and not self.dry_run:
            announce(self.store, options, "fencing and closing the selected open ledgers")
        return options

    def reading_as_admin(self) -> ReadOptions:
        """Build read options that take each ledger's password from its metadata."""
        return replace(self.reading(), as_admin=True)


def parsed_as_admin(store: SparkClusterOptions, ledgers: str, option: list[str] | None) -> ReadOptions:
    """Build the read options of a repair job, which takes each ledger's password from its metadata."""
    return JobOptions(store, ledgers, option=option).reading_as_admin()


def with_settings(store: SparkClusterOptions, flag: str, typed: list[str] | None) -> dict[str, str]:
    """Merge a job's KEY=VALUE options over the client settings from the settings file and the environment."""
    given = dict(pairs(flag, typed))
    taken = {key.lower() for key in given}
    if "readtimeout" in taken:
        taken.add("bk.readentrytimeoutsec")
    settings = {f"bk.{key}": value for key, value in store.cluster.client_values().items()}
    return {key: value for key, value in settings.items() if key.lower() not in taken} | given


def announce(store: SparkClusterOptions, options: ReadOptions, action: str) -> None:
    """Print which cluster a Spark job will change. Exit if the settings file and environment name different ones."""
    store.cluster.target()
    print_notice(f"{action} in {options.uri}")


def namespace_uri(store: SparkClusterOptions, namespace: str, options: Mapping[str, str]) -> str:
    """Return the URI for `--namespace`, which may be a path in the cluster's metadata store.

    Raises `ConfigurationError` if the namespace is bound to another cluster than the selected one.
    """
    if namespace.startswith("/"):
        namespace = namespace_address(store.cluster.target(), namespace)
    elif not store.cluster.explicit:
        return namespace
    from ...administration.admin import Admin
    from ...spark.options import ReadOptions
    from ...spark.session import namespace_session, session_once

    settings = {key: value for key, value in options.items() if key.lower().startswith(("bk.", "profile"))}
    named = ReadOptions.parse({**settings, "uri": store.cluster.target(), "ledgers": "all"})
    how = (named.configuration(), named.metadata_timeout)
    with session_once(named.uri, *how) as cluster, namespace_session(namespace, *how) as streams:
        bound = streams.client.client
        expected = cluster.run(Admin(cluster.client).cluster.identity()).instance_id
        if streams.run(Admin(bound).cluster.identity()).instance_id != expected:
            raise ConfigurationError(
                f"namespace {namespace} belongs to {bound.service_uri}, not to {named.uri}: "
                "correct --namespace or the cluster; nothing was changed"
            )
    return namespace


def storage(conf: list[str] | None) -> AbstractContextManager[None]:
    """Apply the S3 settings of `--conf` to file access while a job is planned, before its Spark session exists."""
    require_packages()
    from ...spark.files import storage_settings

    return storage_settings(dict(pairs("--conf", conf)))


def write_rows(rows: DataFrame, output: str | None) -> None:
    """Write a report's rows as Parquet to `output`, if given. A path without a URI scheme is a local path."""
    if output is None:
        return
    from ...spark.files import locate
    from ...spark.jobs.running import spark_errors

    with spark_errors():
        rows.write.parquet(locate(output).hadoop)


def show_amounts(ledgers: int, entries: int, size: int, tasks: int, what: str, as_json: bool) -> None:
    """Print the amount of work that a dry run found."""
    if as_json:
        print_json({"ledgers": ledgers, "entries": entries, "bytes": size, "tasks": tasks})
        return
    print_line(
        f"{counted(ledgers, 'ledger')} with {entries_text(entries)}, {human_bytes(size)} of payload, in"
        f" {counted(tasks, 'task')} {what}"
    )


@contextmanager
def until_signal() -> Iterator[threading.Event]:
    """Yield an event that Ctrl-C and SIGTERM set, instead of ending the process."""
    stop = threading.Event()
    handlers = {each: signal.signal(each, lambda *_: stop.set()) for each in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield stop
    finally:
        for each, handler in handlers.items():
            signal.signal(each, handler)


@contextmanager
def _bar(doing: str) -> Iterator[Callable[[JobProgress], None] | None]:
    """Show a job's rows, bytes and remaining time on a terminal. Yields the update callback, or None."""
    if not notes.is_terminal:
        yield None
        return
    with progress_bar(TextColumn("{task.fields[done]}")) as bar:
        task = bar.add_task(doing, total=None, done="starting Spark")

        def update(progress: JobProgress) -> None:
            by_bytes = progress.total_bytes > 0
            bar.update(
                task,
                total=progress.total_bytes if by_bytes else progress.total_rows,
                completed=progress.bytes if by_bytes else progress.rows,
                done=f"{progress.rows:,} rows" + (f", {human_bytes(progress.bytes)}" if by_bytes else ""),
            )

        yield update
