"""The speed targets: cost that does not depend on the number of ledgers or bookies, and no row behind Java."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from statistics import median
from typing import NamedTuple

import bookkeeper
from bookkeeper.runtime import Runtime
from bookkeeper.runtime.real import run as run_on_loop

from . import leftovers, many_ledgers, report, restores
from .clients import Driver, ledgers_driver
from .compare import features, latency, throughput
from .compare.clusters import shared_clusters
from .kafka import costs
from .many_ledgers import FIRST_START, OPERATIONS, SIZES, STORES
from .results import Figures, Results
from .run import Run
from .servers import OURS, SMALL_CACHES, Cluster

PLACEMENT = "A create with 300 bookies, against 3"
RECOVERY = "Recovering 10,000 unconfirmed entries, against appending them"
UNCONFIRMED = 10_000
ADDS = {"Java's client, 100 B": (throughput.SMALL, 2.5), "Java's client, 1 KB": (throughput.LARGE, 2.0)}

chart = latency.chart


def placement(run: Run) -> None:
    def measure(driver: Driver) -> Figures:
        return {"CPU µs": driver.run(run.options.seconds / 5)["create_cpu"] * 1e6}

    sides = {}
    for count in (300, 3):
        store = run.hold(many_ledgers.mock_cluster("zookeeper", run.directory(), count))
        driver = run.hold(ledgers_driver(OURS, store.uri))
        measure(driver)
        sides[f"{count} bookies"] = partial(measure, driver)
    run.compare(PLACEMENT, sides)


async def _time_entries(cluster: Cluster, count: int, recover: bool, runtime: Runtime) -> Figures:
    """Time the appends to a new ledger with the default quorums, or the recovery of as many entries."""

    def clocks() -> Figures:
        return {"ms": time.perf_counter() * 1000, "total CPU ms": (time.process_time() + cluster.cpu()) * 1000}

    connect = partial(bookkeeper.connect, cluster.uri, runtime=runtime)
    async with connect() as writing, connect() as other:
        if recover:
            abandoned = await writing.create_ledger_adv()
            # Entry 0 is written last, so no entry carries a LAC.
            await asyncio.gather(*(abandoned.write(entry_id, bytes(100)) for entry_id in (*range(1, count), 0)))
            before = clocks()
            async with other.recover_ledger(abandoned.id) as reader:
                assert reader.last_add_confirmed == count - 1
        else:
            async with writing.create_ledger() as writer:
                before = clocks()
                await asyncio.gather(*[await writer.append_soon(bytes(100)) for _ in range(count)])
        return {name: now - before[name] for name, now in clocks().items()}


def recovery(run: Run) -> None:
    cluster = run.hold(Cluster(OURS, run.directory() / "cluster", **SMALL_CACHES))

    def measure(recover: bool) -> Figures:
        return run_on_loop(partial(_time_entries, cluster, run.scaled(UNCONFIRMED), recover))

    measure(True)  # loads the modules, here and in the bookies
    run.compare(RECOVERY, {"recovering": partial(measure, True), "appending": partial(measure, False)})


def adds(row: str, run: Run) -> None:
    throughput.with_java_client(run, row, shared_clusters(run), ADDS[row][0])


class Target(NamedTuple):
    name: str
    values: Callable[[Results], list[float]]
    """Returns the figure of each pair."""
    bound: float
    at_least: bool = False


def _quotient(row: str, figure: str, *, inverse: bool = False) -> Callable[[Results], list[float]]:
    """Divide the figure of the first side by that of the second."""

    def values(results: Results) -> list[float]:
        sides = list(results.rows.get(row, ()))[:2]
        return results.quotients(row, figure, *(sides[::-1] if inverse else sides)) if len(sides) == 2 else []

    return values


def _ours(row: str, figure: str) -> Callable[[Results], list[float]]:
    return lambda results: results.values(row, OURS.name, figure)


def _growth(operation: str, store: str, results: Results) -> list[float]:
    small, large = (results.values(many_ledgers.row(operation, store, size), OURS.name, "CPU s") for size in SIZES)
    return [more / SIZES[1] / (less / SIZES[0]) for less, more in zip(small, large, strict=False)]


def targets() -> Iterator[Target]:
    for store in STORES:
        row = many_ledgers.row(FIRST_START, store, SIZES[1])
        yield Target(f"{row}: CPU time, against the baseline", _quotient(row, "CPU s"), 1 / 8)
        yield Target(f"{row}: peak MB", _ours(row, "peak MB"), 150)
    for store, operation in product(STORES, OPERATIONS):
        row = many_ledgers.row(operation, store, SIZES[0])
        yield Target(f"{row}: CPU time, against the baseline", _quotient(row, "CPU s"), 1 / 3)
        yield Target("The same per ledger at a million, against 100,000", partial(_growth, operation, store), 1)
    for figure in ("creates/s", "closes/s"):
        yield Target(f"Ledger {figure}, against Java", _quotient(features.CREATES, figure), 1, at_least=True)
    yield Target(PLACEMENT, _quotient(PLACEMENT, "CPU µs"), 1.2)
    yield Target(RECOVERY, _quotient(RECOVERY, "ms"), 3)
    yield Target(restores.ROLLING, _quotient(restores.ROLLING, "total CPU ms"), 2)
    yield Target(f"{restores.ROLLING}: elapsed time", _quotient(restores.ROLLING, "ms"), 2)
    yield Target(restores.AGED, _quotient(restores.AGED, "total CPU ms"), 1.2)
    yield Target(f"{costs.TAKEOVER}: metadata calls", _ours(costs.TAKEOVER, "metadata calls"), 20)
    yield Target(f"{costs.TAKEOVER}: CPU time, against the baseline", _quotient(costs.TAKEOVER, "CPU ms"), 0.5)
    yield Target(f"{costs.BACKLOG}: CPU time, against the baseline", _quotient(costs.BACKLOG, "servers' CPU µs"), 0.65)
    for row in map(leftovers.logs_row, leftovers.LASTING_PERCENT):
        yield Target(f"{row}, {leftovers.OF_BOUND}", _ours(row, leftovers.OF_BOUND), 1)
    yield Target(leftovers.LISTING, _quotient(leftovers.LISTING, "CPU ms"), 1.5)
    for row, (_, bound) in ADDS.items():
        values = _quotient(row, "bookies' CPU µs", inverse=True)
        yield Target(f"{row}: adds per CPU second of the bookies, against Java's", values, bound, at_least=True)
    for row in latency.ROWS.values():
        yield Target(f"{row}: p99, against Java", _quotient(row, "p99 ms"), 1)


def summary(results: Results) -> str:
    lines = []
    for target in targets():
        verdict = "not measured"
        if values := target.values(results):
            met = median(values) >= target.bound if target.at_least else median(values) <= target.bound
            verdict = "met" if met else "**missed**"
        bound = f"{'≥' if target.at_least else '≤'} {target.bound:.3g}"
        lines.append([target.name, report.with_pairs(values), bound, verdict])
    return report.table(["Measure", "Median (pairs)", "Target", ""], lines)


PARTS = {
    "fill the stores": many_ledgers.prepare,
    "creates": features.creates,
    "placement": placement,
    "recovery": recovery,
    "rolling forward": restores.measure,
    "takeover": costs.takeover,
    "backlog": costs.backlog,
    **{f"{size} ledgers on {store}": partial(many_ledgers.measure, store, size) for store in STORES for size in SIZES},
    **{f"adds: {row}": partial(adds, row) for row in ADDS},
    **latency.PARTS,
    **leftovers.PARTS,
}
