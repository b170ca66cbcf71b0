"""One bookie with many entries of 100 B, under Java's client. Java's bookie runs on a copy of the same directories."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import TypeVar

from bookkeeper.bookie.repair import unnoticed
from bookkeeper.bookie.storage.engines import DB, ENGINES, SORTED, java_class
from bookkeeper.config import ServerConfiguration
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.digest import digest_for, master_key
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId, DigestType

from .. import meter
from ..clients import BROKER_LOAD, PASSWORD, java_driver
from ..many_ledgers import FIRST, store_ledgers
from ..meter import Cost
from ..results import Figures
from ..run import Run
from ..servers import OURS, Bookie, Store, built_once, connected, http, java, working_copy

T = TypeVar("T")

BOOKIE_ID = BookieId("measured")
ENTRY_BYTES = 100
ACTIVE_LEDGERS, LEDGER_ENTRIES = 2000, 2500
"""A bookie is filled in generations of this many ledgers, each written in rotation."""

SETTINGS = {
    "httpServerEnabled": "true",
    "gcWaitTime": 3_500_000,
    "gcOverreplicatedLedgerWaitTime": 0,  # or only our forced passes would also search for those ledgers
    # Compaction is unthrottled, and takes only the logs that it begins in this time.
    "compactionRateByEntries": 10**9,
    "majorCompactionMaxTimeMillis": 10_000,
}
JAVA_METRICS = {
    "statsProviderClass": "org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider",
    "prometheusStatsHttpEnable": "false",
}
FLUSH_SECONDS = 10
SCRAPES = 20


@dataclass(frozen=True)
class Shape:
    engine: str
    entries: int

    @property
    def ledgers(self) -> int:
        return max(min(ACTIVE_LEDGERS, self.entries // 100), self.entries // LEDGER_ENTRIES)

    @property
    def each(self) -> int:
        return self.entries // self.ledgers

    def metadata(self, ledger_id: int) -> LedgerMetadata:
        ledger = LedgerMetadata(ledger_id, 1, 1, 1, {0: (BOOKIE_ID,)}, digest_type=DigestType.CRC32C, password=PASSWORD)
        return ledger.close(self.each - 1, self.each * ENTRY_BYTES)

    @property
    def settings(self) -> dict[str, object]:
        return {"bookieId": BOOKIE_ID, "ledgerStorageClass": java_class(self.engine)}


def _build(shape: Shape, work: Path) -> None:
    with Store("zookeeper", work / "store") as store, Bookie(OURS, store.uri, work, **shape.settings) as bookie:
        bookie.start()
        bookie.stop()
        asyncio.run(store_ledgers(store.uri, shape.ledgers, shape.metadata))
    asyncio.run(_store_entries(shape, work))


async def _store_entries(shape: Shape, work: Path) -> None:
    """The entries go directly into the storage, which leaves the files that a running bookie would."""
    config = ServerConfiguration(ledgerDirectories=[str(work / "ledgers")], journalDirectories=[str(work / "journal")])
    storage = ENGINES[shape.engine](RealRuntime(), config)
    await storage.open()
    storage.start()
    package, payload = digest_for(DigestType.CRC32C, PASSWORD).package, bytes(ENTRY_BYTES)
    for first in range(FIRST, FIRST + shape.ledgers, ACTIVE_LEDGERS):
        ids = range(first, min(first + ACTIVE_LEDGERS, FIRST + shape.ledgers))
        for ledger_id in ids:
            storage.set_master_key(ledger_id, master_key(PASSWORD))
        add = storage.directories[0].caches.add_entry
        for entry_id in range(shape.each):
            assert await storage.wait_for_capacity(0, len(ids) * (ENTRY_BYTES + 36), len(ids), 3600)
            length = (entry_id + 1) * ENTRY_BYTES
            for ledger_id in ids:
                add(ledger_id, entry_id, package(ledger_id, entry_id, entry_id - 1, length, payload))
            await asyncio.sleep(0)
    await storage.close()


def measure(bookie: Bookie, operation: Callable[[], T], *, settle: bool = False) -> tuple[Cost, T]:
    """Return the bookie's cost of an operation, and the result. `settle` includes the work that it leaves behind."""
    wait_idle = partial(meter.wait_idle, bookie.pid, cores=0.05, limit=3600)
    wait_idle()
    meter.reset_peak(bookie.pid)
    start = Cost.so_far(bookie.pid)
    result = operation()
    if settle:
        wait_idle()
    return Cost.so_far(bookie.pid).since(start), result


