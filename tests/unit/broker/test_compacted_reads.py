"""Fetch and ListOffsets over offsets that compaction has removed (spec broker §3.2)."""

import asyncio
import random

import pytest
from aiokafka.record.memory_records import MemoryRecords

from bookkeeper import CompactionPolicy
from bookkeeper.broker.log import Log
from bookkeeper.errors import NoSuchLedgerError
from bookkeeper.simulation.workloads.broker.client import KafkaRecord, decode_batches
from bookkeeper.streams.stream import Stream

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
            position = batches.next_batch().next_offset
        assert found or position == end
        offsets += found
    assert position == end
    return offsets


@pytest.mark.parametrize(("size", "times"), [(1, "CreateTime"), (1 << 20, "CreateTime"), (1 << 20, "LogAppendTime")])
@simulated()
async def test_consumers_skip_gaps_from_every_offset(k, size, times):
    await write(k, "xaxxbx", "xx", "xy", "cd", "xeX", "Y", message_timestamp_type=times)
    before = await k.records()
    await compact(k)
    kept = [1, 4, 10, 11, 13]
    for _ in range(2):  # at first the tail cache still has every record
        assert (await k.offset(-2), await k.offset(-1)) == (0, 16)
        for start in range(16):
            assert await consume(k, start, size) == [offset for offset in kept if offset >= start]
        assert (await k.fetch(0))["records"] == {1: before[1], 4: before[4]}
        await k.restart()
    assert (await k.send(KafkaRecord(b"", b"f")), await consume(k, 14)) == (16, [16])


@simulated()
async def test_look_up_by_time_finds_the_next_record_that_remains(k):
    await write(k, "xaxxbx", "xx", "xeX")
    await compact(k)
    assert [await k.offset(TIME + offset) for offset in range(12)] == [1, 1, 4, 4, 4, 9, 9, 9, 9, 9, -1, -1]
    [found] = (await k.call("ListOffsets", 7, topics=[{"name": "t", "partitions": [{"timestamp": -3}]}]))["topics"]
    assert found["partitions"][0]["offset"] == 9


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
    monkeypatch.setattr(Log, "_open", overtaken)
    assert list(decode_batches(await fetch_bytes(k))) == [1, 3, 4]
