"""The table of `bookkeeper` commands.

A command's module is imported only when it runs, so `--help` and `version` load neither the client nor the bookie. The
table therefore repeats each command's summary, and a test keeps the two equal.
"""

from __future__ import annotations

import copy
import importlib
import platform
from dataclasses import dataclass
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption
from typer.main import get_command, get_group

from .. import compiled
from ..version import __version__
from .examples import add_examples
from .java_arguments import translate
from .options import JsonOption, grouped
from .output import console, print_json, print_line

OPTIONS: dict[str, Any] = {"help_option_names": ["-h", "--help"]}


@dataclass(frozen=True)
class CommandInfo:
    """The module and attribute that define a command or a group of subcommands."""

    module: str
    name: str
    help: str

    def load(self, command: str, subcommand: str = "") -> Any:
        """Import the module that defines a command, and build the Typer command or group from it.

        If the group has `subcommand`, its other subcommands are left out, because each takes time to build.
        """
        found = getattr(importlib.import_module(f".{self.module}", __package__), self.name)
        if isinstance(found, typer.Typer):
            loaded: Any = get_group(_narrowed(found, subcommand))
        else:
            single = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="rich")
            single.command(command)(grouped(found))
            loaded = get_command(single)
        loaded.name = command
        add_examples(command, loaded)
        return loaded


def _narrowed(group: typer.Typer, subcommand: str) -> typer.Typer:
    chosen = [each for each in group.registered_commands if each.name == subcommand]
    if not chosen:
        return group
    narrowed = copy.copy(group)
    narrowed.registered_commands = chosen
    return narrowed


SUBJECTS = {
    "Streams and ledgers": {
        "stream": CommandInfo(
            "stream", "app", "Create, append to, read, follow, inspect, truncate and delete streams (unbounded logs)."
        ),
        "ledger": CommandInfo("ledger", "app", "Create, append to, read, follow, inspect, list and delete ledgers."),
        "spark": CommandInfo(
            "spark.commands", "app", "Run Apache Spark jobs: ingest, export, offload, verify and repair data."
        ),
    },
    "Kafka clients": {
        "topic": CommandInfo("topics", "topic_app", "Manage, read and write Kafka topics."),
        "group": CommandInfo("topics", "group_app", "List, inspect, reset and delete Kafka consumer groups."),
        "acl": CommandInfo("acls", "app", "Add, list and remove the ACLs that brokers enforce on Kafka clients."),
        "transaction": CommandInfo("transactions", "app", "List and abort Kafka's unfinished transactions."),
        "user": CommandInfo("users", "app", "Set, list and delete the passwords with which Kafka clients log in."),
        "quota": CommandInfo("quotas", "app", "Set, list and delete limits on the rates of Kafka clients."),
    },
    "Servers": {
        "node": CommandInfo(
            "node", "node", "Run everything that a machine of a cluster needs, with production settings."
        ),
        "localbookie": CommandInfo(
            "local.localbookie", "localbookie", "Run a cluster of bookies on this machine until it is stopped."
        ),
        "bookie": CommandInfo("server", "bookie", "Run a bookie in the foreground, or several with --instances."),
        "autorecovery": CommandInfo(
            "server", "autorecovery", "Run the autorecovery service, which re-replicates the data of lost bookies."
        ),
        "broker": CommandInfo("broker", "broker", "Serve a namespace's streams as topics to Kafka clients."),
        "console": CommandInfo("console", "console", "Serve a read-only web console for a cluster."),
        "prepare-container": CommandInfo(
            "containers", "prepare_container", "Give a container its join file, before its node starts."
        ),
    },
    "Operating a cluster": {
        "cluster": CommandInfo(
            "cluster",
            "app",
            "Create a secure cluster that runs its own etcd, and add, move, retire and recover its machines.",
        ),
        "doctor": CommandInfo("doctor.command", "doctor", "Diagnose a cluster and suggest remedies. Read-only."),
        "profile": CommandInfo(
            "profiles", "app", "Create, list and revoke the files that connect clients to a secure cluster."
        ),
        "bookies": CommandInfo("bookies", "app", "List, assign and decommission the bookies of a cluster."),
        "repair": CommandInfo("repair", "app", "Pause, resume and inspect the re-replication of lost data."),
        "rebalance": CommandInfo(
            "rebalance", "rebalance", "Move data from full bookies to empty ones, or drain a bookie."
        ),
        "tier": CommandInfo(
            "tier",
            "app",
            "Keep history and recovery points in object storage, so that data outlives its disks and its site.",
        ),
        "losses": CommandInfo(
            "losses", "losses", "List the ledgers that cannot be recovered, and accept their losses."
        ),
        "metadata": CommandInfo("metadata", "app", "Create, upgrade, back up and restore a cluster's metadata."),
        "disks": CommandInfo("disks", "app", "Add, remove and restore the disks of a stopped bookie."),
        "config": CommandInfo("config", "app", "Check a bookie's settings, or change them while it runs."),
        "shell": CommandInfo(
            "shell", "app", "Administer clusters and inspect a bookie's files, as with BookKeeper's admin shell."
        ),
    },
    "Demos and information": {
        "demo": CommandInfo(
            "demos.ledger",
            "demo",
            "Ingest real data, kill a bookie and the writer on the way, and prove that nothing was lost.",
        ),
        "demo-heal": CommandInfo(
            "demos.heal",
            "demo_heal",
            "Kill one bookie permanently, wipe another, and watch the cluster re-replicate their data.",
        ),
        "demo-site": CommandInfo(
            "demos.site",
            "demo_site",
            "Destroy a cluster during transactions, start a new one from its bucket, and check that none is torn.",
        ),
        "bench": CommandInfo("bench", "app", "Measure appends, reads and tailing."),
        "version": CommandInfo("app", "version", "Print the versions of this program and its main dependencies."),
    },
}
"""The commands by name, under their headings in `--help`."""

