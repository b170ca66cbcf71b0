"""The `bookie` and `autorecovery` commands, which run until they are stopped."""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from ..bookie.host.exit_code import ExitCode
from ..bookie.host.identity import identify
from ..bookie.host.validate import check_directories_are_named
from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError
from ..metadata.uri import configured_service_uri, parse_service_uri
from ..processes.instances import MAX_INSTANCES, run_instances
from ..processes.output import stderr_pipe
from ..runtime import Runtime
from ..settings.compatibility import check_data_is_not_elsewhere, differences_from_java, has_cookie, likely_mistakes
from ..settings.startup import check_clients, check_http, checked_for_bookie, listen_host, with_dependent_defaults
from ..types import BookieId
from . import directory_lock
from .logs import LogFormat, LogFormatOption, LogLevel, LogLevelOption, VerboseOption, log_to_stderr
from .options import java_option
from .output import execute, fail, failing_on, print_notice, print_ready, text_of
from .settings import ConfOption, Sources

if TYPE_CHECKING:
    from ..bookie.bookie import Bookie
    from ..bookie.repair.peers import Peers

log = logging.getLogger(__name__)


OnAutoRecovery = Callable[[Any], None]
"""A callback that receives the autorecovery service each time it starts in this process."""

Service = Callable[[], Coroutine[Any, Any, None]]
"""Runs beside a bookie that has started, until it is cancelled."""


def _overrides(key: str, long: str, short: str) -> Any:
    return java_option(f"--{long}", f"-{short}", help=f"Overrides {key}.")


@dataclass(frozen=True)
class StartOptions:
    """The options of `bookkeeper bookie` that override settings. They have the same names as in Java."""

    port: Annotated[int | None, _overrides("bookiePort", "bookieport", "p")] = None
    http_port: Annotated[int | None, _overrides("httpServerPort", "httpport", "hp")] = None
    journal: Annotated[str | None, _overrides("journalDirectories", "journal", "j")] = None
    ledgers: Annotated[str | None, _overrides("ledgerDirectories", "ledgerdirs", "l")] = None
    indexes: Annotated[str | None, _overrides("indexDirectories", "indexdirs", "i")] = None
    uri: Annotated[str | None, _overrides("metadataServiceUri", "uri", "u")] = None
    zk_servers: Annotated[str | None, _overrides("the ZooKeeper servers", "zkserver", "z")] = None
    zk_root: Annotated[str | None, _overrides("the ledgers root in ZooKeeper", "zkledgerpath", "m")] = None
    read_only: Annotated[
        bool, typer.Option("--readonly", "--readOnly", "-readOnly", "-r", help="Start read-only and stay read-only.")
    ] = False
    with_autorecovery: Annotated[
        bool, java_option("--withAutoRecovery", help="Run autorecovery in the bookie's process.")
    ] = False

    def overrides(self, sources: Sources) -> dict[str, Any]:
        return {
            "bookiePort": self.port,
            "httpServerPort": self.http_port,
            "journalDirectories": self.journal,
            "ledgerDirectories": self.ledgers,
            "indexDirectories": self.indexes,
            "metadataServiceUri": self._zookeeper(sources) if self.zk_servers or self.zk_root else self.uri,
            "forceReadOnlyBookie": self.read_only or None,
            "autoRecoveryDaemonEnabled": self.with_autorecovery or None,
        }

    def _zookeeper(self, sources: Sources) -> str:
        """Build the metadata URI from --zkserver and --zkledgerpath. As in Java, the root defaults to /ledgers."""
        servers = self.zk_servers or sources.values.get("zkServers")
        if self.uri or not servers:
            fail("pass either --uri, or --zkserver with an optional --zkledgerpath", ExitCode.INVALID_CONF)
        return f"zk://{servers.replace(',', ';')}{self.zk_root or '/ledgers'}"


