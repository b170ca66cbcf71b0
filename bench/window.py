"""What one append costs the client, in microseconds of CPU time, without network and bookies.

    python -m bench.window [entries]

(a) the pending window alone: push, the acks of the write set, confirm; (b) a whole writer over transports that
acknowledge everything when the loop turns, in batches: digest, frame, window, futures. Best of several runs.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any

import uvloop

from bookkeeper.client.context import ClientContext
from bookkeeper.client.wire.pool import ConnectionPool
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.config import ClientConfiguration
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.memory import MemoryDriver, MemoryStore
from bookkeeper.protocol import v2
from bookkeeper.protocol.digest import digest_for, master_key
from bookkeeper.protocol.entry import entry_id_of
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import AddResponse, Status
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.quorum.window import PendingWindow
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.tasks import TaskScope
from bookkeeper.types import BookieId, DigestType

from .client import NobodyDialer, NoTransport

BATCH = 200
"""Appends between two turns of the loop, and acks in a batch."""

RUNS = 5
PAYLOAD = b"x" * 100
V2_ENTRY_AT = 24
QUORUMS = ((3, 3, 2), (3, 2, 2), (5, 3, 2), (1, 1, 1))


def best(run: Callable[[], float]) -> float:
    return min(run() for _ in range(RUNS))


def window_alone(count: int, quorum: tuple[int, int, int]) -> float:
    schedule = Distribution(*quorum)
    window = PendingWindow(schedule)
    frame = bytes(164)
    batches = [
        [
            [e for e in range(start, start + BATCH) if schedule.has_entry(e, index)]
            for index in range(schedule.ensemble_size)
        ]
        for start in range(0, count, BATCH)
    ]
    started = time.process_time()
    for batch in batches:
        for _ in range(BATCH):
            window.push(window.lap + 1, 100, frame)
        for index, ids in enumerate(batch):
            window.ack(index, ids)
            window.confirm()
    elapsed = time.process_time() - started
    assert window.lac == count - 1
    assert not window.open
    return elapsed / count * 1e6


class AckingTransport(NoTransport):
    """Acknowledges every add in the next loop iteration. `cost` is the CPU time spent playing the bookie."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._protocol = protocol
        self._frames = FrameSplitter()
        self.cost = 0.0

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: Any) -> None:
        started = time.process_time()
        ids = [entry_id_of(body[V2_ENTRY_AT:]) for body in self._frames.feed(bytes(data))]
        acks = b"".join(v2.encode_response(AddResponse(Status.EOK, 0, entry_id)) for entry_id in ids)
        asyncio.get_running_loop().call_soon(self._protocol.data_received, acks)
        self.cost += time.process_time() - started


async def writer_seconds(count: int, digest: DigestType, mode: str) -> float:
    runtime = RealRuntime()
    driver = MemoryDriver(MemoryStore(runtime), runtime)
    await driver.open()
    tasks = TaskScope(runtime, "bench")
    transports: list[AckingTransport] = []

    class Dialer(NobodyDialer):
        async def dial(self, bookie: BookieId, protocol: asyncio.Protocol) -> None:
            transports.append(AckingTransport(protocol))
            protocol.connection_made(transports[-1])

    config = ClientConfiguration()
    pool = ConnectionPool(runtime, config, driver.discovery)
    pool._dialer = Dialer(runtime, config, driver.discovery)
    context = ClientContext(
        runtime=runtime,
        config=config,
        driver=driver,
        bookies=pool,
        send_scheduler=pool.send_scheduler,
        placement=None,  # type: ignore[arg-type]
        tasks=tasks,
    )
    ensemble = tuple(BookieId(f"b{i}:3181") for i in range(3))
    metadata = await driver.ledgers.create(0, LedgerMetadata(0, 3, 3, 2, {0: ensemble}))
    writer = LedgerWriter(context, metadata, digest_for(digest, b""), master_key(b""))
    started = time.process_time()
    if mode == "append_nowait":
        for _ in range(count // BATCH):
            futures = [writer.append_nowait(PAYLOAD) for _ in range(BATCH)]
            await futures[-1]
    elif mode == "append_many":
        await writer.append_many(PAYLOAD for _ in range(count))
    else:
        for _ in range(count // BATCH):
            await asyncio.gather(*(writer.append(PAYLOAD) for _ in range(BATCH)))
    elapsed = time.process_time() - started - sum(transport.cost for transport in transports)
    assert writer.last_add_confirmed == count - 1
    await writer.close()
    await pool.close()
    await tasks.close()
    await driver.close()
    return elapsed / count * 1e6


def on_uvloop(work: Coroutine[Any, Any, float]) -> float:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(work)


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 40_000
    count -= count % BATCH
    for quorum in QUORUMS:
        print(f"window {quorum}: {best(lambda q=quorum: window_alone(count, q)):.2f} us an entry")  # type: ignore[misc]
    for digest in (DigestType.CRC32C, DigestType.DUMMY, DigestType.MAC):
        cost = best(lambda d=digest: on_uvloop(writer_seconds(count, d, "append_nowait")))  # type: ignore[misc]
        print(f"writer, append_nowait, {digest.value}: {cost:.2f} us an entry")
    for mode in ("append_many", "append (a task each)"):
        cost = best(lambda m=mode: on_uvloop(writer_seconds(count, DigestType.CRC32C, m)))  # type: ignore[misc]
        print(f"writer, {mode}: {cost:.2f} us an entry")


if __name__ == "__main__":
    main()
