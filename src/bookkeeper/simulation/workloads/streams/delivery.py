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
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from .... import (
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
from ....metadata.records.ledgers import next_id_of
from ....metadata.records.store import Record, Topic
from ....streams.formats.segment import SegmentMetadata, Truncation, decode_segment
from ....streams.namespace import Namespace
from ...world.cluster import STORE
from ..simulation import Simulation
from .base import namespace_on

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


class DeliveryWorkload:
    """One run of the `delivery` workload."""

    def __init__(self, sim: Simulation) -> None:
        sim.create_cluster(3, {"flushInterval": 60_000})
        self.sim = sim
        self.rng = sim.world.rng_for("delivery")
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
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.events = sim.report.counts

    def segments(self) -> dict[int, SegmentMetadata]:
        return segments_in(self.sim.cluster.store.records(Topic.TREE).values())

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
            self.events["stale"] += 1
            if "may have been truncated" in str(error):
                self.reported.append((Position(1, 0, 0), Position.parse(error.first_available)))
            self.saved = error.first_available
        except TruncatedError as error:
            self.events["truncated"] += 1
            stale = self.consumed and self.consumed[-1] in self.lost  # its numbers say nothing about the new records
            start = Position(1, 0, 0) if stale else Position.parse(self.saved)
            self.reported.append((start, Position.parse(error.first_available)))
            self.saved = error.first_available

    async def subscriber(self, namespace: Namespace) -> None:
        async with namespace.open_reader("a", subscriber="s", lock_timeout=None) as reader:
            while True:
                self.subscribed.update(record.payload for record in await reader.read())
                await reader.ack()

    async def maintainer(self, namespace: Namespace) -> None:
        self.events["recovered by maintenance"] += len((await namespace.maintain()).recovered)
        segments = self.segments()
        kept = {each.ledger_id for each in segments.values() if each.truncation is not Truncation.TRUNCATED}
        for record in self.surviving.values():
            if record.ledger_id not in kept:
                self.events["expired"] += 1
                assert self.now() - record.appended_at >= MAX_AGE, f"{record} expired early"
        await asyncio.sleep(2)

    async def start(self, name: str) -> None:
        namespace = await namespace_on(self.sim, name, explicitLacInterval=self.rng.choice([0, 300]))
        program = self.owner if name in OWNERS else getattr(self, name)

        async def repeat() -> None:
            while True:
                with suppress(BookKeeperError):
                    await program(namespace)
                await asyncio.sleep(0.2)

        self.tasks[name] = self.sim.begin(name, repeat())

    def kill(self, name: str) -> None:
        if (task := self.tasks.pop(name, None)) is not None:
            if task.done():
                task.result()
            self.sim.cluster.machine(name).kill()
        self.sim.cut(name, STORE, False)

    # --- faults ---

    async def inject_fault(self) -> None:
        name, kind = self.rng.choice([*OWNERS, *CLIENTS]), self.rng.random()
        fault = "kill client" if kind < 0.6 else "expire session" if kind < 0.8 else "cut off from store"
        if name not in self.tasks:
            await self.start(name)
        elif not self.sim.allow_fault(fault, name):
            pass
        elif fault == "kill client":
            self.kill(name)
        elif fault == "expire session":
            self.sim.cluster.expire_session(name)
        else:
            self.sim.cut(name, STORE)
            await asyncio.sleep(self.rng.uniform(1, 7))
            self.sim.cut(name, STORE, False)
        await asyncio.sleep(self.rng.uniform(0.1, 2.5))

    async def restore(self, snapshot: dict[Topic, list[Record]]) -> None:
        for name in CLIENTS:
            self.kill(name)
        segments = segments_in(snapshot[Topic.TREE])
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
        self.events["restore"] += 1
        counter = self.counter()
        await asyncio.sleep(3)  # the bookies reconnect and move the ledger ids
        if loses_segments and newest < counter == self.counter():
            # The bookies hold no ledger whose id was issued after the snapshot, so they cannot notice: a stated limit
            # of the store's own restore. `metadata restore` always moves the ids.
            self.events["unnoticed"] += 1
            await self.sim.on("b1", self.sim.cluster.driver("b1").restores.skip_ids(0))
        for name in CLIENTS:
            await self.start(name)

    async def run(self) -> None:
        sim, rng = self.sim, self.rng
        for name in (*CLIENTS, rng.choice(sim.cluster.names)):
            sim.cluster.machine(name).wall_offset_ms = rng.choice([0, 0, -8, 365]) * DAY_MS
        setup = await namespace_on(sim, "setup")
        await sim.on("setup", setup.create("a"))
        await sim.on("setup", setup.subscriptions("a").commit("s", Position(1, 0, 0)))
        if rng.random() < 0.6:
            await sim.on("setup", setup.set_policy(StreamPolicy(RetentionPolicy(RetentionMode.AUTO, MAX_AGE)), "a"))
        sim.cluster.machine("setup").kill()
        for name in CLIENTS:
            await self.start(name)
        snapshot = None
        for _ in range(7):
            await self.inject_fault()
            if snapshot is None and rng.random() < 0.5:
                snapshot = sim.cluster.snapshot_metadata()
            elif snapshot is not None and rng.random() < 0.35 and sim.allow_fault("restore metadata", STORE):
                await self.restore(snapshot)
                snapshot = snapshot if rng.random() < 0.3 else None
        for name in (*OWNERS, "maintainer"):
            self.kill(name)
        for name in ("consumer", "subscriber"):
            if name not in self.tasks:
                await self.start(name)
        with suppress(AssertionError):
            await sim.until(lambda: not self.missing(), seconds=40)
        for name in CLIENTS:
            self.kill(name)
        assert not self.missing(), f"never delivered: {self.missing()}"
        assert len(set(self.consumed)) == len(self.consumed), "a record was delivered twice"
        self.events["records"] += len(self.surviving)

    def missing(self) -> dict[bytes, Acknowledged]:
        consumed = set(self.consumed)
        return {
            payload: record
            for payload, record in self.surviving.items()
            if payload not in self.subscribed
            or (payload not in consumed and not any(start <= record.position < end for start, end in self.reported))
        }
