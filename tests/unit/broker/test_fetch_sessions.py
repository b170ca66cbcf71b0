"""Fetch sessions (spec broker §3.6), and the end of a log whose last offsets have no records."""

import asyncio

import pytest
from kafka.record import MemoryRecords

from bookkeeper.broker.access.authorizer import Access
from bookkeeper.broker.apis import fetch_sessions
from bookkeeper.broker.errors import Code
from bookkeeper.broker.partitions.registry import Partitions
from bookkeeper.topics.transactions.blockages import find_blockages
from tests.simulator.workloads.broker.client import decode_batches

from .rig import CLIENT, simulated
from .test_acls import ON, grant_only, populate
from .test_transactions import end, producer, send

pytestmark = pytest.mark.slow


class Consumer:
    def __init__(self, k, epoch=0):
        self.client, self.id, self.epoch = k.brokers.client(CLIENT), 0, epoch

    async def fetch(self, offsets=(), forget=(), **fields):
        """Return the error, or each listed partition's error or offsets."""
        wanted = [{"partition": n, "fetch_offset": at, "partition_max_bytes": 9999} for n, at in dict(offsets).items()]
        body = {"session_id": self.id, "session_epoch": self.epoch, "min_bytes": 1, "max_wait_ms": 3000}
        body["topics"] = [{"topic": "t", "partitions": wanted}]
        body["forgotten_topics_data"] = [{"topic": "t", "partitions": [*forget]}]
        if (response := await self.client.call(None, "Fetch", **body | fields))["error_code"]:
            return response["error_code"]
        self.id, self.epoch = response["session_id"], self.epoch + 1 if response["session_id"] else min(self.epoch, 0)
        results = (each for topic in response["responses"] for each in topic["partitions"])
        return {each["partition_index"]: each["error_code"] or [*decode_batches(each["records"])] for each in results}


@simulated()
async def test_an_incremental_fetch_has_only_the_news(k):
    await k.create(partitions=3)
    c = Consumer(k)
    assert await c.fetch({0: 0, 1: 0}) == {0: [], 1: []}
    assert await c.fetch() == {}
    waiting = asyncio.ensure_future(c.fetch())
    await k.send(b"a", partition=1)
    assert await waiting == await c.fetch() == {1: [0]}
    assert await c.fetch({1: 1, 2: 0}, forget=[0]) == {2: []}
    await k.send(b"a")
    assert await c.fetch() == {}
    assert await c.fetch(session_epoch=1) == Code.INVALID_FETCH_SESSION_EPOCH
    await k.topics.delete("t")
    await asyncio.sleep(1)
    assert await c.fetch() == await c.fetch() == dict.fromkeys([1, 2], Code.UNKNOWN_TOPIC_OR_PARTITION)
    await k.restart()
    c.client.reset()
    assert await c.fetch() == Code.FETCH_SESSION_ID_NOT_FOUND


@pytest.mark.parametrize("epoch", [0, -1])
@simulated()
async def test_idle_partitions_are_not_examined_and_stay_open(k, monkeypatch, epoch):
    await k.create(partitions=5)
    c, offsets, examined, get = Consumer(k, epoch), dict.fromkeys(range(5), 0), set(), Partitions.get
    await c.fetch(offsets)
    monkeypatch.setattr(Partitions, "get", lambda self, *at: examined.add(at[1]) or get(self, *at))
    await k.send(b"a", partition=3)
    assert (await c.fetch(offsets))[3] == [0]
    assert examined == {3}
    for _ in range(15):
        assert not any((await c.fetch(offsets | {3: 1}, max_wait_ms=25_000)).values())


@simulated()
async def test_partitions_take_turns_in_small_responses(k):
    await k.create(partitions=3)
    for index in [0, 1, 2] * 3:
        await k.send(b"a", partition=index)
    c, offsets, turns = Consumer(k), dict.fromkeys(range(3), 0), []
    for _ in range(6):
        offsets = {index: found[-1] + 1 for index, found in (await c.fetch(offsets, max_bytes=1)).items() if found}
        turns += offsets
    assert turns == [0, 1, 2] * 2


@pytest.mark.parametrize("epoch", [0, -1])
@simulated(**ON)
async def test_a_revoked_acl_takes_effect_on_an_idle_partition(k, epoch):
    await populate(k, "t")
    c = Consumer(k, epoch)
    assert await c.fetch({0: 1}) == {0: []}
    waiting = asyncio.ensure_future(c.fetch({0: 1}))
    await grant_only(k, "write topic")
    assert await waiting == await c.fetch({0: 1}) == {0: Code.TOPIC_AUTHORIZATION_FAILED}
    await grant_only(k, "read topic")
    assert await c.fetch({0: 1}) == {0: []}


@simulated()
async def test_another_principal_can_neither_use_nor_close_a_session(k, monkeypatch):
    await k.create()
    await (c := Consumer(k)).fetch({0: 0})
    monkeypatch.setattr("bookkeeper.broker.network.connection.Access", lambda a, _, host: Access(a, "other", host))
    assert await Consumer(k).fetch(session_id=c.id, session_epoch=1) == Code.FETCH_SESSION_ID_NOT_FOUND
    await Consumer(k).fetch(session_id=c.id, session_epoch=-1)
    assert await c.fetch() == {}


@simulated()
async def test_sessions_are_bounded_and_expire(k, monkeypatch):
    monkeypatch.setattr(fetch_sessions, "MAX_SLOTS", 4)
    await k.create()
    await k.send(b"a")
    broker, consumers = k.brokers.running["k1"], [Consumer(k) for _ in range(3)]
    for _ in range(5):
        await consumers[0].fetch({0: 0}, session_id=0, session_epoch=0)
    assert [await each.fetch({0: 0}) for each in consumers[1:]] == [{0: [0]}] * 2
    assert [bool(each.id) for each in consumers] == [True, True, False]
    await asyncio.sleep(fetch_sessions.IDLE_SECONDS + 15)
    assert await consumers[1].fetch() == Code.FETCH_SESSION_ID_NOT_FOUND
    assert (broker.fetch_sessions.slots, broker.partitions.open["t", 0].on_next_change) == (0, {})


@simulated()
async def test_the_last_offset_always_has_a_record_or_a_marker(k):
    await k.create()
    p = await producer(k)
    for values in "abc", "XYZ":
        await send(p, values)
        await end(p, values.islower())
    for size in range(1, 400, 20):
        offset, seen = 0, []
        while offset < 6:
            topics = [{"topic": "t", "partitions": [{"fetch_offset": offset, "partition_max_bytes": size}]}]
            response = await k.call("Fetch", topics=topics, isolation_level=1)
            for batch in MemoryRecords(response["responses"][0]["partitions"][0]["records"]):
                assert batch.base_offset >= offset
                offset, seen = batch.next_offset, seen + [(each.offset, batch.is_control_batch) for each in batch]
        assert seen == [(0, False), (1, False), (2, False), (5, True)]


@simulated()
async def test_the_oldest_open_transaction_is_named_with_the_records_behind_it(k):
    await k.create(partitions=2)
    await k.send(b"a")
    first, second = await producer(k, "first"), await producer(k, "second")
    await send(first, "bc")
    await send(second, "d")
    await k.send(b"e")
    await asyncio.sleep(1)
    for p, expected in (first, ("t/0", "first", 1, 4)), (second, ("t/0", "second", 3, 2)):
        assert await find_blockages(k.ns, ["t/0", "t/1"]) == [expected]
        await end(p, commit=True)
    assert await find_blockages(k.ns, ["t/0", "t/1"]) == []
