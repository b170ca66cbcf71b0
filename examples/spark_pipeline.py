"""A pipeline from CSV files to each shop's revenue, which counts every purchase exactly once.

    pip install '.[spark]'
    mkdir input && printf 'id,shop,price\\n1,Lyon,9.50\\n' > input/1.csv
    python3 examples/spark_pipeline.py 'distributedlog-sqlite:///tmp/bk/meta.db?namespace=/streams' input state

Add more files to `input` while it runs. After Ctrl-C or a crash, the same command resumes from `state`.
"""

import argparse
import os
import signal
import sys
import threading
from decimal import Decimal
from pathlib import Path

from pyspark.sql import SparkSession

import bookkeeper.spark
import bookkeeper.sync


def start(spark: SparkSession, uri: str, folder: Path, state: Path):
    """Start the ingest of `folder` into `purchases`, and the query that writes `revenue`. Returns both."""
    ingest = bookkeeper.spark.start_ingest(
        spark,
        uri,
        "purchases",
        str(folder),
        checkpoint=str(state / "input"),
        interval=5,
        format="csv",
        reading={"fileKind": "deliveries", "header": "true"},
        typed=True,
        schema="id bigint, price decimal(10,2)",
        key="id",
    )
    purchases = spark.readStream.format("bookkeeper").load(
        uri=uri,
        stream="purchases",
        columns="shop,price",
        rowMode="typed",
        startingOffsets="earliest",
        waitForStream="5min",
    )
    revenue = purchases.groupBy("shop").sum("price").toDF("shop", "revenue")
    query = bookkeeper.spark.write_stream(
        revenue, uri, "revenue", checkpoint=str(state / "revenue"), output_mode="update", keyColumn="shop"
    )
    return ingest, query


def current_revenue(uri: str) -> dict[str, Decimal]:
    """Read the result without Spark. The last row of each shop is its current revenue."""
    with bookkeeper.sync.open_namespace(uri) as streams, streams.open_reader("revenue", tail=False) as reader:
        return {record.row["shop"]: record.row["revenue"] for record in reader}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("uri", help="the namespace of the streams")
    parser.add_argument("folder", type=Path, help="where the CSV files arrive")
    parser.add_argument("state", type=Path, help="where the checkpoints are kept")
    options = parser.parse_args()

    bookkeeper.sync.open_namespace(options.uri, create=True).close()
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)  # the `python3` on PATH may lack the package
    settings = {"spark.sql.shuffle.partitions": 2, "spark.log.level": "ERROR", "spark.ui.showConsoleProgress": False}
    with SparkSession.builder.config(map=settings).getOrCreate() as spark:
        interrupted = threading.Event()
        for each in (signal.SIGINT, signal.SIGTERM):  # PySpark's own handler would fail the running batches
            signal.signal(each, lambda *_: interrupted.set())
        ingest, query = start(spark, options.uri, options.folder.absolute(), options.state.absolute())
        shown = {}
        with ingest:
            while not (interrupted.is_set() or ingest.wait(1)):  # raises if the ingest has failed
                query.processAllAvailable()
                if query.lastProgress is not None and (revenue := current_revenue(options.uri)) != shown:
                    print(", ".join(f"{shop} {total}" for shop, total in sorted(revenue.items())), flush=True)
                    shown = revenue
        query.processAllAvailable()
        query.stop()


if __name__ == "__main__":
    main()
