"""The `node` command, which runs everything that a machine needs."""

from __future__ import annotations

import logging
import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from ..bookie.host.exit_code import ExitCode
from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError
from ..node.directory import NodeDirectory
from ..node.join_file import require_driver
from ..node.plan import NodeOptions, make_plan
from ..node.running import run_node
from ..processes.instances import MAX_INSTANCES
from ..properties import Definition
from ..runtime import Runtime
from ..settings.compatibility import likely_mistakes
from ..settings.security import BROKER_PREFIX, ignored_security_settings, refuse_ignored
from .logs import LogFormat, LogFormatOption, LogLevel, LogLevelOption, log_to_stderr
from .options import DEFAULT_NAMESPACE, NamespaceOption, duration_option, size_option
from .output import fail, failing_on, text_of
from .server import run_server
from .settings import Sources

log = logging.getLogger(__name__)

MIN_QUOTA, MAX_QUOTA = 16 << 20, 100 << 30

URI_HELP = (
    "The cluster's ZooKeeper or etcd, such as etcd://host1:2379;host2:2379;host3:2379/ledgers. Default: from the "
    "settings, else as at the last start, else BOOKKEEPER_URI, else an SQLite file in --dir."
)
CONF_HELP = f"A file that overrides settings. Those of the broker start with `{BROKER_PREFIX}`. Default: BOOKIE_CONF."
JoinOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="This machine's file from `bookkeeper cluster`. The node then runs etcd and TLS."
    ),
]
InitOption = Annotated[
    bool, typer.Option("--init", help="Create the cluster if the store is empty and this node has no data.")
]
RefillOption = Annotated[
    bool, typer.Option("--refill", help="Accept a new, empty disk, and copy its data back from other machines.")
]
AddressOption = Annotated[
    str | None, typer.Option(metavar="HOST", help="The name or IP address by which clients reach this machine.")
]
BookiesOption = Annotated[
    int | None,
    typer.Option(min=1, max=MAX_INSTANCES, metavar="N", help="Default: as before, else by cores, memory and disk."),
]
ReplaceAfterOption = Annotated[
    float, duration_option(min=5, help="With --join: seconds after which a spare replaces a lost voter of etcd.")
]
QuotaOption = Annotated[
    int, size_option("--etcd-quota", help="With --join: the limit of etcd's database, the same on all machines.")
]
BackupIntervalOption = Annotated[
    float, duration_option(min=1, help="Seconds between metadata backups. A large store gets longer intervals.")
]
HangTimeoutOption = Annotated[float, duration_option(min=5, help="Seconds after which a hung process is replaced.")]


