"""A backlog on 100 ledgers: sequential reads, and append latency when idle, under catch-up reads and under compaction.

This compares bookies, so both clusters are driven by the Python client.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle, takewhile

import bookkeeper
import bookkeeper.sync
from tests.interop.support.cluster import JAVA
from tests.support.waiting import wait_until

from .claims import new_system
from .clients import Clients
from .systems import System

LEDGERS, ENTRIES, ENTRY_BYTES = 100, 3000, 1024
READ_ROUNDS = 3
APPEND_RATE, BACKGROUND_RATE = 2000, 5000
"""Entries per second. The background rate is fixed, so that a faster bookie is not given more work."""

SETTINGS = {
    "flushInterval": 1000,
    "logSizeLimit": 32 << 20,
    "zkTimeout": 6000,
    "gcWaitTime": 1000,
    "majorCompactionThreshold": 0.8,
    "majorCompactionInterval": 2,
    "compactionRateByEntries": BACKGROUND_RATE,
}


async def _fill(uri: str) -> list[int]:
    payload = bytes(ENTRY_BYTES)
    async with bookkeeper.connect(uri) as bk:
        writers = [await bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) for _ in range(LEDGERS)]
        for _ in range(ENTRIES // 10):
            await asyncio.gather(*[await writer.append_soon(payload) for writer in writers * 10])
        for writer in writers:
            await writer.close()
        return [writer.id for writer in writers]


@contextmanager
def _backlog(clients: Clients, like: System) -> Iterator[tuple[System, list[int]]]:
    """A new cluster of the same kind, and its ledgers."""
    with new_system(clients, like, **SETTINGS) as system:
        ledgers = asyncio.run(_fill(system.cluster.uri))
        system.wait_idle()
        yield system, ledgers


def _read(system: System, ledgers: Iterable[int], rate: float = float("inf")) -> float:
    """Read the ledgers in turn. Returns entries per second."""
    with bookkeeper.sync.connect(system.cluster.uri) as bk:
        began, count = time.monotonic(), 0
        for ledger in ledgers:
            with bk.open_ledger(ledger) as reader:
                count += len(reader.read(0, ENTRIES - 1))
            time.sleep(max(0.0, began + count / rate - time.monotonic()))
        return count / (time.monotonic() - began)


def _append_p99(clients: Clients, system: System, warm: float = 1) -> float:
    shape = ("--size", ENTRY_BYTES, "--rate", APPEND_RATE, "-s", clients.seconds, "--warm", warm)
    return float(clients.ours(system, "write", "v2", *shape).last["p99_ms"])


def _during_catch_up(clients: Clients, system: System, ledgers: list[int]) -> float:
    system.forget_pages()
    done = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        reads = pool.submit(_read, system, takewhile(lambda _: not done.is_set(), cycle(ledgers)), BACKGROUND_RATE)
        try:
            p99 = _append_p99(clients, system)
        finally:
            done.set()
        reads.result()
    return p99


def _during_compaction(clients: Clients, system: System, ledgers: list[int]) -> float:
    """The compaction lasts about 25 seconds."""
    time.sleep(2)  # past the next flush, so that only compaction grows the logs
    least = system.log_bytes()

    def compacting() -> bool:
        nonlocal least
        size = system.log_bytes()
        least = min(least, size)
        return size > least + (1 << 20)

    with bookkeeper.sync.connect(system.cluster.uri) as bk:
        for ledger in ledgers[::2]:
            bk.delete_ledger(ledger)
    wait_until(compacting, f"{system.name}: compaction begins", 120)
    return _append_p99(clients, system)


def measure(clients: Clients, like: System, who: str) -> dict[str, float]:
    """A cold JVM would inflate the idle latency, and so hide what background work adds to it."""
    with _backlog(clients, like) as (system, ledgers):
        rate = max(_read(system, ledgers) for _ in range(READ_ROUNDS))
        return {
            "read_rate": rate,
            "idle_p99_ms": _append_p99(clients, system, clients.warm if who == JAVA else clients.short_warm),
            "catch_up_p99_ms": _during_catch_up(clients, system, ledgers),
            "compaction_p99_ms": _during_compaction(clients, system, ledgers),
        }
