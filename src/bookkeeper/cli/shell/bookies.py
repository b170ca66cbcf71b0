"""Shell commands that list bookies, their disk space and endpoints, and the cluster's status."""

from __future__ import annotations

from typing import Annotated

import typer

from ...administration import Admin, BookieAddress, BookieServiceInfo, BookieState
from ...errors import BookieNotFoundError
from ...http_api.java_formats import cluster_info, size_text
from ..options import JsonOption, java_option
from ..output import EXIT_USAGE, console, fail, print_json, print_line, print_notice
from ..session import Access, administer
from ..settings import ClusterOptions


def listbookies(
    cluster: ClusterOptions,
    readwrite: Annotated[bool, java_option("--readwrite", "-rw", help="List writable bookies.")] = False,
    readonly: Annotated[bool, java_option("--readonly", "-ro", help="List read-only bookies.")] = False,
    every: Annotated[
        bool, java_option("--all", "-a", help="List all bookies that have a cookie, running or not.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List bookies and their addresses. Pass one of -rw, -ro and -a."""
    if readwrite + readonly + every != 1:
        fail("pass exactly one of -rw, -ro and -a", EXIT_USAGE)

    async def work(admin: Admin) -> list[BookieAddress]:
        found = await admin.bookies.ids(None if every else BookieState.WRITABLE if readwrite else BookieState.READ_ONLY)
        return [await admin.bookies.address(bookie) for bookie in found]

    rows = administer(cluster, work)
    if as_json:
        print_json([{"bookie": row.bookie, "host": row.host, "port": row.port} for row in rows])
        return
    if not rows:
        console.print("No bookie exists!")
        return
    console.print("ReadWrite Bookies :" if readwrite else "Readonly Bookies :" if readonly else "All Bookies :")
    for row in rows:
        print_line(_text(row))


def _text(at: BookieAddress) -> str:
    return f"BookieID:{at.bookie}, IP:{at.ip or 'UNKNOWN'}, Port:{at.port or 0}, Hostname:{at.name or 'UNKNOWN'}"


def bookieinfo(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show the free and total disk space of all running bookies."""

    async def work(admin: Admin) -> None:
        space = await admin.client.bookie_info()
        free, total = sum(info.free for info in space.values()), sum(info.total for info in space.values())
        if as_json:
            bookies = [{"bookie": bookie, "free": info.free, "total": info.total} for bookie, info in space.items()]
            print_json({"bookies": bookies, "free": free, "total": total})
            return
        console.print("Free disk space info:")
        for bookie in sorted(await admin.client.writable_bookies() | await admin.client.readonly_bookies()):
            if (info := space.get(bookie)) is None:
                print_notice(f"{bookie} did not respond")
            else:
                address = _text(await admin.bookies.address(bookie))
                typer.echo(f"{address}:\tFree: {size_text(info.free)}\tTotal: {size_text(info.total)}")
        typer.echo(f"Total free disk space in the cluster:\t{size_text(free)}")
        typer.echo(f"Total disk capacity in the cluster:\t{size_text(total)}")

    administer(cluster, work, Access.ADMIN)


def clusterinfo(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show the auditor, the replication status and the number of bookies."""
    found = administer(cluster, lambda admin: admin.cluster.status())
    if not as_json:
        console.print("--------- Cluster Info ---------")
    print_json(cluster_info(found))


def endpointinfo(
    bookie: Annotated[str, java_option("--bookieid", "-b", help="Bookie id, usually host:port.")],
    cluster: ClusterOptions,
    as_json: JsonOption = False,
) -> None:
    """Show the endpoints and properties that a running bookie publishes."""

    async def work(admin: Admin) -> BookieServiceInfo:
        try:
            return await admin.bookies.endpoints(bookie)
        except BookieNotFoundError as error:
            fail(f"cannot look up bookie {bookie}: {error.__cause__}")

    info = administer(cluster, work)
    if as_json:
        names = ("id", "protocol", "host", "port", "auth", "extensions")
        endpoints = [{name: getattr(at, name) for name in names} for at in info.endpoints]
        print_json({"bookie": bookie, "properties": dict(info.properties), "endpoints": endpoints})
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
