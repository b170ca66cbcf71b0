"""Clients that are stuck or slow do not take the memory that the others need (spec broker §7.1, §7.2)."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.response_limit import MIN_BYTES, ResponseLimit
from bookkeeper.broker.partitions.appender import Appender
from bookkeeper.broker.partitions.waiting import BLOCKED_SECONDS
from tests.simulator.workloads.broker.client import decode_batches, produce_request, produce_result

from .rig import batch_of, simulated
from .test_connections import K1, pools

POOL = 1_000_000
FAR = "far"


def send(connection, topic, partition=0, size=50_000):
    return connection.send("Produce", **produce_request(topic, partition, batch_of(bytes(size))))


async def codes(responses):
    return [Code(produce_result(each)["error_code"]) for each in await asyncio.gather(*responses)]


async def lock_partitions(k, stack, count):
    await k.create("locked", count)
    for index in range(count):
        await stack.enter_async_context(k.ns.open_writer(f"locked/{index}"))


@simulated(queued_max_request_bytes=POOL)
async def test_locked_partitions_leave_memory_for_the_others(k):
    await k.create()
    await k.send(b"opens the writer")
    async with AsyncExitStack() as locks:
        await lock_partitions(k, locks, 3)
        connections = [await k.client.new_connection(K1) for _ in range(3)]
        stuck = [[send(each, "locked", index) for _ in range(30)] for index, each in enumerate(connections)]
        await asyncio.sleep(4 * BLOCKED_SECONDS)
        assert 0 < pools(k)[1] <= POOL // 2

        other = await k.client.new_connection(K1)
        pipelined = await codes([send(other, "t") for _ in range(30)])
        assert set(pipelined) == {Code.NONE}
        assert not all(each.done() for responses in stuck for each in responses)

    for index, responses in enumerate(stuck):
        results = await codes(responses)
        stored = results.count(Code.NONE)
        assert results == [Code.NONE] * stored + [Code.NOT_ENOUGH_REPLICAS] * (30 - stored)
        assert await k.offset(topic="locked", partition=index) == stored
    assert pools(k) == (0, 0, 0)


@simulated(queued_max_request_bytes=POOL)
async def test_a_partition_recovers_while_others_use_up_the_budget_for_blocked_ones(k):
    await k.create()
    async with AsyncExitStack() as locks:
        await lock_partitions(k, locks, 1)

        async def keep_budget_full():
            while True:
                connection = await k.client.new_connection(K1)
                for _ in range(12):
                    send(connection, "locked")
                await asyncio.sleep(0.2)

        filling = asyncio.create_task(keep_budget_full())
        await asyncio.sleep(2)
        connection = await k.client.new_connection(K1)
        async with k.ns.open_writer("t/0"):
            assert await codes([send(connection, "t", size=100_000)]) == [Code.NOT_ENOUGH_REPLICAS]
        assert await k.send(bytes(100_000)) == 0
        filling.cancel()


@simulated(queued_max_request_bytes=POOL)
async def test_a_writer_that_gets_no_confirmations_leaves_a_reserve_for_other_producers(k, monkeypatch):
    held, append = [], Appender.append

    def hold_large(self, batch, done, serial=0):
        if batch.size > 10_000:
            held.append(batch)
        else:
            append(self, batch, done, serial)

    await k.create("stuck"), await k.create()
    await k.send(b"a", topic="stuck"), await k.send(b"a")
    monkeypatch.setattr(Appender, "append", hold_large)
    connection = await k.client.new_connection(K1)
    for _ in range(30):
        send(connection, "stuck")
    await asyncio.sleep(1)
    assert 10 < len(held) < 30
    assert await codes([send(await k.client.new_connection(K1), "t", size=1000)]) == [Code.NONE]


async def fill(k, records, size):
    await k.create("old")
    for _ in range(records):
        await k.send(bytes(size), topic="old")


async def fetch_old(connection, offset):
    partition = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 30}
    wanted = [{"topic": "old", "partitions": [partition]}]
    response = await connection.send("Fetch", topics=wanted, min_bytes=1, max_wait_ms=500)
    return decode_batches(response["responses"][0]["partitions"][0]["records"])


async def replay(k, records, sizes):
    """Read the topic `old` on the machine `FAR`, and note the number of records in each response."""
    connection = await k.brokers.client(FAR).new_connection(K1)
    offset = 0
    while offset < records:
        fetched = await fetch_old(connection, offset)
        offset += len(fetched)
        sizes.append(len(fetched))


@pytest.mark.parametrize("cache_bytes", [0, 1 << 26])
@simulated(queued_max_response_bytes=12 << 20)
async def test_slow_consumers_stay_connected_and_do_not_delay_one_at_the_tail(k, cache_bytes):
    k.brokers.settings["tail.cache.bytes"] = cache_bytes
    await k.restart()
    await fill(k, 2, 900_000)
    await k.create()
    await k.send(b"first")
    k.sim.world.link("k1", FAR).bandwidth = 1_000_000
    replays = [k.sim.begin(FAR, replay(k, 2, [])) for _ in range(16)]
    service = k.brokers.running["k1"].service
    await k.sim.until(lambda: not service.sending.free)

    offset = 1
    while not all(each.done() for each in replays):
        fetch = asyncio.create_task(k.client.fetch("t", 0, offset, wait_ms=200))
        producer = await k.client.new_connection(K1)
        await send(producer, "t", size=1000)
        producer.transport.close()
        assert list((await fetch)["records"]) == [offset]
        assert service.sending.used < service.sending.limit
        offset += 1
        await asyncio.sleep(1)
    for each in replays:
        each.result()
    assert not service.rejected


@pytest.mark.parametrize(("bandwidth", "largest"), [(500_000, range(4, 5)), (1e9, range(16, 40))])
@simulated()
async def test_responses_grow_only_on_a_fast_link(k, bandwidth, largest):
    await fill(k, 36, 250_000)
    k.sim.world.link("k1", FAR).bandwidth = bandwidth
    sizes = []
    await k.sim.on(FAR, replay(k, 36, sizes))
    assert sizes[0] == 4
    assert max(sizes) in largest


@simulated(tail_cache_bytes=0)
async def test_a_small_limit_still_serves_many_partitions_with_few_records(k):
    await k.create(partitions=30)
    for index in range(30):
        await k.send(b"a", partition=index)
    wanted = [{"topic": "t", "partitions": [{"partition": n, "partition_max_bytes": 1 << 20} for n in range(30)]}]
    [topic] = (await k.call("Fetch", topics=wanted))["responses"]
    assert [len(decode_batches(each["records"])) for each in topic["partitions"]] == [1] * 30


def test_the_limit_falls_to_what_a_connection_takes_in_a_second():
    limit = ResponseLimit(16 << 20)
    for _ in range(10):
        limit.note_sent(limit.max_bytes, 0.01)
    assert limit.max_bytes == 16 << 20
    limit.note_sent(16 << 20, 4.0)
    assert limit.max_bytes == 4 << 20
    limit.note_sent(1000, 0.0)
    assert limit.max_bytes == 4 << 20
    limit.note_sent(4 << 20, 100.0)
    assert limit.max_bytes == MIN_BYTES
