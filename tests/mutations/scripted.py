"""The mutations of spec safety §2.4 that need one exact order of events, each after the scenario that detects it."""

import asyncio
import errno

import pytest

from bookkeeper.bookie.host import failures, substitutes
from bookkeeper.bookie.journal.writer import JournalWriter
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.bookie.storage.index.locations import LocationIndex
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.wire.dialer import Dialer
from bookkeeper.errors import LedgerExists
from bookkeeper.metadata.stores.records.store_client import StoreClient
from bookkeeper.metadata.stores.records.underreplication import Lock
from bookkeeper.protocol.messages import ReadRequest
from bookkeeper.quorum.window import PendingWindow
from tests.simulation.test_empty_bookie import storage
from tests.simulation.test_outages import TWO_DISKS, writable, written
from tests.simulator.checkers.history import Violation
from tests.simulator.world.network import SimulatedTransport
from tests.support.storage import KEY, entry

from .registry import Stage, mutation
from .searches import Script


async def race(store):
    (directory,) = store.directories
    store.set_master_key(1, KEY)
    for entry_id in range(20):
        store.add_entry(1, entry_id, entry(1, entry_id, 1000))
        await store.flush()
    batch = directory.mover(min(await directory.closed_logs())).next_batch()
    store.add_entry(1, 0, entry(1, 0, 50))
    await store.flush()
    await directory.rewrite(batch)


async def flush_during_compaction(s):
    await s.on("b1", race(storage(s, "b1")))
    await s.cluster.stop_bookie("b1")
    await s.start("b1")
    assert await s.on("b1", storage(s, "b1").read_entry(1, 0)) == entry(1, 0, 50), "the old copy is back"


@mutation(
    Script(flush_during_compaction, AssertionError, "old copy", bookies=1, settings={"logSizeLimit": 8192}),
    stage=Stage.STANDARD,
)
def compaction_and_flush_overwrite_each_others_location(monkeypatch):
    """MU-26. Both update the index on one worker, so the only race left is a flush between compaction's two steps."""

    def unconditional(self, moves, _give_way, _check):
        self.put((ledger_id, entry_id, new) for ledger_id, entry_id, _, new in moves)
        self.sync()
        return len(moves)

    monkeypatch.setattr(LocationIndex, "move", unconditional)


async def stale_listing(s):
    ledgers = s.cluster.driver("b1").ledgers
    bk = await s.connect("w")
    await s.create(bk, 1, 1, 1)

    async def listing():
        return [page async for page in ledgers.ranges()]

    async def stale_ranges(_timeout=None):
        for page in pages:
            yield page

    pages = await s.on("b1", listing())
    ledgers.ranges = stale_ranges
    writer = await s.create(bk, 1, 1, 1)
    await s.append(writer)
    await asyncio.sleep(15)
    assert storage(s, "b1").ledger_exists(writer.id), "a live ledger was collected"


@mutation(
    Script(stale_listing, AssertionError, "was collected", bookies=1, settings={"gcWaitTime": 1000}),
    stage=Stage.STANDARD,
)
def garbage_collection_trusts_a_stale_listing(monkeypatch):
    """MU-27."""

    async def unverified(*_):
        return True

    monkeypatch.setattr(LedgerCollector, "_is_deleted", unverified)


async def late_watch_event(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer, 2)
    r = await s.connect("r")
    old = await s.on("r", r.context.driver.ledgers.read(writer.id))
    await s.cluster.stop_bookie(old.value.last_ensemble[1][0].partition(":")[0])
    await s.append(writer, 2)

    async def late(_ledger_id):
        yield old
        await asyncio.Event().wait()

    r.context.driver.ledgers.watch = late
    reader = await s.open(r, writer.id)
    await asyncio.sleep(1)
    assert reader.metadata.ensembles == s.stored(writer).ensembles, "the metadata went back"


@mutation(Script(late_watch_event, AssertionError, "went back"), stage=Stage.STANDARD)
def a_late_watch_event_overwrites_newer_metadata(monkeypatch):
    """MU-32."""

    def always(self, new):
        self._versioned = new
        return True

    monkeypatch.setattr(LedgerReader, "_adopt_metadata", always)


async def retried_create(s):
    bk = await s.connect("w")
    record = s.stored(await s.create(bk, 1, 1, 1))
    s.cluster.faults.lose_responses_to["ledgers.create"] = 1
    await s.on("w", bk.context.driver.ledgers.create(77, record))
    assert s.metadata.current(77) is not None


@mutation(Script(retried_create, LedgerExists, "77", bookies=1), stage=Stage.STANDARD)
def a_retried_create_reports_its_own_record_as_existing(monkeypatch):
    """MU-33."""
    change = StoreClient.change_resolving

    def unresolved(self, name, transaction):
        return change(self, name, lambda _unknown, tx: transaction(False, tx))

    monkeypatch.setattr(StoreClient, "change_resolving", unresolved)


