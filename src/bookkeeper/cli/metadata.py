"""The subcommands of `bookkeeper metadata`."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from ..administration.admin import Admin
from ..administration.backup.directory import choose_backup
from ..administration.backup.files import BackupInfo, exclusive_directory, newest_backup, verify_backup
from ..administration.backup.keeper import BackupKeeper
from ..administration.backup.operations import RestoreResult
from ..runtime import Runtime
from ..runtime.disk.files import RealFiles
from .logs import LogFormat, LogFormatOption, LogLevel, LogLevelOption, log_to_stderr
from .options import Commands, ForceOption, JsonOption, duration_option
from .output import (
    EXIT_USAGE,
    cli_errors,
    confirm,
    counted,
    execute,
    fail,
    print_line,
    print_notice,
    print_ready,
    print_result,
    showing_progress,
)
from .session import Access, administer, check_address, stoppable
from .settings import ClusterOptions

app = Commands("Create, upgrade, back up and restore a cluster's metadata.")

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The backup file, or a directory of backups.")]
OthersOption = Annotated[
    list[Path] | None,
    typer.Option("--or", metavar="FILE", help="Another backup or directory; the newest contents win. Repeatable."),
]
EveryOption = Annotated[
    float | None,
    duration_option(
        "--every",
        min=1,
        max=365 * 86400,
        help="Keep running, and keep rotating backups in the directory FILE. A large store lengthens the interval.",
    ),
]
NamespacesOption = Annotated[
    list[str] | None,
    typer.Option("--namespace", metavar="PATH", help="Back up this stream namespace instead of searching. Repeatable."),
]


@app.command("init")
def init_command(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Create a cluster in the metadata store. Fails if one exists."""
    where = cluster.address()
    instance_id = administer(cluster, lambda admin: admin.cluster.create(), Access.NEW_STORE).instance_id
    text = f"Successfully initialized new cluster at {where} InstanceId: {instance_id}"
    print_result(as_json, {"uri": where, "instance_id": instance_id}, text)


@app.command("upgrade")
def upgrade_command(
    cluster: ClusterOptions,
    namespaces: Annotated[
        list[str] | None,
        typer.Option("--namespace", metavar="PATH", help="Also convert this nested or remote namespace. Repeatable."),
    ] = None,
    force: ForceOption = False,
) -> None:
    """Switch a running cluster that an earlier release created to this release's formats, for good.

    Release 0.6.0 and earlier then cannot read its topics, so upgrade all brokers, applications, jobs and tools first.
    Run it again after an interruption. A new cluster does not need it.
    """
    uri = cluster.target()
    confirm(f"Switch {uri} to formats that 0.6.0 and earlier releases cannot read?", force)
    for path in administer(cluster, lambda admin: admin.cluster.upgrade(namespaces=namespaces or ()), Access.ADMIN):
        print_line(f"converted namespace {path}")
    print_line(f"{uri} has this release's formats")


