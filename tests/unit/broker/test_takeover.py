"""The metadata traffic of a broker that takes over partitions (spec broker §6.3)."""

import asyncio
from collections import Counter
from contextlib import aclosing

import pytest

from bookkeeper.broker.network.connection import MAX_IN_FLIGHT
from bookkeeper.broker.partitions import turns
from bookkeeper.runtime.concurrency import gather_bounded
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.topics.partition_log import PartitionLog
from tests.simulator.workloads.broker.client import produce_request, produce_result
from tests.simulator.world.cluster import STORE

from .rig import CLIENT, batch_of, simulated


def count_calls(k, monkeypatch):
    """Count the calls of the broker's metadata store by operation, including the reads of watches."""
    calls, faults = Counter(), k.sim.cluster.faults
    before = faults.before

    async def counted(client, operation):
        if client == "k1" and not operation.startswith(("session.", "discovery.")):
            calls[operation] += 1
        await before(client, operation)

    monkeypatch.setattr(faults, "before", counted)
    return calls


@pytest.mark.parametrize(("partitions", "most"), [(1, 30), (48, 20)])
@simulated()
async def test_a_takeover_makes_a_bounded_number_of_metadata_calls_per_partition(k, monkeypatch, partitions, most):
    async def send_to_all():
        """Send five batches at a time, as an idempotent producer does."""
        offsets = await gather_bounded(lambda index: k.send(b"a", partition=index), range(partitions), 5)
        await asyncio.sleep(1)
        return offsets

    await k.create(partitions=partitions)
    await send_to_all()
    await k.restart()
    await asyncio.sleep(1)
    for link in (k.sim.world.link("k1", STORE), k.sim.world.link(STORE, "k1")):
        link.spread = link.tail_chance = 0  # as on one connection, what is sent together arrives together
    calls = count_calls(k, monkeypatch)
    assert await send_to_all() == [1] * partitions
    assert partitions < calls.total() <= most * partitions, str(calls)


@simulated()
async def test_recoveries_overlap_within_a_bound_and_a_new_registration_waits_for_none(k, monkeypatch):
    recover, recovering, resume = NamedSegments.recover, [], asyncio.Event()

    async def stalled(self, segment):
        recovering.append(segment)
        await resume.wait()
        return await recover(self, segment)

    monkeypatch.setattr(turns, "CONCURRENT_WRITERS", 4)
    await k.create(partitions=10)
    await asyncio.gather(*(k.send(b"a", partition=index) for index in range(10)))
    monkeypatch.setattr(NamedSegments, "recover", stalled)
    await k.restart()
    sending = asyncio.gather(*(k.send(b"b", partition=index) for index in range(10)))
    await asyncio.sleep(2)
    assert len(recovering) == 4
    cluster = k.brokers.running["k1"].cluster
    await k.ns.context.tree.delete(former := cluster.brokers[1].path)
    await asyncio.sleep(1)
    assert (cluster.active, cluster.brokers[1].path != former) == (True, True)
    resume.set()
    assert await sending == [1] * 10


def offset_query(api, index):
    if api == "ListOffsets":
        return [{"name": "t", "partitions": [{"partition_index": index, "timestamp": -1}]}]
    return [{"topic": "t", "partitions": [{"partition": index, "leader_epoch": 0}]}]


@pytest.mark.parametrize(("api", "field"), [("ListOffsets", "offset"), ("OffsetForLeaderEpoch", "end_offset")])
@simulated()
async def test_a_query_for_each_partition_recovers_them_concurrently(k, monkeypatch, api, field):
    """As librdkafka's consumer sends them, on one connection. A later request must not change their results."""
    recover, recovering, resume = NamedSegments.recover, [], asyncio.Event()

    async def stalled(self, segment):
        recovering.append(segment)
        await resume.wait()
        return await recover(self, segment)

    await k.create(partitions=(partitions := MAX_IN_FLIGHT + 6))
    await gather_bounded(lambda index: k.send(*[b"a"] * (index + 1), partition=index), range(partitions), 5)
    monkeypatch.setattr(NamedSegments, "recover", stalled)
    await k.restart()
    connection = await k.client.connect(k.brokers.address("k1"))
    queries = [connection.send(api, topics=offset_query(api, index)) for index in range(partitions)]
    later = connection.send("Produce", **produce_request("t", partitions - 1, batch_of(b"b")))
    await asyncio.sleep(2)
    assert len(recovering) == MAX_IN_FLIGHT
    resume.set()
    ends = [each["topics"][0]["partitions"][0][field] for each in await asyncio.gather(*queries)]
    assert ends == list(range(1, partitions + 1))
    assert produce_result(await later)["base_offset"] == partitions