def bookie(
    options: StartOptions,
    conf: ConfOption = None,
    instances: Annotated[
        int | None,
        typer.Option(
            "--instances",
            min=1,
            max=MAX_INSTANCES,
            metavar="N",
            help="Run N bookie processes; each uses about one core. They use consecutive ports from bookiePort and "
            "the subdirectories instance-1, instance-2, ... of each directory.",
        ),
    ] = None,
    log_level: LogLevelOption = LogLevel.INFO,
    log_format: LogFormatOption = LogFormat.TEXT,
    verbose: VerboseOption = False,
) -> None:
    """Run a bookie in the foreground, or several with --instances.

    SIGTERM, SIGHUP and Ctrl-C stop it cleanly. SIGQUIT prints the stacks of all threads and tasks. Exit codes: 0 clean
    stop, 1 invalid settings, 2 failed to start or to stop in time, 4 registration failed, 5 disk or journal failure.

    With --instances, a failure during an instance's first startup stops them all; after that, a failed instance is
    restarted. Clients place at most one replica of a ledger on a host unless they set allowCopiesOnOneHost.
    """
    level = LogLevel.DEBUG if verbose else log_level
    log_to_stderr(level, log_format)
    sources = Sources(conf, ExitCode.INVALID_CONF)
    overrides = options.overrides(sources)
    if sources.empty and not overrides["metadataServiceUri"]:
        fail("no settings: pass --conf, or set BOOKIE_CONF or variables BK_<key>", ExitCode.INVALID_CONF)
    config = _settings(sources, **overrides)
    with _invalid_settings():
        sources.require_one_bookie()
        check_data_is_not_elsewhere(sources, config, overrides)
        check_directories_are_named(config)
    if instances is None:
        raise typer.Exit(int(run_server(lambda runtime: _serve(runtime, config, sources.file))))
    command = ["bookie", *(("--conf", str(conf)) if conf else ()), "--log-level", level, "--log-format", log_format]
    _run_instances(command, config, instances, overrides)


def run_server(main: Callable[[Runtime], Awaitable[int]]) -> int:
    """Like `execute`, but a crash returns exit code 2. Python's 1 would tell a service manager not to restart."""
    try:
        return execute(main)
    except typer.Exit:
        raise
    except Exception:
        log.exception("unexpected error")
        return ExitCode.SERVER_EXCEPTION


def _run_instances(
    command: list[str], config: ServerConfiguration, count: int, overrides: Mapping[str, Any]
) -> NoReturn:
    shared = {key: value for key, value in overrides.items() if value is not None}

    async def run(runtime: Runtime) -> int:
        with _invalid_settings():
            await checked_for_bookie(runtime, config)
            return await run_instances(runtime, config, count, command, shared)

    raise typer.Exit(run_server(run))


def autorecovery(
    conf: ConfOption = None,
    uri: Annotated[str | None, typer.Option("--uri", "-u", help="Overrides metadataServiceUri.")] = None,
    log_level: LogLevelOption = LogLevel.INFO,
    log_format: LogFormatOption = LogFormat.TEXT,
    verbose: VerboseOption = False,
) -> None:
    """Run the autorecovery service, which re-replicates the data of lost bookies.

    One process is elected auditor and finds lost bookies and damaged ledgers; all of them share the copying. Run it on
    several machines, or inside bookies (autoRecoveryDaemonEnabled). It retries while the metadata store is
    unreachable. SIGTERM, SIGHUP and Ctrl-C stop it.
    """
    log_to_stderr(LogLevel.DEBUG if verbose else log_level, log_format)
    sources = Sources(conf, ExitCode.INVALID_CONF)
    config = _settings(sources, metadataServiceUri=uri, autoRecoveryDaemonEnabled=True)
    execute(lambda runtime: _recover(runtime, config))


def _settings(sources: Sources, **overrides: Any) -> ServerConfiguration:
    """Load a service's settings and log likely mistakes. Ends the command if they are invalid."""
    config = sources.load(**overrides)
    for warning in (*likely_mistakes(sources), *differences_from_java(sources)):
        log.warning("%s", warning)
    with _invalid_settings():
        sources.refuse_ignored_security()
        parse_service_uri(configured_service_uri(config))
    return config


