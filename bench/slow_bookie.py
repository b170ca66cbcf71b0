"""Appends at 3/3/2 beside a bookie whose link takes a quarter of the offered bytes, and to equal, saturated bookies."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from socketserver import BaseRequestHandler, ThreadingTCPServer

import bookkeeper
from bookkeeper.runtime.concurrency import gather_bounded

from .clients import run_ours
from .compare.clusters import new_cluster
from .results import Figures
from .run import Run
from .servers import OURS, Cluster

RATE, SIZE, LINK_BYTES = 4000, 1000, 1_000_000
QUORUMS = ("--write-quorum", 3, "--ack-quorum", 2)
SETTLE_SECONDS = 15


@contextmanager
def narrow_link(port: int) -> Iterator[int]:
    """Relay connections to a local port at `LINK_BYTES` per second in all, and yield the relay's port."""
    link = threading.Lock()

    def copy(source: socket.socket, target: socket.socket, limited: bool) -> None:
        with suppress(OSError):
            while data := source.recv(16 << 10):
                if limited:
                    with link:
                        time.sleep(len(data) / LINK_BYTES)
                target.sendall(data)

    class Relay(BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", port)) as bookie, suppress(OSError):
                threading.Thread(target=copy, args=(bookie, self.request, False), daemon=True).start()
                copy(self.request, bookie, True)
                bookie.shutdown(socket.SHUT_RDWR)

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


async def _delete_all(uri: str) -> None:
    async with bookkeeper.connect(uri) as client:
        await gather_bounded(client.delete_ledger, [each async for each in client.list_ledgers()], 100)


def _append(run: Run, cluster: Cluster, relay: int) -> Figures:
    words = ["write", "--ledgers", 8, *QUORUMS, "--size", SIZE, "--rate", RATE, "--seconds", run.options.seconds]
    words += ["--warm", SETTLE_SECONDS * run.options.scale, "--uri", cluster.uri, "--json"]
    found = OURS.run("bench.programs.rerouted", cluster.bookies[0].port, relay, "bench", *words).json()
    asyncio.run(_delete_all(cluster.uri))  # or their repair would fall into the next round
    return {"appends/s": found["entries_per_second"], "p50 ms": found["p50_ms"], "p99 ms": found["p99_ms"]}


def one_slow(row: str, bookies: int, run: Run) -> None:
    cluster = run.hold(new_cluster(run, OURS, bookies))
    time.sleep(run.options.age)
    port = cluster.bookies[0].port
    sides = {"one slow link": run.hold(narrow_link(port)), "healthy": port}
    run.compare(f"{RATE:,} appends/s, {row}", {side: partial(_append, run, cluster, to) for side, to in sides.items()})


async def _count_losses(uri: str) -> Figures:
    missing = changes = 0
    patient = bookkeeper.ClientConfiguration(readTimeout=600)  # a bookie lists millions of entries
    async with bookkeeper.connect(uri, config=patient) as client:
        async for ledger_id in client.list_ledgers():
            metadata = await client.get_ledger_metadata(ledger_id)
            changes += len(metadata.ensembles) - 1
            for bookie in metadata.ensemble_at(0):
                missing += metadata.last_entry_id + 1 - (await client.list_entries_of(ledger_id, bookie)).count
    return {"missing copies": missing, "ensemble changes": changes}


def saturated(run: Run) -> None:
    """There is a spare, so a bookie that was wrongly found slow would be replaced."""
    cluster = run.hold(new_cluster(run, OURS, 4))
    words = ("write", *QUORUMS, "--size", SIZE, "--window", 50_000, "--seconds", 300 * run.options.scale)
    rate = run_ours(cluster.uri, *words)["entries_per_second"]
    run.record(
        "One writer at full speed for five minutes", {"appends/s": rate, **asyncio.run(_count_losses(cluster.uri))}
    )


PARTS = {
    "without a spare": partial(one_slow, "three bookies", 3),
    "with a spare": partial(one_slow, "four bookies", 4),
    "saturated": saturated,
}
