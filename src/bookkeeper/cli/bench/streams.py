"""Benchmarks of stream appends, reads and tailing.

Append latency runs until the acknowledgement, and tailing latency from the append until delivery to the reader.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Annotated
from zlib import crc32

import typer

from ... import Compression, Namespace, StreamReader, StreamWriter, WritePolicy
from ...errors import BookKeeperError, StreamExistsError
from ...runtime import Runtime
from ...streams.dlsn import DLSN
from ..options import JsonOption, grouped, size_option
from ..session import Stop, stoppable
from ..stream.common import NamespaceOptions, StreamName
from .common import Result, SecondsOption, report, run_timed

app = typer.Typer(no_args_is_help=True, help="Measure a stream: appends, reads and tailing.")

BATCHES_IN_FLIGHT = 4
"""The number of concurrent batch appends."""

SizeOption = Annotated[int, size_option("--size", help="Record size in bytes.")]
NewStream = Annotated[str, typer.Argument(metavar="STREAM", help="Name of a new stream, which is kept afterwards.")]


@app.command()
@grouped
def write(
    name: NewStream,
    at: NamespaceOptions,
    size: SizeOption = 100,
    batch: Annotated[
        int, typer.Option("--batch", min=1, help="Records per append. With 1, single appends are pipelined.")
    ] = 1000,
    sets: Annotated[bool, typer.Option("--sets", help="Use record sets: 4 bytes per record instead of 20.")] = False,
    window: Annotated[int, typer.Option("--window", min=1, help="Records in flight, with --batch 1.")] = 5000,
    lz4: Annotated[bool, typer.Option("--lz4", help="Compress entries with LZ4.")] = False,
    text: Annotated[bool, typer.Option("--text", help="Write log-like text instead of zeros.")] = False,
    seconds: SecondsOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Append as fast as the window allows. With --batch 1 --window 1: one record at a time."""

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        result = Result(f"write {size} B", size)
        with stoppable() as stop:
            payloads = [_text(n, size) if text else bytes(size) for n in range(batch)]
            async with await _create_writer(
                namespace, name, WritePolicy(compression=Compression.LZ4) if lz4 else None
            ) as writer:
                if batch == 1:
                    feeding = _feed(runtime, writer, payloads[0], window, seconds, result, stop)
                else:
                    feeding = _feed_batches(runtime, writer, payloads, sets, seconds, result, stop)
                await run_timed(runtime, [feeding], seconds, result)
        return report(result, as_json, stop, stream=name)

    if code := at.run(work, create=True):
        raise typer.Exit(code)


