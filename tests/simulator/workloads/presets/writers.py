"""The `writers` workload: several tasks append through one stream writer (spec streams §15.6). They face cancellations,
outages and a rival writer that takes over the stream.

No record may be stored twice or out of order, and each must be at the position that its append returned. Every record
that the writer has queued must be stored, unless an error was raised. A writer with `reopen=True` may fail only if a
rival writer takes the stream, and must never write after the rival. A tailing reader whose reads time out must still
see exactly the stream's records.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, cast

from bookkeeper import Compression
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BackpressureError, BookKeeperError, NotEnoughBookiesError, NotOwnerError, StreamError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import EndOfStreamError
from bookkeeper.streams.policies.writing import Visibility, WritePolicy
from bookkeeper.streams.reading.reader import Record, StreamReader
from bookkeeper.streams.writing.writer import StreamWriter

from ..simulation import SHORT_TIMEOUTS, Simulation
from .base import CLUSTER_FAULTS, Preset

TASKS = 3
STEPS = 10


def expire_session(sim: Simulation, writer: StreamWriter) -> None:
    """Expire the metadata session that holds a writer's lock."""
    sim.cluster.store.expire(cast(Any, writer._sender._store)._lock.member.session)


async def fence(client: BookKeeper, ledger_id: int) -> None:
    await (await client.recover_ledger(ledger_id, password=b"")).close()


async def records_of(namespace: Namespace) -> list[Record]:
    async with namespace.open_reader("a", tail=False) as reader:
        return [record async for record in reader]


