"""The `broker` command, which serves streams to Kafka clients."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from .. import Namespace
from ..errors import ConfigurationError
from ..processes import notification
from ..properties import Properties, read_text
from ..runtime import Runtime
from .logs import LogFormat, LogFormatOption, LogLevel, LogLevelOption, log_ignored_security, log_to_stderr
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
    SIGTERM, SIGHUP and Ctrl-C hand its partitions over and stop it. A second signal stops it at once.
    """
    log_to_stderr(log_level, log_format)
    log_ignored_security(where.cluster.sources.ignored_security())
    with failing_on(ConfigurationError):
        config = _settings(properties, override or [], port, where.cluster.settings().certsDir)

    async def serve(namespace: Namespace, runtime: Runtime) -> None:
        from ..broker import Broker
        from ..broker.errors import StartConflictError

        logging.getLogger("kazoo").setLevel(logging.WARNING)
        runtime.keep_freed_memory()
        # A service manager must retry a busy port, but not invalid settings, so it needs two exit codes.
        conflict_code = EXIT_ERROR if notification.VARIABLE in os.environ else EXIT_USAGE
        with stoppable(signal.SIGHUP) as stop, failing_on(StartConflictError, conflict_code):
            async with contextlib.AsyncExitStack() as stack:
                server = Broker(namespace, config)
                if config.metrics_address:
                    from ..broker.metrics import serve_metrics

                    address = await stack.enter_async_context(serve_metrics(server))
                    print_line(f"metrics=http://{address}/metrics")
                await stack.enter_async_context(server)
                runtime.settle_memory()
                print_ready(f"bootstrap.servers={server.bootstrap_servers}")
                await stop.requested.wait()

    where.run(serve, create=True)


def _settings(
    path: Path | None, overrides: list[str], port: int | None, certs_dir: str | None = None
) -> BrokerConfiguration:
    from ..broker import BrokerConfiguration

    values = Properties(os.environ).parse(read_text(path), path).values() if path else {}
    for text in overrides:
        key, equals, value = text.partition("=")
        if not equals:
            raise ConfigurationError("--override expects KEY=VALUE")
        values[key.strip()] = value.strip()
    if port is not None:
        if values.get("listeners"):
            raise ConfigurationError("pass either --port or the setting listeners")
        values["listeners"] = f"PLAINTEXT://127.0.0.1:{port}"
    return BrokerConfiguration.from_mapping(values, certs_dir=certs_dir)
