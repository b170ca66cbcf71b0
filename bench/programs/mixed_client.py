"""One application of `bench.mixed`. Takes its name and the cluster's directory, and runs until SIGTERM.

For each operation it prints a line with the time of its end, its duration and its name.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import struct
import sys
import threading
import time
from collections import deque
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

import bookkeeper
from tests.support import kafka_workloads as kafka

LEDGER_ENTRIES, APPEND_SECONDS, READERS, KEPT_LEDGERS = 1000, 0.05, 2, 10
_ENTRY = struct.Struct("qd984x")

KAFKA = {
    "producer": (partial(kafka.Events, burst=20, padding=1000), 0.2),
    "classic": (partial(kafka.Follower, protocol="classic"), 0.0),
    "consumer": (partial(kafka.Follower, protocol="consumer"), 0.0),
    "copier": (kafka.Copier, 1.0),
    "wide": (kafka.Wide, 1.0),
    "churn": (kafka.Churn, 20.0),
}
"""Each workload, and the seconds between its steps."""

NAMES = (*KAFKA, "ledgers", "probe")
stop = threading.Event()


def observe(name: str, seconds: float) -> None:
    print(f"{time.time():.3f} {seconds:.5f} {name}")


async def tail(client: bookkeeper.BookKeeper, ledger_id: int) -> int:
    seen = count()
    async with client.open_ledger(ledger_id) as reader:
        async for entry in reader.tail():
            number, due = _ENTRY.unpack(entry.data)
            assert number == next(seen)
            observe("tail", time.monotonic() - due)
    return next(seen)


async def write_ledger(client: bookkeeper.BookKeeper, reading: bookkeeper.BookKeeper) -> int:
    """Latency counts from the time at which an append was due."""

    async def append(number: int, due: float) -> None:
        await writer.append(_ENTRY.pack(number, due))
        observe("append", time.monotonic() - due)

    with kafka.timed(observe, "create a ledger"):
        writer = await client.create_ledger(write_quorum=3, allow_degraded=True)  # the slow bookie may drop out
    tails = asyncio.gather(*(tail(reading, writer.id) for _ in range(READERS)))
    began, sent = time.monotonic(), 0
    async with asyncio.TaskGroup() as tasks:
        while sent < LEDGER_ENTRIES and not stop.is_set():
            await asyncio.sleep((due := began + sent * APPEND_SECONDS) - time.monotonic())
            tasks.create_task(append(sent, due))
            sent += 1
    with kafka.timed(observe, "close a ledger"):
        await writer.close()
    assert await tails == [sent] * READERS
    return writer.id


async def ledgers(profile: Path) -> None:
    kept: deque[int] = deque()
    async with bookkeeper.connect(profile=profile) as client, bookkeeper.connect(profile=profile) as reading:
        while not stop.is_set():
            kept.append(await write_ledger(client, reading))
            if len(kept) > KEPT_LEDGERS:
                await client.delete_ledger(kept.popleft())


def probe(root: Path) -> None:
    """Measure the host itself, so that its stalls can be told from the cluster's."""
    with (root / "probe").open("wb", buffering=0) as file:
        while not stop.is_set():
            due = time.monotonic() + 0.1
            time.sleep(0.1)
            os.pwrite(file.fileno(), b"x", 0)
            os.fsync(file)
            observe("the host's sync", time.monotonic() - due)


def main(name: str, root: Path) -> None:
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    if name == "ledgers":
        asyncio.run(ledgers(root / "native.profile"))
    elif name == "probe":
        probe(root)
    else:
        kind, pause = KAFKA[name]
        with closing(kind(json.loads((root / "kafka.librdkafka.json").read_text()), observe=observe)) as workload:
            while not stop.is_set():
                workload.step()
                sys.stdout.flush()
                time.sleep(pause)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
