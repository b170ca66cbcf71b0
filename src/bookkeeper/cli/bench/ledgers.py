"""Benchmarks of ledger appends, reads and tailing.

Latency is from the call of an append, or from the request of a read, to its completion. With `write --rate` it is from
the time at which the append was due. Rates are of acknowledged entries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Annotated

import typer

from ...client.client import BookKeeper
from ...client.entry import LedgerEntry
from ...client.reader import LedgerReader
from ...client.writer import LedgerWriter
from ...errors import BackpressureError, BookKeeperError
from ...runtime import Runtime
from ...runtime.concurrency import gather_bounded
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

ReadSpan = Callable[[int, int], Awaitable[list[LedgerEntry]]]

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
            result = Result(f"write {size} B", size)
            with stoppable() as stop:
                producer = _Producer(runtime, cycle(writers), bytes(i & 0xFF for i in range(size)), window, stop)
                feed = producer.at_full_speed if rate is None else partial(producer.at_rate, rate)
                for took, found in ((warm, Result("warm-up", size)), (seconds, result)):
                    await run_timed(runtime, [feed(runtime.now() + took, found)], took, found)
                await gather_bounded(lambda writer: writer.close(drain=True), writers, CALLS_AT_ONCE)
        if not as_json:
            console.print(f"ledgers: {', '.join(str(writer.id) for writer in writers)}")
        total = sum(writer.last_add_confirmed + 1 for writer in writers)  # including the warm-up
        ids = [writer.id for writer in writers]
        return report(result, as_json, stop, ledgers=ids, total=total, cpu_seconds=round(result.cpu_seconds, 3))

    raise typer.Exit(execute(main))


@dataclass
class _Producer:
    """Appends to the ledgers in rotation, with at most `window` appends in flight across them.

    One task serves all ledgers. A task per ledger would wake up for every entry, and measure the event loop.
    """

    runtime: Runtime
    writers: Iterator[LedgerWriter]
    payload: bytes
    window: int
    stop: Stop

    async def at_full_speed(self, deadline: float, result: Result) -> None:
        """Keep the window full until the deadline or `stop`. Each append counts with the latency of its batch."""
        in_flight: deque[tuple[float, list[asyncio.Future[int]]]] = deque()
        size = max(1, min(BATCH, self.window // BATCHES_IN_FLIGHT))
        while True:
            now = self.runtime.now()
            if len(in_flight) < self.window // size and now < deadline and self.stop.signal is None:
                in_flight.append((now, await self._send(size)))
            elif in_flight:
                started, batch = in_flight.popleft()
                for future in reversed(batch):  # the last usually completes last, so this wakes up once
                    await future
                result.latency.record(self.runtime.now() - started, size)
                result.entries += size
            else:
                return

    async def at_rate(self, rate: float, deadline: float, result: Result) -> None:
        """Append at a fixed rate until the deadline or `stop`.

        Latency counts from the time at which an append was due. Otherwise a stall, which also delays the appends
        behind it, would count only for those already in flight.
        """
        in_flight: dict[asyncio.Future[int], float] = {}
        failed: list[asyncio.Future[int]] = []

        def done(future: asyncio.Future[int]) -> None:
            due = in_flight.pop(future)
            if future.cancelled() or future.exception() is not None:
                failed.append(future)
            else:
                result.latency.record(self.runtime.now() - due)
                result.entries += 1

        started, sent = self.runtime.now(), 0
        while (now := self.runtime.now()) < deadline and self.stop.signal is None and not failed:
            for future in await self._send(min(int((now - started) * rate) - sent, self.window - len(in_flight))):
                sent += 1
                in_flight[future] = started + sent / rate
                future.add_done_callback(done)
            await asyncio.sleep(PACE_SECONDS)
        await asyncio.gather(*in_flight, *failed)

    async def _send(self, count: int) -> list[asyncio.Future[int]]:
        futures, payload = [], self.payload
        for writer in islice(self.writers, count):
            try:
                futures.append(writer.append_nowait(payload))
            except BackpressureError:
                futures.append(await writer.append_soon(payload))
        return futures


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
    by_id: Annotated[bool, typer.Option("--by-id", help="Read --step scattered entries with each call.")] = False,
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
            in_batches = batch and not (ranges or by_id)
            result = Result("batch read" if in_batches else "read", reader.length // (last + 1))
            if limit is not None:
                last = min(last, limit - 1)
            with stoppable() as stop:
                call = _read_call(reader, last + 1, in_batches, by_id)
                await _measure_reads(runtime, call, _spans(last, step, once, scatter), seconds, window, result, stop)
        return report(result, as_json, stop)

    raise typer.Exit(execute(main))


def _read_call(reader: LedgerReader, count: int, batch: bool, by_id: bool) -> ReadSpan:
    if by_id:
        return lambda first, last: reader.read_entries([place * SCATTER % count for place in range(first, last + 1)])
    if batch:
        return lambda first, last: reader.batch_read(first, max_count=last - first + 1)
    return reader.read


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
    read_span: ReadSpan,
    spans: Iterator[tuple[int, int]],
    seconds: float,
    window: int,
    result: Result,
    stop: Stop,
) -> None:
    started = runtime.now()
    deadline = started + seconds

    async def worker() -> None:
        while (now := runtime.now()) < deadline and stop.signal is None and (span := next(spans, None)) is not None:
            got = await read_span(*span)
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
    warm: Annotated[float, duration_option("--warm", help="Warm-up time in seconds.")] = 0.0,
    parallel: Annotated[bool, typer.Option("--parallel", help="Poll all replicas at once.")] = False,
) -> None:
    """Measure the latency from append to delivery at a tailing reader."""

    async def main(runtime: Runtime) -> int:
        result = Result(f"tail at {rate}/s", size)
        async with _connect(runtime, cluster, protocol) as writing, _connect(runtime, cluster, protocol) as reading:
            writer = await _create(writing, ensemble, write_quorum, ack_quorum)
            reader = await reading.open_ledger(writer.id, password=PASSWORD)
            with stoppable() as stop:
                await _measure_tailing(
                    runtime, writer, reader.tail(parallel=parallel), size, rate, warm, seconds, result, stop
                )
            await reader.close()
        return report(result, as_json, stop)

    raise typer.Exit(execute(main))


async def _measure_tailing(
    runtime: Runtime,
    writer: LedgerWriter,
    entries: AsyncIterator[LedgerEntry],
    size: int,
    rate: int,
    warm: float,
    seconds: float,
    result: Result,
    stop: Stop,
) -> None:
    sent: dict[int, float] = {}

    async def follow() -> None:
        async for entry in entries:
            if (sent_at := sent.pop(entry.entry_id)) >= started + warm:
                result.latency.record(runtime.now() - sent_at)
                result.entries += 1

    follower = asyncio.ensure_future(follow())
    started = runtime.now()
    count = 0
    try:
        while (elapsed := runtime.now() - started) < warm + seconds and stop.signal is None and not follower.done():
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
    result.seconds = max(0.0, runtime.now() - started - warm)