def _text(number: int, size: int) -> bytes:
    """Generate a log-like payload that differs for each `number`."""
    ids = (crc32(b"%d %d" % (number, n)) for n in range(size // 30 + 1))
    return b"".join(b"GET /orders/%d user=%x took %d ms; " % (each % 99991, each, each % 997) for each in ids)[:size]


async def _create_writer(namespace: Namespace, name: str, policy: WritePolicy | None = None) -> StreamWriter:
    """Create a stream and open its writer. An existing stream is refused, to keep test data out of it."""
    try:
        await namespace.create(name)
    except StreamExistsError:
        raise StreamExistsError(f"stream {name} already exists: choose another name, or delete it first") from None
    return await namespace.open_writer(name, policy=policy)


async def _feed(
    runtime: Runtime,
    writer: StreamWriter,
    payload: bytes,
    window: int,
    seconds: float,
    result: Result,
    stop: Stop,
) -> None:
    """Keep `window` single-record appends in flight for `seconds`."""
    in_flight: deque[tuple[asyncio.Future[DLSN], float]] = deque()
    deadline = runtime.now() + seconds
    while runtime.now() < deadline and stop.signal is None:
        while len(in_flight) < window:
            in_flight.append((writer.append_nowait(payload), runtime.now()))
        await _settle(runtime, in_flight, result)
    while in_flight:
        await _settle(runtime, in_flight, result)


async def _settle(runtime: Runtime, in_flight: deque[tuple[asyncio.Future[DLSN], float]], result: Result) -> None:
    """Wait for the oldest append, and record the latency of all completed ones."""
    await in_flight[0][0]
    now = runtime.now()
    while in_flight and in_flight[0][0].done():
        future, began = in_flight.popleft()
        future.result()
        result.latency.record(now - began)
        result.entries += 1


async def _feed_batches(
    runtime: Runtime,
    writer: StreamWriter,
    payloads: list[bytes],
    sets: bool,
    seconds: float,
    result: Result,
    stop: Stop,
) -> None:
    async def worker() -> None:
        deadline = runtime.now() + seconds
        while (began := runtime.now()) < deadline and stop.signal is None:
            await writer.append_batch(payloads, as_sets=sets)
            result.latency.record(runtime.now() - began, len(payloads))
            result.entries += len(payloads)

    async with asyncio.TaskGroup() as group:
        for _ in range(BATCHES_IN_FLIGHT):
            group.create_task(worker())


@app.command()
@grouped
def read(
    name: StreamName,
    at: NamespaceOptions,
    records: Annotated[
        bool, typer.Option("--records/--batches", help="Create an object per record, or only per entry.")
    ] = True,
    seconds: SecondsOption = 60.0,
    as_json: JsonOption = False,
) -> None:
    """Read a stream from its beginning to its current end, or until the time is up."""

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        result = Result("read", 0)
        with stoppable() as stop:
            async with namespace.open_reader(name, tail=False) as reader:
                reading = _read(runtime, reader, records, runtime.now() + seconds, result, stop)
                await run_timed(runtime, [reading], seconds, result)
        if not result.entries:
            raise BookKeeperError(f"stream {name} has no records to read")
        return report(result, as_json, stop, stream=name)

    if code := at.run(work):
        raise typer.Exit(code)


async def _read(
    runtime: Runtime, reader: StreamReader, records: bool, deadline: float, result: Result, stop: Stop
) -> None:
    size = 0
    before = runtime.now()
    async for batch in reader.batches():
        payloads = [record.payload for record in batch.records()] if records else batch.payloads()
        size += sum(map(len, payloads))
        result.entries += len(payloads)
        result.latency.record((now := runtime.now()) - before)
        before = now
        if now >= deadline or stop.signal is not None:
            break
    result.size = size // max(result.entries, 1)


@app.command()
@grouped
def tail(
    name: NewStream,
    at: NamespaceOptions,
    rate: Annotated[int, typer.Option("--rate", "-r", min=1, help="Records per second.")] = 1000,
    size: SizeOption = 100,
    seconds: SecondsOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Append at a fixed rate while a reader follows; prints the delay from append to delivery."""

    async def work(namespace: Namespace, runtime: Runtime) -> int:
        result = Result(f"tail at {rate}/s", size)
        with stoppable() as stop:
            async with (
                await _create_writer(namespace, name) as writer,
                namespace.open_reader(name) as reader,
            ):
                await _follow(runtime, writer, reader, rate, seconds, result, stop)
        return report(result, as_json, stop, stream=name)

    if code := at.run(work, create=True):
        raise typer.Exit(code)


async def _follow(
    runtime: Runtime,
    writer: StreamWriter,
    reader: StreamReader,
    rate: int,
    seconds: float,
    result: Result,
    stop: Stop,
) -> None:
    sent: deque[float] = deque()
    started = runtime.now()

    async def feed() -> None:
        count = 0
        while (elapsed := runtime.now() - started) < seconds and stop.signal is None:
            while count <= int(elapsed * rate):
                sent.append(runtime.now())
                writer.append_nowait(bytes(result.size))
                count += 1
            await asyncio.sleep(1 / rate)
        await writer.flush()

    feeding = asyncio.ensure_future(feed())
    try:
        while not feeding.done() or sent:
            for _ in await reader.read(10_000, timeout=0.1):
                result.latency.record(runtime.now() - sent.popleft())
                result.entries += 1
        await feeding
    finally:
        feeding.cancel()
        await asyncio.wait([feeding])
    result.seconds = runtime.now() - started
