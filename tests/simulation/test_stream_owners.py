"""Clients compete to own a stream while sessions expire, responses are lost and machines crash."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from bookkeeper.errors import LockError, MetadataError, NotOwnerError
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.tree import RecordTree
from bookkeeper.runtime import Runtime
from bookkeeper.streams.catalog import namespaces
from bookkeeper.streams.catalog.allocation import LedgerAllocator
from bookkeeper.streams.catalog.locks import LogLock
from bookkeeper.streams.catalog.segments import LogHead
from bookkeeper.streams.catalog.streams import Logs
from bookkeeper.streams.segments.listing import SegmentCodec, SegmentList
from tests.simulator.world.cluster import SimulatedCluster
from tests.simulator.world.world import World

NAMESPACE = "/ns"
STREAM = "a"
SEGMENTS = 12
CLIENTS = ("c1", "c2", "c3")
SECONDS = 3600.0
"""Virtual seconds after which the scenario counts as hung."""

Segment = tuple[int, int, str, bool]
"""A segment's number, ledger id and owner, and whether it is completed."""


def decode(data: bytes) -> Segment:
    number, ledger, owner, state = data.decode().split(";")
    return int(number), int(ledger), owner, state == "completed"


CODEC = SegmentCodec(decode, lambda s: s[0], lambda s: (s[0], s[3]))


class FakeLedgers:
    """Allocates ledger ids without bookies, and records which ledgers were deleted."""

    def __init__(self) -> None:
        self.last = 0
        self.deleted: set[int] = set()

    async def create(self) -> int:
        await asyncio.sleep(0.01)
        self.last += 1
        return self.last

    def id_of(self, ledger: int) -> int:
        return ledger

    async def close(self, ledger: int) -> None:
        """Do nothing: these ledgers have no writers."""

    async def delete(self, ledger_id: int) -> None:
        await asyncio.sleep(0.01)
        self.deleted.add(ledger_id)


class NoLock(LogLock):
    """A lock that every client can hold at once."""

    async def acquire(self, timeout: float | None = 30.0) -> None:
        """Succeed at once."""

    def check(self) -> None:
        """Always pass."""


async def write_some(runtime: Runtime, tree: RecordTree, bank: FakeLedgers, name: str, lock: LogLock) -> None:
    """Own the stream for one term: complete the previous owner's segment, then add up to three more."""
    await lock.acquire(timeout=None)
    try:
        records = await Logs(tree, NAMESPACE).load(STREAM)
        head, allocator = LogHead(tree, records), LedgerAllocator(tree, records, bank)
        segments = await SegmentList(tree, records.paths, CODEC).refresh()
        for number, ledger, owner, completed in segments:
            if not completed:
                await head.complete(number, b"%d;%d;%s;completed" % (number, ledger, owner.encode()), last_txid=number)
        for _ in range(3):
            lock.check()
            if head.max_segment >= SEGMENTS:
                return
            number = head.max_segment + 1
            ledger = await allocator.allocate()
            text = b"%d;%d;%s;" % (number, ledger, name.encode())
            try:
                allocator.taken(await head.start(number, text + b"inprogress", handover=allocator.offer()))
            except BaseException as error:
                allocator.refused(error)
                raise
            await asyncio.sleep(runtime.random("writer").uniform(0.0, 1.0))
            await head.complete(number, text + b"completed", last_txid=number)
    finally:
        await lock.release()


class Contest:
    """The competing clients, each on its own machine, and their metadata store."""

    def __init__(self, seed: int, kind: type[LogLock]) -> None:
        self.kind = kind
        self.world = World(seed)
        self.cluster = SimulatedCluster(self.world, 1)
        self.bank = FakeLedgers()
        self.terms = 0
        self.deaths = 0

    async def on(self, name: str, work: Callable[[Runtime, MemoryDriver], Awaitable[None]]) -> None:
        """Run `work` with a metadata driver on a machine, and run it again if that machine crashes."""
        while True:
            runtime = self.cluster.client_runtime(name)
            driver = MemoryDriver(self.cluster.store, runtime, name=name, session_timeout_ms=2000)

            async def do(runtime: Runtime = runtime, driver: MemoryDriver = driver) -> None:
                await driver.open()
                try:
                    await work(runtime, driver)
                finally:
                    await driver.close()

            task = self.world.spawn_on(runtime.incarnation, do(), name)
            death = self.cluster.machine(name).death()
            await asyncio.wait([task, death], return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                return task.result()
            self.deaths += 1

    async def prepare(self, runtime: Runtime, driver: MemoryDriver) -> None:
        await driver.admin.init_new_cluster()
        await namespaces.bind(driver.tree, NAMESPACE, b"binding")
        await Logs(driver.tree, NAMESPACE).create(STREAM)

    def owner(self, name: str) -> Callable[[Runtime, MemoryDriver], Awaitable[None]]:
        """Return a program that keeps taking ownership until the stream has all its segments."""

        async def work(runtime: Runtime, driver: MemoryDriver) -> None:
            while True:
                try:
                    self.terms += 1
                    lock = self.kind(driver.tree, runtime, Logs(driver.tree, NAMESPACE).paths(STREAM).lock, name)
                    await write_some(runtime, driver.tree, self.bank, name, lock)
                    if (await Logs(driver.tree, NAMESPACE).load(STREAM)).max_segment.value >= SEGMENTS:
                        return
                except (NotOwnerError, LockError, MetadataError):
                    await asyncio.sleep(0.1)

        return work

    async def inject_faults(self) -> None:
        """Expire sessions, lose messages and kill clients, until cancelled."""
        rng = self.world.rng_for("inject_faults")
        self.cluster.faults.lost_response_chance = self.cluster.faults.lost_request_chance = 0.03
        while True:
            await asyncio.sleep(rng.uniform(0.2, 2.0))
            if rng.random() < 0.2:
                self.cluster.machine(rng.choice(CLIENTS)).kill()
                continue
            session = rng.randrange(1, self.cluster.store._last_session + 1)
            self.cluster.store.expire(session)


@pytest.mark.parametrize("kind", [LogLock, NoLock])
@pytest.mark.parametrize("seed", range(12))
def test_competing_owners_keep_the_segment_list_consistent(seed: int, kind: type[LogLock]) -> None:
    """This also holds without the lock, which only reduces conflicts."""
    contest = Contest(seed, kind)

    async def scenario() -> None:
        await contest.on("c0", contest.prepare)
        injecting = asyncio.get_running_loop().create_task(contest.inject_faults())
        async with asyncio.timeout(SECONDS):
            await asyncio.gather(*(contest.on(name, contest.owner(name)) for name in CLIENTS))
        injecting.cancel()
        contest.cluster.faults.lost_response_chance = contest.cluster.faults.lost_request_chance = 0.0
        await contest.on("c0", check)

    async def check(runtime: Runtime, driver: MemoryDriver) -> None:
        records = await Logs(driver.tree, NAMESPACE).load(STREAM)
        segments = await SegmentList(driver.tree, records.paths, CODEC).refresh()
        assert [segment[0] for segment in segments] == list(range(1, SEGMENTS + 1))
        ledgers = [segment[1] for segment in segments]
        assert len(set(ledgers)) == SEGMENTS
        assert not contest.bank.deleted.intersection(ledgers), "a segment's ledger was deleted"
        assert contest.terms > len(CLIENTS)

    with contest.world:
        contest.world.run(scenario())
