"""The `console` command, which serves the web console."""

from __future__ import annotations

import logging
import signal
from contextlib import suppress
from typing import Annotated

import typer

from .. import OptionError
from ..console.service import ConsoleOptions, serve_console
from ..errors import ConfigurationError
from ..metadata.tree import check_path
from ..runtime import Runtime
from ..streams.namespaces.address import parse_namespace
from ..tables.serde.display import Display
from ..types import is_loopback
from . import output
from .logs import log_warnings
from .options import duration_option
from .registry import RegistryOptions
from .session import check_address, stoppable
from .settings import ClusterOptions

DEFAULTS = ConsoleOptions()


def console(
    cluster: ClusterOptions,
    schemas: RegistryOptions,
    host: Annotated[str, typer.Option(help="Listen address; 0.0.0.0 is all interfaces.")] = DEFAULTS.host,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port; 0 picks a free one.")] = DEFAULTS.port,
    namespace: Annotated[
        list[str] | None,
        typer.Option(
            "--namespace",
            "-N",
            envvar="BOOKKEEPER_NAMESPACE",
            help="Stream namespace to show, as a path or an address. Repeatable. Default: /streams.",
        ),
    ] = None,
    interval: Annotated[float, duration_option(min=1, max=60, help="Seconds between refreshes.")] = DEFAULTS.interval,
) -> None:
    """Serve a read-only web console for a cluster.

    Shows findings, repair progress, traffic, machines, bookies, ledgers, streams and topics. With a profile, it prints
    an address on loopback with a one-time secret. Otherwise tokens and TLS come from the httpServer* settings, as for
    the HTTP API. Ctrl-C or SIGTERM stops it.
    """
    log_warnings()
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    if not host:  # usually an unset shell variable
        output.fail("--host is empty: pass an address, or omit the option", output.EXIT_USAGE)
    uri = cluster.address()
    cluster.client_settings()
    config = cluster.settings()
    with output.failing_on(ConfigurationError):
        cluster.sources.refuse_ignored_security()
    has_own_login = any(key.startswith("httpServer") for key in cluster.sources.values)
    show = _show_next if config.profileFile and is_loopback(host) and not has_own_login else None
    options = ConsoleOptions(host, port, namespace or DEFAULTS.namespaces, interval, schemas.settings(), show)
    with output.failing_on(OptionError):
        Display(options.registry, decode=False).close()

    async def main(runtime: Runtime) -> None:
        check_address(uri, runtime, config.client_settings())  # a bad address or a missing extra must not be retried
        for where in options.namespaces:
            (check_path if where.startswith("/") else parse_namespace)(where)
        with stoppable(signal.SIGHUP) as stop:
            async with serve_console(runtime, config, options) as url:
                output.print_ready(f"console={url}")
                await stop.requested.wait()

    output.execute(main)


def _show_next(url: str) -> None:
    with suppress(OSError):
        output.print_line(f"signed in. For another browser, open {url}")