def _invalid_settings() -> contextlib.AbstractContextManager[None]:
    return failing_on(ConfigurationError, ExitCode.INVALID_CONF)


async def _recover(runtime: Runtime, config: ServerConfiguration) -> None:
    """Take part in autorecovery until asked to stop."""
    from ..autorecovery.daemon import run_autorecovery
    from ..sites.service import recovery_points

    config = with_dependent_defaults(config, await listen_host(runtime, config))
    with _invalid_settings():
        check_http(runtime, config)
        await check_clients(runtime, config)
    stop = asyncio.Event()
    _listen_to_signals(stop)
    own = (await identify(runtime, config.model_copy(update={"allowLoopback": True}))).bookie_id
    async with _http_server(runtime, config, None) as on_autorecovery:
        work = run_autorecovery(runtime, config, own, on_autorecovery, recovery_points(config))
        working = runtime.spawn(work, name="autorecovery")
        print_ready(f"autorecovery runs as {own}")
        requested = runtime.spawn(stop.wait(), name="asked to stop")
        await asyncio.wait([working, requested], return_when=asyncio.FIRST_COMPLETED)
        for task in (working, requested):
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError), _invalid_settings():
            await working


async def _serve(runtime: Runtime, config: ServerConfiguration, settings_file: Mapping[str, str]) -> ExitCode:
    from ..bookie.bookie import Bookie

    with _invalid_settings():
        config = await checked_for_bookie(runtime, config)
    if config.allocatorPoolingPolicy == "PooledDirect":  # reuse the large buffers of batches and responses
        runtime.keep_freed_memory()
    server = Bookie(runtime, config, open_peers=_open_peers)
    stop = asyncio.Event()
    _listen_to_signals(stop)
    try:
        while True:
            async with _http_server(runtime, config, server) as on_autorecovery:
                code = await _run(runtime, server, config, settings_file, on_autorecovery, stop)
            if stop.is_set() or not server.restartable:
                break
            log.warning("restarting in this process because of a disk")
            server = Bookie(runtime, config, open_peers=_open_peers, predecessor=server)
    except (BookKeeperError, OSError) as error:
        code = server.exit_code_of(error)
        print_notice(f"error: {text_of(error)}")
    else:
        log.info("ended with exit code %d", code)
        if server.failure is not None:
            print_notice(f"error: {text_of(server.failure)}")
    if server.hangs:
        runtime.end_process(code)
    return code


def _open_peers(runtime: Runtime, config: ServerConfiguration, own: BookieId) -> AbstractAsyncContextManager[Peers]:
    """Connect to other bookies for self-repair. The client is imported only when it is needed."""
    from .. import peers

    return peers.open_peers(runtime, config, own)


@contextlib.asynccontextmanager
async def _http_server(
    runtime: Runtime, config: ServerConfiguration, server: Bookie | None
) -> AsyncIterator[OnAutoRecovery]:
    """Serve the HTTP API or metrics if enabled. Yields a callback that exposes a started autorecovery service there."""
    if not config.httpServerEnabled and not (config.statsProviderClass and config.prometheusStatsHttpEnable):
        yield lambda _: None
        return
    from ..http_api.service import serving

    async with serving(runtime, config, server) as on_autorecovery:
        yield on_autorecovery


