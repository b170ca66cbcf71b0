"""The `delivery` workload: checks that a stream's readers miss no record while writers crash, clocks are wrong and
metadata is restored from a backup.

There are two readers. The consumer remembers how far it has read, and must get every acknowledged record exactly once,
or an error that reports it as missed. The subscriber keeps its progress in the metadata store, and must get every
record at least once. Records that a restore removed are exempt.

No two records may get the same position in the stream, and retention must not delete a record early. A writer that has
lost the stream to another must fail `confirm_ownership`. The last records must arrive even if the writers and the
client that runs `Namespace.maintain` are dead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

from bookkeeper import (
    BookKeeperError,
    Position,
    RetentionMode,
    RetentionPolicy,
    StalePositionError,
    StreamPolicy,
    TruncatedError,
    Visibility,
    WritePolicy,
)
from bookkeeper.metadata.stores.records.ledgers import next_id_of
from bookkeeper.metadata.stores.records.store import Record, Table
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation, decode_segment

from ...world.cluster import STORE
from ..simulation import SHORT_TIMEOUTS, Simulation
from .base import Preset

MAX_AGE = 4.0
DAY_MS = 86_400_000
OWNERS = ("w1", "w2")
CLIENTS = (*OWNERS, "consumer", "subscriber", "maintainer")


@dataclass
class Acknowledged:
    position: Position
    ledger_id: int
    appended_at: float
    owner: int


def segments_in(records: Iterable[Record]) -> dict[int, SegmentMetadata]:
    listed = (each for each in records if "/ledgers/logrecs" in each.key or "/ledgers/inprogress" in each.key)
    return {segment.number: segment for segment in map(decode_segment, (each.data for each in listed))}


class DeliveryWorkload(Preset):
    """One run of the `delivery` workload."""

    bookies = 3
    seconds = 16.0
    kinds = ("kill client", "kill client", "kill client", "expire session", "cut off client")
    fault_count = 8

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        self.client_settings = {
            **SHORT_TIMEOUTS,
            "metadataTimeoutSec": 2,
            "explicitLacInterval": self.rng.choice([0, 300]),
        }
        self.now = sim.world.loop.time
        self.numbers, self.terms = count(), count()
        self.surviving: dict[bytes, Acknowledged] = {}
        """The acknowledged records that must be delivered, by payload. Restoring a metadata backup can remove some."""
        self.lost: set[bytes] = set()
        self.last_owner = -1
        self.issued: dict[str, bytes] = {}
        self.saved = "1/0/0"
        self.consumed: list[bytes] = []
        self.subscribed: set[bytes] = set()
        self.reported: list[tuple[Position, Position]] = []
        """The (start, end) ranges of stream positions that the consumer missed, according to the errors it received."""

    def segments(self) -> dict[int, SegmentMetadata]:
        return segments_in(self.sim.cluster.store.records(Table.TREE).values())

    def counter(self) -> int:
        return int(self.sim.cluster.store.transact(next_id_of))

    def check_unique(self, position: Position, payload: bytes) -> None:
        assert self.issued.setdefault(str(position), payload) == payload, f"{position!r} was issued twice"

    # --- programs ---

    async def owner(self, namespace: Namespace) -> None:
        policy = WritePolicy(visibility=self.rng.choice(list(Visibility)), roll_records=self.rng.choice([3, 50]))
        async with namespace.open_writer("a", policy=policy, lock_timeout=None) as writer:
            term = next(self.terms)
            for _ in range(self.rng.randrange(2, 20)):
                payload, started = b"%d" % next(self.numbers), self.now()
                self.busy()
                position = await writer.append(payload)
                ledger_id = self.segments()[position.segment].ledger_id
                self.surviving[payload] = Acknowledged(position, ledger_id, started, term)
                self.last_owner = max(self.last_owner, term)
                self.check_unique(position, payload)
                await asyncio.sleep(self.rng.choice([0, 0.3, 1.5]))
                if self.rng.random() < 0.3:
                    latest = self.last_owner
                    await writer.confirm_ownership()
                    assert latest == term, "a replaced owner was confirmed"

    async def consumer(self, namespace: Namespace) -> None:
        try:
            async with namespace.open_reader("a", self.saved) as reader:
                while self.rng.random() < 0.9:
                    for record in await reader.read(self.rng.choice([1, 3, 500])):
                        self.check_unique(record.position, record.payload)
                        self.consumed.append(record.payload)
                    self.saved = str(reader.position)
        except StalePositionError as error:
            self.counts["stale"] += 1
            if "may have been truncated" in str(error):
                self.reported.append((Position(1, 0, 0), Position.parse(error.first_available)))
            self.saved = error.first_available
        except TruncatedError as error:
            self.counts["truncated"] += 1
            stale = self.consumed and self.consumed[-1] in self.lost  # its numbers say nothing about the new records
            start = Position(1, 0, 0) if stale else Position.parse(self.saved)
            self.reported.append((start, Position.parse(error.first_available)))
            self.saved = error.first_available

    async def subscriber(self, namespace: Namespace) -> None:
        async with namespace.open_reader("a", subscriber="s", lock_timeout=None) as reader:
            while True:
                records = await reader.read()
                if self.rng.random() < 0.3:
                    self.subscribed.update(record.payload for record in records)
                    await reader.ack()
                    continue
                for record in records:
                    self.subscribed.add(record.payload)
                    reader.ack_nowait(record)
                    self.counts["ack_nowait"] += 1
                    await asyncio.sleep(self.rng.choice([0, 0.02, 0.3]))
                    if self.rng.random() < 0.2:
                        return

    async def maintainer(self, namespace: Namespace) -> None:
        self.counts["recovered by maintenance"] += len((await namespace.maintain()).recovered)
        segments = self.segments()
        kept = {each.ledger_id for each in segments.values() if each.truncation is not Truncation.TRUNCATED}
        for record in self.surviving.values():
            if record.ledger_id not in kept:
                self.counts["expired"] += 1
                assert self.now() - record.appended_at >= MAX_AGE, f"{record} expired early"
        await asyncio.sleep(2)

    async def repeat(self, program: Callable[[Namespace], Awaitable[None]], namespace: Namespace) -> None:
        while True:
            with suppress(BookKeeperError):
                await program(namespace)
            await asyncio.sleep(0.2)

    def launch_all(self) -> None:
        for name in CLIENTS:
            self.launch(name, partial(self.repeat, self.owner if name in OWNERS else getattr(self, name)))

    # --- restores ---

    async def back_up_and_restore(self) -> None:
        snapshot = None
        while self.cluster_faults and not self.faults.nemesis.stopped:
            if snapshot is None and self.rng.random() < 0.5:
                snapshot = self.cluster.snapshot_metadata()
            elif snapshot is not None and self.rng.random() < 0.35 and self.sim.allow_fault("restore metadata", STORE):
                await self.restore(snapshot)
                snapshot = snapshot if self.rng.random() < 0.3 else None
            await asyncio.sleep(self.rng.uniform(0.1, 3))

    async def restore(self, snapshot: dict[Table, list[Record]]) -> None:
        self.stop(*CLIENTS)
        segments = segments_in(snapshot[Table.TREE])
        ledgers = {segment.ledger_id for segment in segments.values()}
        self.surviving = {
            payload: record
            for payload, record in self.surviving.items()
            if record.ledger_id in ledgers or record.position.segment < min(segments, default=0)
        }
        self.lost.update(set(self.consumed) - self.surviving.keys())
        newest = max(
            (each for bookie in self.sim.cluster.bookies.values() for each in bookie.storage.ledgers()), default=-1
        )
        loses_segments = any(each.ledger_id not in ledgers for each in self.segments().values())
        self.sim.cluster.restore_metadata(snapshot)
        self.sim.metadata.restored(self.sim.cluster.store)
        self.counts["restore"] += 1
        counter = self.counter()
        await asyncio.sleep(3)  # the bookies reconnect and move the ledger ids
        if loses_segments and newest < counter == self.counter():
            # The bookies hold no ledger whose id was issued after the snapshot, so they cannot notice: a stated limit
            # of the store's own restore. `metadata restore` always moves the ids.
            self.counts["unnoticed"] += 1
            await self.sim.on("b1", self.sim.cluster.driver("b1").restores.skip_ids(0))
        self.launch_all()

    # --- the run and its checks ---

    async def start_preset(self) -> list[str]:
        sim, rng = self.sim, self.rng
        for name in (*CLIENTS, rng.choice(sim.cluster.names)):
            sim.cluster.machine(name).wall_offset_ms = rng.choice([0, 0, -8, 365]) * DAY_MS
        setup = await self.create_namespace("setup")
        await sim.on("setup", setup.create("a"))
        await sim.on("setup", setup.subscriptions("a").commit("s", Position(1, 0, 0)))
        if rng.random() < 0.6:
            await sim.on("setup", setup.set_policy(StreamPolicy(RetentionPolicy(RetentionMode.AUTO, MAX_AGE)), "a"))
        sim.cluster.machine("setup").kill()
        self.launch_all()
        self.clients["operator"] = self.watch(asyncio.ensure_future(self.back_up_and_restore()))
        return [*OWNERS, *CLIENTS]

    async def finish_preset(self) -> None:
        await self.join("operator")
        if self.calm:  # the clients have not had the time of the faults to work
            await asyncio.sleep(self.seconds)
        self.stop(*OWNERS, "maintainer")
        with suppress(AssertionError):
            await self.sim.until(lambda: not self.missing(), seconds=40)
        self.stop(*CLIENTS)
        assert not self.missing(), f"never delivered: {self.missing()}"
        assert len(set(self.consumed)) == len(self.consumed), "a record was delivered twice"
        self.counts["records"] += len(self.surviving)

    def missing(self) -> dict[bytes, Acknowledged]:
        consumed = set(self.consumed)
        return {
            payload: record
            for payload, record in self.surviving.items()
            if payload not in self.subscribed
            or (payload not in consumed and not any(start <= record.position < end for start, end in self.reported))
        }
