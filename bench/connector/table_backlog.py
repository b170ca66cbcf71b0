"""How many cores the job `to_table` can use for a backlog, and how soon a record becomes a row.

Two cores cannot show a speed-up. So `table_stages.py` runs a backlog's tasks in turn, and measures each. `--scale`
shrinks the backlog and all of the job's size limits alike.
"""

from __future__ import annotations

import json
import random
import statistics
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from deltalake import DeltaTable
from deltalake.exceptions import TableNotFoundError
from pyspark.sql import DataFrame

import bookkeeper.spark

from ..results import Figures
from ..run import Run
from ..servers import System
from . import session
from .table_scale import Topic, scattered
from .topics import Site, produce

BACKLOG_BYTES, RECORD_BYTES, PARALLELISM = 8 << 30, 160, 64
MODES = {"append": {}, "latest": {"mode": "latest", "updates": "merge-on-read"}}
SAMPLES, WARM_SAMPLES, INTERVAL = 30, 5, 0.05


def backlog(run: Run) -> None:
    """The keys are drawn at random from as many as there are records, so over a third of the records are updates."""
    records, dice, topic = run.scaled(BACKLOG_BYTES // RECORD_BYTES, 10_000), random.Random(1), Topic(run)
    topic.send(scattered, (dice.randrange(records) for _ in range(records)))

    def measure(system: System, options: dict[str, str], table: Path | None = None) -> Figures:
        job = {"uri": run.shared(session.new_cluster)[1], "source": topic.name, "table": str(table or run.directory())}
        scale = records * RECORD_BYTES / BACKLOG_BYTES
        done = system.run("bench.connector.table_stages", json.dumps(job | options), scale, PARALLELISM)
        found: Figures = json.loads(done.output.splitlines()[-1])
        if found.pop("records") != records:
            raise RuntimeError(f"the job did not store {records} records")
        return found

    tables = {system: run.directory() for system in run.checkouts}
    for name, options in MODES.items():
        sides = {system.name: partial(measure, system, options) for system in run.checkouts}
        run.compare(f"A backlog of {records:,} records, {name}", sides)
    for system, table in tables.items():
        measure(system, MODES["latest"], table)
    topic.send(scattered, (dice.randrange(records) for _ in range(records)))
    for system, table in tables.items():
        run.record("A second backlog for the same table, latest", measure(system, MODES["latest"], table), system.name)


def _delays(site: Site, topic: str, rows: Callable[[], int], samples: int) -> Figures:
    """Send one record at a time, and wait until a reader has its row."""
    producer, dice, delays = site.producer(), random.Random(1), []
    for count in range(1, WARM_SAMPLES + samples + 1):
        time.sleep(0.5 + dice.random() * INTERVAL)  # until the last batch has ended, and not in step with the polls
        started = time.monotonic()
        produce(producer, topic, 1)
        while rows() < count:
            if time.monotonic() > started + 300:
                raise RuntimeError("a record did not become a row")
            time.sleep(0.005)
        delays.append(1000 * (time.monotonic() - started))
    return {"p50 ms": statistics.median(delays[WARM_SAMPLES:])}


def _rows_in(table: str) -> Callable[[], int]:
    """Return a function that counts a Delta table's rows. It opens the table only after a commit."""
    seen = [0, 0]

    def count() -> int:
        if Path(table, "_delta_log", f"{seen[0]:020}.json").exists():
            with suppress(TableNotFoundError):
                seen[:] = (found := DeltaTable(table)).version() + 1, found.count()
        return seen[1]

    return count


def job_delays(site: Site, samples: int) -> Figures:
    topic, table, stop = site.new_topic(), site.new_path(), threading.Event()
    options = {"follow": True, "interval": INTERVAL, "stop": stop}
    job = threading.Thread(target=bookkeeper.spark.to_table, args=(site.spark, site.uri, topic, table), kwargs=options)
    job.start()
    try:
        return _delays(site, topic, _rows_in(table), samples)
    finally:
        stop.set()
        job.join()


def query_delays(site: Site, connector: str, store: Callable[[Path, DataFrame, int], None], samples: int) -> Figures:
    topic, table = site.new_topic(), site.new_path()
    writer = site.follow(connector, topic).select("key", "value").writeStream.foreachBatch(partial(store, Path(table)))
    query = writer.start(checkpointLocation=site.new_path())
    try:
        return _delays(site, topic, _rows_in(table), samples)
    finally:
        query.stop()


def latency(store: Callable[[Path, DataFrame, int], None], run: Run) -> None:
    """A query's batch goes into its Delta table through `store`."""
    site, samples = Site(run), run.scaled(SAMPLES)
    sides = {
        "the job": partial(job_delays, site, samples),
        "our connector": partial(query_delays, site, "bookkeeper", store, samples),
        "Kafka connector": partial(query_delays, site, "kafka", store, samples),
    }
    run.compare("From producing a record to a readable row", sides)