@app.command("backup")
def backup_command(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The backup file, or with --every a directory.")],
    cluster: ClusterOptions,
    namespaces: NamespacesOption = None,
    no_streams: Annotated[bool, typer.Option("--no-streams", help="Leave out all stream namespaces.")] = False,
    every: EveryOption = None,
    log_level: LogLevelOption = LogLevel.INFO,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Write the cluster's metadata, including its streams, to FILE. The cluster may be running."""
    if namespaces and no_streams:
        fail("--namespace and --no-streams cannot be combined", EXIT_USAGE)
    wanted = [] if no_streams else namespaces or None
    if every is not None:
        log_to_stderr(log_level, log_format)
        _keep_backups(file, cluster, every, wanted)
        return
    with showing_progress() as progress:
        backup = administer(
            cluster, lambda admin: admin.backup(file, namespaces=wanted, progress=progress), Access.STORE
        )
    for path in backup.skipped_namespaces:
        print_notice(f"skipped namespace {path}: it is bound to another cluster or address; --namespace includes it")
    print_line(f"wrote {file}: {_describe(backup)}")


def _keep_backups(directory: Path, cluster: ClusterOptions, interval: float, namespaces: list[str] | None) -> None:
    uri, settings = cluster.address(), cluster.settings()
    with cli_errors():
        cluster.sources.refuse_ignored_security()

    async def main(runtime: Runtime) -> None:
        check_address(uri, runtime, settings)
        keeper = BackupKeeper(runtime, settings, uri, str(directory.absolute()), interval, namespaces)
        with exclusive_directory(directory), stoppable() as stop:
            print_ready(f"keeping backups in {directory}")
            running = await stop.race(keeper.run())
            if not running.cancelled():
                running.result()

    execute(main)


def _verified(file: Path) -> tuple[Path, BackupInfo]:
    """Verify a backup file, or choose one from a directory and print which."""
    with cli_errors():
        if not file.is_dir():
            return file, verify_backup(file)
        choice = choose_backup(RealFiles(), str(file))
    for notice in choice.notices:
        print_notice(notice)
    print_line(f"using {choice.path}")
    return choice.path, choice.info


def _newest(file: Path, others: list[Path] | None) -> tuple[Path, BackupInfo]:
    if not others:
        return _verified(file)
    found = dict(map(_verified, [file, *others]))
    with cli_errors():
        newest = newest_backup([*found])
    print_line(f"{newest} has the newest contents")
    return newest, found[newest]


@app.command("verify")
def verify_command(file: FileArgument, others: OthersOption = None) -> None:
    """Check a backup's checksum and show what it holds. In a directory, check the one that `restore` would load."""
    print_line(f"intact: {_describe(_newest(file, others)[1])}")


@app.command("restore")
def restore_command(
    file: FileArgument,
    cluster: ClusterOptions,
    others: OthersOption = None,
    no_roll_forward: Annotated[
        bool, typer.Option("--no-roll-forward", help="Give up the segments that are newer than the backup.")
    ] = False,
) -> None:
    """Load FILE into an empty metadata store of any kind. Run it again to complete an interrupted restore.

    From a directory of rotating backups, it loads the newest intact one.
    """
    uri = cluster.target()
    directories = [each if each.is_dir() else each.parent for each in (file, *(others or ()))]
    file, backup = _newest(file, others)  # before connecting, which creates a missing SQLite store

    async def work(admin: Admin) -> RestoreResult:
        with showing_progress() as progress:
            plan = await admin.plan_restore(file, backup_directories=directories)
            return await admin.restore(plan, roll_forward=not no_roll_forward, progress=progress)

    result = administer(cluster, work, Access.NEW_STORE)
    if result.warning:
        print_notice(f"warning: {result.warning}")
    for path in result.kept_namespaces:
        print_notice(
            f"kept namespace {path} as the store has it, instead of loading it from the backup. Unless an "
            "interrupted run of this restore wrote it, it may lack streams and segments of the backup, or refer "
            "to ledgers that the backup lacks. To replace it, stop the bookies, run `bookkeeper shell "
            f"nukeexistingcluster --force`, on ZooKeeper also `zkCli.sh -server HOST:PORT deleteall {path}`, and "
            "restore again"
        )
    print_line(f"restored to {uri}: {_describe(backup)}")
    review = "`bookkeeper doctor`" if no_roll_forward else "`bookkeeper metadata roll-forward`"
    print_line("Garbage collection is suspended. Next steps (see docs/deployments/restore.md):")
    steps = [
        "Start all nodes or bookies." + ("" if no_roll_forward else " Newer records and changes come back."),
        f"Run {review} to see what is missing, and repeat those changes.",
        "Run `bookkeeper metadata resume-gc` and `bookkeeper doctor`, and start the applications.",
    ]
    if backup.bucket:
        steps.insert(1, f"Wait until `bookkeeper tier status` shows that the uploads in {backup.bucket} are imported.")
        steps.append("If the status then stays unclaimed, run `bookkeeper tier claim`, unless this cluster is a copy.")
    if result.may_lack_revocations:
        steps.insert(0, "Repeat any revocation of ACLs or users since the backup.")
    for number, step in enumerate(steps, 1):
        print_line(f"{number}. {step}")


@app.command("roll-forward")
def roll_forward_command(
    cluster: ClusterOptions,
    force: Annotated[
        bool, typer.Option("--force", help="Go on without absent bookies, and give up what only they hold.")
    ] = False,
) -> None:
    """Put newer segments back into their streams after a restore, unless a client already has, and print the report."""
    report = administer(cluster, lambda admin: admin.roll_forward(force=force), Access.STORE)
    print_line(f"no restore is rolling forward at {cluster.target()}" if report is None else str(report))


@app.command("resume-gc")
def resume_gc_command(
    cluster: ClusterOptions,
    force: Annotated[
        bool, typer.Option("--force", help="Resume even if bookies will delete data or have not reported.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be deleted.")] = False,
) -> None:
    """Let bookies delete ledgers again after a restore, resume retention and compaction, and open new topics."""
    uri = cluster.target()

    async def work(admin: Admin) -> None:
        if (plan := await admin.plan_resume_gc()) is None:
            print_line(f"garbage collection is not suspended at {uri}")
            return
        if plan.report:
            print_line(str(plan.report))
        for each in plan.expiring:
            print_line(f"after resuming, {each}")
        if plan.warning:
            print_notice(f"warning: {plan.warning}")
        for risk in plan.risks:
            print_notice(risk)
        if dry_run:
            print_line(f"garbage collection is still suspended at {uri}")
            return
        if plan.risks and not force:
            print_notice("a ledger that was only re-replicated leaves this list in a few minutes if autorecovery runs")
            fail(f"resuming at {uri} may delete this data for good; save it, then pass --force")
        await admin.resume_gc(plan, force=force)
        print_line(f"garbage collection resumed at {uri}")

    administer(cluster, work, Access.STORE)


def _describe(backup: BackupInfo) -> str:
    taken = datetime.fromtimestamp(backup.time_ms / 1000, UTC)
    topics = f" with {counted(backup.topics, 'topic')}" if backup.topics else ""
    bucket = f", the bucket {backup.bucket}" if backup.bucket else ""
    return (
        f"cluster {backup.instance_id} as of {taken:%Y-%m-%d %H:%M:%S} UTC, "
        f"{counted(backup.ledgers, 'ledger')} ({backup.open_ledgers} open), {counted(backup.bookies, 'bookie')}, "
        f"{counted(len(backup.namespaces), 'stream namespace')}{topics}{bucket}"
    )
