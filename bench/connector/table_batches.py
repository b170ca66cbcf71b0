"""What a batch of the job `to_table` costs. Its tasks run in this process, whose CPU time is measured."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count, islice
from typing import Any

import pyarrow as pa
from deltalake import write_deltalake

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper import KeyedRecord
from bookkeeper.tables.formats.iceberg.folder import FolderCatalog

from ..results import Figures
from ..run import Run
from . import session

FORMATS = ("delta", "iceberg")
ROWS, BATCH_ROWS, UPDATE_BATCHES, APPEND_BATCHES = 1_000_000, 100, 200, 20
_NAMES = map("batches{}".format, count())


class Target:
    """A topic and its table."""

    def __init__(self, run: Run, **options: Any) -> None:
        self._uri, self._options, self.path = run.shared(session.new_cluster)[1], options, run.directory()
        namespace = run.hold(bookkeeper.sync.open_namespace(self._uri))
        self._topic = namespace.topics.create(next(_NAMES), 1).name
        self._writer = run.hold(namespace.open_writer(f"{self._topic}/0", keyed=True))

    def send(self, rows: Iterable[dict[str, Any]]) -> None:
        records = (KeyedRecord(json.dumps(row).encode(), b"order-%d" % row["order"]).encode() for row in rows)
        while some := list(islice(records, 5000)):
            self._writer.append_batch(some)
        self._writer.flush()

    def store(self, **options: Any) -> Any:
        return bookkeeper.spark.to_table(
            None, self._uri, self._topic, str(self.path), portable_names=True, **self._options, **options
        )

    def cost(self, work: Callable[[], object]) -> Figures:
        before, started = set(self.path.rglob("*")), time.process_time()
        work()
        used = time.process_time() - started
        return {"CPU s": used, "KB": sum(path.stat().st_size for path in set(self.path.rglob("*")) - before) / 1000}


def order(n: int, **changed: Any) -> dict[str, Any]:
    return {
        "order": n,
        "store": f"store-{n % 400}",
        "cents": n % 1009,
        "trace": f"{n * 0x9E3779B97F4A7C15:032x}",
    } | changed


def mean(batches: int, measure: Callable[[], Figures]) -> Figures:
    found = [measure() for _ in range(batches)]
    return {name: sum(each[name] for each in found) / batches for name in found[0]}


def updates(format: str, run: Run) -> None:
    rows, dice = run.scaled(ROWS, 1000), random.Random(1)
    target = Target(run, format=format, mode="latest", updates="merge-on-read")
    target.send(map(order, range(rows)))
    size = target.cost(target.store)["KB"]

    def batch() -> Figures:
        target.send(order(n, cents=-1) for n in dice.sample(range(rows), BATCH_ROWS))
        return target.cost(target.store)

    found = mean(run.scaled(UPDATE_BATCHES), batch)
    run.record(
        f"{BATCH_ROWS} updates of {rows:,} rows, {format}", {**found, "% of the table": 100 * found["KB"] / size}
    )


def appends(format: str, run: Run) -> None:
    """Each batch is a run of its own, which loads the table. A table has one file in each partition."""
    rows = [order(n, store="new") for n in range(BATCH_ROWS)]

    def job(target: Target) -> Figures:
        target.send(rows)
        return target.cost(target.store)

    def library(target: Target) -> Figures:
        if format == "delta":
            return target.cost(
                lambda: write_deltalake(target.path, pa.Table.from_pylist(rows), mode="append", schema_mode="merge")
            )
        return target.cost(lambda: FolderCatalog(str(target.path)).load_table("").append(pa.Table.from_pylist(rows)))

    sides = {}
    for name, files, append in ("5,000 files", 5000, job), ("500 files", 500, job), ("library, 5,000", 5000, library):
        target = Target(run, format=format, partition_by="store")
        target.send(order(n, store=str(n)) for n in range(run.scaled(files)))
        target.store()
        sides[name] = partial(mean, run.scaled(APPEND_BATCHES), partial(append, target))
    run.compare(f"An append of {BATCH_ROWS} rows, {format}", sides)


def bad_records(run: Run) -> None:
    def measure(target: Target, expected: int) -> Figures:
        target.path, started = run.directory(), time.process_time()
        if target.store(dead_letters=run.directory()).dead_letters != expected:
            raise RuntimeError(f"the job did not set {expected} records aside")
        return {"CPU s": time.process_time() - started}

    for rows in run.scaled(10_000, 100), run.scaled(ROWS, 200):
        sides = {}
        for name, bad in ("1% bad", range(50, rows, 100)), ("none bad", range(0)):
            (target := Target(run)).send(order(n, cents="n/a") if n in bad else order(n) for n in range(rows))
            sides[name] = partial(measure, target, len(bad))
        session.compare_warm(run, f"{rows:,} JSON records", sides)


PARTS = {
    **{f"{part.__name__}, {format}": partial(part, format) for part in (updates, appends) for format in FORMATS},
    "bad records": bad_records,
}
