"""Fetches that miss the tail cache: compression and read-ahead (spec broker §3.1, §3.5)."""

import asyncio
import random

import pytest
from aiokafka.record.memory_records import MemoryRecords

from bookkeeper import Compression, WritePolicy
from bookkeeper.broker.encoding.batches import compress
from bookkeeper.broker.errors import Code
from bookkeeper.client.readable import read_spans
from bookkeeper.errors import BookieUnavailableError
from bookkeeper.streams.formats.kafka_header import GZIP, LZ4, SNAPPY, ZSTD, codec_of
from bookkeeper.topics.read_ahead import KEEP_SECONDS
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch, encode_records

from .rig import simulated
from .test_partitions import delete_records


def events(first, end):
    return [b'{"type": "page_view", "page": "/products/%05d", "user": null}' % each * 4 for each in range(first, end)]


def compressed(values, codec, producer=(-1, -1, -1)):
    records = [KafkaRecord(value) for value in values]
    return encode_batch(records, producer, codec, compress(codec, encode_records(records)))


async def fill(k, codec=0, first=0):
    """Store 200 events of 250 bytes in 20 entries."""
    await k.create()
    for start in range(first, first + 200, 10):
        await k.produce(compressed(events(start, start + 10), codec))


async def fetch_bytes(k, offset=0, size=1 << 20):
    await k.offset()
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": size}]}]
    return (await k.call("Fetch", topics=wanted))["responses"][0]["partitions"][0]["records"]


def responses(k):
    [broker] = k.brokers.running.values()
    return broker.service.sending


async def start_reading(k):
    """Fetch offsets 0 to 19, after which later entries are held."""
    for offset in (0, 10):
        assert list((await k.fetch(offset, size=4000))["records"]) == list(range(offset, offset + 10))
    await asyncio.sleep(0.5)
    assert responses(k).used


@pytest.fixture
def entries_read(monkeypatch):
    """The ids of all entries that brokers have read in batches."""
    found = []

    async def counted(*arguments, **options):
        entries = await read_spans(*arguments, **options)
        found.extend(entry.entry_id for entry in entries)
        return entries

    monkeypatch.setattr("bookkeeper.topics.partition_reader.read_spans", counted)
    return found


@pytest.mark.parametrize("codec", [0, GZIP, SNAPPY, LZ4, ZSTD])
@simulated()
async def test_a_compressed_batch_is_stored_compressed_and_fetched_with_its_codec(k, codec):
    await k.create()
    values = events(0, 100)
    batch = compressed(values, codec, (await k.producer_id(), 0, 0))
    assert await k.produce(batch) == 0
    await k.restart()
    assert await k.produce(batch) == 0  # the producer's state is in the compressed entry
    fetched = await fetch_bytes(k)
    assert (codec_of(fetched), len(fetched)) == (codec, len(batch))
    assert [record.value for record in MemoryRecords(fetched).next_batch()] == values
    [segment] = (await k.ns.info("t/0")).segments
    assert (await k.ns.context.ledgers.size(segment.ledger_id) < 5000) == bool(codec)
    assert (await k.ns.first("t/0")).sequence_id == 0


@simulated(tail_cache_bytes=0)
async def test_records_that_do_not_shrink_are_fetched_uncompressed(k):
    await k.create(store_producer_batches=False)
    values = [random.Random(1).randbytes(5000)]
    await k.produce(compressed(values, ZSTD))
    assert (codec_of(await fetch_bytes(k)), await k.values()) == (0, values)


@simulated()
async def test_consumers_of_a_native_lz4_stream_need_no_codec(k):
    async with k.ns.open_writer("t", create=True, policy=WritePolicy(compression=Compression.LZ4)) as writer:
        await writer.append_batch(events(0, 50))
    assert (await k.values(), codec_of(await fetch_bytes(k))) == (events(0, 50), 0)


@pytest.mark.parametrize("codec", [0, ZSTD])
@pytest.mark.parametrize("size", [1500, 9000])
@simulated(tail_cache_bytes=0)
async def test_a_backlog_is_read_from_the_bookies_once(k, entries_read, codec, size):
    await fill(k, codec)
    assert await k.values(size=size) == events(0, 200)
    assert sorted(entries_read) == list(range(len(entries_read)))
    assert not responses(k).used


@simulated(tail_cache_bytes=0)
async def test_a_compressed_fetch_is_filled_to_its_limit(k):
    await k.create(store_producer_batches=False)
    for start in range(0, 3000, 50):
        await k.produce(compressed(events(start, start + 50), ZSTD))
    assert 4000 < len(await fetch_bytes(k, size=5000)) <= 5000


@simulated(tail_cache_bytes=0, queued_max_response_bytes=100_000)
async def test_without_room_for_read_ahead_reads_are_sized_by_the_compression(k, entries_read):
    await fill(k, ZSTD)
    await k.fetch(0, size=9000)
    assert not responses(k).used
    stored = len(entries_read)
    entries_read.clear()
    assert await k.values(size=9000) == events(0, 200)
    assert len(entries_read) < 1.5 * stored


@simulated(tail_cache_bytes=0)
async def test_entries_read_ahead_need_no_bookie_and_expire(k, monkeypatch):
    async def fail(*_arguments, **_options):
        raise BookieUnavailableError

    await fill(k)
    await start_reading(k)
    with monkeypatch.context() as patch:
        patch.setattr("bookkeeper.topics.partition_reader.read_spans", fail)
        assert min((await k.client.fetch("t", 0, 20, size=4000))["records"]) == 20
    assert await k.values(start=30, size=4000) == events(30, 200)
    await start_reading(k)
    await asyncio.sleep(KEEP_SECONDS)
    assert not responses(k).used


@simulated(tail_cache_bytes=0)
async def test_entries_read_ahead_are_not_served_after_truncation_or_deletion(k):
    await fill(k)
    await start_reading(k)
    assert await delete_records(k, 25) == 25
    assert (await k.fetch(20))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    assert await k.values(size=4000) == events(25, 200)
    for first in (1000, 2000):
        await k.call("DeleteTopics", 4, topic_names=["t"])
        await fill(k, first=first)
        assert not responses(k).used
        assert await k.values(start=20, size=4000) == events(first + 20, first + 200)
        await start_reading(k)


@simulated(tail_cache_bytes=0)
async def test_a_broker_that_loses_its_session_drops_what_it_read_ahead(k):
    await fill(k)
    await start_reading(k)
    k.sim.cluster.expire_session(await k.leader())
    await asyncio.sleep(KEEP_SECONDS / 2)
    assert not responses(k).used


@simulated(tail_cache_bytes=0)
async def test_a_consumer_needs_no_stream_settings_after_a_roll(k, monkeypatch):
    await fill(k)
    await start_reading(k)
    [broker] = k.brokers.running.values()
    await broker.partitions.get("t", 0).appender.writer.roll()
    await k.send(b"in the next segment")
    await asyncio.sleep(1)
    monkeypatch.delattr("bookkeeper.streams.reading.history.History.keyed")
    assert min((await k.fetch(20))["records"]) == 20
