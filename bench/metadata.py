"""Ledgers created, closed, opened and deleted per second, as JSON lines.

    python -m bench.metadata [URI] [--store sqlite|zookeeper|etcd] [--java]

Without a URI it starts the store and three bookies. The ledgers stay empty and the bookies idle. With --java, Java's
client and ours take turns on the same cluster, and the last lines give the median rates and their ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import TypeVar

import bookkeeper
from bookkeeper.cli.local.cluster import LocalCluster
from bookkeeper.client.client import BookKeeper
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.metadata.etcd.local_server import LocalEtcd
from bookkeeper.metadata.zookeeper.local_server import LocalZooKeeper
from bookkeeper.runtime import Runtime
from bookkeeper.runtime.real import run

PASSWORD = b"bench"
OPERATIONS = ("created", "closed", "opened", "deleted")

T = TypeVar("T")
R = TypeVar("R")


async def rate(
    runtime: Runtime, at_once: int, work: Callable[[T], Awaitable[R]], items: Iterable[T]
) -> tuple[tuple[float, float], list[R]]:
    """Run `work` on the items concurrently. Return the rate and the CPU microseconds per item, and the results."""
    waiting = iter(items)
    results: list[R] = []

    async def worker() -> None:
        for item in waiting:
            results.append(await work(item))  # noqa: PERF401

    started, cpu = runtime.now(), time.process_time()
    await asyncio.gather(*[worker() for _ in range(at_once)])
    return (len(results) / (runtime.now() - started), (time.process_time() - cpu) * 1e6 / len(results)), results


async def measure(runtime: Runtime, bk: BookKeeper, count: int, at_once: int) -> dict[str, float]:
    async def create(_: int) -> LedgerWriter:
        return await bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2, password=PASSWORD)

    async def close(writer: LedgerWriter) -> int:
        await writer.close()
        return writer.id

    async def open_(ledger_id: int) -> LedgerReader:
        return await bk.open_ledger(ledger_id, password=PASSWORD)

    async def delete(reader: LedgerReader) -> None:
        await reader.close()
        await bk.delete_ledger(reader.id)

    created, writers = await rate(runtime, at_once, create, range(count))
    closed, ids = await rate(runtime, at_once, close, writers)
    opened, readers = await rate(runtime, at_once, open_, ids)
    deleted, _ = await rate(runtime, at_once, delete, readers)
    figures = {}
    for name, (per_second, cpu) in zip(OPERATIONS, (created, closed, opened, deleted), strict=True):
        figures |= {name: round(per_second, 1), f"{name}_cpu_us": round(cpu, 1)}
    return figures


def measure_java(uri: str, arguments: argparse.Namespace) -> list[dict[str, float]]:
    from tests.interop.support import peer

    from .compare.clients import client

    if uri.startswith("etcd"):
        os.environ["PEER_ETCD"] = "1"  # puts the etcd driver on Java's class path
    peer.set_up()
    options = {
        "uri": uri.replace("zk://", "zk+hierarchical://"),
        "password": PASSWORD.decode(),
        "count": arguments.count,
        "window": arguments.at_once,
        "rounds": arguments.rounds,
        "warm": arguments.warm,
    }
    return client(
        str(peer.SCRIPT), "drive", "ledgers-bench", *(f"{key}={value}" for key, value in options.items())
    ).lines


async def compare(runtime: Runtime, bk: BookKeeper, uri: str, arguments: argparse.Namespace) -> None:
    java, ours = [], []
    for _ in range(arguments.pairs):
        java += await asyncio.to_thread(measure_java, uri, arguments)
        await measure(runtime, bk, arguments.count, arguments.at_once)  # warms up the server's code for batches
        ours += [await measure(runtime, bk, arguments.count, arguments.at_once) for _ in range(arguments.rounds)]
    for name in OPERATIONS:
        theirs, mine = (median(each[name] for each in rounds) for rounds in (java, ours))
        print(
            json.dumps(
                {"operation": name, "java": round(theirs), "ours": round(mine), "ratio": round(mine / theirs, 2)}
            )
        )


async def start_cluster(runtime: Runtime, held: AsyncExitStack, store: str) -> str:
    directory, uri = Path(held.enter_context(TemporaryDirectory(prefix="bookkeeper-bench-"))), ""
    if store != "sqlite":
        server = LocalZooKeeper(directory / store) if store == "zookeeper" else LocalEtcd(directory / store)
        held.push_async_callback(server.stop)
        uri = await server.start()
    return (await held.enter_async_context(LocalCluster(runtime, directory / "bookies", 3, uri=uri))).uri


async def main(runtime: Runtime, words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("uri", nargs="?", help="of a cluster that runs already")
    parser.add_argument("--count", type=int, default=2000)
    parser.add_argument("--at-once", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--store", choices=("sqlite", "zookeeper", "etcd"), default="sqlite")
    parser.add_argument("--java", action="store_true", help="compare with Java's client")
    parser.add_argument("--pairs", type=int, default=2, help="turns of each client")
    parser.add_argument("--warm", type=float, default=20, help="seconds of warm-up for each Java client")
    arguments = parser.parse_args(words)
    if arguments.java and (arguments.uri or arguments.store).startswith("sqlite"):
        parser.error("--java needs --store zookeeper or --store etcd")
    async with AsyncExitStack() as held:
        uri = arguments.uri or await start_cluster(runtime, held, arguments.store)
        bk = await held.enter_async_context(bookkeeper.connect(uri, runtime=runtime))
        if arguments.java:
            await compare(runtime, bk, uri, arguments)
            return
        for _ in range(arguments.rounds):
            print(json.dumps(await measure(runtime, bk, arguments.count, arguments.at_once)), flush=True)


if __name__ == "__main__":
    run(main)
