"""The `broker` command, which serves streams to Kafka clients."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from .. import Namespace
from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..processes import notification
from ..runtime import Runtime
from ..runtime.tasks import first_completed
from ..types import is_loopback
from .logs import LogFormat, LogFormatOption, LogLevel, LogLevelOption, log_to_stderr
from .output import EXIT_ERROR, EXIT_USAGE, failing_on, print_line, print_ready
from .session import stoppable
from .stream.common import NamespaceOptions

if TYPE_CHECKING:
    from ..broker import BrokerConfiguration


def broker(
    where: NamespaceOptions,
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="Listen on this loopback port; 0 picks a free one. Default: 9092."),
    ] = None,
    properties: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Broker settings, in the format of Kafka's server.properties.")
    ] = None,
    override: Annotated[
        list[str] | None,
        typer.Option(
            "--override", "-X", metavar="KEY=VALUE", help="A broker setting that overrides the file. Repeatable."
        ),
    ] = None,
    log_level: LogLevelOption = LogLevel.INFO,
    log_format: LogFormatOption = LogFormat.TEXT,
) -> None:
    """Serve a namespace's streams as topics to Kafka clients.

    The broker keeps no local state. Start several on the same namespace to share its partitions and to fail over. It
    listens on loopback unless the setting listeners says otherwise, and is ready when it prints bootstrap.servers.
    Other addresses need authentication, or the setting allowUnauthenticatedAccess=true.
    SIGTERM, SIGHUP and Ctrl-C hand its partitions over and stop it. A second signal stops it at once.
    """
    log_to_stderr(log_level, log_format)
    settings = where.cluster.settings()
    with failing_on(ConfigurationError):
        where.cluster.sources.refuse_ignored_security()
        config = _settings(properties, override or [], port, settings)
        from ..broker import Broker  # noqa: F401  (loaded now, or the import would stall the metadata session)
        from ..broker.config import check_listeners

        check_listeners(config)  # before the store is contacted, which may be down
    where.run(partial(_serve, config, settings), create=True)


async def _serve(
    config: BrokerConfiguration, settings: ServerConfiguration, namespace: Namespace, runtime: Runtime
) -> None:
    from ..broker import Broker
    from ..broker.access.authorizer import UNENFORCED
    from ..broker.errors import StartConflictError
    from ..broker.metrics import serve_metrics

    logging.getLogger("kazoo").setLevel(logging.WARNING)
    runtime.keep_freed_memory()
    # A service manager must retry a busy port, but not invalid settings, so it needs two exit codes.
    conflict_code = EXIT_ERROR if notification.VARIABLE in os.environ else EXIT_USAGE
    with stoppable(signal.SIGHUP) as stop, failing_on(StartConflictError, conflict_code):
        async with contextlib.AsyncExitStack() as stack:
            server = Broker(namespace, config)
            if config.metrics_address:
                address = await stack.enter_async_context(serve_metrics(server, settings))
                has_tls = settings.httpServerTlsEnable and not is_loopback(address.host)
                print_line(f"metrics={'https' if has_tls else 'http'}://{address}/metrics")
            await stack.enter_async_context(server)
            runtime.settle_memory()
            print_ready(f"bootstrap.servers={server.bootstrap_servers}")
            await first_completed([stop.requested.wait(), server.authorizer.unenforced.wait()])
            if not stop.requested.is_set():  # leave, so that brokers with an authorizer get the partitions
                raise ConfigurationError(UNENFORCED)


def _settings(
    path: Path | None, overrides: list[str], port: int | None, settings: ServerConfiguration
) -> BrokerConfiguration:
    from ..broker.startup import configure, read_properties

    values = read_properties(path, os.environ) if path else {}
    for text in overrides:
        key, equals, value = text.partition("=")
        if not equals:
            raise ConfigurationError("--override expects KEY=VALUE")
        values[key.strip()] = value.strip()
    if port is not None:
        if values.get("listeners"):
            raise ConfigurationError("pass either --port or the setting listeners")
        values["listeners"] = f"PLAINTEXT://127.0.0.1:{port}"
    return configure(values, settings)
