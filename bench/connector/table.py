"""CPU time and driver memory of the job `to_table`, from a JSON topic to Delta, with default options.

The handwritten query uses Spark's Kafka connector, `from_json` with the known schema, and Spark's Parquet writer.
Delta's Spark library does not support Spark 4.3, so `deltalake` commits those files.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pyarrow.compute as pc
import pyarrow.parquet as pq
from deltalake import CommitProperties, DeltaTable, Transaction
from deltalake.transaction import AddAction
from pyspark.sql import DataFrame
from pyspark.sql.pandas.types import to_arrow_schema

import bookkeeper.spark

from .. import meter
from ..results import Figures
from ..run import Run
from . import session, table_backlog, table_batches, table_scale
from .topics import RECORDS, Site

SCHEMA = "`order` bigint, store string, cents bigint, trace string"


def job(site: Site, topic: str, table: Path) -> None:
    bookkeeper.spark.to_table(site.spark, site.uri, topic, str(table))


def store(table: Path, batch: DataFrame, number: int) -> None:
    batch.write.parquet(str(table / str(number)), "overwrite")
    files = []
    for path in table.glob(f"{number}/*.parquet"):
        statistics = json.dumps({"numRecords": pq.read_metadata(path).num_rows})
        files.append(AddAction(f"{number}/{path.name}", path.stat().st_size, {}, 0, True, statistics))
    delta = DeltaTable.create(table, schema := to_arrow_schema(batch.schema, timezone="UTC"), mode="ignore")
    once = CommitProperties(app_transactions=[Transaction("query", number)])
    delta.create_write_transaction(list(files), "append", schema, commit_properties=once)


def handwritten(site: Site, topic: str, table: Path) -> None:
    position = [f"{name} as _{name}" for name in ("key", "partition", "offset", "timestamp")]
    parsed = site.follow("kafka", topic).selectExpr(f"from_json(string(value), '{SCHEMA}') as row", *position)
    writer = parsed.select("row.*", *parsed.columns[1:]).writeStream.foreachBatch(partial(store, table))
    writer.trigger(availableNow=True).start(checkpointLocation=site.new_path()).awaitTermination()


def check(table: Path, records: int) -> None:
    orders = DeltaTable(table).to_pyarrow_table(columns=["order"], engine="datafusion")["order"]
    if (len(orders), pc.sum(orders).as_py()) != (records, records * (records - 1) // 2):
        raise RuntimeError(f"the table {table} does not have the {records} records")


def cpu(run: Run) -> None:
    site, records = Site(run), run.scaled(RECORDS)
    topic = site.new_topic(records)

    def measure(write: Callable[[Site, str, Path], None], connector: str) -> Figures:
        table, stopwatch = Path(site.new_path()), site.stopwatch(connector)
        write(site, topic, table)
        used = stopwatch()
        check(table, records)
        return {"CPU s": used}

    sides = {"the job": partial(measure, job, "bookkeeper"), "handwritten": partial(measure, handwritten, "kafka")}
    session.compare_warm(run, f"{records:,} JSON records to Delta", sides)


def driver_memory(site: Site, topic: str, records: int) -> Figures:
    """Return the peak memory of the command's Python process and of its JVM, which is also the executor."""
    table, python, jvm = Path(site.new_path()), 0.0, 0.0
    words = ["spark", "to-table", topic, str(table), "--namespace", site.uri, "--master", "local[2]", "--json"]
    with subprocess.Popen([sys.executable, "-m", "bookkeeper", *words], stdout=subprocess.PIPE) as driver:
        while driver.poll() is None:
            with contextlib.suppress(OSError, IndexError):  # one has just exited
                python = meter.megabytes(driver.pid, "VmHWM")
                for child in Path(f"/proc/{driver.pid}/task/{driver.pid}/children").read_text().split():
                    jvm = max(jvm, meter.megabytes(int(child), "VmHWM"))
            time.sleep(0.05)
        if json.loads(driver.communicate()[0])["batches"] != 1:
            raise RuntimeError("the records did not fit one batch; use a lower --scale")
    check(table, records)
    return {"Python and JVM, MB": python + jvm, "Python, MB": python, "JVM, MB": jvm}


def memory(run: Run) -> None:
    site, records = Site(run), run.scaled(RECORDS, 10)
    batches = {"a tenth": records // 10, "the whole": records}
    sides = {name: partial(driver_memory, site, site.new_topic(count), count) for name, count in batches.items()}
    run.compare(f"The driver's memory for a batch of {records:,} records", sides)


PARTS = {
    "CPU time": cpu,
    "memory": memory,
    **table_batches.PARTS,
    **table_scale.PARTS,
    "backlog": table_backlog.backlog,
    "latency": partial(table_backlog.latency, store),
}
