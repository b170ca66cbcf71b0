"""The `demo-site` command, which recovers a destroyed cluster from its bucket.

1. Start a cluster with a broker, and a directory as its bucket.
2. Run Kafka transactions that each write a debit and a credit, and abort some of them.
3. While they run, have the cluster take a recovery point. A few seconds later, kill it and delete its files.
4. Start a new cluster from the bucket, and compare what a consumer gets with what was committed.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import bookkeeper

from ...errors import ConfigurationError
from ...runtime import Runtime
from ...runtime.ports import HOST, free_port
from ...version import install_hint
from ..output import cli_errors, console, execute, print_table
from .ledger import DemoFailure

TOPICS = "debits", "credits"
ABORTS_EVERY = 5
WRITE_SECONDS = 3.0
"""How long transactions run before the recovery point, and again after it."""
PATIENCE_SECONDS = 120.0


def demo_site() -> None:
    """Destroy a cluster during transactions, start a new one from its bucket, and check that none is torn."""
    with cli_errors():
        if importlib.util.find_spec("kafka") is None:
            raise ConfigurationError(f"this demo needs the broker: {install_hint('broker')}")
    logging.getLogger("kafka").setLevel(logging.CRITICAL)  # it reports the destruction at length
    with tempfile.TemporaryDirectory(prefix="bookkeeper-demo-") as directory:
        execute(lambda runtime: _demo(runtime, Path(directory)))


@dataclass(frozen=True, slots=True)
class _Site:
    process: asyncio.subprocess.Process
    uri: str
    broker: str


@asynccontextmanager
async def _site(directory: Path, *options: str) -> AsyncIterator[_Site]:
    """Run `localbookie` with a broker, and yield once that serves."""
    port = free_port()
    words = ["-m", "bookkeeper", "localbookie", "--dir", str(directory), "--broker-port", str(port), *options]
    log = directory.with_suffix(".log")
    with log.open("wb") as errors:
        process = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=subprocess.PIPE, stderr=errors)
    try:
        assert process.stdout is not None
        printed: dict[str, str] = {}
        while "bootstrap.servers" not in printed:
            line = await asyncio.wait_for(process.stdout.readline(), PATIENCE_SECONDS)
            if not line:
                raise DemoFailure(f"the cluster has not started: {log.read_text(errors='replace')}")
            key, _, value = line.decode().strip().partition("=")
            printed[key] = value
        yield _Site(process, printed["metadataServiceUri"], f"{HOST}:{port}")
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


class _Transfers(threading.Thread):
    """Runs numbered transactions until one fails."""

    def __init__(self, broker: str) -> None:
        from kafka import KafkaProducer

        super().__init__(daemon=True)
        self.committed: dict[int, float] = {}
        """When each commit was acknowledged, in seconds since 1970."""
        self._producer = KafkaProducer(bootstrap_servers=broker, transactional_id="transfers")

    def run(self) -> None:
        from kafka.errors import KafkaError

        producer = self._producer
        with suppress(KafkaError):
            producer.init_transactions()
            for number in count(1):
                producer.begin_transaction()
                for topic in TOPICS:
                    producer.send(topic, b"%d" % number).get()
                if number % ABORTS_EVERY:
                    producer.commit_transaction()
                    self.committed[number] = time.time()
                else:
                    producer.abort_transaction()

    def close(self) -> None:
        from kafka.errors import KafkaTimeoutError

        with suppress(KafkaTimeoutError):
            self._producer.close(timeout=0)


def _consume(broker: str, topic: str) -> set[int]:
    """Return the transactions of which a consumer of committed records gets a record in this topic."""
    from kafka import KafkaConsumer, TopicPartition

    partition = TopicPartition(topic, 0)
    deadline = time.monotonic() + PATIENCE_SECONDS
    found: set[int] = set()
    with closing(KafkaConsumer(bootstrap_servers=broker)) as consumer:
        end = consumer.end_offsets([partition])[partition]
    with closing(KafkaConsumer(bootstrap_servers=broker, isolation_level="read_committed")) as consumer:
        consumer.assign([partition])
        consumer.seek(partition, 0)
        while consumer.position(partition) < end:
            if time.monotonic() > deadline:
                raise DemoFailure(f"{topic} is not readable up to offset {end}")
            found.update(int(each.value) for each in consumer.poll(500).get(partition, ()))
    return found


async def _demo(runtime: Runtime, directory: Path) -> None:
    bucket = (directory / "bucket").as_uri()
    async with _site(directory / "old", "--bucket", bucket) as old:
        console.print("cluster    three bookies and a broker, with a directory as their bucket")
        with closing(_Transfers(old.broker)) as transfers:
            point_time = await _write_and_destroy(runtime, old, transfers)
    shutil.rmtree(directory / "old", ignore_errors=True)  # the bookies, which end with their parent, may be quicker
    console.print(f"destroyed  every process and file, after {len(transfers.committed):,} commits")

    began = runtime.now()
    async with _site(directory / "new", "--from-bucket", bucket, "--force") as new:
        took = runtime.now() - began
        debits, credits = [await asyncio.to_thread(_consume, new.broker, topic) for topic in TOPICS]
    _report(transfers.committed, debits, credits, point_time, took)


async def _write_and_destroy(runtime: Runtime, site: _Site, transfers: _Transfers) -> float:
    """Return the time of the last recovery point, in seconds since 1970."""
    transfers.start()
    async with asyncio.timeout(PATIENCE_SECONDS), bookkeeper.connect_admin(site.uri, runtime=runtime) as admin:
        while not transfers.committed:
            if not transfers.is_alive():
                raise DemoFailure("the first transaction has failed")
            await asyncio.sleep(0.1)
        await asyncio.sleep(WRITE_SECONDS)
        await admin.tier.flush()
        status = await admin.tier.status()
    assert status is not None
    assert status.recovery_point_ms is not None
    console.print("point      taken by `tier flush`, in place of the one that comes each minute")
    await asyncio.sleep(WRITE_SECONDS)
    site.process.kill()
    return status.recovery_point_ms / 1000


def _report(committed: dict[int, float], debits: set[int], credits: set[int], point_time: float, took: float) -> None:
    whole = debits & credits
    torn = debits ^ credits
    aborted = {number for number in debits | credits if number % ABORTS_EVERY == 0}
    lost = [at for number, at in committed.items() if number not in whole]
    promised = [at for at in lost if at < point_time]
    seconds_lost = max(lost) - min(lost) if lost else 0.0
    rows = [
        ("new site", f"serving after {took:.1f} s"),
        ("recovered", f"{len(whole):,} transactions"),
        ("lost after the point", f"{len(lost):,} transactions, of the last {seconds_lost:.1f} s"),
        ("lost before the point", f"{len(promised):,}"),
        ("aborted but visible", f"{len(aborted):,}"),
        ("torn", f"{len(torn):,}"),
    ]
    print_table(None, ["what", "result"], rows)
    if torn or aborted or promised or not whole:
        raise DemoFailure("the new site does not match its recovery point")
    console.print(f"seconds lost = {seconds_lost:.1f}, torn = 0")
