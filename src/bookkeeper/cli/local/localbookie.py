"""The `localbookie` command, which runs a local cluster with an optional bucket, broker, console and Spark."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from ...errors import ConfigurationError
from ...metadata.stores.etcd.local_server import LocalEtcd
from ...processes import tls as local_tls
from ...processes.cluster import LocalCluster
from ...processes.spark_cluster import LocalSpark
from ...runtime.ports import free_port
from ...spark.launch import require_java, require_packages
from ...version import install_hint
from ..logs import log_warnings
from ..output import EXIT_USAGE, cli_errors, counted, execute, fail, print_line, print_notice
from ..session import Stop, stoppable
from ..site_options import SiteOptions

SMALL_FILES = {"journalPreAllocSizeMB": 2, "dbStorage_reservedSpaceMb": 2}
"""Settings that reduce preallocation, which by default takes about 100 MB per bookie."""

Service = Callable[[LocalCluster], contextlib.AbstractAsyncContextManager[str]]
"""A service that runs with the bookies, and yields the line that announces its address."""

PortBaseOption = Annotated[
    int,
    typer.Option("--port-base", min=0, max=65000, help="First of the bookies' consecutive ports; 0 picks free ports."),
]


def localbookie(
    site: SiteOptions,
    count: Annotated[int, typer.Argument(min=1, max=64, help="Number of bookies.")] = 3,
    directory: Annotated[
        Path | None,
        typer.Option("--dir", "-d", help="Data directory, kept after exit. Default: a temporary directory."),
    ] = None,
    port_base: PortBaseOption = 0,
    zookeeper: Annotated[
        bool, typer.Option("--zookeeper", help="Use a real ZooKeeper server (needs a JDK 17+, PySpark and kazoo).")
    ] = False,
    autorecovery: Annotated[bool, typer.Option("--autorecovery", help="Run autorecovery in every bookie.")] = False,
    spark: Annotated[
        int,
        typer.Option("--spark", min=0, max=16, metavar="N", help="Also start Spark with N workers (needs a JDK 17+)."),
    ] = 0,
    tls: Annotated[
        bool, typer.Option("--tls", help="Require mutual TLS with generated certificates, and print client settings.")
    ] = False,
    etcd: Annotated[bool, typer.Option("--etcd", help="Use a real etcd server (needs etcd on PATH).")] = False,
    web: Annotated[bool, typer.Option("--console", help="Also serve the web console and the HTTP API.")] = False,
    broker: Annotated[
        bool, typer.Option("--broker", help="Also serve /streams to Kafka clients, and print bootstrap.servers.")
    ] = False,
    broker_port: Annotated[
        int | None,
        typer.Option(
            min=0, max=65535, help="The broker's port. Implies --broker. Default: 9092 if free, but not in a drill."
        ),
    ] = None,
    bucket: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Upload closed ledgers to file:///DIRECTORY. Implies --autorecovery."),
    ] = None,
) -> None:
    """Run a cluster of bookies on this machine until it is stopped.

    The cluster listens on loopback only. It is ready when the command prints its metadataServiceUri. Stop it with
    Ctrl-C or SIGTERM. Variables BK_<key> apply to its bookies, except for addresses and directories.

    With --dir the data is kept: run the command again to restart the cluster, with a larger COUNT to add bookies. To
    remove the cluster, stop it and delete the directory.
    """
    log_warnings()
    request = site.request()
    if request is not None and bucket is not None:
        fail("pass either --bucket or --from-bucket", EXIT_USAGE)
    with contextlib.ExitStack() as stack:
        if directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bookkeeper-")))
        chosen = directory
        key = "autoRecoveryDaemonEnabled"
        settings = {key: "true" if autorecovery or bucket is not None else os.environ.get(f"BK_{key}", "false")}
        with cli_errors():
            if tls or local_tls.enabled(chosen):
                settings |= local_tls.bookie_settings(chosen)
            if spark:
                require_packages()
                require_java()
            if broker and broker_port is None and request is not None and request.is_drill:
                broker_port = free_port()  # clients with the default address must not write to a drill
            services = [_broker(broker_port)] if broker or broker_port is not None else []
            if bucket is not None:
                services.insert(0, _bucket(bucket))
        made = LocalSpark(chosen.absolute() / "spark", spark) if spark else None
        store = _store(chosen, zookeeper, etcd)
        make = partial(LocalCluster, directory=chosen, count=count, port_base=port_base, settings=settings, http=web)
        if request is not None:
            from ...sites.local import fill_store
            from .site import local_site

            make = partial(make, fill_store=partial(fill_store, request, print_notice))
            services.insert(0, partial(local_site, url=request.url))
        execute(lambda runtime: _local(lambda uri: make(runtime, uri=uri, initial=SMALL_FILES), store, made, services))


def _broker(port: int | None) -> Service:
    """Import the Kafka broker for `localbookie`. Raises `ConfigurationError` without the `broker` extra."""
    from .broker import local_broker

    return partial(local_broker, port=port)


def _bucket(url: str) -> Service:
    """Import the administration only for a cluster with a bucket. Raises `ConfigurationError` for a wrong URL."""
    from .bucket import bucket_directory, local_bucket

    return partial(local_bucket, url=url, directory=bucket_directory(url))


async def _local(
    make: Callable[[str], LocalCluster],
    store: contextlib.AbstractAsyncContextManager[str],
    spark: LocalSpark | None,
    services: Sequence[Service] = (),
) -> None:
    with stoppable(signal.SIGHUP) as stop:
        async with store as uri, contextlib.AsyncExitStack() as stack:
            cluster = make(uri)
            if not await _started(cluster.start(), stop, stack, cluster.stop):
                return
            if spark is not None and not await _started(spark.start(), stop, stack, spark.stop):
                return
            lines = [await stack.enter_async_context(service(cluster)) for service in services]
            _print_addresses(cluster, spark)
            for line in lines:
                print_line(line)
            if cluster.http:
                from .console import local_console

                url = await stack.enter_async_context(local_console(cluster))
                print_line(f"console={url}")
            await _watch(cluster, spark, stop)


async def _started(
    start: Coroutine[None, None, None], stop: Stop, stack: contextlib.AsyncExitStack, end: Callable[[], Awaitable[None]]
) -> bool:
    """Start a service that stops when `stack` closes. Return False if a stop request interrupts it."""
    stack.push_async_callback(end)
    starting = await stop.race(start)
    if starting.cancelled():
        return False
    starting.result()
    return True


@contextlib.asynccontextmanager
async def _store(directory: Path, zookeeper: bool, etcd: bool) -> AsyncIterator[str]:
    """Run the chosen metadata server and yield its URI, or an empty string for the embedded store."""
    if etcd:
        if zookeeper:
            raise ConfigurationError("pass either --zookeeper or --etcd")
        server = LocalEtcd(directory / "etcd")
        try:
            yield await server.start()
        finally:
            await server.stop()
        return
    if not zookeeper:
        yield ""
        return
    try:
        from ...metadata.stores.zookeeper.local_server import LocalZooKeeper
    except ModuleNotFoundError as error:
        raise ConfigurationError(f"--zookeeper needs the package {error.name}: {install_hint('zookeeper')}") from None
    store = LocalZooKeeper(directory.absolute() / "zookeeper")
    try:
        yield await store.start()
    finally:
        await store.stop()


def _print_addresses(cluster: LocalCluster, spark: LocalSpark | None) -> None:
    tls = (
        local_tls.write_client_settings(cluster.directory, cluster.uri) if local_tls.enabled(cluster.directory) else ""
    )
    print_line(f"metadataServiceUri={cluster.uri}")
    if spark is not None:
        print_line(f"master={spark.url}")
    if tls:
        print_line(tls)
    for name in cluster.left_out:
        print_notice(f"bookie {name} in this directory is not started: entries stored only there are unavailable")
    print_notice(
        f"{counted(len(cluster.bookies), 'bookie is running', 'bookies are running')}: "
        f"{', '.join(bookie.id for bookie in cluster.bookies)}\n"
        f"connect with:  export BOOKKEEPER_URI='{cluster.uri}'{f' MASTER={spark.url}' if spark else ''}\n"
        + (f"and for TLS:   export BOOKIE_CONF='{cluster.directory / local_tls.CLIENT_CONF}'\n" if tls else "")
        + (f"Spark, {counted(spark.workers, 'worker')}: {spark.page}\n" if spark else "")
        + "Ctrl-C stops them (in the background: kill %1)."
    )


async def _watch(cluster: LocalCluster, spark: LocalSpark | None, stop: Stop) -> None:
    """Report bookies and Spark processes that exit, until a stop is requested."""
    reported: set[str] = set()
    while not stop.requested.is_set():
        for member in cluster.bookies:
            if not member.running and member.name not in reported:
                reported.add(member.name)
                print_notice(f"bookie {member.id} {member.describe_exit()}")
        for name in spark.ended() if spark is not None else ():
            if name not in reported:
                reported.add(name)
                print_notice(f"Spark's {name} has exited: see its log in {cluster.directory / 'spark'}")
        if all(bookie.name in reported for bookie in cluster.bookies):
            fail("all bookies have exited", EXIT_USAGE)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.requested.wait(), 0.5)
