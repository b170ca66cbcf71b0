"""Transactional ids live as long as their setting says, however many there are (spec broker §10.1)."""

import asyncio

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.topics.groups import encode_change, replay
from bookkeeper.topics.transactions import coordinator
from tests.simulator.workloads.broker.transactional import TransactionalProducer

from .rig import simulated
from .test_lost_transactions import let_notices_expire
from .test_restored_transactions import LOG, transact
from .test_transactions import end, producer, read, send

pytestmark = pytest.mark.slow


@simulated()
async def test_many_newer_ids_do_not_evict_an_idle_one(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 100_000)
    await k.create()
    await transact(idle := await producer(k), "a")
    await let_notices_expire(k, monkeypatch)
    await k.brokers.stop("k1")
    rows = [[f"job\n{n}", n + 1, 0, 900_000, k.now_ms(), "committed", 1] for n in range(21_000)]
    async with k.ns.open_writer(LOG) as writer:
        await writer.append_batch(encode_change({"transactions": rows}))
    await k.restart()
    await k.commit(1)
    await asyncio.sleep(5)
    assert await idle.end(True) is Code.NONE
    stored = await replay(k.ns, LOG)
    assert stored.first_segment > 2, "a snapshot has replaced the rows"
    assert [*stored.transactions] == ["p", *(row[0] for row in rows)]


@simulated(transactional_id_max_count=2, transactional_id_expiration_ms=30_000)
async def test_new_ids_are_refused_at_the_limit_until_others_expire(k, monkeypatch):
    monkeypatch.setattr(coordinator, "NOTICE_SECONDS", 10)
    await k.create()
    for name in "ab":
        await producer(k, name)
    assert await TransactionalProducer(k.client, "c").initialise() is Code.POLICY_VIOLATION
    await transact(await producer(k, "a"), "a")
    await asyncio.sleep(130)
    await transact(await producer(k, "c"), "c")
    assert await read(k) == "ac"


@simulated()
async def test_a_snapshot_has_the_changes_made_while_it_was_encoded(k, monkeypatch):
    async def slow(items):
        yield items
        encoding.append(True)
        await asyncio.sleep(5)

    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 2000)
    await k.create()
    await send(p := await producer(k), "a")
    await producer(k, "other")
    encoding = []
    monkeypatch.setattr(coordinator, "in_steps", slow)
    while not encoding:
        await k.commit(0)
    await end(p, True)
    await asyncio.sleep(6)
    stored = await replay(k.ns, LOG)
    assert (stored.first_segment, stored.transactions["p"].state) == (2, "committed")