COMMANDS = {name: home for commands in SUBJECTS.values() for name, home in commands.items()}


class _LazyCommand(TyperCommand):
    """A placeholder that imports the real command when its arguments are parsed."""

    def __init__(self, name: str, home: CommandInfo, subject: str) -> None:
        super().__init__(name, callback=None, help=home.help, rich_help_panel=subject)
        self.home = home

    def make_context(self, info_name: str | None, args: list[str], parent: Any = None, **extra: Any) -> Any:
        assert self.name is not None
        words = translate(self.name, args)
        command = self.home.load(self.name, next(iter(words), ""))
        return command.make_context(info_name, words, parent, **extra)


class _Commands(TyperGroup):
    """The top-level command group. It holds placeholders, so that a subcommand is imported only when it is used."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = {  # Typer suggests from these
            name: _LazyCommand(name, home, subject)
            for subject, commands in SUBJECTS.items()
            for name, home in commands.items()
        }


def _hide_flag_types() -> None:
    """Hide the `<bool>` that recent Typer shows after flags. Typer has no setting for this."""
    if (shown := getattr(TyperOption, "display_type_rich", None)) is not None:
        method = lambda option, ctx: None if option.is_flag else shown(option, ctx)  # noqa: E731
        setattr(TyperOption, "display_type_rich", method)  # noqa: B010  (older versions lack it)


_hide_flag_types()


app = typer.Typer(
    name="bookkeeper",
    cls=_Commands,
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    add_completion=True,
    context_settings=OPTIONS,
    help="""A replicated, durable store for append-only streams and ledgers.

Try it on this machine:

  [bold]bookkeeper localbookie 3 --dir /tmp/bk[/]          three bookies

In another terminal:

  [bold]export BOOKKEEPER_URI=sqlite:///tmp/bk/meta.db[/]

  [bold]seq 5 | bookkeeper stream append log --create[/]   one record per line

  [bold]bookkeeper stream read log[/]
""",
)


def _show_version(wanted: bool) -> None:
    if wanted:
        console.print(f"bookkeeper {__version__}")
        raise typer.Exit


@app.callback()
def options(
    show: Annotated[
        bool, typer.Option("--version", "-V", is_eager=True, callback=_show_version, help="Print the version.")
    ] = False,
) -> None:
    """Declare the options that precede the command name."""


def version(as_json: JsonOption = False) -> None:
    """Print the versions of this program and its main dependencies."""
    import importlib.metadata

    from .commit import commit

    def installed(name: str) -> str:
        try:
            return importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            return "not installed"

    parts = {
        "bookkeeper": __version__,
        "commit": commit(),
        "python": platform.python_version(),
        **{name: installed(name) for name in ("protobuf", "google-crc32c", "isal", "rocksdict", "uvloop")},
        "build": compiled.describe(),
    }
    if as_json:
        print_json(parts)
    else:
        for name, number in parts.items():
            print_line(f"{name} {number}")
