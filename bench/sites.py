"""Recovery points and takeovers of three secure nodes with 1,000 written partitions.

The bucket is on SeaweedFS, behind a proxy that adds 30 ms to each request. The CPU times are those of the nodes'
processes, and leave both out. Values have 1 KB, and compress to half.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import count
from pathlib import Path

from confluent_kafka import Producer

import bookkeeper
from bookkeeper.bookie.tier.pressure import START_SHARE
from bookkeeper.runtime.ports import free_port
from tests.support.s3 import s3_server
from tests.support.secure_site import URL, SecureSite, secure_site
from tests.support.tiering import tune

from . import meter
from .programs.delayed_proxy import request_counts
from .results import Figures
from .run import Run
from .servers import OURS, Process

TOPIC = "events"
PARTITIONS = 1000
VALUE_BYTES = 1000
RECORDS_PER_SECOND = 4000
DELAY_MS = 30
CUT_WINDOW_SECONDS = 0.1
"""The appends that begin this soon after a point's time can meet its hold."""
PATIENCE_SECONDS = 900


class Bench:
    """The store, and one site after another."""

    def __init__(self, run: Run, partitions: int = PARTITIONS) -> None:
        self.partitions = run.scaled(partitions, 3)
        self._root, port = run.directory(), free_port()
        endpoint, _ = run.hold(s3_server(self._root, volume_mb=1024))
        self.counter = self._root / "counts"
        program = [sys.executable, "-m", "bench.programs.delayed_proxy"]
        argv = [*program, port, endpoint.rpartition(":")[2], DELAY_MS, self.counter]
        run.hold(Process(argv, OURS.environment(), self._root / "proxy.txt")).wait_for_line("^listening")
        self._endpoint = f"http://127.0.0.1:{port}"
        self._numbers = count(1)

    @asynccontextmanager
    async def site(self) -> AsyncIterator[SecureSite]:
        async with secure_site(self._root / f"site{next(self._numbers)}", self._endpoint) as site:
            yield site
            await site.destroy()

    def require_space(self) -> None:
        """Refuse to measure bookies that are short of space, because they roll segments and look for uploads."""
        usage = shutil.disk_usage(self._root)
        if usage.free < (1 - START_SHARE) * usage.total:
            raise RuntimeError(f"over {START_SHARE:.0%} of the disk is unavailable; pass another --directory")

    async def add_topic(self, site: SecureSite) -> None:
        await site.run("profile create shop --kafka --write '*'")
        await site.run(f"topic create {TOPIC} --partitions {self.partitions}")
        await self.produce(site, self.partitions)

    async def produce(self, site: SecureSite, records: int, per_second: float = 1e9) -> float:
        """Write to all partitions in turn, and return the megabytes."""

        def write() -> None:
            failures: list[object] = []
            options = {"enable.idempotence": True, "linger.ms": 1000, "delivery.report.only.error": True}
            options["on_delivery"] = lambda error, _: failures.append(error)
            producer, began = Producer(site.kafka_settings() | options), time.monotonic()
            for number in range(records):
                while len(producer) > 50_000 or number > per_second * (time.monotonic() - began):
                    producer.poll(0.02)
                producer.produce(TOPIC, os.urandom(VALUE_BYTES // 2).hex(), partition=number % self.partitions)
            if producer.flush(PATIENCE_SECONDS) or failures:
                raise RuntimeError(f"not all records were acknowledged: {failures[:3]}")

        await asyncio.to_thread(write)
        return records * VALUE_BYTES / 1e6


def _processes(site: SecureSite, machines: slice = slice(None)) -> list[int]:
    nodes = [machine.process.pid for machine in site.cluster.machines[machines]]
    return [pid for node in nodes for pid in (node, *meter.descendants(node))]


def _command_of(pid: int) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()


async def _cpu_during(site: SecureSite, work: Awaitable[object], unit: str, scale: float) -> Figures:
    """Return the CPU seconds times `scale`, separately for the processes that use the bucket."""
    groups: dict[str, list[int]] = {"bookies": [], "autorecovery": [], "others": []}
    for pid in _processes(site):
        words = _command_of(pid).split(b"\0")
        name = "bookies" if b"bookie" in words else "autorecovery" if b"autorecovery" in words else "others"
        groups[name].append(pid)
    before = {name: meter.cpu_seconds(*pids) for name, pids in groups.items()}
    await work
    return {f"{name}, {unit}": (meter.cpu_seconds(*pids) - before[name]) * scale for name, pids in groups.items()}


async def _oldest_point(site: SecureSite, work: Awaitable[object]) -> float:
    """Return the highest age that the recovery point reaches during some work."""
    working, oldest = asyncio.ensure_future(work), 0.0
    async with bookkeeper.connect_admin(profile=site.profile) as admin:
        while not working.done():
            oldest = max(oldest, (await admin.tier.status()).recovery_point_age_seconds)
            await asyncio.wait([working], timeout=1)
    working.result()
    return oldest


async def _measure_load(bench: Bench, site: SecureSite, seconds: float, *, has_bucket: bool) -> Figures:
    records = round(seconds * RECORDS_PER_SECOND * bench.partitions / PARTITIONS)
    writing = bench.produce(site, records, records / seconds)
    per_megabyte = "ms per MB", 1e9 / (records * VALUE_BYTES)
    if not has_bucket:
        return await _cpu_during(site, writing, *per_megabyte)
    before = request_counts(bench.counter)
    watching = asyncio.ensure_future(_oldest_point(site, writing))
    cpu = await _cpu_during(site, watching, *per_megabyte)
    writes, reads = (now - then for now, then in zip(request_counts(bench.counter), before, strict=True))
    return cpu | {
        "oldest point, s": watching.result(),
        "writes and listings per minute": writes * 60 / seconds,
        "reads per minute": reads * 60 / seconds,
    }


async def _costs(run: Run) -> None:
    """The targets are 0.02 further cores when idle, 24 further ms per MB, and an age of two minutes."""
    bench, seconds = Bench(run), 60 * run.options.minutes
    async with bench.site() as site:
        await site.run(site.creation())
        await site.start()
        await bench.add_topic(site)
        await bench.produce(site, 20 * bench.partitions)
        for side in "without a bucket", "with a bucket":
            has_bucket = side == "with a bucket"
            if has_bucket:
                await site.run(f"tier enable {URL}", **site.credentials)
                await site.run("tier flush")
            await asyncio.to_thread(meter.wait_idle)
            bench.require_space()
            run.record("Idle", await _cpu_during(site, asyncio.sleep(seconds), "cores", 1 / seconds), side)
            run.record("Steady load", await _measure_load(bench, site, seconds, has_bucket=has_bucket), side)

        async with bookkeeper.connect(profile=site.profile) as client:  # so that each minute does an hour's moves
            await tune(client.context.driver.unwrapped, pack_periods=1)
        await site.run("tier flush")
        await bench.produce(site, bench.partitions)
        await site.run("tier flush")
        figures = await _measure_load(bench, site, seconds, has_bucket=True)
        bench.require_space()
        run.record("Steady load", figures, "with a bucket, and all entries moving out of their packs")


@contextmanager
def _frozen(pids: list[int]) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def _appends_around_a_cut(site: SecureSite, frozen: list[int]) -> Figures:
    timings: list[tuple[float, float]] = []
    async with bookkeeper.connect(profile=site.profile) as client, client.create_ledger(write_quorum=3) as writer:
        await writer.append(b"opens the connections")
        admin = bookkeeper.Admin(client)
        with _frozen(frozen):
            flushing = asyncio.ensure_future(admin.tier.flush())
            while not flushing.done():
                began = time.time()
                await writer.append(b"x")
                timings.append((began, time.time() - began))
        flushing.result()
        cut = (await admin.tier.status()).recovery_point_ms / 1000
    during = [took for began, took in timings if began + took > cut and began < cut + CUT_WINDOW_SECONDS]
    usual = statistics.median(took for _, took in timings)
    return {"longest append at the cut, ms": max(during) * 1000, "median append, ms": usual * 1000}


async def _pauses(run: Run) -> None:
    """The targets are 10 ms, and 50 ms with a frozen machine. One client appends without pauses."""
    bench = Bench(run)
    async with bench.site() as site:
        await site.found()
        await bench.add_topic(site)
        for _ in range(run.options.pairs):
            await bench.produce(site, bench.partitions)
            run.record("A cut", await _appends_around_a_cut(site, []), "healthy")
        for _ in range(run.options.pairs):
            await bench.produce(site, bench.partitions)
            bookie = [pid for pid in _processes(site, slice(2, 3)) if b"\0bookie\0" in _command_of(pid)]
            run.record("A cut", await _appends_around_a_cut(site, bookie), "one bookie frozen")


async def _takeovers(run: Run, partitions: int) -> None:
    """The targets are two minutes, and a fifth more with ten times the bytes. Each partition must accept a record."""
    bench = Bench(run, partitions)
    records = run.scaled(100_000, 100)
    async with bench.site() as site:
        await site.found()
        await bench.add_topic(site)
        megabytes = await bench.produce(site, records)
        await site.run("tier flush")
    for further in 9 * records, 0:
        async with bench.site() as site:
            began = time.monotonic()
            await site.recover("--force")
            rolled_forward = time.monotonic() - began
            await site.run("profile create shop --kafka --replace")
            await bench.produce(site, bench.partitions)
            figures = {"rolled forward, s": rolled_forward, "all partitions written, s": time.monotonic() - began}
            run.record(f"Takeover of {bench.partitions:,} partitions", figures, f"{megabytes:,.0f} MB")
            if further:
                await site.run("metadata resume-gc")
                megabytes += await bench.produce(site, further)
                await site.run("tier flush")


PARTS = {
    "costs": lambda run: asyncio.run(_costs(run)),
    "pauses": lambda run: asyncio.run(_pauses(run)),
    "takeovers of small partitions": lambda run: asyncio.run(_takeovers(run, PARTITIONS)),
    "takeovers of large partitions": lambda run: asyncio.run(_takeovers(run, PARTITIONS // 10)),
}
