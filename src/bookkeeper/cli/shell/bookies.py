"""Shell commands that list bookies, their disk space and endpoints, and the cluster's status."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any

import typer

from ...admin.overview import cluster_info
from ...admin.sizes import size_text
from ...client.client import BookieInfo
from ...errors import MetadataError
from ...metadata.api import BookieServiceInfo, Endpoint, MetadataDriver, Mode
from ...runtime import Runtime
from ...types import BookieId
from ..options import JsonOption, grouped
from ..output import EXIT_USAGE, console, fail, print_json, print_line, print_notice
from ..session import Access, Session, run_on_cluster
from ..settings import ClusterOptions


@grouped
def listbookies(
    cluster: ClusterOptions,
    readwrite: Annotated[bool, typer.Option("--readwrite", "-readwrite", "-rw", help="List writable bookies.")] = False,
    readonly: Annotated[bool, typer.Option("--readonly", "-readonly", "-ro", help="List read-only bookies.")] = False,
    every: Annotated[
        bool, typer.Option("--all", "-all", "-a", help="List all bookies that have a cookie, running or not.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List bookies and their addresses. Pass one of -rw, -ro and -a."""
    if readwrite + readonly + every != 1:
        fail("pass exactly one of -rw, -ro and -a", EXIT_USAGE)

    async def work(session: Session) -> list[BookieAddress]:
        discovery = session.driver.discovery
        if every:
            found = await discovery.list_all()
        else:
            found = await discovery.list(Mode.WRITABLE if readwrite else Mode.READ_ONLY)
        return [await _resolve(session.runtime, session.driver, bookie) for bookie in sorted(found.value)]

    rows = run_on_cluster(cluster, work)
    if as_json:
        print_json([{"bookie": row.bookie, "host": row.host, "port": row.port} for row in rows])
        return
    if not rows:
        console.print("No bookie exists!")
        return
    console.print("ReadWrite Bookies :" if readwrite else "Readonly Bookies :" if readonly else "All Bookies :")
    for row in rows:
        print_line(str(row))


@dataclass(frozen=True)
class BookieAddress:
    """A bookie's network address, which is unknown unless it is running."""

    bookie: BookieId
    host: str | None = None
    """The host in the bookie's registration, before name resolution."""
    port: int | None = None
    ip: str = "UNKNOWN"
    name: str = "UNKNOWN"

    def __str__(self) -> str:
        return f"BookieID:{self.bookie}, IP:{self.ip}, Port:{self.port or 0}, Hostname:{self.name}"


async def _resolve(runtime: Runtime, driver: MetadataDriver, bookie: BookieId) -> BookieAddress:
    try:
        at = (await driver.discovery.info(bookie)).bookie_rpc()
    except MetadataError:
        at = None
    if at is None:
        return BookieAddress(bookie)
    try:
        address = await runtime.network.resolve(at.host)
        named = await runtime.network.host_name(address) if address == at.host else at.host
    except OSError:
        return BookieAddress(bookie, at.host, at.port)
    return BookieAddress(bookie, at.host, at.port, address, named)


@grouped
def bookieinfo(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show the free and total disk space of all running bookies."""

    async def work(session: Session) -> tuple[list[BookieAddress], dict[BookieId, BookieInfo]]:
        running = sorted(await session.client.writable_bookies() | await session.client.readonly_bookies())
        return [
            await _resolve(session.runtime, session.driver, bookie) for bookie in running
        ], await session.client.bookie_info()

    addresses, space = run_on_cluster(cluster, work, Access.ADMIN)
    free, total = sum(info.free for info in space.values()), sum(info.total for info in space.values())
    if as_json:
        bookies = [{"bookie": bookie, "free": info.free, "total": info.total} for bookie, info in space.items()]
        print_json({"bookies": bookies, "free": free, "total": total})
        return
    console.print("Free disk space info:")
    for address in addresses:
        if (info := space.get(address.bookie)) is None:
            print_notice(f"{address.bookie} did not respond")
        else:
            typer.echo(f"{address}:\tFree: {size_text(info.free)}\tTotal: {size_text(info.total)}")
    typer.echo(f"Total free disk space in the cluster:\t{size_text(free)}")
    typer.echo(f"Total disk capacity in the cluster:\t{size_text(total)}")


@grouped
def clusterinfo(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show the auditor, the replication status and the number of bookies."""

    found = run_on_cluster(cluster, lambda session: cluster_info(session.driver))
    if not as_json:
        console.print("--------- Cluster Info ---------")
    print_json(found)


@grouped
def endpointinfo(
    bookie: Annotated[str, typer.Option("--bookieid", "-bookieid", "-b", help="Bookie id, usually host:port.")],
    cluster: ClusterOptions,
    as_json: JsonOption = False,
) -> None:
    """Show the endpoints and properties that a running bookie publishes."""

    async def work(session: Session) -> BookieServiceInfo:
        try:
            return await session.driver.discovery.info(BookieId(bookie))
        except MetadataError as error:
            fail(f"cannot look up bookie {bookie}: {error}")

    info = run_on_cluster(cluster, work)
    if as_json:
        print_json(
            {"bookie": bookie, "properties": dict(info.properties), "endpoints": list(map(_described, info.endpoints))}
        )
        return
    lines = [f"BookiedId: {bookie}"]
    if info.properties:
        lines += ["Properties", *(f"{key} : {value}" for key, value in info.properties.items())]
    for at in info.endpoints:
        lines += [
            f"Endpoint: {at.id}",
            f"Protocol: {at.protocol}",
            f"Address: {at.host} : {at.port}",
            f"Auth: [{', '.join(at.auth)}]",
            f"Extensions: [{', '.join(at.extensions)}]",
        ]
    print_line("\n".join(lines))


def _described(at: Endpoint) -> dict[str, Any]:
    names = ("id", "protocol", "host", "port")
    return {**{name: getattr(at, name) for name in names}, "auth": list(at.auth), "extensions": list(at.extensions)}
