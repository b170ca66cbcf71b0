"""Striped reads, many tailing readers, writes without the journal, and repair: rows that need their own setup."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import shutil
import signal
import time
from collections.abc import Iterator

import bookkeeper
from bookkeeper.client.reader import LedgerReader
from bookkeeper.config import ClientConfiguration
from bookkeeper.histogram import Histogram
from tests.interop.support.cluster import JAVA

from .. import heal
from ..scale.meter import proc_value
from .clients import Clients, ReadShape
from .systems import System

ENTRIES_PER_SECOND = 12_000
LEDGERS_PER_SECOND = 100
"""Rows with a fixed amount of work get this much for each second of `--seconds`."""

TAIL_READERS, TAIL_RATE = 100, 20


@contextlib.contextmanager
def new_system(clients: Clients, like: System, **settings: object) -> Iterator[System]:
    """A temporary cluster of the same kind."""
    system = clients.clusters.start(like.name, like.version, **settings)
    try:
        yield system
    finally:
        system.cluster.stop(signal.SIGKILL)
        shutil.rmtree(system.cluster.directory)


async def _fill(uri: str, count: int, size: int) -> int:
    """Write a closed ledger with the default quorums, and return its id."""
    async with bookkeeper.connect(uri) as bk, bk.create_ledger(password=b"bench") as writer:
        for start in range(0, count, 1000):
            await writer.append_many([bytes(size)] * min(1000, count - start))
        return writer.id


def striped_read(clients: Clients, like: System, who: str) -> dict[str, float]:
    """New clients read a ledger once from restarted bookies: first Java's, then each system's own."""
    count = int(ENTRIES_PER_SECOND * clients.seconds)
    with new_system(clients, like) as system:
        ledgers = [asyncio.run(_fill(system.cluster.uri, count, 100)) for _ in range(2)]
        first, second = (ReadShape(each, 100, 20, count, batch=False, scatter=False) for each in ledgers)
        system.cluster.stop()
        system.cluster.start()
        system.wait_idle()
        before = system.cpu()
        rate = clients.java(system, "read-bench", "v2", **first.for_java(), rounds=1).last["reads_per_s"]
        figures = {"java_client_rate": rate, "bookies_s_per_million": (system.cpu() - before) / count * 1e6}
        if who == JAVA:
            rate = clients.java(system, "read-bench", "v2", **second.for_java(), rounds=1).last["reads_per_s"]
        else:
            rate = clients.ours(system, "read", "v2", *second.for_us(), "--once", "-s", 600).last["entries_per_second"]
        return {"rate": rate, **figures}


def many_tails(clients: Clients, system: System, who: str) -> dict[str, float]:
    """This compares bookies, so both are driven by the Python client."""
    warm = clients.warm if who == JAVA else clients.short_warm
    delays = asyncio.run(_tail(system.cluster.uri, int(warm * TAIL_RATE), max(1, int(clients.seconds * TAIL_RATE))))
    return {"p50_ms": delays.quantile(0.5) * 1000, "p99_ms": delays.quantile(0.99) * 1000}


async def _tail(uri: str, uncounted: int, counted: int) -> Histogram:
    """An entry becomes visible with the next append, so its delay is measured from the start of that append."""
    delays, sent = Histogram(), [time.perf_counter()]

    async def follow(reader: LedgerReader) -> None:
        async for entry in reader.tail():
            if uncounted <= entry.id < uncounted + counted:
                delays.record(time.perf_counter() - sent[entry.id + 1])

    config = ClientConfiguration(explicitLacInterval=0)
    async with (
        bookkeeper.connect(uri, config=config) as writing,
        bookkeeper.connect(uri) as reading,
        asyncio.TaskGroup() as readers,
        writing.create_ledger(write_quorum=3) as writer,
    ):
        await writer.append(bytes(100))
        for _ in range(TAIL_READERS):
            readers.create_task(follow(await reading.open_ledger(writer.id)))
        for _ in range(uncounted + counted):
            await asyncio.sleep(1 / TAIL_RATE)
            sent.append(time.perf_counter())
            await writer.append(bytes(100))
    return delays


def without_journal(clients: Clients, like: System, who: str) -> dict[str, float]:
    """The bytes that bookies write to disk per byte of replicated payload, with and without the journal."""
    count, size = int(ENTRIES_PER_SECOND * clients.seconds), 1024
    payload, figures = 2 * count * size, {}
    for figure, journaled in (("with_journal", "true"), ("without_journal", "false")):
        settings = {"journalWriteData": journaled, "dataIntegrityChecking": "true", "flushInterval": 1000}
        with new_system(clients, like, **settings) as system:
            system.wait_idle()
            before = _written(system)
            asyncio.run(_fill(system.cluster.uri, count, size))
            time.sleep(2)  # past the next flush
            system.wait_idle()
            figures[figure] = (_written(system) - before) / payload
    return figures


def _written(system: System) -> int:
    return sum(proc_value(bookie.process.pid, "io", "write_bytes") for bookie in system.bookies if bookie.process)


def repair(clients: Clients, like: System, who: str) -> dict[str, float]:
    """A short run of `bench.heal`."""
    ledgers = max(10, int(LEDGERS_PER_SECOND * clients.seconds))
    arguments = argparse.Namespace(ledgers=ledgers, max_entries=400, megabytes=4000, before=1.0, at_most=1800.0)
    with new_system(clients, like, **heal.SETTINGS, replicationRateByBytes=-1) as system:
        system.grow(heal.BOOKIES)
        outcome = asyncio.run(heal.heal(who, system.cluster, 100, arguments))
    if outcome.left:
        raise RuntimeError(f"{outcome.left} ledgers were not repaired within {arguments.at_most:g} s")
    return {"s": outcome.seconds}
