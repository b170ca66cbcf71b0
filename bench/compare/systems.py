"""The clusters that are compared: three bookies each, of Java's or of ours, with a root of its own in one ZooKeeper."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path

from kazoo.client import KazooClient

import bookkeeper
from bookkeeper.runtime.ports import free_port
from tests.interop.support.cluster import Bookie, Cluster
from tests.support.waiting import wait_until

from .. import processor_time

PAGE = os.sysconf("SC_PAGE_SIZE")

IDLE_CPU = 0.035
"""CPU seconds a second that count as nothing to do, for each bookie."""
IDLE_LIMIT_SECONDS = 60.0

BOOKIE_JVM = "-Xmx1g -XX:MaxDirectMemorySize=1g"

LOG_BYTES = 256 << 20

SETTINGS: dict[str, object] = {
    "dbStorage_writeCacheMaxSizeMb": 256,
    "dbStorage_readAheadCacheMaxSizeMb": 128,
    "dbStorage_rocksDB_blockCacheSize": 32 << 20,
    "journalPreAllocSizeMB": 16,
    "flushInterval": 10_000,
    # What was written is deleted at once, and collected before the next measurement begins.
    "journalMaxSizeMB": 512,
    "journalMaxBackups": 1,
    "logSizeLimit": LOG_BYTES,
    # For Java's bookies. One that is slow for a moment gets behind its two peers by more than the default of 10,000,
    # refuses what comes, and Java's client gives it up. (Ours stops reading from the connection.)
    "maxPendingAddRequestsPerThread": 100_000,
    "gcWaitTime": 3_000,
    "minorCompactionThreshold": 0,
    "majorCompactionThreshold": 0,
}

COLLECTION_LIMIT_SECONDS = 180.0

COUNTERS = {
    "adds": "bookie_journal_JOURNAL_RECORDS",
    "commits": "bookie_journal_JOURNAL_BATCHES",
    "reads": "bookkeeper_server_SOCKET_READS",
}


@dataclass
class System:
    """One of the two, with its running cluster."""

    name: str
    cluster: Cluster
    start_seconds: float = 0.0
    """How long it took until all of its bookies took requests."""
    readable: dict[int, tuple[int, int]] = field(default_factory=dict)
    """Entry size -> a closed ledger to read, and how many entries it has."""
    read_once: set[int] = field(default_factory=set)
    """Ledgers that have been read into the caches."""
    preloaded: list[int] = field(default_factory=list)
    """Ledgers that only fill the bookies."""
    large: int = -1
    """A ledger of which no run reads more than a small part; -1: it is not written yet."""
    http_port: int = 0
    """The port of the first bookie's metrics, or 0."""

    @property
    def version(self) -> str:
        """Of Java's, for its bookies and its client."""
        return self.cluster.java_version

    @property
    def bookies(self) -> list[Bookie]:
        return self.cluster.bookies

    def grow(self, count: int) -> None:
        """Add bookies until there are `count`."""
        assert count >= len(self.bookies), "rows that need more bookies must come last"
        if missing := count - len(self.bookies):
            self.cluster.start(self.cluster.add(*[self.name] * missing))

    def cpu(self) -> float:
        """CPU seconds that the bookies have used."""
        return sum(processor_time.of_process(_pid(bookie)) for bookie in self.bookies)

    def counters(self) -> dict[str, float]:
        """The first bookie's adds, socket reads, journal commits and page faults so far; empty without metrics."""
        if not self.http_port:
            return {}
        with contextlib.closing(HTTPConnection("127.0.0.1", self.http_port, timeout=60)) as http:
            http.request("GET", "/metrics")
            lines = http.getresponse().read().decode().splitlines()
        found = {
            name: sum(float(line.split()[-1]) for line in lines if line.startswith(metric))
            for name, metric in COUNTERS.items()
        }
        return found | {"faults": processor_time.page_faults(_pid(self.bookies[0]))}

    def print_batching(self, before: Mapping[str, float]) -> None:
        """Print how well the first bookie has batched its adds since `counters` returned `before`."""
        grown = {name: value - before[name] for name, value in self.counters().items()}
        if adds := grown.get("adds"):
            batches = f"{adds / max(1, grown['reads']):.0f} adds per read, {adds / grown['commits']:.0f} per commit"
            print(f"  {batches}, {grown['faults'] / adds:.3f} page faults per add", flush=True)

    def resident(self) -> float:
        """Megabytes that a bookie holds, on average."""
        pages = [int(Path(f"/proc/{_pid(bookie)}/statm").read_text().split()[1]) for bookie in self.bookies]
        return sum(pages) * PAGE / len(pages) / 1e6

    def forget_pages(self) -> None:
        """Take what the bookies have on disk out of the page cache."""
        os.sync()  # what is not written yet would stay
        for path in self.cluster.directory.rglob("*"):
            if path.is_file():
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:  # collected meanwhile
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def log_bytes(self) -> int:
        """What the entry logs of all bookies take."""
        total = 0
        for path in self.cluster.directory.rglob("*.log"):
            with contextlib.suppress(FileNotFoundError):  # collected meanwhile
                total += path.stat().st_size
        return total

    def discard(self, log_bytes: int) -> None:
        """Delete the ledgers that are not to be read, and wait until garbage collection is through with them:
        `log_bytes` is what there was before they were written."""
        kept = {ledger for ledger, _ in self.readable.values()} | {self.large, *self.preloaded}
        asyncio.run(self._delete_except(kept))
        most = log_bytes + 2 * LOG_BYTES * len(self.bookies)
        collected = f"{self.name}: deleted ledgers are collected"
        wait_until(lambda: self.log_bytes() <= most, collected, COLLECTION_LIMIT_SECONDS)

    async def _delete_except(self, kept: set[int]) -> None:
        async with bookkeeper.connect(self.cluster.uri) as bk:
            ledgers = [ledger async for ledger in bk.list_ledgers() if ledger not in kept]
            for first in range(0, len(ledgers), 100):
                await asyncio.gather(*map(bk.delete_ledger, ledgers[first : first + 100]))

    def wait_idle(self, *others: System) -> None:
        """Wait until the bookies, and those of `others`, have finished their background work."""
        deadline = time.monotonic() + IDLE_LIMIT_SECONDS
        while time.monotonic() < deadline:
            before = [(each, each.cpu()) for each in (self, *others)]
            time.sleep(1)
            if all(each.cpu() - used <= IDLE_CPU * len(each.bookies) for each, used in before):
                return


