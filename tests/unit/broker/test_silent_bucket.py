"""A bucket that is down delays only the consumers of evicted records (spec broker §3.7, §4)."""

import asyncio

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.errors import BKError
from bookkeeper.streams.stream import Stream
from tests.simulator.workloads.broker.client import decode_batches

from .rig import simulated
from .tier_rig import SEGMENT, cut_off, segments, set_bucket, until, write_segments

REFUSED, LATE, SILENT = 0, 3, 1000
"""The seconds after which bookies respond for an evicted ledger."""


async def fetch(k, offsets, wait_ms=200):
    """Fetch from each partition's offset. Returns their values, and their error codes."""
    wanted = [
        {"partition": index, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
        for index, offset in enumerate(offsets)
    ]
    response = await k.call("Fetch", max_wait_ms=wait_ms, min_bytes=1, topics=[{"topic": "t", "partitions": wanted}])
    results = response["responses"][0]["partitions"]
    values = [[record.value for record in decode_batches(each["records"]).values()] for each in results]
    return values, {each["error_code"] for each in results}


@pytest.mark.parametrize("seconds", [REFUSED, LATE, SILENT])
@simulated(tail_cache_bytes=1)
async def test_live_partitions_continue_and_the_cold_ones_resume_without_a_gap(k, monkeypatch, seconds):
    await k.create(partitions=4, segment_bytes=1024)
    evicted = [each for index in range(3) for each in await write_segments(k, 2, partition=index)]
    cold = cut_off(monkeypatch, evicted, seconds)
    [broker] = k.brokers.running.values()

    for offset in range(5):
        await k.send(b"live", partition=3)
        values = [[]] * 4
        while not values[3]:
            values, codes = await fetch(k, [0, 0, 0, offset], wait_ms=300_000)
            timeouts = set() if seconds == REFUSED else {Code.KAFKA_STORAGE_ERROR}  # which clients retry
            assert codes <= {Code.NONE, *timeouts}
        assert values == [[], [], [], [b"live"]]
        await asyncio.sleep(2)
    await until(lambda: not broker.service.sending.used)

    cold.clear()
    found = [[], [], []]
    while found != [[SEGMENT] * 2] * 3:
        values, _ = await fetch(k, list(map(len, found)))
        found = [old + new for old, new in zip(found, values, strict=True)]
    assert not broker.partitions._shared.slow_reads.used


@simulated(tail_cache_bytes=1)
async def test_an_abandoned_read_ends_and_the_broker_stops_beside_a_pending_one(k, monkeypatch):
    await k.create(segment_bytes=1024)
    cut_off(monkeypatch, await write_segments(k, 1), SILENT)
    [(name, broker)] = k.brokers.running.items()
    slow_reads, memory = broker.partitions.open["t", 0].slow_reads, broker.partitions._shared.slow_reads
    assert await fetch(k, [0]) == ([[]], {0})
    assert memory.used
    await until(lambda: not slow_reads._slow and not memory.used)

    assert await fetch(k, [0]) == ([[]], {0})
    await k.sim.on(name, broker.stop())
    assert not memory.used


@pytest.mark.parametrize("seconds", [REFUSED, SILENT])
@simulated()
async def test_a_new_leader_writes_and_finds_duplicates_although_the_last_segment_is_evicted(k, monkeypatch, seconds):
    await set_bucket(k)
    await k.create(segment_bytes=1024)
    producer = await k.producer_id()
    assert await k.send(SEGMENT, producer=(producer, 0, 0)) == 0
    stream = await Stream.load(k.ns.context, "t/0")
    await until(stream.producers._read_copy)
    cut_off(monkeypatch, await segments(k), seconds)
    await k.restart()
    assert await k.send(SEGMENT, producer=(producer, 0, 0)) == 0
    assert await k.send(b"next", producer=(producer, 0, 1)) == 1


@simulated()
async def test_a_reader_that_skips_lost_records_does_not_skip_busy_ones(k, monkeypatch):
    await k.create(segment_bytes=1024)
    cut_off(monkeypatch, (await write_segments(k, 2))[:1], REFUSED)
    with pytest.raises(BKError):
        async with k.ns.open_reader("t/0", skip_lost=True, tail=False) as reader:
            await anext(aiter(reader))
