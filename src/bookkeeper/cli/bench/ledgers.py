"""Benchmarks of ledger appends, reads and tailing.

Latency is from the call of an append, or from the request of a read, to its completion. Rates are of acknowledged
entries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated, Any

import typer

from ...client.client import BookKeeper
from ...client.reader import LedgerReader
from ...client.writer import LedgerWriter
from ...errors import BackpressureError, BookKeeperError
from ...metadata.walking import gather_bounded
from ...runtime import Runtime
from ..ledger import AckQuorumOption, EnsembleOption, WriteQuorumOption, quorums
from ..options import JsonOption, PasswordFileOption, PasswordOptions, duration_option, grouped, size_option
from ..output import EXIT_USAGE, console, execute, fail
from ..session import (
    Access,
    Stop,
    open_session,
    stoppable,
)
from ..settings import ClusterOptions
from .common import Result, SecondsOption, report, run_timed

BATCH = 64
"""Maximum appends between two readings of the clock."""

PASSWORD = b"bench"

PACE_SECONDS = 0.001
"""The interval at which a rate-limited benchmark sends the appends that are due."""

SCATTER = 7919
"""The stride of scattered reads. A prime, so that they cover the whole ledger."""

BATCHES_IN_FLIGHT = 8
"""Minimum batches per window. With fewer, each completed batch would leave much of the window empty."""

CALLS_AT_ONCE = 100
"""The number of ledgers created or closed concurrently, so that the metadata store can batch the requests."""

ProtocolOption = Annotated[
    str | None, typer.Option("--protocol", help="Wire protocol: auto, v2 or v3. Default: from the settings.")
]
SizeOption = Annotated[int, size_option("--size", help="Entry size in bytes.")]


async def _create(bk: BookKeeper, ensemble: int, write_quorum: int | None, ack_quorum: int | None) -> LedgerWriter:
    size, write, ack = quorums(ensemble, write_quorum, ack_quorum)
    return await bk.create_ledger(ensemble_size=size, write_quorum=write, ack_quorum=ack, password=PASSWORD)


@asynccontextmanager
async def _connect(
    runtime: Runtime, cluster: ClusterOptions, protocol: str | None, **settings: object
) -> AsyncIterator[BookKeeper]:
    if protocol not in (None, "auto", "v2", "v3"):
        fail(f"--protocol {protocol}: expected auto, v2 or v3", EXIT_USAGE)
    settings |= {"protocol": protocol, "useV2WireProtocol": False if protocol else None}
    async with open_session(runtime, cluster, Access.CLIENT, **settings) as session:
        yield session.client


@grouped
def write(
    cluster: ClusterOptions,
    size: SizeOption = 100,
    ledgers: Annotated[int, typer.Option("--ledgers", "-n", min=1, help="Number of ledgers written concurrently.")] = 1,
    window: Annotated[
        int, typer.Option("--window", min=1, help="Maximum appends in flight across all ledgers.")
    ] = 5000,
    seconds: SecondsOption = 10.0,
    warm: Annotated[float, duration_option("--warm", help="Warm-up time in seconds.")] = 3.0,
    rate: Annotated[int | None, typer.Option("--rate", "-r", min=1, help="Maximum appends per second.")] = None,
    ensemble: EnsembleOption = 3,
    write_quorum: WriteQuorumOption = None,
    ack_quorum: AckQuorumOption = None,
    protocol: ProtocolOption = None,
    as_json: JsonOption = False,
) -> None:
    """Measure append throughput and latency. With --window 1, append one entry at a time."""

    async def main(runtime: Runtime) -> int:
        async with _connect(runtime, cluster, protocol) as bk:
            writers = await gather_bounded(
                lambda _: _create(bk, ensemble, write_quorum, ack_quorum), range(ledgers), CALLS_AT_ONCE
            )
            share = max(1, window // ledgers)
            result = Result(f"write {size} B", size)
            with stoppable() as stop:
                for took, found in ((warm, Result("warm-up", size)), (seconds, result)):
                    await _measure_writes(runtime, writers, size, share, took, found, stop, rate)
                await gather_bounded(lambda writer: writer.close(drain=True), writers, CALLS_AT_ONCE)
        if not as_json:
            console.print(f"ledgers: {', '.join(str(writer.id) for writer in writers)}")
        total = sum(writer.last_add_confirmed + 1 for writer in writers)  # including the warm-up
        return report(result, as_json, stop, ledgers=[writer.id for writer in writers], total=total)

    raise typer.Exit(execute(main))


async def _measure_writes(
    runtime: Runtime,
    writers: list[LedgerWriter],
    size: int,
    window: int,
    seconds: float,
    result: Result,
    stop: Stop,
    rate: int | None = None,
) -> None:
    payload = bytes(i & 0xFF for i in range(size))
    deadline = runtime.now() + seconds
    if rate is None:
        feeders = [_feed(runtime, writer, payload, window, deadline, result, stop) for writer in writers]
    else:
        share = rate / len(writers)
        feeders = [_feed_at_rate(runtime, writer, payload, window, deadline, result, stop, share) for writer in writers]
    await run_timed(runtime, feeders, seconds, result)


async def _feed(
    runtime: Runtime,
    writer: LedgerWriter,
    payload: bytes,
    window: int,
    deadline: float,
    result: Result,
    stop: Stop | None = None,
) -> None:
    """Keep `window` appends in flight on one ledger until the deadline or `stop`, then wait for them."""
    in_flight: deque[tuple[asyncio.Future[int], float, int]] = deque()  # per batch: last append, start time, count
    pending = 0
    batch = max(1, min(BATCH, window // BATCHES_IN_FLIGHT))
    append = writer.append_nowait
    now = runtime.now()
    while now < deadline and (stop is None or stop.signal is None):
        while pending + batch > window:
            if not in_flight[0][0].done():
                await in_flight[0][0]
                now = runtime.now()
            pending -= _settled(*in_flight.popleft(), now, result)
        for _ in range(batch):
            try:
                future = append(payload)
            except BackpressureError:
                future = await writer.append_soon(payload)
        in_flight.append((future, now, batch))
        pending += batch
    for future, started, count in in_flight:
        await future
        _settled(future, started, count, runtime.now(), result)


def _settled(future: asyncio.Future[int], started: float, count: int, now: float, result: Result) -> int:
    """Record a finished batch of appends and its latency in `result`, and return `count`. Raises if it failed."""
    future.result()
    result.latency.record(now - started, count)
    result.entries += count
    return count


async def _feed_at_rate(
    runtime: Runtime,
    writer: LedgerWriter,
    payload: bytes,
    window: int,
    deadline: float,
    result: Result,
    stop: Stop,
    rate: float,
) -> None:
    """Append at a fixed rate until the deadline or `stop`, with at most `window` in flight, and time each append."""
    in_flight: set[asyncio.Future[int]] = set()
    failed: list[asyncio.Future[int]] = []

    def done(future: asyncio.Future[int], began: float) -> None:
        in_flight.discard(future)
        if future.cancelled() or future.exception() is not None:
            failed.append(future)
        else:
            result.latency.record(runtime.now() - began)
            result.entries += 1

    started = runtime.now()
    count = 0
    while runtime.now() < deadline and stop.signal is None and not failed:
        due = int((runtime.now() - started) * rate)
        while count < due and len(in_flight) < window:
            began = runtime.now()
            future = await writer.append_soon(payload)
            in_flight.add(future)
            future.add_done_callback(partial(done, began=began))
            count += 1
        await asyncio.sleep(PACE_SECONDS)
    await asyncio.gather(*in_flight, *failed)


@grouped
def read(
    ledger_id: Annotated[int, typer.Argument(min=0, help="Id of a closed ledger, such as one from `bench write`.")],
    cluster: ClusterOptions,
    seconds: SecondsOption = 10.0,
    step: Annotated[int, typer.Option("--step", min=1, help="Entries per read.")] = 1000,
    window: Annotated[int, typer.Option("--window", min=1, help="Maximum reads in flight.")] = 4,
    batch: Annotated[bool, typer.Option("--batch/--single", help="Use batch reads, or one request per entry.")] = True,
    ranges: Annotated[
        bool, typer.Option("--ranges", help="Use range reads and let the client choose the request type.")
    ] = False,
    once: Annotated[bool, typer.Option("--once", help="Stop at the end of the ledger, or after --seconds.")] = False,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, metavar="N", help="Read only the first N entries.")
    ] = None,
    scatter: Annotated[bool, typer.Option("--scatter", help="Read scattered ranges instead of sequentially.")] = False,
    password: Annotated[str, typer.Option("--password", "-p", help="Ledger password.")] = "bench",
    password_file: PasswordFileOption = None,
    protocol: ProtocolOption = None,
    as_json: JsonOption = False,
) -> None:
    """Measure read throughput and latency by reading a ledger repeatedly."""

    async def main(runtime: Runtime) -> int:
        async with (
            _connect(runtime, cluster, protocol, batchReadEnabled=batch or ranges) as bk,
            await bk.open_ledger(ledger_id, password=PasswordOptions(password, password_file).secret()) as reader,
        ):
            last = reader.last_add_confirmed
            if last < 0:
                raise BookKeeperError(f"ledger {ledger_id} has no entries to read")
            in_batches = batch and not ranges
            result = Result("batch read" if in_batches else "read", reader.length // (last + 1))
            if limit is not None:
                last = min(last, limit - 1)
            with stoppable() as stop:
                await _measure_reads(
                    runtime, reader, _spans(last, step, once, scatter), seconds, window, in_batches, result, stop
                )
        return report(result, as_json, stop)

    raise typer.Exit(execute(main))


def _spans(last: int, step: int, once: bool, scatter: bool = False) -> Iterator[tuple[int, int]]:
    """Yield the first and last entry id of each read, repeating the ledger unless `once` is set."""
    while True:
        for place in range(0, last + 1, step):
            first = place * SCATTER % (last + 1) if scatter else place
            yield first, min(first + step - 1, last)
        if once:
            return


async def _measure_reads(
    runtime: Runtime,
    reader: Any,
    spans: Iterator[tuple[int, int]],
    seconds: float,
    window: int,
    batch: bool,
    result: Result,
    stop: Stop,
) -> None:
    started = runtime.now()
    deadline = started + seconds

    async def worker() -> None:
        while (now := runtime.now()) < deadline and stop.signal is None and (span := next(spans, None)) is not None:
            first, last = span
            if batch:
                got = await reader.batch_read(first, max_count=last - first + 1)
            else:
                got = await reader.read(first, last)
            result.entries += len(got)
            result.latency.record(runtime.now() - now)

    await run_timed(runtime, (worker() for _ in range(window)), seconds, result)


@grouped
def tail(
    cluster: ClusterOptions,
    rate: Annotated[int, typer.Option("--rate", "-r", min=1, help="Appends per second.")] = 1000,
    seconds: SecondsOption = 10.0,
    size: SizeOption = 100,
    ensemble: EnsembleOption = 3,
    write_quorum: WriteQuorumOption = None,
    ack_quorum: AckQuorumOption = None,
    protocol: ProtocolOption = None,
    as_json: JsonOption = False,
) -> None:
    """Measure the latency from append to delivery at a tailing reader."""

    async def main(runtime: Runtime) -> int:
        result = Result(f"tail at {rate}/s", size)
        async with _connect(runtime, cluster, protocol) as writing, _connect(runtime, cluster, protocol) as reading:
            writer = await _create(writing, ensemble, write_quorum, ack_quorum)
            reader = await reading.open_ledger(writer.id, password=PASSWORD)
            with stoppable() as stop:
                await _measure_tailing(runtime, writer, reader, size, rate, seconds, result, stop)
            await reader.close()
        return report(result, as_json, stop)

    raise typer.Exit(execute(main))


async def _measure_tailing(
    runtime: Runtime,
    writer: LedgerWriter,
    reader: LedgerReader,
    size: int,
    rate: int,
    seconds: float,
    result: Result,
    stop: Stop,
) -> None:
    sent: dict[int, float] = {}

    async def follow() -> None:
        async for entry in reader.tail(0):
            result.latency.record(runtime.now() - sent.pop(entry.entry_id))
            result.entries += 1

    follower = asyncio.ensure_future(follow())
    started = runtime.now()
    count = 0
    try:
        while (elapsed := runtime.now() - started) < seconds and stop.signal is None and not follower.done():
            due = int(elapsed * rate)
            while count < due:
                sent[count] = runtime.now()
                await writer.append_soon(bytes(size))
                count += 1
            await asyncio.sleep(1 / rate)
        await writer.close(drain=True)
        await follower
    finally:
        follower.cancel()
        await asyncio.wait([follower])
    result.seconds = runtime.now() - started
