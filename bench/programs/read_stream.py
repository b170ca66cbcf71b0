"""Reads a stream in one way, and prints the median CPU time as JSON. Uses only released interfaces."""

from __future__ import annotations

import json
import sys
import time
from datetime import UTC, datetime
from statistics import median

from bookkeeper.sync import Namespace, open_namespace

REPEATS = 5


def python(namespace: Namespace, name: str) -> int:
    with namespace.open_reader(name, tail=False) as reader:
        return sum(map(len, iter(lambda: reader.read(5000), [])))


def spark(uri: str, name: str) -> int:
    """Plan and read as Spark's Python workers do."""
    from pyspark.sql.datasource import CaseInsensitiveDict

    from bookkeeper.spark.source import BookKeeperDataSource

    source = BookKeeperDataSource(CaseInsensitiveDict(uri=uri, stream=name, rowMode="kafka"))
    reader = source.reader(source.schema())
    return sum(len(batch) for part in reader.partitions() for batch in reader.read(part))


def search(namespace: Namespace, name: str, ms: int) -> int:
    with namespace.open_reader(name, datetime.fromtimestamp(ms / 1000, UTC), tail=False) as reader:
        return reader.locate().entry


def main(way: str, uri: str, name: str, ms: str = "0") -> None:
    with open_namespace(uri) as namespace:
        read = {
            "python": lambda: python(namespace, name),
            "spark": lambda: spark(uri, name),
            "search": lambda: search(namespace, name, int(ms)),
        }[way]
        result, times = read(), []
        for _ in range(REPEATS):
            started = time.process_time()
            assert read() == result
            times.append(time.process_time() - started)
    print(json.dumps({"ms": median(times) * 1000, "result": result}))


if __name__ == "__main__":
    main(*sys.argv[1:])