class WriterWorkload(Preset):
    """One run of the `writers` workload."""

    bookies = 3
    seconds = 5.0
    kinds = (*CLUSTER_FAULTS, "cut off client", "cut link one way")
    fault_count = 6

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        rng, self.client_settings = self.rng, {**SHORT_TIMEOUTS, "metadataTimeoutSec": 2}
        self.reopen = rng.random() < 0.75
        self.has_rival = self.cluster_faults and rng.random() < 0.25
        self.policy = WritePolicy(
            buffer_bytes=rng.choice([0, 60, 16384]),
            visibility=rng.choice(list(Visibility)),
            compression=rng.choice(list(Compression)),
            roll_records=rng.choice([None, 12, 30]),
            roll_age=rng.choice([None, 1.0]),
            pending_bytes=rng.choice([30, 1 << 20]),
        )
        self.issued: Counter[int] = Counter()
        self.accepted: list[bytes] = []
        self.refused: list[bytes] = []
        self.positions: dict[bytes, DLSN] = {}
        self.futures: dict[bytes, asyncio.Future[DLSN]] = {}
        self.errors: list[BookKeeperError] = []
        self.barrier_failed = False
        self.flushed: list[bytes] = []
        self.tailed: list[Record] = []

    def new_payloads(self, task: int, count: int) -> list[bytes]:
        first = self.issued[task]
        self.issued[task] += count
        return [b"%d %d" % (task, n) for n in range(first, first + count)]

    async def step(self, writer: StreamWriter, task: int) -> None:
        style = self.rng.choice(["one", "batch", "sets", "nowait", "nowait", "soon", "many", "flush", "roll"])
        payloads = self.new_payloads(task, 1 if style == "one" else self.rng.randint(1, 6))
        self.busy()
        if style in ("one", "batch", "sets"):
            await self.append_and_wait(writer, style, payloads)
        elif style == "many":
            assert await writer.append_many(iter(payloads)) == len(payloads)
            self.flushed += payloads
        elif style in ("flush", "roll"):
            await self.barrier(writer, getattr(writer, style))
        else:
            for payload in payloads:
                try:
                    future = writer.append_nowait(payload) if style == "nowait" else await writer.append_soon(payload)
                except BackpressureError:
                    self.refused.append(payload)
                    continue
                self.accepted.append(payload)
                self.futures[payload] = future
                if self.rng.random() < 0.1:
                    await future

    async def append_and_wait(self, writer: StreamWriter, style: str, payloads: list[bytes]) -> None:
        try:
            if style == "one":
                positions: Iterable[DLSN] = [await writer.append(payloads[0])]
            else:
                positions = await writer.append_batch(payloads, as_sets=style == "sets")
        except asyncio.CancelledError:
            if self.policy.pending_bytes > 1000:  # it did not have to wait for capacity
                self.accepted += payloads
            raise
        self.positions.update(zip(payloads, positions, strict=True))

    async def barrier(self, writer: StreamWriter, call: Callable[[], Awaitable[object]]) -> None:
        """Await `call`, which is the writer's `flush`, `close` or `roll`, and note which records must now be durable.

        A successful flush or close makes all earlier records durable, unless one of these methods has failed before.
        """
        before = list(self.accepted)
        try:
            await call()
        except BookKeeperError as error:
            if isinstance(error, NotEnoughBookiesError) and writer._sender.failure is None:
                return  # a postponed roll
            self.barrier_failed = True
            raise
        if call.__name__ != "roll" and not self.barrier_failed:
            self.flushed += before

    async def produce(self, writer: StreamWriter, task: int) -> None:
        for _ in range(STEPS):
            try:
                async with asyncio.timeout(self.rng.choice([None, None, 0, self.rng.uniform(0, 0.03)])):
                    await self.step(writer, task)
            except BookKeeperError as error:
                self.errors.append(error)
                return
            except TimeoutError:
                self.counts["cancelled appends"] += 1
            await asyncio.sleep(self.rng.choice([0, 0.002, 0.05, 1]))

    async def write(self, writer: StreamWriter) -> None:
        await asyncio.gather(*(self.produce(writer, task) for task in range(TASKS)))
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self.rng.uniform(0, 0.02)):
                    await self.barrier(writer, writer.close)
            await self.barrier(writer, writer.close)
        except BookKeeperError as error:
            self.errors.append(error)

    async def rival(self, namespace: Namespace) -> None:
        await asyncio.sleep(self.rng.uniform(0, 2))
        with suppress(BookKeeperError):
            async with namespace.open_writer("a", lock_timeout=None) as writer:
                await asyncio.sleep(self.rng.choice([0, 1]))
                self.positions[b"9 0"] = await writer.append(b"9 0")

    async def tail(self, reader: StreamReader) -> None:
        async with reader:
            while True:
                try:
                    async with asyncio.timeout(self.rng.choice([0, 0.005, 5])):
                        self.tailed += await reader.read(self.rng.randint(1, 4))
                except EndOfStreamError:
                    return
                except StreamError:
                    raise
                except BookKeeperError:
                    await asyncio.sleep(0.5)
                except TimeoutError:
                    continue

    async def fence_segment(self, writer: StreamWriter, client: BookKeeper) -> None:
        """Fence the writer's ledger as autorecovery does, while responses to its appends are held back."""
        progress = self.rng.randint(3, 60)
        while self.issued.total() < progress and not writer._sender.task.done():
            await asyncio.sleep(0.004)
        if (segment := writer._sender._segment) is None or not self.sim.allow_fault("fence segment", "w"):
            return
        if self.has_rival:
            with suppress(StreamError):
                expire_session(self.sim, writer)
        for bookie in self.cluster.names:
            self.sim.mute(bookie, "w")
        await asyncio.sleep(self.rng.uniform(0, 0.05))
        with suppress(BookKeeperError):
            await fence(client, segment.metadata.ledger_id)
        await asyncio.sleep(self.rng.uniform(0.5, 5))
        for bookie in self.cluster.names:
            self.sim.mute(bookie, "w", False)

    async def start_preset(self) -> list[str]:
        sim, own, other = self.sim, await self.create_namespace("w"), await self.namespace("r")
        writer = await sim.on("w", own.open_writer("a", create=True, policy=self.policy, reopen=self.reopen))
        self.clients["tail"] = self.watch(sim.begin("r", self.tail(await sim.on("r", other.open_reader("a")))))
        self.clients["write"] = self.watch(sim.begin("w", self.write(writer)))
        if self.has_rival:
            self.clients["rival"] = self.watch(sim.begin("r", self.rival(other)))
        if self.cluster_faults and self.rng.random() < 0.5:
            self.clients["fence"] = self.watch(sim.begin("r", self.fence_segment(writer, other.client)))
        self.lose_store_messages(self.rng.choice([0, 0.02]))
        return ["w"]

    async def finish_preset(self) -> None:
        await self.join(*(name for name in self.clients if name != "tail"))
        await self.sim.on("m", self.seal(await self.namespace("m")))
        await self.join("tail")

    async def seal(self, namespace: Namespace) -> None:
        await asyncio.sleep(2)
        async with namespace.open_writer("a", reopen=True) as writer:  # the lock is free, also after a failure
            await writer.mark_end()
        assert not [finding async for segment in namespace.verify("a") for finding in segment.findings], (
            "verify found errors"
        )

    async def check(self, namespace: Namespace) -> None:
        records = await records_of(namespace)
        stored = {record.payload: record.position for record in records}
        assert len(stored) == len(records), "a record is stored twice"
        assert [record.sequence_id for record in records] == list(range(len(records))), "sequence ids have a gap"
        assert self.tailed == records, "the tailing reader saw other records"
        for task in range(TASKS):
            numbers = [int(payload.split()[1]) for payload in stored if payload.startswith(b"%d " % task)]
            assert numbers == sorted(numbers), "a task's records are out of order"
        pipelined = [payload for payload in stored if payload in self.futures]
        for task in range(TASKS):
            mine = [payload for payload in self.futures if payload.startswith(b"%d " % task)]
            found = [payload for payload in pipelined if payload in mine]
            assert found == mine[: len(found)], "the stream has a hole"
        for payload, future in self.futures.items():
            if not future.cancelled() and future.exception() is None:
                self.positions[payload] = future.result()
        assert self.positions.items() <= stored.items(), "an acknowledged record is not at its position"
        assert set(self.flushed) <= set(stored), "a record is missing, and no failure was raised"
        assert not set(self.refused) & set(stored), "a refused record is stored"
        assert b"9 0" not in list(stored)[:-1], "the writer took the stream back"
        if self.reopen or not self.cluster_faults:
            assert all(self.has_rival and isinstance(error, NotOwnerError) for error in self.errors), self.errors
