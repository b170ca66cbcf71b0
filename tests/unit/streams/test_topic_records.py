"""Reading and writing a topic without a broker."""

import random
from contextlib import aclosing, asynccontextmanager
from datetime import UTC, datetime

import pytest
from kafka.partitioner.default import murmur2

from bookkeeper import (
    IncorrectParameterError,
    KeyedRecord,
    Replication,
    TopicNotFoundError,
    TruncatedError,
    open_namespace,
)
from bookkeeper.streams.tools.search import contains
from bookkeeper.streams.tools.start_text import parse_topic_start
from bookkeeper.streams.topics import consumer
from bookkeeper.streams.topics.producer import TopicProducer, partition_of_key
from tests.support.monitored import monitored  # noqa: F401

START = 1_700_000_000_000


@pytest.fixture
async def namespace(monitored):  # noqa: F811
    await monitored.bookie("b1")
    return await open_namespace("/s", client=await monitored.client(), create=True, replication=Replication(1, 1, 1))


async def write(namespace, partition, seconds):
    async with namespace.open_writer(f"t/{partition}") as writer:
        for n in seconds:
            writer.append_nowait(b"%d" % n, key=b"k%d" % (n % 2), timestamp=START + 1000 * n)


async def read(namespace, *start, **options):
    return [int(each.value) async for each in namespace.topics.read("t", *start, **options)]


@pytest.fixture
async def topic(namespace):
    created = await namespace.topics.create("t", 3)
    await write(namespace, 0, [1, 4, 2, 7])
    await write(namespace, 2, [3, 5])
    await write(namespace, 2, [6])
    return created


@pytest.mark.parametrize("readers", [1, 16])
async def test_partitions_are_merged_by_time_from_every_kind_of_start(namespace, topic, monkeypatch, readers):
    monkeypatch.setattr(consumer, "OPEN_READERS", readers)
    monkeypatch.setattr(consumer, "BUFFER_BYTES", 0)
    assert await read(namespace) == [1, 3, 4, 2, 5, 6, 7]
    assert await read(namespace, "latest") == []
    assert await read(namespace, -1) == [6, 7]
    assert await read(namespace, -100) == await read(namespace)
    assert await read(namespace, 2, partitions=[0]) == [2, 7]
    assert await read(namespace, {0: 3}) == [3, 5, 6, 7]
    assert await read(namespace, datetime.fromtimestamp(START / 1000 + 4, UTC)) == [4, 2, 5, 6, 7]


async def test_a_start_that_does_not_exist_is_refused(namespace, topic):
    for start, cause in ((9, "choose from 0 to"), ({3: 0}, "partitions 0 to 2"), ("soon", "expected earliest")):
        with pytest.raises(IncorrectParameterError, match=cause):
            await read(namespace, start)
    with pytest.raises(TopicNotFoundError):
        await anext(namespace.topics.read("other"))


async def test_records_deleted_during_a_read_are_not_skipped_silently(namespace, topic):
    reading = consumer.TopicConsumer(namespace, topic, None, recovers=False)
    await reading.seek("earliest")
    await namespace.truncate("t/2", (await namespace.last("t/2")).position, delete=True)
    with pytest.raises(TruncatedError):
        await anext(reading.batches(tail=False))
    assert await read(namespace, partitions=[2]) == [6]


async def test_a_compacted_topic_keeps_its_offsets(namespace):
    await namespace.topics.create("t", 1, {"cleanup.policy": "compact"})
    await write(namespace, 0, [0, 1, 3, 5])
    await write(namespace, 0, [7])
    await namespace.compact("t/0")
    stored = [each.sequence_id async for each in await namespace.open_reader("t/0", tail=False)]
    assert 1 not in stored
    for start, expected in (("earliest", stored), (-len(stored), stored), (1, stored[1:])):
        assert [each.offset async for each in namespace.topics.read("t", start)] == expected


async def test_a_tailing_read_gets_new_records_and_new_partitions(namespace, topic, monkeypatch):
    monkeypatch.setattr(consumer, "GROWTH_SECONDS", 0.02)
    async with aclosing(namespace.topics.read("t", -1, tail=True)) as records:
        assert (await anext(records)).value == b"6"
        await write(namespace, 0, [8])
        await write(namespace, 1, [9])
        await namespace.topics.alter("t", partitions=4)
        await write(namespace, 3, [10])
        assert sorted([(await anext(records))[:2] for _ in range(4)]) == [(0, 3), (0, 4), (1, 0), (3, 0)]


def test_a_key_gets_the_partition_of_kafkas_hash():
    rng = random.Random(1)
    for key in (rng.randbytes(n % 40) for n in range(400)):
        assert partition_of_key(key, 9973) == (murmur2(key) & 0x7FFFFFFF) % 9973


async def test_an_idle_producer_gives_way_to_another_writer_and_continues(namespace, topic):
    async with producing(namespace, topic, 1) as producer:
        for n in (1, 3):
            await producer.add(KeyedRecord(b"%d" % n))
            await producer.flush()
            await write(namespace, 1, [n + 1])
    assert await read(namespace, partitions=[1]) == [1, 2, 3, 4]


async def test_a_producer_does_not_write_to_a_later_topic_of_the_same_name(namespace, topic):
    async with producing(namespace, topic) as producer:
        await namespace.topics.delete("t", force=True)
        await namespace.topics.create("t", 3)
        with pytest.raises(TopicNotFoundError):
            await producer.refresh()


async def test_records_without_a_key_fill_the_partitions_in_turn(namespace):
    async with producing(namespace, await namespace.topics.create("t", 3)) as producer:
        for _ in range(6):
            await producer.add(KeyedRecord(bytes(8192)))
        await producer.flush()
    assert [each.end for each in (await namespace.topics.info("t")).partitions] == [2, 2, 2]


@asynccontextmanager
async def producing(*arguments):
    producer = TopicProducer(*arguments)
    try:
        yield producer
    finally:
        await producer.close()


@pytest.mark.parametrize(
    ("text", "query", "found"),
    [
        (r"Z\u00DCRICH", "zürich", True),
        (r"Z\u00fcrich", r"\u00fc", True),
        (r"Z\\u00fcrich", "zürich", False),
        ("Zu\u0308rich", "zürich", True),
        (r"\ud83d\ude00", "\U0001f600", True),
        (r"\ud83d \u12 a\/b", "a/b", True),
        (r"C:\new", "new", True),
    ],
)
def test_search_matches_stored_and_unescaped_text(text, query, found):
    assert contains(text, query) == found


def test_a_start_time_needs_no_prefix():
    assert parse_topic_start("2024-06-01 14:00+02:00", START) == datetime(2024, 6, 1, 12, tzinfo=UTC)
    assert parse_topic_start("2024-06-01", START) == parse_topic_start("time:2024-06-01", START)
    assert parse_topic_start("20240601", START) == 20240601
    with pytest.raises(IncorrectParameterError, match="not a valid time"):
        parse_topic_start("time:2024-13-01", START)
