"""CPU time of typed CSV ingest and of `spark.read.csv(...).write.parquet`, in one session. Linux only.

    python -m bench.connector.ingest_cpu [--pairs 3] [--mb 200] [--files 1000] [--infer]

The time is that of this process, the JVM, its Python workers and three bookies. One pair of each size warms up.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from pyspark.sql import SparkSession

import bookkeeper.spark
from bookkeeper.spark.launch import spark_session
from bookkeeper.spark.session import close_idle

from .. import processor_time
from .measuring import settle
from .systems import OURS, started

SCHEMA = "id bigint, at timestamp, buyer string, city string, items int, price decimal(10,2), paid boolean, note string"
HEADER = ",".join(column.split()[0] for column in SCHEMA.split(", ")) + "\n"
CITIES = ("Lyon", "Zürich", "Porto", '"Washington, D.C."', "Kraków", "Oslo")
ROW_BYTES, SMALL_FILE_BYTES = 85, 10_000


def write_files(directory: Path, files: int, size: int) -> int:
    """Return the number of rows."""
    directory.mkdir()
    rng, rows = random.Random(0), size // ROW_BYTES
    tails = [
        f",2024-{rng.randint(1, 12):02}-{rng.randint(11, 28)} {rng.randint(10, 23)}:{rng.randint(10, 59)}:00,"
        f"customer-{rng.randrange(10**5)},{rng.choice(CITIES)},{rng.randint(1, 99)},{rng.randrange(10**5) / 100:.2f},"
        f"{rng.choice(['true', 'false'])},{rng.randbytes(rng.randint(0, 17)).hex()}\n"
        for _ in range(50_021)
    ]
    for file in range(files):
        with (directory / f"{file}.csv").open("w", encoding="utf-8") as out:
            out.write(HEADER)
            out.writelines(f"{n}{tails[n % len(tails)]}" for n in range(file * rows, (file + 1) * rows))
    return files * rows


def cpu_seconds(work: Callable[[], object]) -> float:
    """Includes what the bookies flush afterwards."""
    before = time.process_time() + processor_time.of_descendants(os.getpid())
    work()
    settle()
    return time.process_time() + processor_time.of_descendants(os.getpid()) - before


def plain(spark: SparkSession, source: Path, output: Path, infer: bool) -> None:
    reader = spark.read.option("inferSchema", "true") if infer else spark.read.schema(SCHEMA)
    reader.csv(str(source), header=True).write.parquet(str(output))
    shutil.rmtree(output)


def ingest(spark: SparkSession, uri: str, source: Path, state: Path, rows: int, infer: bool, bad: str | None) -> None:
    reading = {"header": "true", "inferSchema": str(infer).lower()}
    report = bookkeeper.spark.ingest(
        spark, uri, state.name, str(source), checkpoint=str(state), format="csv", typed=True,
        schema=None if infer else SCHEMA, reading=reading, dead_letters=bad,
    )  # fmt: skip
    assert report.rows == rows


def print_row(name: str, pairs: list[tuple[float, float]]) -> None:
    ratios = [ours / theirs for ours, theirs in pairs]
    ours, theirs = map(statistics.median, zip(*pairs, strict=True))
    spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"| {name} | {ours:.1f} | {theirs:.1f} | {spread} |", flush=True)


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--mb", type=int, default=200, help="size of the large file; 0 for none")
    parser.add_argument("--files", type=int, default=1000, help="number of files of 10 kB; 0 for none")
    parser.add_argument("--infer", action="store_true", help="infer the types instead of declaring them")
    arguments = parser.parse_args(argv)
    inputs = {
        f"One file of {arguments.mb} MB": (bool(arguments.mb), arguments.mb * 10**6, None),
        "The same, with dead letters": (bool(arguments.mb), arguments.mb * 10**6, "bad"),
        f"{arguments.files:,} files of 10 kB": (arguments.files, SMALL_FILE_BYTES, None),
    }
    print("| Input | Ingest, CPU s | Plain Spark, CPU s | Median ratio (range) |\n|---|--:|--:|--:|")
    with (
        tempfile.TemporaryDirectory() as directory,
        started(OURS, Path(directory, "cluster")) as system,
        spark_session("ingest", "local[2]") as spark,
    ):
        for number, (name, (files, size, bad)) in enumerate(each for each in inputs.items() if each[1][0]):
            source, uri, pairs = Path(directory, f"input{number}"), system.written("")["uri"], []
            rows = write_files(source, files, size)
            for pair in range(1 + arguments.pairs):
                state = Path(directory, f"s{number}-{pair}")
                ours = cpu_seconds(partial(ingest, spark, uri, source, state, rows, arguments.infer, bad))
                pairs.append(
                    (ours, cpu_seconds(partial(plain, spark, source, Path(directory, "out"), arguments.infer)))
                )
            print_row(name, pairs[1:])
        close_idle()


if __name__ == "__main__":
    main()
