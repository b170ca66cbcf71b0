"""Operations that visit every ledger, in a cluster of 300 mock bookies whose ledgers exist only as metadata.

Each store is filled once, below `--directory`, and copied for a part. The costs include the start of the process.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path

from bookkeeper.metadata.ledger_metadata import LedgerMetadata

from . import meter
from .programs.mock_bookies import mock_ids
from .results import Figures
from .run import Run
from .servers import OURS, Bookie, Process, Store, System, built_once, connected, working_copy

FIRST = 1_000_000
"""Ledger ids are far from the store's counter, so that they do not suggest a restored store."""

BOOKIES, EMPTY_BOOKIES = 300, 30
SIZES = (100_000, 1_000_000)
LEAST_LEDGERS = 1000
"""So that every bookie holds some."""
STORES = {"zookeeper": "ZooKeeper", "etcd": "etcd"}
OPERATIONS = ("`doctor`", "Backup", "Rebalancing plan", "Audit")
"""The audit comes last, because it leaves marks."""
FIRST_START = "A new bookie"


def row(operation: str, store: str, size: int) -> str:
    return f"{operation}, {size:,} ledgers on {STORES[store]}"


async def store_ledgers(uri: str, ledgers: int, metadata: Callable[[int], LedgerMetadata]) -> None:
    async with connected(uri) as driver:
        for first in range(FIRST, FIRST + ledgers, 1000):
            ids = range(first, min(first + 1000, FIRST + ledgers))
            await asyncio.gather(*(driver.ledgers.create(each, metadata(each)) for each in ids))


def _fill(kind: str, ledgers: int, work: Path) -> None:
    rng, used = random.Random(1), mock_ids(BOOKIES - EMPTY_BOOKIES)

    def closed(ledger_id: int) -> LedgerMetadata:
        """Return a 3/3/2 ledger of up to 100 MB, labelled as Pulsar labels those of a topic."""
        topic = b"public/default/persistent/topic-%d" % (ledger_id // 10)
        labels = {"application": b"pulsar", "component": b"managed-ledger", "pulsar/managed-ledger": topic}
        entries = rng.randrange(1000, 100_000)
        ledger = LedgerMetadata(ledger_id, 3, 3, 2, {0: tuple(rng.sample(used, 3))}, custom_metadata=labels)
        return ledger.close(entries - 1, entries * 1000)

    with Store(kind, work, large=True) as store:
        asyncio.run(store_ledgers(store.uri, ledgers, closed))


def _filled(run: Run, kind: str, size: int) -> Path:
    ledgers = run.scaled(size, LEAST_LEDGERS)
    return built_once(run.options.directory, f"{kind}-{ledgers}", partial(_fill, kind, ledgers))


def prepare(run: Run) -> None:
    """Fill the stores, which need not wait for an idle machine."""
    for kind in STORES:
        for size in SIZES:
            _filled(run, kind, size)


@contextmanager
def mock_cluster(kind: str, directory: Path, bookies: int = BOOKIES) -> Iterator[Store]:
    with Store(kind, directory, large=True) as store:
        argv = [sys.executable, "-m", "bench.programs.mock_bookies", store.uri, bookies]
        with Process(argv, OURS.environment(), directory / "mocks.txt") as mocks:
            mocks.wait_for_line("^registered")
            yield store


class Operations:
    """The operations on one store."""

    def __init__(self, run: Run, store: Store, ledgers: int) -> None:
        self._run, self._store, self._ledgers = run, store, ledgers
        self._losses = count()

    def measure(self, operation: str, system: System) -> Figures:
        before = meter.cpu_seconds(self._store.pid)
        cost = self._cost(operation, system)
        return {
            "CPU s": cost.cpu,
            "peak MB": cost.peak_mb,
            "store's CPU s": meter.cpu_seconds(self._store.pid) - before,
            "store's MB": meter.megabytes(self._store.pid),
        }

    def _cost(self, operation: str, system: System) -> meter.Cost:
        uri = self._store.uri
        if operation == FIRST_START:
            with Bookie(system, uri, self._run.directory()) as bookie:
                cost = bookie.start()
                bookie.stop()  # so that its registration ends
            return cost
        if operation == "Audit":
            return self._audit(system)
        backup = ("metadata", "backup", self._run.directory() / "backup")
        words = {"`doctor`": ("doctor",), "Backup": backup, "Rebalancing plan": ("rebalance",)}[operation]
        codes = (0, 1) if operation == "`doctor`" else (0,)  # it finds that nobody repairs this cluster
        return system.run("bookkeeper", *words, "--uri", uri, codes=codes).cost

    def _audit(self, system: System) -> meter.Cost:
        """Each audit loses another bookie, whose ledgers have no marks yet."""
        available = mock_ids(BOOKIES)
        del available[next(self._losses)]
        audit = system.run("bench.programs.audit", self._store.uri, *available)
        if (found := audit.json())["ledgers"] != self._ledgers or not found["marked"]:
            raise RuntimeError(f"the audit of {self._ledgers} ledgers reported {found}")
        return audit.cost


def measure(kind: str, size: int, run: Run) -> None:
    """Compare the scans at the smaller size. At the larger, compare the first start, and run only our scans."""
    plan = dict.fromkeys(OPERATIONS, run.checkouts)
    if size != SIZES[0]:
        plan = dict.fromkeys(OPERATIONS, (OURS,)) | {FIRST_START: run.checkouts}
    store = run.hold(mock_cluster(kind, run.hold(working_copy(_filled(run, kind, size)))))
    operations = Operations(run, store, run.scaled(size, LEAST_LEDGERS))
    for operation, systems in plan.items():
        sides = {system.name: partial(operations.measure, operation, system) for system in systems}
        run.compare(row(operation, kind, size), sides, run.options.large_pairs)