async def expired_lock(s):
    await s.connect("a1")
    await s.connect("a2")
    first, second = [s.cluster.driver(name).underreplication for name in ("a1", "a2")]
    lock = await s.on("a1", first.acquire(7))
    assert s.cluster.expire_session("a1")
    await s.on("a2", second.acquire(7))
    await s.on("a1", lock.release())
    assert await s.on("a2", second.is_locked(7)), "the successor lost its lock"


@mutation(Script(expired_lock, AssertionError, "lost its lock", bookies=1), stage=Stage.STANDARD)
def a_worker_that_lost_its_session_releases_its_successors_lock(monkeypatch):
    """MU-35."""
    monkeypatch.setattr(Lock, "is_ours", lambda *_: True)


async def repeated_add(s):
    writer = await s.create(await s.connect("w"), 2, 2, 2)
    await s.append(writer)
    s.mute("w", "b2")
    sent, write = [], SimulatedTransport.write

    def twice(self, data):
        write(self, data)
        if self.peer_machine == "b1":
            sent.append(data)
            asyncio.get_running_loop().call_later(0.1, write, self, bytes(data))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedTransport, "write", twice)
        (append,) = s.push(writer)
        await asyncio.sleep(0.5)
    assert sent
    s.mute("w", "b2", False)
    await s.wait(append)


@mutation(Script(repeated_add, Violation, "the ack quorum is 2", bookies=2), stage=Stage.STANDARD)
def a_duplicate_acknowledgement_counts_twice(monkeypatch):
    """MU-38. An add that is sent again is acknowledged twice by b1, while b2 has not received it."""
    ack = PendingWindow.ack

    def counting(self, index, entry_ids):
        repeated = any(entry_id in self.open and index in self.acked(entry_id) for entry_id in entry_ids)
        return ack(self, 1 - index if repeated else index, entry_ids)

    monkeypatch.setattr(PendingWindow, "ack", counting)


async def late_response(s):
    writer = await s.create(await s.connect("w"), 1, 1, 1)
    await s.append(writer, 2)
    r = await s.connect("r", protocol="v3")

    async def read(entry_id):
        result = asyncio.get_running_loop().create_future()
        request = ReadRequest(writer.id, entry_id)
        r.context.bookies.call(s.cluster.bookie_id("b1"), request, None, lambda _, got: result.set_result(got))
        return await result

    await s.on("r", read(0))
    store, released = storage(s, "b1"), asyncio.Event()
    read_last = store.last_entry

    async def slow_last_entry(ledger_id):
        await released.wait()
        return await read_last(ledger_id)

    store.last_entry = slow_last_entry
    assert await s.on("r", read(-1)) is None
    s.mute("r", "b1")
    second = s.begin("r", read(0))
    await asyncio.sleep(0.1)
    released.set()
    await asyncio.sleep(0.1)
    s.mute("r", "b1", False)
    assert (await s.wait(second)).entry_id == 0, "the response to another request"


@mutation(Script(late_response, AssertionError, "another request", bookies=1), stage=Stage.STANDARD)
def a_reused_transaction_id_matches_an_old_response(monkeypatch):
    """MU-39. The response to a read that timed out arrives while the next read is waiting."""
    monkeypatch.setattr(Dialer, "next_txn_id", lambda _: 1)


async def clock_step(s):
    await s.cluster.stop_bookie("b1")
    s.cluster.machine("b1").wall_offset_ms -= 3_600_000
    await s.start("b1")
    await s.append(await s.create(await s.connect("w"), 1, 1, 1))
    s.cluster.machine("b1").kill()
    await s.start("b1")


@mutation(
    Script(clock_step, Violation, "does not have it", bookies=1, settings={"flushInterval": 3_600_000}),
    stage=Stage.STANDARD,
)
def journal_ids_follow_a_clock_that_steps_back(monkeypatch):
    """MU-40."""
    create = JournalWriter.create

    def from_the_clock(self, _journal_id, previous):
        return create(self, self._runtime.wall_ms(), previous)

    monkeypatch.setattr(JournalWriter, "create", from_the_clock)


async def brief_outage_of_one_disk(s):
    await written(s)
    failed = s.cluster.machine("b1").disk.failed
    failed["/ledgers2"] = errno.EIO
    for _ in range(30):
        await asyncio.sleep(0.5)
        assert not s.cluster.bookies["b1"].substitutes, "the disk was substituted before its timeout"
    failed.clear()
    await writable(s)


@mutation(Script(brief_outage_of_one_disk, AssertionError, "substituted", settings=TWO_DISKS), stage=Stage.STANDARD)
def disks_are_substituted_at_once(monkeypatch):
    """Random runs seldom notice this: the peers must agree to a substitute, and the returning disk is taken back."""

    def one_probe(*arguments, retry=False, **options):
        return failures.find_failed(*arguments, **options)

    monkeypatch.setattr(substitutes, "find_failed", one_probe)
