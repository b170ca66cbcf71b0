"""A producer's latency while the broker compacts its partition, and while it does not.

    python -m bench.kafka.compaction

Each round fills a topic, and sends single records to it at a steady rate: first with `cleanup.policy=delete`, then
from the start to the end of its compaction. The producer does not wait for responses, so a stall counts in full.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from bookkeeper.runtime.ports import free_port

from .__main__ import bookies
from .protocol import broker

VALUE = bytes(100)
SETTLE_SECONDS = 11.0
"""Longer than the bookies' checkpoint interval, so that flushing the filled topic falls into neither measurement."""
BASELINE_SECONDS = 4.0
LIMIT_SECONDS = 120.0


def fill(servers: str, topic: str, records: int) -> None:
    """Write records of which a tenth have unique keys, so that every segment must be rewritten."""
    producer = Producer({"bootstrap.servers": servers, "queue.buffering.max.messages": records})
    for number in range(records):
        producer.produce(topic, VALUE, b"%d" % (number % 10_000 if number % 10 else number))
    if producer.flush(LIMIT_SECONDS):
        raise RuntimeError("the topic could not be filled")


def latencies(producer: Producer, topic: str, rate: float, wait: Callable[[], None]) -> list[float]:
    """Produce until `wait` returns, and return each record's milliseconds to its acknowledgement."""
    samples: list[float] = []

    def acknowledged(error: object, sent: float) -> None:
        if error:
            raise RuntimeError(f"a record was refused: {error}")
        samples.append((time.perf_counter() - sent) * 1000)

    with ThreadPoolExecutor(1) as threads:
        waiting, due = threads.submit(wait), time.perf_counter()
        while not waiting.done():
            if (now := time.perf_counter()) >= due:
                producer.produce(topic, VALUE, b"k", on_delivery=lambda error, _, sent=now: acknowledged(error, sent))
                due += 1 / rate
            producer.poll(0.001)
        waiting.result()
    producer.flush(LIMIT_SECONDS)
    return samples


def measure(servers: str, metrics: str, topic: str, records: int, rate: float) -> tuple[list[float], list[float]]:
    """Return the latencies without and with compaction. The metrics are polled during both."""

    def wait(running: int, at_least: float = 0.0) -> None:
        started = time.monotonic()
        while (elapsed := time.monotonic() - started) < LIMIT_SECONDS:
            with urllib.request.urlopen(f"http://{metrics}/metrics") as page:
                if re.search(rb"\nbroker_compaction_running %d" % running, page.read()) and elapsed >= at_least:
                    return
            time.sleep(0.02 if running else 0.5)
        raise RuntimeError(f"the compaction did not {'start' if running else 'end'}")

    admin = AdminClient({"bootstrap.servers": servers})
    admin.create_topics([NewTopic(topic, 1, config={"segment.bytes": str(8 << 20)})])[topic].result()
    fill(servers, topic, records)
    producer = Producer({"bootstrap.servers": servers, "linger.ms": 0, "socket.nagle.disable": True})
    latencies(producer, topic, rate, lambda: wait(0, SETTLE_SECONDS))
    without = latencies(producer, topic, rate, lambda: wait(0, BASELINE_SECONDS))
    compact = [ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)]
    resource = ConfigResource("topic", topic, incremental_configs=compact)
    admin.incremental_alter_configs([resource])[resource].result()
    wait(1)
    return without, latencies(producer, topic, rate, lambda: wait(0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--records", type=int, default=200_000, help="in each topic before the measurement")
    parser.add_argument("--rate", type=float, default=250, help="records per second")
    arguments, metrics = parser.parse_args(), f"127.0.0.1:{free_port()}"
    with (
        tempfile.TemporaryDirectory(prefix="bench-kafka-") as directory,
        bookies(Path(directory)) as uri,
        broker(uri, options=[f"-Xmetrics.address={metrics}", "-Xlog.cleaner.backoff.ms=200"]) as (process, _),
    ):
        assert process.stdout is not None
        servers = process.stdout.readline().strip().partition("=")[2]  # the first line named the metrics
        rounds = [
            measure(servers, metrics, f"t{n}", arguments.records, arguments.rate) for n in range(arguments.rounds)
        ]
    print("| Compaction | Records sent | p50, ms | p99, ms | Maximum, ms |\n|---|---|---|---|---|")
    for name, parts in zip(("None", "Running"), zip(*rounds, strict=True), strict=True):
        cuts = statistics.quantiles(samples := [each for part in parts for each in part], n=100)
        print(f"| {name} | {len(samples):,} | {cuts[49]:.2f} | {cuts[98]:.2f} | {max(samples):.2f} |")
    p99s = [[statistics.quantiles(part, n=100)[98] for part in each] for each in rounds]
    print("p99 ratio by round:", *(f"{during / without:.2f}" for without, during in p99s))
    print(f"load average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
