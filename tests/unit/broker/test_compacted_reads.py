"""Fetch and ListOffsets over offsets that compaction has removed (spec broker §3.2)."""

import asyncio
import random
from unittest.mock import AsyncMock

import pytest
from aiokafka.record.memory_records import MemoryRecords

from bookkeeper import CompactionPolicy, MergingPolicy, StreamPolicy
from bookkeeper.errors import NoSuchLedgerError
from bookkeeper.streams.compaction.compactor import Compactor
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.partition_log import PartitionLog
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, decode_batches

from .rig import simulated
from .test_backlog import fetch_bytes, responses

TIME = 1_000_000_000_000


def partition(k):
    [broker] = k.brokers.running.values()
    return broker.partitions.get("t", 0)


async def write(k, *segments, size=100, **configs):
    """Write a record for each letter, which is its key. A capital letter deletes the key."""
    await k.create(**configs)
    offset = 0
    for keys in segments:
        for key in keys:
            value = None if key.isupper() else random.Random(offset).randbytes(size)
            offset = await k.send(KafkaRecord(value, key.lower().encode(), TIME + offset)) + 1
        await partition(k).appender.writer.roll()


def remove_final_tombstones(monkeypatch):
    """Compact as release 0.3.0 did."""
    monkeypatch.setattr(Compactor, "_final_tombstone", AsyncMock(return_value=None))


async def compact(k):
    stream = await Stream.load(k.ns.context, "t/0")
    for _ in range(2):  # the second run removes the tombstones
        await stream.compact(CompactionPolicy(min_dirty_ratio=0, delete_retention=0, grace=0))
        await asyncio.sleep(1)


async def consume(k, position, size=1 << 20):
    """Return the offsets that a consumer gets until its position is the high watermark."""
    offsets, end = [], await k.offset()
    while position < end:
        data = await fetch_bytes(k, position, size)
        found, batches = [offset for offset in decode_batches(data) if offset >= position], MemoryRecords(data)
        while batches.has_next():
            batch = batches.next_batch()
            position = batch.next_offset
            assert list(batch), "kafka-go cannot pass a batch without records"
        offsets += found
    assert position == end
    return offsets


@pytest.mark.parametrize(("size", "times"), [(1, "CreateTime"), (1 << 20, "CreateTime"), (1 << 20, "LogAppendTime")])
@pytest.mark.parametrize("last", [[15], []])
@simulated()
async def test_consumers_skip_gaps_from_every_offset(k, monkeypatch, size, times, last):
    if not last:
        remove_final_tombstones(monkeypatch)
    await write(k, "xaxxbx", "xx", "xy", "cd", "xeX", "Y", message_timestamp_type=times)
    before = await k.records()
    await compact(k)
    kept = [1, 4, 10, 11, 13, *last]
    for _ in range(2):  # at first the tail cache still has every record
        assert (await k.offset(-2), await k.offset(-1)) == (0, 16)
        for start in range(16):
            assert await consume(k, start, size) == [offset for offset in kept if offset >= start]
        assert (await k.fetch(0))["records"] == {offset: before[offset] for offset in kept}
        await k.restart()
    assert (await k.send(KafkaRecord(b"", b"f")), await consume(k, 14)) == (16, [*last, 16])