def _pid(bookie: Bookie) -> int:
    assert bookie.process is not None
    return bookie.process.pid


class Clusters:
    """Starts clusters, and ends whatever it has started: no process outlives this."""

    def __init__(self, zk: KazooClient, address: str, directory: Path, settings: Mapping[str, object]) -> None:
        """`settings` of all bookies, in place of those that they have here."""
        self._zk = zk
        self._address = address
        self._directory = directory
        self._settings = settings
        self._started: list[Cluster] = []

    def start(self, kind: str, version: str = "", *, metrics: bool = False, **settings: object) -> System:
        """A new cluster of three; `version` is that of Java's. With `metrics`, its first bookie serves HTTP."""
        number = len(self._started)
        cluster = Cluster(
            self._zk,
            self._address,
            f"/{kind}{number}",
            self._directory / f"{kind}{number}",
            {**SETTINGS, **settings, **self._settings},
            BOOKIE_JVM,
            version,
        )
        self._started.append(cluster)
        cluster.init_by_us()
        first, _, _ = cluster.add(kind, kind, kind)
        if port := free_port() if metrics else 0:
            http = {"httpServerEnabled": "true", "httpServerHost": "127.0.0.1", "httpServerPort": port}
            first.configure({**cluster.settings, **http})
        began = time.monotonic()
        cluster.start()
        return System(kind, cluster, time.monotonic() - began, http_port=port)

    def end(self) -> None:
        """Kill all bookies: what they have on disk is of no more use."""
        for cluster in self._started:
            cluster.stop(signal.SIGKILL)
