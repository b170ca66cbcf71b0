"""A bookie with a node's settings for a disk of 1 TB, under topics of mixed retention. Java gets the same settings.

Bytes and time are scaled down together, so this tests when and how space is freed, not the CPU time of that. Each topic
starts a ledger every hour. Only the entry logs are on the small disk, which is a tmpfs.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import product
from pathlib import Path

from bookkeeper.config import ServerConfiguration
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.node import defaults
from bookkeeper.protocol import v2
from bookkeeper.protocol.messages import Status
from bookkeeper.types import DigestType
from tests.support.bookie import PASSWORD, RawClient, add, entry, read

from ..results import Figures
from ..run import Run, log
from ..servers import OURS, Bookie, Store, System, connected, java

REAL_DISK, DISK = 10**12, 128 << 20
SPEEDUP, STEPS_PER_HOUR = 3600, 5
STEP_SECONDS = 3600 / SPEEDUP / STEPS_PER_HOUR
TOPICS, LONG_HOURS, SHORT_HOURS = 10, 48, 2
"""A ledger is deleted this long after its creation."""

PAYLOAD = bytes(range(256)) * 128
RECORD_BYTES = len(PAYLOAD) + 40


def _settings(system: System) -> dict[str, object]:
    node = defaults.PRODUCTION | defaults.sized_settings(defaults.Resources(2, 8 << 30, REAL_DISK), 1)
    real = dict(ServerConfiguration.from_mapping(node))
    times = "gcWaitTime", "minorCompactionInterval", "majorCompactionInterval", "localScrubInterval"
    rates = "compactionRateByBytes", "localScrubRateByBytes"
    return {
        **node,
        **{key: real[key] for key in ("diskUsageThreshold", "diskUsageWarnThreshold", "majorCompactionThreshold")},
        **{key: max(1, real[key] // SPEEDUP) for key in times},
        **{key: int(real[key] * SPEEDUP * DISK / REAL_DISK) for key in rates},
        **dict.fromkeys(("flushInterval", "diskCheckInterval"), int(1000 * STEP_SECONDS)),
        # Our bookie waits twice this long before it deletes a ledger. ZooKeeper grants a longer session.
        **({} if system.java else {"zkTimeout": 250}),
        "logSizeLimit": DISK // 64,
        "dbStorage_reservedSpaceMb": 1,
        "dbStorage_writeCacheMaxSizeMb": 64,
        "journalSyncData": "false",
        "journalMaxSizeMB": 64,
        "journalMaxBackups": 0,
    }


@contextmanager
def _tmpfs(path: Path, size: int) -> Iterator[Path]:
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=False).returncode:
        raise RuntimeError("cannot mount a tmpfs: run this as root, or under `unshare -rm`")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


async def _count_unreadable(bookie: Bookie, client: RawClient, stored: Mapping[int, list[int]]) -> int:
    """Read every acknowledged entry of the live ledgers. A bad response is an error if the bookie is ours."""
    bad = {}
    for key in ((ledger_id, entry_id) for ledger_id, entry_ids in stored.items() for entry_id in entry_ids):
        if (response := await client.v2(read(*key))).entry != entry(*key, PAYLOAD):
            bad[key] = "other bytes" if response.status == Status.EOK else response.status.name
    if bad:
        assert bookie.process is not None
        errors = [line for line in bookie.process.output().splitlines() if re.search("ERROR|Exception", line)]
        message = "\n".join([f"{bookie.system.name} does not return the acknowledged entries {bad}", *errors[-10:]])
        if not bookie.system.java:
            raise RuntimeError(message)
        log(message)
    return len(bad)


async def _write(bookie: Bookie, hours: int, disks_per_day: float, long_topics: int) -> Figures:
    per_step = disks_per_day * DISK / 24 / STEPS_PER_HOUR / TOPICS / RECORD_BYTES
    stored: dict[int, list[int]] = {}
    expiring: dict[int, list[int]] = defaultdict(list)
    logs: dict[Path, int] = {}
    sent = accepted = most_live = most_used = 0
    began = due = time.monotonic()
    async with connected(bookie.uri) as driver, RawClient.to(bookie) as client:
        for step in range(hours * STEPS_PER_HOUR):
            hour, within = divmod(step, STEPS_PER_HOUR)
            ids = range(hour * TOPICS, (hour + 1) * TOPICS)
            for ledger_id in expiring.pop(hour, ()):
                await driver.ledgers.remove(ledger_id)
                del stored[ledger_id]
            for ledger_id in () if within else ids:
                keys = {"digest_type": DigestType.CRC32C, "password": PASSWORD}
                await driver.ledgers.create(ledger_id, LedgerMetadata(ledger_id, 1, 1, 1, {0: (bookie.id,)}, **keys))
                is_long = ledger_id * long_topics % TOPICS < long_topics
                expiring[hour + (LONG_HOURS if is_long else SHORT_HOURS)].append(ledger_id)
                stored[ledger_id] = []
            first = int(hour * STEPS_PER_HOUR * per_step)
            for key in (
                batch := [*product(ids, range(int(step * per_step) - first, int((step + 1) * per_step) - first))]
            ):
                client.send(v2.encode_request(add(*key, entry=entry(*key, PAYLOAD))))
            sent += len(batch)
            for _ in batch:
                if (response := v2.decode_response(await client.body())).status == Status.EOK:
                    stored[response.ledger_id].append(response.entry_id)
                    accepted += 1
            due = max(due + STEP_SECONDS, time.monotonic() - STEP_SECONDS)
            await asyncio.sleep(due - time.monotonic())
            logs |= {path: max(size, logs.get(path, 0)) for path, size in bookie.logs().items()}
            most_live = max(most_live, sum(map(len, stored.values())) * RECORD_BYTES)
            most_used = max(most_used, shutil.disk_usage(bookie.directory / "ledgers").used)
        seconds = (time.monotonic() - began) * SPEEDUP
        unreadable = await _count_unreadable(bookie, client, stored)
    return {
        "accepted per TB, MB/s": accepted * RECORD_BYTES / DISK * REAL_DISK / 1e6 / seconds,
        "refused %": 100 * (1 - accepted / sent),
        "log bytes per byte": sum(logs.values()) / (accepted * RECORD_BYTES),
        "most live %": 100 * most_live / DISK,
        "most used %": 100 * most_used / DISK,
        "unreadable entries": unreadable,
    }


def steady_state(name: str, disks_per_day: float, long_topics: int, run: Run) -> None:
    def measure(system: System, **own: object) -> Figures:
        with (
            _tmpfs(run.directory() / "bookie", 2 << 30) as home,
            _tmpfs(home / "ledgers", DISK),
            Store("zookeeper", home / "store") as store,
            Bookie(system, store.uri, home, indexDirectories=home / "index", **_settings(system) | own) as bookie,
        ):
            bookie.start()
            return asyncio.run(_write(bookie, 24 * run.options.days, disks_per_day, long_topics))

    sides = {"punching": partial(measure, OURS), "copying": partial(measure, OURS, compactionPunchHoles="false")}
    run.compare(name, sides | {system.name: partial(measure, system) for system in map(java, run.options.peers)})


LOADS = {"1 disk a day, two thirds live": (1.0, 3), "2.5 disks a day, half kept for two days": (2.5, 1)}
PARTS = {name: partial(steady_state, name, *load) for name, load in LOADS.items()}