def _reads(bookie: Bookie, shape: Shape, seconds: float) -> Iterator[tuple[str, Figures]]:
    """Read ledgers of all generations. Sequential readers never repeat an entry, and come first to find cold caches."""
    count = min(ACTIVE_LEDGERS, shape.ledgers)
    options = {"first": FIRST, "ledgers": count, "stride": shape.ledgers // count}
    for name, scatter in (("Sequential read", False), ("Random read", True)):
        with java_driver(java(), bookie.uri, "cold-read-bench", **options, scatter=scatter) as driver:
            if scatter:
                driver.run(4 * seconds)  # for the client's JIT compiler
                bookie.stop()
                bookie.start()
            driver.run(seconds if scatter else seconds / 4)
            cost, found = measure(bookie, partial(driver.run, seconds))
        yield name, cost.figures(found["entries"], "µs") | {"reads/s": found["reads_per_s"]}


def collect(bookie: Bookie, *, compact: bool = False, settle: bool = True) -> Cost:
    """Return the cost of a collection pass."""

    def one_pass() -> None:
        path, pause = "/api/v1/bookie/gc", 0.25
        http(bookie.http_port, path, {"forceMajor": compact, "forceMinor": False})
        time.sleep(pause)
        while "true" in http(bookie.http_port, path):
            time.sleep(pause := min(2.0, 1.5 * pause))  # few polls, because they count too

    return measure(bookie, one_pass, settle=settle)[0]


async def delete_ledgers(uri: str, ids: Sequence[int]) -> None:
    async with connected(uri) as driver:
        for start in range(0, len(ids), 500):
            await asyncio.gather(*map(driver.ledgers.remove, ids[start : start + 500]))


def _gap_check(bookie: Bookie, shape: Shape) -> Figures:
    """Our bookie compares its index with the metadata after each start. That must not count for a later operation."""
    bookie.stop()
    bookie.start()
    cost, _ = measure(bookie, partial(time.sleep, unnoticed.POLL_SECONDS + 1), settle=True)
    return cost.figures(shape.entries, "µs")


def _collection(bookie: Bookie, shape: Shape) -> Iterator[tuple[str, Figures]]:
    """Every other ledger is deleted, which leaves all logs half live; then the rest."""
    ids = range(FIRST, FIRST + shape.ledgers)
    collect(bookie)
    yield "Collection pass", collect(bookie, settle=False).figures(1, "ms")
    asyncio.run(delete_ledgers(bookie.uri, ids[::2]))
    yield "Deleting half of the ledgers", collect(bookie).figures()
    logs, cost = bookie.logs(), collect(bookie, compact=True)
    if compacted := sum(size for path, size in logs.items() if not path.exists()):
        yield "Compaction, per GB", cost.figures(compacted / 1e9)
    bookie.stop()
    bookie.start()
    asyncio.run(delete_ledgers(bookie.uri, ids[1::2]))
    before, cost = sum(bookie.logs().values()), collect(bookie)
    if (freed := before - sum(bookie.logs().values())) > 0:
        yield "Deleting dead logs after a restart, per GB", cost.figures(freed / 1e9)


def _operations(bookie: Bookie, shape: Shape, seconds: float) -> Iterator[tuple[str, Figures]]:
    yield "Start after a clean stop", bookie.start().figures()
    http(bookie.http_port, "/metrics")
    cost, _ = measure(bookie, lambda: [http(bookie.http_port, "/metrics") for _ in range(SCRAPES)])
    yield "Metrics scrape", cost.figures(SCRAPES, "ms")
    yield from _reads(bookie, shape, seconds)
    if not bookie.system.java:
        yield "Check for gaps after a start, per entry", _gap_check(bookie, shape)
    yield from _collection(bookie, shape)


def by_size(run: Run) -> None:
    for engine, entries, system in product(run.options.engines, run.options.entries, (OURS, java())):
        shape = Shape(engine, entries)
        files = Shape(DB if engine == DB else SORTED, entries)  # Interleaved has Sorted's
        settings = shape.settings | SETTINGS | (JAVA_METRICS if system.java else {})
        with (
            working_copy(
                built_once(run.options.directory, f"{files.engine}-{entries}", partial(_build, files))
            ) as work,
            Store("zookeeper", work / "store") as store,
            Bookie(system, store.uri, work, **settings) as bookie,
        ):
            for name, figures in _operations(bookie, shape, run.options.seconds):
                run.record(f"{name}: {engine}, {entries:,} entries", figures, system.name)


def _appends(bookie: Bookie, seconds: float) -> Figures:
    """Return the cost per append of the Pulsar-like load, including its flush."""
    with java_driver(java(), bookie.uri, "write-bench", **BROKER_LOAD, e=1, qw=1, qa=1) as driver:

        def append_and_flush() -> int:
            total = driver.run(seconds)["total"]
            time.sleep(FLUSH_SECONDS)
            return total

        append_and_flush()
        cost, total = measure(bookie, append_and_flush, settle=True)
    return cost.figures(total, "µs")


def by_layout(run: Run) -> None:
    for engine, count in ((DB, 1), (DB, 4), (SORTED, 1)):
        work = run.directory()
        settings = {"ledgerStorageClass": java_class(engine)} | {
            f"{kind.removesuffix('s')}Directories": ",".join(f"{work}/{kind}{number}" for number in range(count))
            for kind in ("journal", "ledgers")
        }
        with Store("zookeeper", work / "store") as store, Bookie(OURS, store.uri, work, **settings) as bookie:
            bookie.start()
            figures = _appends(bookie, 2 * run.options.seconds)
        run.record(f"Pulsar-like appends: {engine}, {count} of each directory", figures)
