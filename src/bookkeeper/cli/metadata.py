"""The subcommands of `bookkeeper metadata`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, BinaryIO

import typer

from ..administration.backup.files import Contents, back_up, verify
from ..administration.backup.restore import restore
from ..errors import NotInitialized
from ..metadata.formats.backup import BackupError
from ..metadata.restores import RestoreRecords
from .options import grouped
from .output import EXIT_USAGE, activity, counted, fail, print_line, print_notice
from .session import Access, Session, run_on_cluster
from .settings import ClusterOptions

app = typer.Typer(help="Back up and restore the metadata store.", no_args_is_help=True, add_completion=False)

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The backup file.")]
NamespacesOption = Annotated[
    list[str] | None,
    typer.Option("--namespace", metavar="PATH", help="Back up this stream namespace instead of searching. Repeatable."),
]


@app.command("backup")
@grouped
def backup_command(
    file: FileArgument,
    cluster: ClusterOptions,
    namespaces: NamespacesOption = None,
    no_streams: Annotated[bool, typer.Option("--no-streams", help="Leave out all stream namespaces.")] = False,
) -> None:
    """Write the cluster's metadata, including its streams, to FILE. The cluster may be running."""
    if namespaces and no_streams:
        fail("--namespace and --no-streams cannot be combined", EXIT_USAGE)
    uri = cluster.address()

    async def work(session: Session) -> None:
        with activity(f"backing up to {file}"):
            contents, foreign = await back_up(
                session.runtime, session.driver, uri, file, [] if no_streams else namespaces or None
            )
        for path in foreign:
            print_notice(
                f"skipped namespace {path}: it is bound to another cluster or address; --namespace includes it"
            )
        print_line(f"wrote {file}: {_describe(contents)}")

    run_on_cluster(cluster, work, Access.STORE)


@app.command("verify")
def verify_command(file: FileArgument) -> None:
    """Check a backup's checksum and show what it holds."""
    with _verified(file) as (_, contents):
        print_line(f"intact: {_describe(contents)}")


@app.command("restore")
@grouped
def restore_command(file: FileArgument, cluster: ClusterOptions) -> None:
    """Load FILE into an empty metadata store of any kind. Run it again to complete an interrupted restore."""
    uri = cluster.target()
    with _verified(file) as (opened, contents):

        async def work(session: Session) -> list[str]:
            with activity(f"restoring {file}"):
                kept = await restore(session.runtime, session.driver, uri, opened, contents)
            if session.driver.restores.id_warning:
                print_notice(f"warning: {session.driver.restores.id_warning}")
            return kept

        for path in run_on_cluster(cluster, work, Access.NEW_STORE):
            print_notice(
                f"kept namespace {path} as the store has it, instead of loading it from the backup. Unless an "
                "interrupted run of this restore wrote it, it may lack streams and segments of the backup, or refer "
                "to ledgers that the backup lacks. To replace it, stop the bookies, run `bookkeeper shell "
                f"nukeexistingcluster --force`, on ZooKeeper also `zkCli.sh -server HOST:PORT deleteall {path}`, and "
                "restore again"
            )
    print_line(f"restored to {uri}: {_describe(contents)}")
    print_line(
        "Garbage collection is suspended. Start the bookies and run `bookkeeper doctor` before you start clients. "
        "It resumes by itself if no ledger is at risk."
    )


@app.command("resume-gc")
@grouped
def resume_gc_command(
    cluster: ClusterOptions,
    force: Annotated[
        bool, typer.Option("--force", help="Resume even if bookies will delete data or have not reported.")
    ] = False,
) -> None:
    """Let bookies delete ledgers again after a restore."""
    uri = cluster.target()

    async def work(session: Session) -> None:
        if not await session.driver.admin.exists():
            raise NotInitialized(f"there is no cluster at {uri}; check the address")
        records = RestoreRecords(session.driver, await session.driver.admin.instance_id())
        status = await records.status()
        if status is None:
            print_line(f"garbage collection is not suspended at {uri}")
            return
        if status.id_warning:
            print_notice(f"warning: {status.id_warning}")
        for risk in (risks := status.risks()):
            print_notice(risk)
        if risks and not force:
            raise BackupError(f"resuming at {uri} may delete this data for good; save it, then pass --force")
        await records.resume_gc(status.hold.version)
        print_line(f"garbage collection resumed at {uri}")

    run_on_cluster(cluster, work, Access.STORE)


@contextmanager
def _verified(path: Path) -> Iterator[tuple[BinaryIO, Contents]]:
    try:
        with path.open("rb") as file:
            yield file, verify(file)
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror or error}")
    except BackupError as error:
        fail(f"{path}: {error}")


def _describe(contents: Contents) -> str:
    taken = datetime.fromtimestamp(contents.header.time_ms / 1000, UTC)
    return (
        f"cluster {contents.header.instance_id} as of {taken:%Y-%m-%d %H:%M:%S} UTC, "
        f"{counted(contents.ledgers, 'ledger')} ({contents.open_ledgers} open), {counted(contents.cookies, 'bookie')}, "
        f"{counted(len(contents.namespaces), 'stream namespace')}"
    ) + (f" with {counted(contents.topics, 'topic')}" if contents.topics else "")