def node(
    directory: Annotated[Path, typer.Option("--dir", metavar="DIR", help="The directory for data and backups.")],
    join: JoinOption = None,
    uri: Annotated[str | None, typer.Option("--uri", "-u", help=URI_HELP)] = None,
    init: InitOption = False,
    refill: RefillOption = False,
    address: AddressOption = None,
    bookies: BookiesOption = None,
    broker: Annotated[bool, typer.Option("--broker", help="Also run a broker for Kafka clients.")] = False,
    console: Annotated[bool, typer.Option("--console", help="Also run the web console.")] = False,
    conf: Annotated[Path | None, typer.Option("--conf", "-c", metavar="FILE", help=CONF_HELP)] = None,
    override: Annotated[
        list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Overrides one setting. Repeatable.")
    ] = None,
    status_address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Serves /ready and /metrics. The next ports go to the processes.")
    ] = "127.0.0.1:9180",
    console_address: Annotated[str, typer.Option(metavar="HOST:PORT", help="Serves the console.")] = "127.0.0.1:8090",
    backup_interval: BackupIntervalOption = NodeOptions.backup_seconds,
    hang_timeout: HangTimeoutOption = NodeOptions.hang_seconds,
    replace_after: ReplaceAfterOption = NodeOptions.replace_seconds,
    etcd_quota: QuotaOption = NodeOptions.etcd_quota,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
    log_level: LogLevelOption = LogLevel.INFO,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Run everything that a machine of a cluster needs, with production settings.

    It supervises bookies, autorecovery, stream maintenance and metadata backups, and restarts any that fail or hang.
    SIGTERM, SIGHUP and Ctrl-C stop it cleanly. Exit codes: 0 clean stop, 1 invalid settings, 2 or more failed to start.
    """
    log_to_stderr(log_level, log_format)
    if join and Path(os.environ.get("BOOKIE_CONF", "")).absolute() == directory.absolute() / "conf" / "node.conf":
        del os.environ["BOOKIE_CONF"]  # the node's own output, which the manual selects for other commands
    with failing_on(ConfigurationError, ExitCode.INVALID_CONF):
        settings = _settings(conf, override or [], {"metadataServiceUri": uri, "advertisedAddress": address})
        status = _host_and_port("--status-address", status_address)
        web = _host_and_port("--console-address", console_address)
        if not MIN_QUOTA <= etcd_quota <= MAX_QUOTA:
            raise ConfigurationError(f"--etcd-quota must be between {MIN_QUOTA >> 20} MiB and {MAX_QUOTA >> 30} GiB")
    logs = ("--log-level", log_level.value, "--log-format", log_format.value)
    options = NodeOptions(settings, init, refill, bookies, broker, console, namespace, *status, *web, backup_interval)
    options = replace(options, log_arguments=logs, hang_seconds=hang_timeout)
    options = replace(options, replace_seconds=replace_after, etcd_quota=etcd_quota)
    raise typer.Exit(int(run_server(lambda runtime: _run(runtime, directory, join, options))))


async def _run(runtime: Runtime, path: Path, join: Path | None, options: NodeOptions) -> int:
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    try:
        directory = NodeDirectory(runtime.files, path)
        with directory.locked():
            joined = None
            if join is not None:
                require_driver()
                from ..node.joined import JoinedNode

                joined = JoinedNode(runtime, directory, join, options)
            elif directory.machine_record.exists():
                raise ConfigurationError(f"{directory.path} belongs to a cluster with join files: pass --join")
            plan = make_plan(runtime, directory, joined.options if joined else options)
            if options.broker:
                from ..broker.config import check_listeners
                from ..broker.startup import check_ports, configure

                broker = configure(plan.broker_settings, plan.config)
                if joined is None:
                    check_ports(runtime, broker, plan.config)
                else:  # its certificates may not exist yet, and they protect `metrics.address`
                    check_listeners(broker)
            elif any(key.startswith(BROKER_PREFIX) for key in options.settings):
                log.warning("the broker's settings have no effect without --broker")
            return await (joined.run(plan) if joined else run_node(runtime, plan))
    except ConfigurationError as error:
        fail(str(error), ExitCode.INVALID_CONF)
    except (BookKeeperError, OSError) as error:
        fail(text_of(error), ExitCode.SERVER_EXCEPTION)


def _settings(conf: Path | None, overrides: list[str], options: dict[str, str | None]) -> dict[str, str]:
    """Return the user's settings as text. Raises `ConfigurationError`, also if a security setting has no effect.

    Options override `--set`, which overrides variables and the file.
    """
    sources, given = Sources(conf, ExitCode.INVALID_CONF), {}
    for text in overrides:
        key, equals, value = text.partition("=")
        if not (key and equals):
            raise ConfigurationError("--set expects KEY=VALUE, such as --set bookiePort=3181")
        given[key.strip()] = value.strip()
    if "" in options.values():  # usually an unset shell variable
        raise ConfigurationError("--uri or --address is empty: pass a value, or omit the option")
    given |= {key: value for key, value in options.items() if value is not None}
    for warning in likely_mistakes(sources):
        log.warning("%s", warning)
    properties = sources.properties.overridden({key: Definition(given[key], "command line") for key in given})
    refuse_ignored(ignored_security_settings(properties, os.environ))
    for_broker = {key: properties.value(key) for key in properties.definitions if key.startswith(BROKER_PREFIX)}
    properties.referenced |= for_broker.keys()  # so that they are not reported as unknown
    ServerConfiguration.from_properties(properties, {}, str(sources.path or "command line"))
    known = {*ServerConfiguration.known_keys(), "journalDirectory"}
    return {key: properties.value(key) for key in properties.definitions if key in known} | for_broker


def _host_and_port(option: str, text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise ConfigurationError(f"{option} expects HOST:PORT, such as 127.0.0.1:9180, but got {text!r}")
    return host.strip("[]"), int(port)