@pytest.mark.parametrize("start", [0, 1])
@simulated()
async def test_a_fetch_without_markers_in_a_gap_at_the_end_waits_for_a_record(k, monkeypatch, start):
    remove_final_tombstones(monkeypatch)
    await write(k, "ax", "X")
    await compact(k)
    await k.call("DeleteRecords", 2, topics=[{"name": "t", "partitions": [{"offset": start}]}])

    consumer = KafkaClient(k.ns.context.runtime, [k.brokers.address(min(k.brokers.running))])

    def fetch():
        topics = [{"topic": "t", "partitions": [{"fetch_offset": 1, "partition_max_bytes": 1 << 20}]}]
        return asyncio.ensure_future(consumer.call(None, "Fetch", 10, topics=topics, max_wait_ms=5000, min_bytes=1))

    async def batches(fetching):
        data = MemoryRecords((await fetching)["responses"][0]["partitions"][0]["records"])
        return [([record.offset for record in batch], batch.next_offset) for batch in iter(data.next_batch, None)]

    fetching = fetch()
    await asyncio.sleep(2)
    assert not fetching.done()
    assert await batches(fetching) == [([0], 3)]
    fetching = fetch()
    await asyncio.sleep(1)
    await k.send(KafkaRecord(b"", b"b"))
    await asyncio.sleep(1)
    assert fetching.done()
    assert await batches(fetching) == [([3], 4)]


@simulated()
async def test_look_up_by_time_finds_the_next_record_that_remains(k):
    await write(k, "xaxxbx", "xx", "xeX")
    await compact(k)
    assert [await k.offset(TIME + offset) for offset in range(12)] == [1, 1, 4, 4, 4, 9, 9, 9, 9, 9, 10, -1]
    [found] = (await k.call("ListOffsets", 7, topics=[{"name": "t", "partitions": [{"timestamp": -3}]}]))["topics"]
    assert found["partitions"][0]["offset"] == 10


@simulated(tail_cache_bytes=0)
async def test_records_that_were_read_ahead_are_not_served_after_their_removal(k):
    await write(k, "abxxcxdxexfgx", size=40_000)
    assert [list((await k.fetch(offset, size=50_000))["records"]) for offset in (0, 1)] == [[0], [1]]
    await compact(k)
    assert responses(k).used
    assert await consume(k, 2, 50_000) == [4, 6, 8, 10, 11, 12]
    assert await consume(k, 9) == [10, 11, 12]


@simulated(tail_cache_bytes=0)
async def test_a_fetch_continues_in_the_ledger_that_replaced_the_one_it_was_reading(k, monkeypatch):
    async def overtaken(*_arguments):
        monkeypatch.undo()
        await k.sim.on("client", compact(k))
        raise NoSuchLedgerError

    await write(k, "xaxbx")
    monkeypatch.setattr(PartitionLog, "open_ledger", overtaken)
    result = await k.client.fetch("t", 0, 0, wait_ms=20_000)
    assert list(result["records"]) == [1, 3, 4]


@simulated(tail_cache_bytes=0)
async def test_a_fetch_is_filled_from_several_segments_up_to_its_limit(k):
    await write(k, *"abcdefghij", size=1000)
    assert list(decode_batches(await fetch_bytes(k))) == list(range(10))
    for size in range(2000, 2400, 20):
        assert len(await fetch_bytes(k, 0, size)) <= size


@simulated()
async def test_compaction_keeps_the_timestamp_type(k):
    await k.create(message_timestamp_type="LogAppendTime")
    for key in b"a", b"b", b"c", b"a":
        await k.send(KafkaRecord(b"v", key)), await asyncio.sleep(0.05)
    before = await k.records()
    await partition(k).appender.writer.roll()
    await compact(k)
    batches, found = MemoryRecords(await fetch_bytes(k)), []
    while batches.has_next():
        found += [(record.timestamp_type, record.timestamp) for record in batches.next_batch()]
    assert found == [(1, record.timestamp) for record in before[1:]]


@pytest.mark.parametrize("size", [1, 1 << 20])
@simulated()
async def test_merged_segments_serve_every_offset_and_time(k, size):
    await write(k, "ab", "c", "def", "g", "h")
    before = await k.records()
    await k.ns.enable_merging()
    await k.ns.set_policy(StreamPolicy(merging=MergingPolicy(min_segments=2, grace=0)))
    assert (await k.ns.compact("t/0")).merged == 4
    for offset in range(8):
        assert await consume(k, offset, size) == list(range(offset, 8))
        assert await k.offset(TIME + offset) == offset
    assert await k.records() == before
