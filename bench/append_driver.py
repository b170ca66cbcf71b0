"""Applies a `bench.load.Load` with our client. It must also run with the package of an earlier release.

The producer refills the window in groups of up to 64 appends, oldest first. Each append counts with the latency of its
whole group, so latencies are upper bounds. Java's driver refills and times each append separately.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from itertools import chain, cycle, islice, repeat
from pathlib import Path

import bookkeeper
from bookkeeper import BackpressureError, BookKeeper, ClientConfiguration, LedgerWriter
from bookkeeper.cli.latency import Latencies
from bookkeeper.cli.local.cluster import LocalCluster
from bookkeeper.runtime import Runtime
from bookkeeper.runtime.real import run


async def produce(
    appends: Iterator[tuple[LedgerWriter, bytes]], window: int, lead_in: float, seconds: float
) -> dict[str, float]:
    """Append until the time or `appends` ends, and wait for all acknowledgements."""
    size = max(1, min(64, window // 8))
    in_flight: deque[tuple[float, list[asyncio.Future[int]]]] = deque()
    latency, measured, total = Latencies(), 0, 0
    start = time.perf_counter() + lead_in
    end = start + seconds
    while True:
        while len(in_flight) < window // size and (sent := time.perf_counter()) < end:
            group = []
            for writer, payload in islice(appends, size):
                try:
                    group.append(writer.append_nowait(payload))
                except BackpressureError:
                    group.append(await writer.append_soon(payload))
            if not group:
                break
            in_flight.append((sent, group))
        if not in_flight:
            return {"adds_per_s": measured / seconds, "total": total, **latency.summary()}
        sent, group = in_flight.popleft()
        for future in reversed(group):
            await future
        total += len(group)
        if start <= (now := time.perf_counter()) < end:
            measured += len(group)
            latency.record(now - sent, len(group))


async def serve(client: BookKeeper, options: argparse.Namespace) -> None:
    writers: list[LedgerWriter] = []
    while count := min(100, options.ledgers - len(writers)):
        writers += await asyncio.gather(
            *(
                client.create_ledger(
                    ensemble_size=3, write_quorum=options.write_quorum, ack_quorum=2, password=b"bench"
                )
                for _ in range(count)
            )
        )
    history = chain(writers[:1], *map(repeat, writers, cycle(options.ages)))
    await produce(zip(history, repeat(b"x")), options.window, 0, float("inf"))
    payloads = [bytes(n * 7 % 256 for n in range(size)) for size in options.sizes]
    appends = zip(cycle(writers), cycle(payloads))
    build = bookkeeper.compiled.describe() if hasattr(bookkeeper, "compiled") else "uncompiled"
    while line := await asyncio.to_thread(sys.stdin.readline):
        figures = await produce(appends, options.window, *map(float, line.split()))
        print(json.dumps({**figures, "package": bookkeeper.__path__[0], "build": build}), flush=True)


async def main(runtime: Runtime) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    where = parser.add_mutually_exclusive_group(required=True)
    where.add_argument("--uri")
    where.add_argument("--bookies", type=int, help="start a temporary cluster of this size")
    for name in ("--ledgers", "--window"):
        parser.add_argument(name, type=int, required=True)
    for name in ("--sizes", "--ages"):
        parser.add_argument(name, type=lambda text: [int(word) for word in text.split(",")], required=True)
    for name in ("--client-settings", "--bookie-settings"):
        parser.add_argument(name, type=json.loads, default={}, metavar="JSON")
    parser.add_argument("--write-quorum", type=int, default=3)
    options = parser.parse_args()
    async with contextlib.AsyncExitStack() as stack:
        uri = options.uri
        if not uri:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="append-")))
            cluster = LocalCluster(runtime, directory, options.bookies, settings=options.bookie_settings)
            uri = (await stack.enter_async_context(cluster)).uri
        config = ClientConfiguration.from_mapping(options.client_settings)
        async with bookkeeper.connect(uri, config=config, runtime=runtime) as client:
            await serve(client, options)


if __name__ == "__main__":
    run(main)
