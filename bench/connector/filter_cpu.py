"""CPU time of a typed read whose `where` keeps 1% of the rows, and of the unfiltered read. Linux only.

    python -m bench.connector.filter_cpu [--pairs 3] [--mb 400]

Both reads go to Spark's `noop` sink. The time is counted as in `ingest_cpu`, and one pair warms up.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bookkeeper.spark.launch import spark_session
from bookkeeper.spark.session import close_idle

from .ingest_cpu import cpu_seconds, ingest, print_row, write_files
from .systems import OURS, started

FILTER = "items = 7"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--mb", type=int, default=400, help="size of the rows as CSV")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        started(OURS, Path(directory, "cluster")) as system,
        spark_session("filter", "local[2]") as spark,
    ):
        source, uri = Path(directory, "input"), system.written("")["uri"]
        rows = write_files(source, 1, arguments.mb * 10**6)
        ingest(spark, uri, source, Path(directory, "rows"), rows, False, None)

        def read(**options: str) -> None:
            frame = spark.read.format("bookkeeper").load(uri=uri, stream="rows", **options)
            frame.write.format("noop").mode("append").save()

        pairs = [(cpu_seconds(lambda: read(where=FILTER)), cpu_seconds(read)) for _ in range(1 + arguments.pairs)]
        kept = spark.read.format("bookkeeper").load(uri=uri, stream="rows", where=FILTER).count()
        print("| Read | Filtered, CPU s | Unfiltered, CPU s | Median ratio (range) |\n|---|--:|--:|--:|")
        print_row(f"{kept:,} of {rows:,} rows", pairs[1:])
        close_idle()


if __name__ == "__main__":
    main()