@simulated()
async def test_partitions_that_wait_for_another_owner_delay_no_others(k, monkeypatch):
    monkeypatch.setattr(turns, "CONCURRENT_WRITERS", 2)
    await k.create(partitions=3)
    await k.restart()
    writers = [await k.ns.open_writer(f"t/{index}") for index in range(2)]
    waiting = asyncio.gather(*(k.send(b"a", partition=index) for index in range(2)))
    await asyncio.sleep(1)
    async with asyncio.timeout(5):  # on its own connection, whose responses keep their order
        assert not (await k.brokers.client(CLIENT).produce("t", 2, batch_of(b"a")))["error_code"]
    for writer in writers:
        await writer.close()
    assert await waiting == [0, 0]


@simulated()
async def test_a_truncation_during_recovery_moves_the_start_of_the_log(k, monkeypatch):
    recover = NamedSegments.recover

    async def truncating(self, segment):
        await k.sim.on(CLIENT, k.ns.truncate("t/0", "2/0/0", delete=True))
        return await recover(self, segment)

    await k.create()
    for value in (b"a", b"b"):
        await k.send(value)
        await k.restart()
    monkeypatch.setattr(NamedSegments, "recover", truncating)
    assert await k.send(b"c") == 2
    await asyncio.sleep(1)
    log = k.brokers.running["k1"].partitions.open["t", 0].log
    assert (log.start, log.end) == (1, 3)


@simulated()
async def test_a_late_result_of_the_segment_watch_does_not_replace_a_newer_list(k, monkeypatch):
    results, watch = asyncio.Semaphore(0), NamedSegments.watch

    async def delayed(self, focus):
        async with aclosing(watch(self, focus)) as changes:
            async for segments in changes:
                await results.acquire()
                yield segments

    await k.create()
    await k.send(b"a")
    await k.restart()
    monkeypatch.setattr(NamedSegments, "watch", delayed)
    assert await k.send(b"b") == 1
    log = k.brokers.running["k1"].partitions.open["t", 0].log
    results.release()  # the list from before the recovery
    await asyncio.sleep(1)
    assert [each.completed for each in log.segments] == [True, False]


@simulated()
async def test_a_watch_result_from_before_an_append_is_not_taken_for_lost_records(k):
    await k.create()
    await k.send(b"a")
    log = k.brokers.running["k1"].partitions.open["t", 0].log
    async with log._refreshing:
        await log._update([])
    assert not log.lost_records
    assert await k.values() == [b"a"]


@simulated(tail_cache_bytes=0)
async def test_a_segment_may_be_completed_while_a_fetch_reads_the_codec(k, monkeypatch):
    reading, resume, load_codec = asyncio.Event(), asyncio.Event(), PartitionLog._load_codec

    async def paused(self, segments):
        reading.set()
        await resume.wait()
        await load_codec(self, segments)

    await k.create()
    for _ in range(5):
        await k.send(b"a")
    await k.brokers.running["k1"].partitions.open["t", 0].log.refresh()
    monkeypatch.setattr(PartitionLog, "_load_codec", paused)
    fetch = asyncio.create_task(k.brokers.client(CLIENT).fetch("t", 0, 4))
    await reading.wait()
    await k.ns.recover("t/0", lock_timeout=60)
    assert await k.send(b"b") == 5
    resume.set()
    assert (await fetch)["records"][4].value == b"a"
