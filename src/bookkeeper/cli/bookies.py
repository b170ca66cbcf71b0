"""`bookkeeper bookies ...`: what bookies there are."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from ..client.client import BookKeeper
from ..errors import BookKeeperError
from ..runtime import Runtime
from .options import JsonOption, grouped
from .output import execute, fail, human_bytes, print_json, print_table
from .session import client_of
from .settings import ClusterOptions

app = typer.Typer(no_args_is_help=True, help="List the bookies of a cluster.")

RETRY_SECONDS = 0.2


@app.command("list")
@grouped
def list_(
    cluster: ClusterOptions,
    wait: Annotated[int, typer.Option("--wait", "-w", min=0, help="First wait until N bookies are writable.")] = 0,
    timeout: Annotated[float, typer.Option("--timeout", min=0, help="Timeout for --wait, in seconds.")] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """List all bookies with their state and disk space. Exits with 1 if there are none."""

    async def main(runtime: Runtime) -> None:
        if wait:
            await _wait(runtime, cluster, wait, timeout)
        async with client_of(cluster, runtime) as bk:
            writable = await bk.writable_bookies()
            readonly = await bk.readonly_bookies() - writable
            known = await bk.all_bookies()
            space = await bk.bookie_info()
        rows: list[tuple[str, str, int | None, int | None]] = []
        for bookie in sorted(known | writable | readonly):
            state = "writable" if bookie in writable else "read-only" if bookie in readonly else "down"
            info = space.get(bookie)
            rows.append((bookie, state, info.free if info else None, info.total if info else None))
        if as_json:
            print_json([dict(zip(("bookie", "state", "free_bytes", "total_bytes"), row, strict=True)) for row in rows])
        elif rows:
            print_table(
                None,
                ["bookie", "state", "free", "total"],
                [(bookie, state, _size(free), _size(total)) for bookie, state, free, total in rows],
            )
        if not rows:
            fail(
                f"no bookie has registered in the cluster at {cluster.address()}: start one with `bookkeeper "
                "bookie`, or pass --wait if they are starting"
            )

    execute(main)


async def _wait(runtime: Runtime, cluster: ClusterOptions, count: int, timeout: float) -> None:
    """Until `count` bookies are writable. The store may be just coming up, too: what it says counts at the end."""
    trouble: BookKeeperError | None = None
    found = 0

    async def look(bk: BookKeeper) -> None:
        nonlocal found
        while (found := len(await bk.writable_bookies())) < count:  # noqa: ASYNC110 - the store decides
            await asyncio.sleep(RETRY_SECONDS)

    try:
        async with asyncio.timeout(timeout):
            while True:
                try:
                    async with client_of(cluster, runtime) as bk:
                        return await look(bk)
                except BookKeeperError as error:
                    trouble = error
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        if trouble is not None and not found:
            raise trouble from None
        fail(f"{found} of {count} bookies are writable after {timeout:g} s")


def _size(size: int | None) -> str:
    return "-" if size is None else human_bytes(size)
