"""The table of benchmarks. A case exists only for a published figure, a speed target or a make target.

A case's module has `PARTS`, which maps names to functions that take a `Run`. It may also have `summary` and `chart`,
which take the `Results`.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple


class Case(NamedTuple):
    module: str
    """Imported on use, because some need Spark or a Kafka client."""
    summary: str
    defaults: Mapping[str, object]
    """The case's options, from `OPTIONS`."""


def count(text: str) -> int:
    if (value := int(text)) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return value


def positive(text: str) -> float:
    if not (value := float(text)) > 0:
        raise argparse.ArgumentTypeError("must be above 0")
    return value


def checkout(text: str) -> Path:
    if not Path(text, "src/bookkeeper").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout: it has no src/bookkeeper")
    return Path(text).resolve()


OPTIONS: dict[str, tuple[Callable[[str], Any], str]] = {
    "pairs": (count, "measurements of each side"),
    "seconds": (positive, "duration of a measurement"),
    "minutes": (positive, "duration of a sustained load"),
    "warm": (positive, "minimum warm-up of a JVM, in seconds"),
    "age": (float, "seconds for which the bookies run before a measurement"),
    "peers": (str, "versions of Apache BookKeeper"),
    "preload": (int, "entries that each bookie holds beforehand"),
    "baseline": (checkout, "another checkout, on which `make compile` was run"),
    "scale": (positive, "multiplies the amount of data"),
    "java-pairs": (count, "pairs of the rows with Java's client on both sides, whose ratios are close to 1"),
    "large-pairs": (count, "pairs of the rows that visit every ledger"),
    "ledgers": (count, "number of ledgers"),
    "entries": (count, "number of entries"),
    "engines": (str, "storage engines"),
    "segments": (count, "segments of a stream"),
    "connections": (count, "misbehaving connections"),
    "days": (count, "simulated days"),
    "mb": (count, "sizes of the input, in ascending order"),
    "seed": (int, "decides the inputs"),
    "gb": (positive, "gigabytes of payload"),
}

_JAVA = {"pairs": 2, "seconds": 15.0, "warm": 60.0, "peers": ["4.18.2"], "preload": 0, "age": 120.0, "scale": 1.0}

