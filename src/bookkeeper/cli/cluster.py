"""The subcommands of `bookkeeper cluster`. They import etcd's driver on use, because it needs an extra."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from dataclasses import asdict, astuple
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from ..autorecovery.rebalancing.defaults import DEFAULT_RATE
from ..errors import ConfigurationError, UnsafeOperationError
from ..node import ca_replacement, installation
from ..node.join_file import JoinFile, check_host, loopback_address, require_driver
from ..runtime import Runtime
from .options import Commands, ForceOption, JsonOption, rate_option
from .output import (
    EXIT_ERROR,
    EXIT_USAGE,
    confirm,
    execute,
    fail,
    failing_on,
    print_json,
    print_line,
    print_notice,
    print_table,
    showing_progress,
)
from .settings import Sources
from .site_options import SiteOptions

if TYPE_CHECKING:
    from ..node.etcd.forming import Former
    from ..node.machines import Machines

T = TypeVar("T")

app = Commands("Create a secure cluster that runs its own etcd, and add, move, retire and recover its machines.")

DEFAULT_DIRECTORY = installation.DATA

JoinOption = Annotated[
    Path, typer.Option("--join", metavar="FILE", envvar="BOOKKEEPER_JOIN", help="A machine's join file.")
]
OutOption = Annotated[Path, typer.Option("--out", metavar="DIR", help="The directory for the new files.")]
DirOption = Annotated[Path, typer.Option("--dir", metavar="DIR", help="The directory of this machine's node.")]
HostArgument = Annotated[str, typer.Argument(metavar="HOST", help="The machine's name or IPv4 address.")]


@app.command("create")
def create_command(
    hosts: Annotated[
        list[str], typer.Argument(metavar="HOST", help="The machines' names or IPv4 addresses, with this one first.")
    ],
    site: SiteOptions,
    directory: DirOption = DEFAULT_DIRECTORY,
    out: OutOption = Path(),
    etcd_port: Annotated[
        int,
        typer.Option(min=1, max=65534, metavar="PORT", help="Every machine uses this port and the next two for etcd."),
    ] = 2379,
    restore: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Take over an existing cluster from this metadata backup.")
    ] = None,
) -> None:
    """Create a cluster, and write a secret join file for each machine. Run it once, on the first HOST."""
    names = [*map(_host, hosts)]
    if len({*names}) < len(names):
        fail("a machine is named twice", EXIT_USAGE)
    request = site.request()
    if restore and request:
        fail("pass either --restore or --from-bucket", EXIT_USAGE)
    _check_reachable(names)
    files = _form(directory, lambda former: former.create(names, etcd_port, out, restore or request))
    print_line(f"created the cluster in {directory}, and wrote {', '.join(map(str, files))}")
    print_line(
        "Each file gives full control of the cluster. Move it to its machine, and start the node there, here with:"
    )
    start = "cluster install" if directory == DEFAULT_DIRECTORY else f"node --dir {directory} --join"
    print_line(f"  bookkeeper {start} {files[0]}")
    if restore:
        print_line("When all nodes run, finish the restore with `bookkeeper metadata resume-gc`.")
    if request:
        print_line("Every node needs the bucket's credentials, which `cluster install` expects in its bucket.env.")
        print_line("When the nodes run, `bookkeeper metadata roll-forward` prints the report and the remaining steps.")


@app.command("install")
def install_command(
    join: Annotated[Path, typer.Argument(metavar="FILE", help="This machine's join file.")],
    options: Annotated[
        list[str] | None, typer.Argument(metavar="-- OPTION", help="Further options of `bookkeeper node`.")
    ] = None,
    broker: Annotated[bool, typer.Option("--broker", help="Also run a broker for Kafka clients.")] = False,
    disable_etcd: Annotated[
        bool, typer.Option("--disable-etcd", help="Stop and disable the service etcd, which Debian's package starts.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the steps.")] = False,
) -> None:
    """Set up this machine's user, directories and systemd unit, and start its node. Run it as root.

    It can be repeated, and then only adds what is missing.
    """
    read_join(join)
    plan = installation.Installation(join, ["--broker"] * broker + (options or []), disable_etcd)
    if os.geteuid() and not dry_run:
        fail("only root can install a node: run this command as root, or pass --dry-run", EXIT_USAGE)
    with failing_on(OSError, EXIT_ERROR), failing_on(UnsafeOperationError, EXIT_ERROR), failing_on(ConfigurationError):
        for step in (steps := plan.plan()):
            print_line(step.text)
            if not dry_run:
                step.run()
        for note in plan.notes():
            print_notice(f"note: {note}")
    if dry_run or not steps:
        print_line("nothing was changed" if steps else "the node is installed and runs")
    else:
        print_line(f"the node is starting. Its log is in `journalctl -u {installation.UNIT}`")
        print_line(f"To use `bookkeeper` in this shell, run: . {installation.SHELL_FILE}")


@app.command("status")
def status_command(join: JoinOption, as_json: JsonOption = False) -> None:
    """List the machines, with the state of their nodes and their roles in etcd."""
    rows = _administer(read_join(join), lambda machines: machines.statuses())
    if as_json:
        print_json([*map(asdict, rows)])
    else:
        columns = ["machine", "state", "node", "role", "etcd"] + ["address"] * any(r.address != r.host for r in rows)
        print_table(None, columns, (astuple(row)[: len(columns)] for row in rows))


@app.command("invite")
def invite_command(host: HostArgument, join: JoinOption, out: OutOption = Path()) -> None:
    """Write the secret join file of a new or existing machine. This also takes back its retirement."""
    name, own = _host(host), read_join(join)
    _check_reachable([name, own.host])

    async def work(machines: Machines) -> Path:
        invitation = await machines.invite(name)
        invitation.write(path := invitation.path_in(out), replace=True)
        return path

    print_line(f"wrote {_administer(own, work)}: move it to {name}, and start the node there with --join")


@app.command("move")
def move_command(
    pairs: Annotated[
        list[str], typer.Argument(metavar="HOST=ADDRESS", help="A machine, and its new host name or IPv4 address.")
    ],
    join: JoinOption,
    directory: DirOption = DEFAULT_DIRECTORY,
    _force: Annotated[bool, typer.Option("--force", help="Has no effect: a move needs no confirmation.")] = False,
) -> None:
    """Write new addresses into this machine's join file. The machines keep their names and their data.

    Stop the nodes that move, run the same command on each of their machines, and start them again.
    """
    if any(each.count("=") != 1 for each in pairs):
        fail("expected HOST=ADDRESS, such as 10.0.0.3=10.1.0.3", EXIT_USAGE)
    moves = {_host(host): _host(address) for host, address in (each.split("=") for each in pairs)}
    if len(moves) < len(pairs):
        fail("a machine is named twice", EXIT_USAGE)
    _check_reachable([read_join(join).host, *moves.values()])
    from ..node.moving import move

    moved = execute(lambda runtime: move(runtime, join, directory, moves))
    print_line(f"updated {join}: start this machine's node, which will serve at {moved.address}")
    print_line(f"Native profiles stay valid. Update their addresses to: metadataServiceUri={moved.uri}")
    print_line("In Kafka profiles, update bootstrap.servers.")


@app.command("refill")
def refill_command(host: HostArgument, join: JoinOption) -> None:
    """Let a machine whose data is lost start on an empty disk, and copy the data back from the others."""
    name = _host(host)
    _administer(read_join(join), lambda machines: machines.refill(name))
    print_line(
        f"{name} refills itself as soon as its node runs. It has finished when `bookkeeper doctor` exits with 0."
    )


@app.command("retire")
def retire_command(
    host: HostArgument,
    join: JoinOption,
    rate: Annotated[int, rate_option("--rate", help="The limit for copying from a running machine.")] = DEFAULT_RATE,
    conf: Annotated[
        Path | None, typer.Option("--conf", "-c", metavar="FILE", help="Settings with the nodes' placement policy.")
    ] = None,
) -> None:
    """Move the data and the etcd member of a running or dead machine to the others, and stop its node for good.

    It refuses if data or a voter would be lost. Run it again after an interruption.
    """
    name, settings = _host(host), dict(Sources(conf).values) if conf else None
    with showing_progress() as progress:
        _administer(read_join(join), lambda machines: machines.retire(name, int(rate), progress), settings)
    print_line(f"retired {name}. Its join file stays valid until you run `bookkeeper cluster replace-ca`.")


@app.command("recover")
def recover_command(
    join: JoinOption,
    directory: DirOption = DEFAULT_DIRECTORY,
    backups: Annotated[
        list[Path] | None,
        typer.Option("--backup", metavar="FILE", help="A backup or directory instead of DIR/backups. Repeatable."),
    ] = None,
    backups_only: Annotated[bool, typer.Option("--backups-only", help="Ignore this machine's etcd data.")] = False,
    force: ForceOption = False,
) -> None:
    """Form etcd again on this machine, after most of its voters have lost their data. Stop every node first.

    It restores the newest of this machine's etcd data and the backups. Run it again after an interruption.
    """
    own = read_join(join)
    confirm(f"Replace the cluster's etcd with one that is restored on {own.host}? All nodes must be stopped.", force)
    _form(directory, lambda former: former.recover(own, backups or (), use_member=not backups_only))
    print_line(f"recovered. Start the node on {own.host} first, then the others, and refill those with empty disks.")
    print_line("Then review `bookkeeper metadata roll-forward`, and finish with `bookkeeper metadata resume-gc`.")


@app.command("replace-ca")
def replace_ca_command(
    join: JoinOption,
    out: OutOption = Path("new"),
    finish: Annotated[bool, typer.Option("--finish", help="Make all machines drop the old CA.")] = False,
) -> None:
    """Write join files with a new CA. Once every machine has its own, run this again with one of them and --finish.

    That shuts out all earlier join files and native profiles. Either step can be repeated after an interruption.
    """
    own = read_join(join)

    async def main(runtime: Runtime) -> None:
        async with ca_replacement.open_cluster(runtime, own) as cluster:
            if finish:
                await ca_replacement.finish(cluster, lambda hosts: print_line(f"waiting for {', '.join(hosts)}"))
                print_line(f"all machines accept only the CA of {join}")
                return
            files = await ca_replacement.write_files(cluster, out)
        print_line(f"wrote {', '.join(map(str, files))}. The old CA works until step 3.")
        print_line("1. Copy each file over its machine's join file, with the same owner and mode.")
        print_line(f"2. Renew each native profile: bookkeeper profile create NAME --replace --join {files[0]}")
        print_line(f"3. bookkeeper cluster replace-ca --finish --join {files[0]}")

    execute(main)


def read_join(path: Path) -> JoinFile:
    """Read a join file, or end the command."""
    with failing_on(ConfigurationError):
        require_driver()
        return JoinFile.read(path)


def _host(text: str) -> str:
    with failing_on(ConfigurationError):
        return check_host(text)


def _check_reachable(hosts: list[str]) -> None:
    if len({loopback_address(each) is None for each in hosts}) > 1:
        fail("other machines cannot reach a loopback address: name all machines by such addresses, or none", EXIT_USAGE)


def _form(directory: Path, work: Callable[[Former], Awaitable[T]]) -> T:
    async def main(runtime: Runtime) -> T:
        require_driver()
        from ..node.etcd.forming import Former

        with showing_progress() as progress:
            return await work(Former(runtime, directory, print_line, progress))

    return execute(main)


def _administer(join: JoinFile, work: Callable[[Machines], Awaitable[T]], settings: dict[str, str] | None = None) -> T:
    async def main(runtime: Runtime) -> T:
        from ..node.machines import open_machines

        async with open_machines(runtime, join, settings) as machines:
            return await work(machines)

    return execute(main)