async def _run(
    runtime: Runtime,
    server: Bookie,
    config: ServerConfiguration,
    settings_file: Mapping[str, str],
    on_autorecovery: OnAutoRecovery,
    stop: asyncio.Event,
) -> ExitCode:
    """Run a bookie until it fails or is stopped, even during startup. Raises the errors of `Bookie.start`."""
    asyncio.get_running_loop().set_exception_handler(server.on_loop_error)
    # Imports block the event loop, so they must end before the bookie has a session and clients.
    recover = _load_autorecovery(runtime, server, config, on_autorecovery)
    back_up = _load_backups(runtime, server, config)
    requested = runtime.spawn(stop.wait(), name="asked to stop")
    starting = runtime.spawn(_start(runtime, server, config, settings_file), name="start")
    await asyncio.wait([requested, starting], return_when=asyncio.FIRST_COMPLETED)
    if not starting.done():
        log.info("stop requested during startup")
        starting.cancel()
    try:
        await starting
    except asyncio.CancelledError:
        return ExitCode.OK
    finally:
        requested.cancel()
    recovery = runtime.spawn(recover(), name="autorecovery") if recover else None
    backups = runtime.spawn(back_up(), name="backups") if back_up else None
    print_ready(f"bookie {server.bookie_id} serves")
    ended = runtime.spawn(server.wait_stopped(), name="end")
    requested = runtime.spawn(stop.wait(), name="asked to stop")
    await asyncio.wait([ended, requested, *filter(None, [recovery])], return_when=asyncio.FIRST_COMPLETED)
    requested.cancel()
    if backups is not None:
        backups.cancel()  # not awaited, because its disk may hang
    if recovery is not None:
        recovery.cancel()
        await asyncio.wait([recovery])
    if not ended.done():
        await server.stop()
    if recovery is not None and not recovery.cancelled():
        await ended
        with _invalid_settings():
            recovery.result()  # autorecovery ends by itself only if its settings are invalid
    return await ended


async def _start(
    runtime: Runtime, server: Bookie, config: ServerConfiguration, settings_file: Mapping[str, str]
) -> None:
    from ..bookie.host import engine_marker
    from ..bookie.storage.engines import engine_on_disk

    with directory_lock.starting(config):
        with contextlib.suppress(ConfigurationError, OSError):  # the start reports those
            engine = engine_on_disk(runtime.files, config)
            if engine and engine_marker.java_misreads(settings_file, engine):  # the start may be interrupted
                engine_marker.update(runtime.files, list(filter(has_cookie, config.journalDirectories)), blocked=True)
        await server.start()
    blocked = engine_marker.java_misreads(settings_file, server.storage.name)
    try:
        engine_marker.update(runtime.files, server.directories.journal, blocked=blocked)
    except OSError as error:  # a bookie with a full or failing disk must still serve reads
        log.error("cannot update %s: %s", engine_marker.ENGINE_MARKER, error)


def _load_autorecovery(
    runtime: Runtime, server: Bookie, config: ServerConfiguration, on_autorecovery: OnAutoRecovery
) -> Service | None:
    """Return the autorecovery of the bookie's process, or None if it is turned off."""
    if config.autoRecoveryDaemonEnabled is False:
        return None
    from ..autorecovery.daemon import run_autorecovery
    from ..autorecovery.standby import wait_unless_java_repairs
    from ..sites.service import recovery_points

    async def run() -> None:
        if config.autoRecoveryDaemonEnabled is None:
            await wait_unless_java_repairs(server.metadata)
            log.info("starting autorecovery, because Java's does not run")
        await run_autorecovery(runtime, config, server.bookie_id, on_autorecovery, recovery_points(config))

    return run


def _load_backups(runtime: Runtime, server: Bookie, config: ServerConfiguration) -> Service | None:
    """Return the service that takes rotating metadata backups, or None if they are turned off."""
    if not config.metadataBackupIntervalSec:
        return None
    from ..administration.backup.standby import back_up_unless_others_do

    async def run() -> None:
        working = [root for root in config.ledgerDirectories if root not in server.substitutes]
        ledger_root = os.path.abspath((working or server.directories.ledger)[0])
        await back_up_unless_others_do(runtime, config, server.metadata, ledger_root)

    return run


def _listen_to_signals(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number is signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
            continue  # under nohup
        loop.add_signal_handler(number, stop.set)
    loop.add_signal_handler(signal.SIGQUIT, _print_tasks)
    if sys.stderr is not None:
        faulthandler.register(signal.SIGQUIT, stderr_pipe(), all_threads=True, chain=True)


def _print_tasks() -> None:
    for task in asyncio.all_tasks():
        task.print_stack(file=sys.stderr)