CASES = {
    "java": Case(
        "compare.throughput",
        "appends and reads against Apache BookKeeper",
        _JAVA | {"preload": 5_000_000, "java-pairs": 5},
    ),
    "features": Case("compare.features", "striping, tailing, isolation and creates", _JAVA | {"seconds": 5.0}),
    "latency": Case("compare.latency", "append latency at fixed rates on 5,000 ledgers", _JAVA | {"seconds": 10.0}),
    "slow": Case(
        "slow_bookie", "appends beside one slow bookie", {"pairs": 3, "seconds": 20.0, "age": 120.0, "scale": 1.0}
    ),
    "pauses": Case("pauses", "the longest pauses of event loops", {"seconds": 130.0, "scale": 1.0}),
    "repair": Case("compare.repair", "re-replication after the loss of a bookie", _JAVA | {"ledgers": 500}),
    "life": Case(
        "compare.life",
        "a bookie's CPU time from the add to the deletion",
        {"pairs": 2, "peers": _JAVA["peers"], "baseline": None, "scale": 1.0},
    ),
    "steady": Case(
        "compare.steady",
        "mixed retention on a well-filled disk (needs root)",
        {"pairs": 1, "peers": _JAVA["peers"], "days": 4},
    ),
    "leftovers": Case("leftovers", "log sizes and listings after many deletions", {"pairs": 5, "scale": 1.0}),
    "pulsar": Case(
        "compare.pulsar", "a Pulsar broker on both kinds of bookie (can write over 70 GB)", _JAVA | {"warm": 120.0}
    ),
    "targets": Case(
        "targets",
        "the speed targets, against Java and an earlier checkout",
        _JAVA | {"seconds": 10.0, "baseline": None, "large-pairs": 1},
    ),
    "cpu": Case("append_cpu", "CPU time per append against a checkout", {"baseline": None, "pairs": 4, "seconds": 5.0}),
    "cliffs": Case("cliffs", "cost per entry, with one setting changed at a time", {"entries": 60_000}),
    "tls": Case("tls", "CPU time per entry with mutual TLS and without", {"pairs": 4, "scale": 1.0}),
    "nodes": Case(
        "nodes",
        "three secure nodes with a round trip of 2 ms (needs root)",
        {"baseline": None, "pairs": 3, "scale": 1.0},
    ),
    "partitions": Case(
        "partitions",
        "failovers and topic administration on those nodes, against Apache Kafka (needs root)",
        {"baseline": None, "pairs": 3, "scale": 1.0},
    ),
    "mixed": Case("mixed", "latency and memory of those nodes under mixed load (needs root)", {"minutes": 60.0}),
    "disk": Case("disk", "the payload that the disk can take for three bookies", {"seconds": 3.0}),
    "instances": Case("instances", "one and two bookies on a machine", {"pairs": 1, "seconds": 15.0}),
    "hostile": Case("hostile", "a client beside misbehaving connections", {"seconds": 120.0, "connections": 200}),
    "scale": Case(
        "scale",
        "cost of operations as bookies and streams grow",
        {"entries": [10**6, 50 * 10**6], "engines": ["DbLedgerStorage"], "segments": [1000, 10_000], "seconds": 5.0},
    ),
    "aged": Case("aged", "operations on year-old streams against new ones", {"pairs": 5, "days": 365, "scale": 1.0}),
    "compaction": Case("compaction", "compacting a keyed stream, and reading it", {"scale": 1.0}),
    "tiering": Case(
        "tiering",
        "uploads, cold reads and repair with a bucket, against local disks (needs SeaweedFS)",
        {"pairs": 3, "seconds": 10.0, "scale": 1.0},
    ),
    "sites": Case(
        "sites",
        "recovery points and takeovers of three secure nodes (needs etcd and SeaweedFS)",
        {"pairs": 5, "minutes": 3.0, "scale": 1.0},
    ),
    "readers": Case(
        "readers",
        "CPU time of Python, Fetch and Spark reads, and of a search by time",
        {"baseline": None, "pairs": 4, "scale": 1.0},
    ),
    "interfaces": Case(
        "interfaces",
        "CPU time of each feature through each interface, against its benchmarked neighbour (needs etcd)",
        {"pairs": 2, "scale": 1.0, "seed": 1},
    ),
    "kafka": Case(
        "kafka.protocol",
        "our broker against Apache Kafka",
        {"baseline": None, "pairs": 2, "seconds": 15.0, "warm": 150.0},
    ),
    "startup": Case("startup", "a blocking script's time up to its first append", {"baseline": None, "pairs": 9}),
    "broker": Case(
        "kafka.broker",
        "our broker with ACLs, compaction, many partitions and transactions",
        {"pairs": 2, "seconds": 4.0, "scale": 1.0, "minutes": 20.0, "baseline": None},
    ),
    "sharing": Case(
        "kafka.sharing",
        "a quiet producer beside a greedy client, against Kafka, with and without quotas",
        {"pairs": 2, "seconds": 5.0, "warm": 20.0, "scale": 1.0},
    ),
    "topics": Case("connector.topics", "the Spark connector against Spark's for Kafka", {"pairs": 3, "scale": 1.0}),
    "table": Case(
        "connector.table",
        "CPU time, bytes and memory of the job to-table",
        {"baseline": None, "pairs": 3, "scale": 1.0},
    ),
    "ingest": Case("connector.ingest", "CPU time and worker memory of Spark ingest", {"pairs": 3, "mb": [100, 1000]}),
    "volume": Case("connector.volume", "write and verify a large stream with Spark", {"gb": 10.0}),
}
