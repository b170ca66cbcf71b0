"""The `bookies` commands: list the bookies, and assign them to groups and racks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, Any

import typer

from ..client.client import BookKeeper
from ..client.placement import mapping
from ..client.placement.groups import ALL, check_group_name
from ..client.placement.topology import parse_location
from ..errors import BookKeeperError, ConfigurationError, IncorrectParameterError, MetadataError
from ..runtime import Runtime
from ..types import BookieId, parse_bookie_id
from . import remote
from .options import JsonOption, duration_option, grouped
from .output import EXIT_USAGE, execute, fail, human_bytes, print_json, print_notice, print_table
from .session import Access, Session, open_session, run_on_cluster
from .settings import ClusterOptions

app = typer.Typer(no_args_is_help=True, help="List the bookies of a cluster, and assign them to groups and racks.")

RETRY_SECONDS = 0.2


@app.command("list")
@grouped
def list_(
    cluster: ClusterOptions,
    wait: Annotated[
        int, typer.Option("--wait", "-w", min=0, metavar="N", help="First wait until N bookies are writable.")
    ] = 0,
    timeout: Annotated[float, duration_option("--timeout", help="Timeout for --wait, in seconds.")] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """List all bookies with their state, disk space and assigned groups and racks. Exits with 1 if there are none."""
    if wait:
        execute(lambda runtime: _wait(runtime, cluster, wait, timeout))

    async def work(session: Session) -> None:
        writable = await session.client.writable_bookies()
        readonly = await session.client.readonly_bookies() - writable
        known = await session.client.all_bookies()
        space = await session.client.bookie_info()
        assigned = await _assignments(session.client)
        rows = [
            {
                "bookie": bookie,
                "state": "writable" if bookie in writable else "read-only" if bookie in readonly else "down",
                "free_bytes": space[bookie].free if bookie in space else None,
                "total_bytes": space[bookie].total if bookie in space else None,
            }
            | assigned(bookie)
            for bookie in sorted(known | writable | readonly)
        ]
        if as_json:
            print_json(rows)
        elif rows:
            columns = [name.removesuffix("_bytes") for name in rows[0]]
            print_table(None, columns, [[*map(_cell, row.values())] for row in rows])
        if not rows:
            fail(
                f"no bookie has registered in the cluster at {cluster.address()}: start one with `bookkeeper "
                "bookie`, or pass --wait if they are starting"
            )

    run_on_cluster(cluster, work, Access.CLIENT)


async def _assignments(bk: BookKeeper) -> Callable[[BookieId], dict[str, Any]]:
    """Return a lookup of a bookie's groups and rack for `bookies list`; empty if no bookie was assigned any."""
    try:
        found = await mapping.read_assignments(bk.context.driver.tree)
    except MetadataError as error:
        print_notice(f"warning: cannot read the groups and racks: {error}")
        found = mapping.Assignments()
    if not found.groups:
        return lambda _: {}
    return lambda bookie: {"groups": sorted(found.groups.get(bookie, ())), "rack": found.racks.get(bookie)}


@app.command()
@grouped
def assign(
    bookie: Annotated[str, typer.Argument(metavar="BOOKIE", help="Bookie id, such as bookie1:3181.")],
    cluster: ClusterOptions,
    group: Annotated[
        list[str] | None, typer.Option("--group", "-g", help="Replace its groups with this one. Repeatable.")
    ] = None,
    rack: Annotated[str | None, typer.Option("--rack", help="Its location, such as /rack1 or /region/rack1.")] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove its groups and its rack.")] = False,
    new: Annotated[bool, typer.Option("--new", help="Accept a bookie that has not joined the cluster yet.")] = False,
) -> None:
    """Put a bookie into groups or a rack. Running clients notice it at once; `bookkeeper rebalance` moves old data.

    Racks take effect with reppDnsResolverClass=BookieRackAffinityMapping.
    """
    if remove == bool(group or rack is not None):
        fail("pass --group or --rack, or else --remove", EXIT_USAGE)
    try:
        bookie_id = parse_bookie_id(bookie)
        groups = [] if remove else [check_group_name(name) for name in group] if group else None
        location = None if rack is None else parse_location(rack)
    except (ConfigurationError, IncorrectParameterError) as error:
        fail(str(error), EXIT_USAGE)
    if ALL in (groups or ()):
        fail(f"{ALL!r} stands for all bookies, and cannot be the name of a group", EXIT_USAGE)
    address = cluster.target()

    async def work(session: Session) -> mapping.Assignments:
        driver = session.driver
        known = {*(await driver.discovery.list_all()).value, *(await mapping.read_assignments(driver.tree)).groups}
        if not (new or bookie_id in known or await driver.registration.is_registered(bookie_id)):
            fail(f"{bookie} is not a bookie of {address}: see `bookkeeper bookies list`, or pass --new")
        await mapping.assign(driver.tree, bookie_id, groups, location)
        return await mapping.read_assignments(driver.tree)

    now = run_on_cluster(cluster, work)
    where = f", in rack {now.racks[bookie]}" if bookie in now.racks else ""
    print_notice(
        f"{bookie} at {address} has the groups: {', '.join(sorted(now.groups.get(bookie, ()))) or 'none'}{where}"
    )


app.command()(remote.readonly)


async def _wait(runtime: Runtime, cluster: ClusterOptions, count: int, timeout: float) -> None:
    """Wait until `count` bookies are writable. Retries errors, as the metadata store may be starting too."""
    trouble: BookKeeperError | None = None
    found = 0

    async def poll(bk: BookKeeper) -> None:
        nonlocal found
        while (found := len(await bk.writable_bookies())) < count:  # noqa: ASYNC110 - the store decides
            await asyncio.sleep(RETRY_SECONDS)

    try:
        async with asyncio.timeout(timeout):
            while True:
                try:
                    async with open_session(runtime, cluster, Access.CLIENT) as session:
                        return await poll(session.client)
                except BookKeeperError as error:
                    trouble = error
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        if trouble is not None and not found:
            raise trouble from None
        fail(f"{found} of {count} bookies are writable after {timeout:g} s")


def _cell(value: object) -> str:
    if isinstance(value, list):
        return ",".join(value) or "-"
    return human_bytes(value) if isinstance(value, int) else str(value or "-")
