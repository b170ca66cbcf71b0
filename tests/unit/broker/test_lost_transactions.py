"""Transactions stay correct after records of their coordinator's log were given up (spec broker §10)."""

import asyncio

import pytest

from bookkeeper import Position
from bookkeeper.broker.errors import Code
from bookkeeper.topics.transactions import coordinator, losses
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import simulated
from .test_restored_transactions import LOG, transact
from .test_transactions import direct, end, producer, read, send

pytestmark = pytest.mark.slow


async def lose_open_segment(k):
    k.brokers.kill("k1")
    k.sim.cluster.expire_session("k1")
    await k.ns.client.delete_ledger((await k.ns.info(LOG)).segments[-1].ledger_id, ignore_stream=True)
    await k.ns.recover(LOG, drop_missing=True)


async def let_notices_expire(k, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(coordinator, "NOTICE_SECONDS", 10)
        await asyncio.sleep(75)
    assert await k.ns.context.notices.all() == []


@pytest.mark.parametrize("has_notices", [True, False])
@simulated()
async def test_no_epoch_or_serial_number_is_issued_twice(k, has_notices, monkeypatch):
    await k.create()
    zombie, running = await producer(k), await producer(k, "running")
    await send(running, "a")
    await k.restart()
    await end(running, True)
    await transact(running, "bx")
    await transact(await producer(k), "c")
    assert await read(k) == "abc"
    if not has_notices:
        await let_notices_expire(k, monkeypatch)
    await lose_open_segment(k)
    await k.restart()
    assert await zombie.add("t", 0) is Code.PRODUCER_FENCED
    await transact(await producer(k), "d")
    if not has_notices:
        assert await running.add("t", 0) is Code.PRODUCER_FENCED
        running = await producer(k, "running")
    await transact(running, "y")
    await send(running, "e")
    await k.restart()  # the repair is not repeated
    assert await read(k) == "abcd"
    await end(running, True)
    assert await read(k) == "abcde"


@pytest.mark.parametrize("ended_by", ["broker", "command", "maintenance"])
@simulated()
async def test_a_transaction_that_the_log_lacks_is_aborted(k, ended_by):
    await k.create()
    await send(p := await producer(k), "x")
    await k.send(b"a")
    await lose_open_segment(k)
    await {"broker": k.restart, "command": lambda: k.ns.transactions.abort("p"), "maintenance": k.ns.maintain}[
        ended_by
    ]()
    await asyncio.sleep(5)
    assert (await direct(k), await k.ns.transactions.list()) == ("a", [])
    await k.restart()
    assert await p.end(True) is Code.PRODUCER_FENCED


@simulated()
async def test_a_lost_abort_does_not_join_the_next_transaction(k, monkeypatch):
    await k.create()
    await send(p := await producer(k), "x")
    await k.restart()
    with monkeypatch.context() as patch:
        patch.setattr(coordinator.TransactionCoordinator, "publish", lambda *_: asyncio.sleep(100))
        await end(p, False)
        await lose_open_segment(k)
    await k.restart()
    assert (await p.add("t", 0), await p.initialise()) == (Code.PRODUCER_FENCED, Code.NONE)
    await transact(p, "a")
    assert await read(k) == "a"


@pytest.mark.parametrize("commit", [True, False])
@simulated()
async def test_pending_offsets_keep_their_lost_outcome(k, commit):
    await k.create()
    await k.send(*[b"a"] * 7)  # the loss lowers commits beyond the end
    await k.commit(3)
    await (p := await producer(k)).send_offset("g", "t", 7)
    await k.restart()
    await end(p, commit)
    await lose_open_segment(k)
    await k.restart()
    k.client.read_committed = True
    assert await k.committed() == (7 if commit else 3)


@simulated()
async def test_an_orphan_ends_although_an_earlier_release_has_given_its_id_to_another_producer(k, monkeypatch):
    await k.create()
    await send(await producer(k), "x")
    with monkeypatch.context() as patch:
        patch.setattr("bookkeeper.streams.catalog.streams.DROPPED", b"")
        patch.setattr(losses, "_repair", lambda *_, **__: asyncio.sleep(0))
        await lose_open_segment(k)
        await k.restart()
        await transact(p := await producer(k), "a")
        assert await read(k) == ""
    await k.restart()
    await transact(p, "b")
    assert (await read(k), await k.ns.transactions.list()) == ("ab", [])


@simulated()
async def test_truncating_a_log_aborts_only_the_transactions_that_it_loses(k):
    await k.create()
    await send(await producer(k, "lost"), "x")
    await k.restart()
    await send(p := await producer(k), "a")
    await k.ns.truncate(LOG, Position(2, 0, 0), delete=True)
    await k.restart()
    await end(p, True)
    assert (await read(k), await k.ns.transactions.list()) == ("a", [])


@simulated()
async def test_a_timed_out_producer_is_told_its_epoch_is_old_after_its_notice_is_gone(k, monkeypatch):
    await k.create()
    await send(p := await producer(k, timeout_ms=2000), "x")
    await let_notices_expire(k, monkeypatch)
    assert await p.produce("t", 0, [KafkaRecord(b"y")]) is Code.INVALID_PRODUCER_EPOCH
    assert await p.initialise() is Code.NONE
