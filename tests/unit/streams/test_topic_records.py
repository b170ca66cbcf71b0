"""Reading and writing a topic without a broker."""

import asyncio
import heapq
import random
from contextlib import aclosing
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest
from kafka.partitioner.default import murmur2

from bookkeeper import (
    EARLIEST,
    LATEST,
    IncorrectParameterError,
    RecordTooLargeError,
    Replication,
    StreamClosedError,
    TopicExistsError,
    TopicNotFoundError,
    TopicRecord,
    TruncatedError,
    TxId,
    open_namespace,
)
from bookkeeper.errors import MetadataStoreError
from bookkeeper.namespace.tools.search import contains
from bookkeeper.streams.reading.starts import SequenceId, parse_start, shown_time
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.topics import backlog, consumer
from bookkeeper.topics.key_hash import partition_of_key
from tests.support.keyed_payloads import random_payload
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


@pytest.mark.parametrize("seed", range(3))
async def test_a_read_takes_the_earliest_of_the_partitions_next_records_whatever_its_limits(
    namespace, monkeypatch, seed
):
    rng = random.Random(seed)
    await namespace.topics.create("t", 4, {"message.timestamp.after.max.ms": str((1 << 63) - 1)})
    for partition in (0, 1, 3, 0, 1, 3):
        async with namespace.open_writer(f"t/{partition}", encoded=True) as writer:
            for _ in range(3):
                await writer.append_batch([random_payload(rng) for _ in range(rng.choice([1, 4, 12]))])
    stored = {}
    for partition in range(4):
        async with namespace.open_reader(f"t/{partition}", tail=False) as reader:
            stored[partition] = [
                TopicRecord(partition, each.sequence_id, shown_time(each), each.key, each.value, each.headers)
                async for each in reader
            ]
    for readers, budget, batch in (16, 0, 500), (16, 0, 3), (1, 1 << 20, 7), (1, 6000, 500), (2, 0, 2):
        monkeypatch.setattr(consumer, "OPEN_READERS", readers)
        monkeypatch.setattr(consumer, "BUFFER_BYTES", budget)
        monkeypatch.setattr(backlog, "BATCH_RECORDS", batch)
        starts = {partition: rng.randint(0, len(records) // 2) for partition, records in stored.items()}
        selected = [records[starts[partition] :] for partition, records in stored.items()]
        expected = list(heapq.merge(*selected, key=lambda record: record.timestamp or 0))
        assert [each async for each in namespace.topics.read("t", starts)] == expected


@pytest.mark.parametrize("readers", [1, 16])
async def test_a_read_ends_at_the_offsets_that_existed_at_its_start(namespace, topic, monkeypatch, readers):
    monkeypatch.setattr(consumer, "OPEN_READERS", readers)
    reading = consumer.TopicConsumer(namespace, topic, None, recovers=False)
    await reading.seek("earliest")
    reading.ranges[0] = reading.ranges[0]._replace(end=3)  # within an entry
    await write(namespace, 2, [8])
    assert [int(each.value) async for batch in reading.batches(tail=False) for each in batch] == [1, 3, 4, 2, 5, 6]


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
    async with namespace.topics.open_producer("t") as producer:
        for n in (1, 3):
            assert await producer.send(b"%d" % n, partition=1) == (1, n - 1)
            await write(namespace, 1, [n + 1])
    assert await read(namespace, partitions=[1]) == [1, 2, 3, 4]


async def test_a_producer_does_not_write_to_a_later_topic_of_the_same_name(namespace, topic):
    async with namespace.topics.open_producer("t") as producer:
        await namespace.topics.delete("t", force=True)
        await namespace.topics.create("t", 3)
        with pytest.raises(TopicNotFoundError):
            await producer.send(b"late")


async def test_records_without_a_key_fill_the_partitions_in_turn(namespace):
    await namespace.topics.create("t", 3)
    async with namespace.topics.open_producer("t") as producer:
        await producer.send_batch([bytes(8192)] * 6)
    assert [each.end for each in (await namespace.topics.info("t")).partitions] == [2, 2, 2]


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
    assert parse_start("2024-06-01 14:00+02:00", int) == datetime(2024, 6, 1, 12, tzinfo=UTC)
    assert parse_start("2024-06-01", int) == parse_start("time:2024-06-01", int)
    assert parse_start("20240601", int) == SequenceId(20240601)
    with pytest.raises(IncorrectParameterError, match="not a valid time"):
        parse_start("time:2024-13-01", int)


async def test_both_readers_take_every_form_of_a_start(namespace, topic):
    second = await namespace.position_for("t/2", time=(time := datetime.fromtimestamp(START / 1000 + 5, UTC)))
    forms = {
        (3, 5, 6): ["earliest", EARLIEST, TxId(0), "txid:0", -9, {0: 2}, "36500d ago"],
        (5, 6): [
            1,
            "1",
            SequenceId(1),
            "sequence:1",
            -2,
            "last:2",
            {2: 1},
            "0=3,2=1",
            second,
            str(second),
            time,
            f"time:{time.isoformat()}",
        ],
        (): ["latest", LATEST, "last:0", 3, "1h ago", TxId(2**62)],
    }
    for expected, starts in forms.items():
        for start in starts:
            async with namespace.open_reader("t/2", start, tail=False) as reader:
                values = [int(each.value) async for each in reader]
            assert values == await read(namespace, start, partitions=[2]) == [*expected], start
    with pytest.raises(IncorrectParameterError, match="select that partition"):
        await read(namespace, second)


async def test_concurrent_calls_keep_their_order_and_learn_their_offsets(namespace):
    await namespace.topics.create("t", 3)
    rng = random.Random(0)
    async with namespace.topics.open_producer("t") as producer:
        calls = []
        for n in range(300):
            calls.append(asyncio.create_task(producer.send(b"%d" % n, key=b"%d" % (n % 7), headers={"h": b"v"})))
            await asyncio.sleep(rng.choice((0, 0, 0.001)))
            if n % 5 == 0:
                rng.choice(calls[-4:]).cancel()
    await asyncio.wait(calls)
    found = [each async for each in namespace.topics.read("t")]
    places = {int(each.value): each[:2] for each in found}
    assert len(places) == len(found)
    assert all(call.cancelled() or call.result() == places[n] for n, call in enumerate(calls))
    assert all(each.partition == partition_of_key(each.key, 3) and each.headers == (("h", b"v"),) for each in found)
    assert sorted(places, key=places.get) == sorted(places, key=lambda n: (places[n][0], n))


async def test_a_refused_batch_stores_nothing_and_new_settings_apply_at_once(namespace):
    await namespace.topics.create("t", 1, {"max.message.bytes": "50"})
    async with namespace.topics.open_producer("t") as producer:
        with pytest.raises(RecordTooLargeError, match="topic alter t"):
            await producer.send_batch(batch := [b"1", b"2" * 60])
        await namespace.topics.alter("t", partitions=2, configs={"max.message.bytes": None})
        assert await producer.send_batch(batch, partition=1) == [(1, 0), (1, 1)]
    assert len(await read(namespace)) == 2
    with pytest.raises(StreamClosedError):
        await producer.send(b"3")


async def test_an_error_while_closing_is_raised_once(namespace, topic, monkeypatch):
    producer = await namespace.topics.open_producer("t")
    await producer.send(b"9", partition=1)
    with monkeypatch.context() as patch:
        patch.setattr(NamedSegments, "complete", AsyncMock(side_effect=MetadataStoreError("down")))
        with pytest.raises(MetadataStoreError):
            await producer.close()
    await producer.close()
    assert await read(namespace, partitions=[1]) == [9]


async def test_names_that_only_resemble_a_partition_are_refused_unless_the_topic_was_merely_adopted(
    namespace, topic, caplog
):
    for name in ("grown", "adopted/0", "t/eu"):
        await namespace.create(name)
    await namespace.topics.alter("grown", partitions=2), await namespace.topics.identify("adopted")
    for name in ("t/01", "t/-1", "t/None", "t/9", "grown/0", "grown/2"):
        with pytest.raises(TopicExistsError, match="no consumer would read"):
            await namespace.create(name)
    await namespace.create("adopted/1"), await namespace.create("adopted")
    assert caplog.text.count("no consumer would read") == 2


async def test_a_mapping_is_no_batch_and_a_deleted_topic_is_named(namespace, topic):
    async with namespace.topics.open_producer("t") as producer:
        with pytest.raises(TypeError, match="KeyedRecord"):
            await producer.send_batch({b"key": b"value"})
        await producer.send(b"1", partition=0)
        await namespace.topics.delete("t", force=True)
        with pytest.raises(TopicNotFoundError):
            await producer.send(b"2", partition=0)
