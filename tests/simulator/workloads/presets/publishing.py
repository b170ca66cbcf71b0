"""The `streams` workload: clients append to one stream, publish batches to it atomically, truncate it and read it, all
concurrently (spec streams §15.7, §10).

Two publishers each write numbered batches (epochs) to new ledgers, and then add those to the stream in one step. After
a crash, a publisher does not know whether its last batch was added, and repeats it. Two writers compete for the stream
and append to it. One reader tails it from the start, and the stream is truncated behind that reader.

The reader must receive every acknowledged or published record exactly once, in the order of its producer and with
consecutive sequence ids. What remains of the stream must be a suffix of those records.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

from bookkeeper.errors import BookKeeperError, StreamStateError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import EndOfStreamError, TruncatedError
from bookkeeper.streams.formats.sink_marker import PublishKey
from bookkeeper.streams.policies.writing import WritePolicy
from bookkeeper.streams.reading.reader import EARLIEST, Record
from bookkeeper.streams.writing.writer import StreamWriter

from ..simulation import Simulation
from ..streams.base import machine_of
from .base import MAX_CRASHES, SMALL_TRANSACTIONS, Preset

POLICY = WritePolicy(buffer_bytes=200, roll_records=15)
EPOCHS = 6
BATCHES = 30


class PublishingWorkload(Preset):
    """One run of the `streams` workload."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        self.limits = SMALL_TRANSACTIONS
        self.batches = 0
        self.acknowledged: list[bytes] = []
        self.published: list[bytes] = []
        self.attempted: set[bytes] = set()
        """Every record that a client tried to add, and that the stream may therefore contain."""
        self.seen: list[Record] = []
        """The records that the tailing reader received."""
        self.truncated_to = EARLIEST

    async def publish(self, sink: str, namespace: Namespace) -> None:
        """Publish `EPOCHS` numbered batches as the publisher `sink`, resuming after the last known success."""
        while (epoch := sum(1 for each in self.published if each.startswith(f"{sink} ".encode())) // 4) < EPOCHS:
            records = [f"{sink} {epoch} {n}".encode() for n in range(4)]
            self.attempted.update(records)
            try:
                staging = await namespace.stage(sink, epoch)
                drafts = []
                for payloads in [records[:1], records[1:3], records[3:]] if epoch % 2 else [records]:
                    async with await staging.open_segment("a", POLICY) as segment:
                        await segment.append_batch(payloads)
                        drafts.append(await segment.finish())
                self.busy()
                key = PublishKey(sink, epoch, f"print {epoch}")
                await namespace.publish_segments({"a": drafts}, key, staging=staging, lock_timeout=None)
            except BookKeeperError:
                assert not self.calm, "a publisher failed in a calm run"
                await asyncio.sleep(0.1)
                continue
            self.published += records

    async def write(self, namespace: Namespace) -> None:
        while len(self.acknowledged) < BATCHES * 3:
            try:
                async with namespace.open_writer("a", policy=POLICY, lock_timeout=None) as writer:
                    for _ in range(3):
                        self.batches += 1
                        records = [f"writer {self.batches} {i}".encode() for i in range(3)]
                        self.attempted.update(records)
                        self.busy()
                        if self.rng.random() < 0.5:
                            await writer.append_batch(records)
                            self.acknowledged += records
                        else:
                            await self.pipeline(writer, records)
                        if self.rng.random() < 0.05:
                            self.crash(machine_of(namespace))  # right after an acknowledgement
                        await asyncio.sleep(self.rng.uniform(0.0, 0.05))
            except BookKeeperError:
                assert not self.calm, "a writer failed in a calm run"
            await asyncio.sleep(self.rng.uniform(0.0, 0.1))

    async def pipeline(self, writer: StreamWriter, records: list[bytes]) -> None:
        futures = [writer.append_nowait(record) for record in records]
        for record, future in zip(records, futures, strict=True):
            await future
            self.acknowledged.append(record)

    async def follow(self, namespace: Namespace) -> None:
        start: DLSN = self.seen[-1].position.next() if self.seen else EARLIEST
        while True:
            try:
                async with namespace.open_reader("a", start) as reader:
                    async for record in reader:
                        self.seen.append(record)
                        start = record.position.next()
            except EndOfStreamError:
                return
            except (TruncatedError, StreamStateError):
                raise
            except BookKeeperError:
                assert self.cluster_faults, "the reader failed on a healthy cluster"
                await asyncio.sleep(0.1)

    async def truncate(self, namespace: Namespace) -> None:
        """Until cancelled, keep truncating the stream, leaving the last 20 records that the tailing reader received."""
        while True:
            await asyncio.sleep(self.rng.uniform(0.05, 0.3))
            if not self.seen:
                continue
            self.truncated_to = self.seen[max(len(self.seen) - 20, 0)].position
            try:
                await namespace.truncate("a", self.truncated_to, delete=self.rng.random() < 0.5)
            except BookKeeperError:
                assert self.cluster_faults, "truncation failed on a healthy cluster"

    async def start_preset(self) -> list[str]:
        await self.sim.on("m", (await self.create_namespace("m")).create("a"))
        self.launch("r", self.follow)
        self.launch("t", self.truncate)
        for number in (1, 2):
            self.launch(f"p{number}", partial(self.publish, f"p{number}"), crashes=MAX_CRASHES)
            self.launch(f"w{number}", self.write, crashes=MAX_CRASHES)
        self.lose_store_messages(0.01)
        return list(self.clients)

    async def finish_preset(self) -> None:
        await self.join("p1", "p2", "w1", "w2")
        self.stop("t")
        await self.sim.on("m", self.seal(await self.namespace("m")))
        await self.join("r")

    async def seal(self, namespace: Namespace) -> None:
        await namespace.collect_staged(lost_after=-1, lock_timeout=None)
        await namespace.truncate("a", EARLIEST, delete=True)  # finishes an interrupted truncation
        await namespace.seal("a", lock_timeout=None)

    async def check(self, namespace: Namespace) -> None:
        payloads = [record.payload for record in self.seen]
        assert [record.sequence_id for record in self.seen] == list(range(len(self.seen))), "sequence ids have a gap"
        positions = [record.position for record in self.seen]
        assert positions == sorted(set(positions)), "positions are out of order"
        txids = [record.txid for record in self.seen]
        assert txids == sorted(txids), "transaction ids decrease"
        counts = Counter(payloads)
        assert not [payload for payload in payloads if counts[payload] > 1], "a record was read twice"
        assert {*self.acknowledged, *self.published} <= set(payloads) <= self.attempted, "a record is lost or invented"
        for sink in ("p1", "p2"):
            own = [payload for payload in payloads if payload.startswith(f"{sink} ".encode())]
            assert own == [f"{sink} {epoch} {n}".encode() for epoch in range(EPOCHS) for n in range(4)], (
                f"{sink}: {own}"
            )
        left: list[bytes] = []
        try:
            async with namespace.open_reader("a", tail=False) as reader:
                async for batch in reader.batches():
                    left += batch.payloads()
        except EndOfStreamError:
            pass
        assert left, "the stream is empty"
        assert left == payloads[-len(left) :], "the remaining records are not a suffix of those read"
        kept = [record.payload for record in self.seen if record.position >= self.truncated_to]
        assert left[-len(kept) :] == kept, "truncation removed too much"
        segments = (await namespace.info("a")).segments
        for segment in segments:
            ledger = await namespace.client.get_ledger_metadata(segment.ledger_id)
            assert ledger.closed, "a segment's ledger is not closed"
            assert segment.last_entry <= ledger.last_entry_id, "a segment ends after its ledger"
        numbers = [segment.number for segment in segments]
        assert numbers == list(range(numbers[0], numbers[0] + len(numbers))), "segment numbers have a gap"
