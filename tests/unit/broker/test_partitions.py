"""Records, offsets and retention of one partition (spec broker §3)."""

import asyncio
import gzip
import random
import struct
from contextlib import nullcontext

import cramjam
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from bookkeeper import Compression, KeyedRecord, RetentionMode, RetentionPolicy, StreamPolicy, WritePolicy
from bookkeeper.broker.errors import Code
from bookkeeper.broker.partitions.batch_reader import BatchReader
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.formats.keyed import Codec
from bookkeeper.streams.settings import StreamSettings
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.configs import LARGEST_RECORD
from tests.simulator.workloads.broker.client import (
    KafkaRecord,
    decode_batches,
    encode_batch,
    encode_records,
    produce_request,
    produce_result,
)
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.long_streams import publish_batch
from tests.support.scale import scaled
from tests.support.segments import release_offloaded
from tests.unit.streams.test_unfinished_roll import append, roll_without_completing

from .rig import batch_of, simulated

ONE = [KafkaRecord(b"value")]


def numbers(first, end):
    return [b"%d" % number for number in range(first, end)]


async def delete_records(k, offset):
    topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": offset}]}]
    [result] = (await k.call("DeleteRecords", topics=topics))["topics"][0]["partitions"]
    return Code(result["error_code"]).name if result["error_code"] else result["low_watermark"]


@simulated(decompressed_max_bytes=2 << 20)
async def test_an_invalid_batch_is_refused_and_stores_nothing(k):
    await k.create()
    good, body, zeros = encode_batch(ONE), encode_records(ONE), bytes(3 << 20)
    future = [KafkaRecord(b"", timestamp=k.now_ms() + 3_700_000)]
    bad_name = encode_records([KafkaRecord(b"", headers=(("xy", None),))]).replace(b"xy", b"\xff\xfe")
    cases = {
        "CORRUPT_MESSAGE": [good[:-1] + b"x"],
        "UNSUPPORTED_FOR_MESSAGE_FORMAT": [good[:16] + b"\1" + good[17:]],
        "UNSUPPORTED_COMPRESSION_TYPE": [encode_batch(ONE, flags=5)],
        "TRANSACTIONAL_ID_AUTHORIZATION_FAILED": [encode_batch(ONE, flags=0x10)],
        "INVALID_TIMESTAMP": [encode_batch(future)],
        "INVALID_RECORD": [
            b"",
            good[:-1],
            good + good,
            encode_batch(ONE, flags=0x20),
            encode_batch(ONE, (5, 0, -1)),
            encode_batch(ONE * 2, body=body),
            encode_batch(ONE * 2, body=body * 2),
            encode_batch(ONE, body=body + b"\0"),
            encode_batch(ONE, body=bad_name),
            *(encode_batch(ONE, flags=codec, body=b"not compressed") for codec in (1, 2, 3, 4)),
        ],
        "MESSAGE_TOO_LARGE": [
            batch_of(bytes(600_000), bytes(600_000)),
            encode_batch(ONE, flags=1, body=gzip.compress(zeros)),
            encode_batch(ONE, flags=2, body=bytes(cramjam.snappy.compress_raw(zeros))),
            encode_batch(ONE, flags=3, body=bytes(cramjam.lz4.compress(zeros))),
            encode_batch(ONE, flags=4, body=bytes(cramjam.zstd.compress(zeros))),
        ],
    }
    for code, batches in cases.items():
        assert [await k.produce(batch) for batch in batches] == [code] * len(batches)
    largest = bytes(1_048_516)  # its batch has the default max.message.bytes
    assert await k.send(largest, producer=(await k.producer_id(), 0, 0)) == 0
    await k.restart()
    assert await k.values(size=10) == [largest]


@simulated()
async def test_javas_snappy_framing_and_zstd_for_old_consumers(k):
    await k.create()
    records = [KafkaRecord(value) for value in numbers(0, 50)]
    body = encode_records(records)
    blocks = (bytes(cramjam.snappy.compress_raw(part)) for part in (body[:99], body[99:]))
    framed = b"\x82SNAPPY\0" + struct.pack(">ii", 1, 1) + b"".join(len(each).to_bytes(4) + each for each in blocks)
    assert await k.produce(encode_batch(records, flags=4, body=bytes(cramjam.zstd.compress(body)))) == 0
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 9999}]}]
    old = (await k.call("Fetch", 9, topics=wanted))["responses"][0]["partitions"][0]["records"]
    assert (old[22] & 7, list(decode_batches(old).values())) == (0, records)
    assert await k.produce(encode_batch(records, flags=2, body=framed)) == 50
    await k.restart()
    assert await k.records() == records * 2


@pytest.mark.parametrize("cached", [True, False])
@simulated()
async def test_a_fetch_obeys_its_sizes_and_waits_for_records(k, cached):
    await k.create(partitions=2)
    for partition in (0, 1):
        for _ in range(5):
            await k.send(bytes(1000), partition=partition)
    if not cached:
        await k.restart()
        await k.offset(), await k.offset(partition=1)

    async def fetch(offset, partition_bytes=1 << 20, **limits):
        wanted = [{"partition": n, "fetch_offset": offset, "partition_max_bytes": partition_bytes} for n in (0, 1)]
        response = await k.call("Fetch", topics=[{"topic": "t", "partitions": wanted}], **limits)
        return [len(decode_batches(each["records"])) for each in response["responses"][0]["partitions"]]

    assert await fetch(0) == [5, 5]
    assert await fetch(0, partition_bytes=1) == [1, 0]
    assert await fetch(0, partition_bytes=3000) == [2, 2]
    assert await fetch(0, partition_bytes=3000, max_bytes=3000) == [2, 0]
    assert await fetch(0, max_bytes=1) == [1, 0]
    assert await fetch(5, max_wait_ms=100, min_bytes=1) == [0, 0]
    waiting = asyncio.ensure_future(fetch(5, max_wait_ms=20_000, min_bytes=1500))
    other = k.brokers.client("client")
    await other.produce("t", 1, batch_of(bytes(1000)))
    await asyncio.sleep(1)
    assert not waiting.done()
    await other.produce("t", 0, batch_of(bytes(1000)))
    assert await waiting == [1, 1]
    assert [(await k.fetch(offset))["error_code"] for offset in (-1, 6, 7)] == [1, 0, 1]


@simulated()
async def test_look_up_by_time_finds_the_first_record_that_is_late_enough(k):
    await k.create(segment_bytes=1024)
    rng, base = random.Random(1), k.now_ms() - 100_000
    times = [base + 10 * number + rng.randrange(100) for number in range(60)]
    times[2] = base + 400
    for start in range(0, 60, 4):
        await k.send(*(KafkaRecord(b"x" * 50, timestamp=time) for time in times[start : start + 4]))
    for first in (0, 7):
        assert await delete_records(k, first) == first
        highest = {"name": "t", "partitions": [{"timestamp": -3}]}
        [found] = (await k.call("ListOffsets", 7, topics=[highest]))["topics"][0]["partitions"]
        assert (found["offset"], found["timestamp"]) == (times.index(max(times)), max(times))
        for wanted in (0, *range(base, base + 720, 45), times[-1], max(times), max(times) + 1):
            expected = next(((at, time) for at, time in enumerate(times) if time >= wanted and at >= first), (-1, -1))
            found = await k.client.list_offset("t", 0, wanted)
            assert (found["offset"], found["timestamp"]) == expected


@simulated()
async def test_log_append_time_replaces_the_producers_timestamps(k):
    await k.create(message_timestamp_type="LogAppendTime")
    times = []
    for _ in range(2):
        result = await k.client.produce("t", 0, batch_of(KafkaRecord(b"a", timestamp=5), KafkaRecord(b"b")))
        times += [result["log_append_time_ms"]] * 2
    assert k.now_ms() - 1000 < times[0] < times[2]
    for _ in range(2):
        assert [record.timestamp for record in await k.records()] == times
        await k.restart()


@simulated()
async def test_delete_records_moves_the_start_for_all_readers(k):
    await k.create()
    await k.send(*numbers(0, 10))
    assert [await delete_records(k, offset) for offset in (11, 4, 2)] == ["OFFSET_OUT_OF_RANGE", 4, 4]
    await k.send(*numbers(10, 12))
    await k.restart()
    assert (await k.fetch(3))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    assert await k.values() == numbers(4, 12)
    assert (await k.ns.first("t/0")).sequence_id == 4
    assert await delete_records(k, -1) == 12
    assert not any([await k.ns.context.ledgers.size(each.ledger_id) for each in (await k.ns.info("t/0")).segments])
    assert (await k.values(), await k.send(b"next"), await k.values()) == ([], 12, [b"next"])


@simulated(log_retention_check_interval_ms=1000)
async def test_retention_can_empty_a_partition_and_offsets_continue(k):
    await k.create()
    me = await k.producer_id()
    await k.send(*numbers(0, 5), producer=(me, 0, 0))
    change = {"name": "retention.ms", "config_operation": 0, "value": "3000"}
    await k.call("IncrementalAlterConfigs", resources=[{"resource_type": 2, "resource_name": "t", "configs": [change]}])
    await asyncio.sleep(2)
    assert await k.send(b"5", producer=(me, 0, 5)) == 5
    assert await k.offset(-2) == 0
    await asyncio.sleep(9)
    for _ in range(2):
        assert (await k.offset(-2), await k.offset(-1), await k.offset(0)) == (6, 6, -1)
        assert [(await k.fetch(offset))["error_code"] for offset in (5, 6)] == [Code.OFFSET_OUT_OF_RANGE, Code.NONE]
        await k.restart()
    assert (await k.send(b"6", producer=(me, 0, 6)), await k.values()) == (6, [b"6"])


@simulated(log_retention_check_interval_ms=1000)
async def test_retention_by_size_keeps_at_least_that_much_and_spares_compacted_topics(k):
    await k.ns.set_policy(StreamPolicy(RetentionPolicy(RetentionMode.AUTO, max_age=1)))
    await k.create("t", retention_bytes=50_000, retention_ms=-1, segment_bytes=20_000)
    await k.create("compacted", cleanup_policy="compact", retention_ms=1, segment_bytes=20_000)
    await k.create("inherits")
    for number in range(20):
        for topic in ("t", "compacted", "inherits"):
            await k.send(KafkaRecord(bytes(10_000), b"%03d" % number), topic=topic)
    await asyncio.sleep(5)
    assert 5 <= len(await k.values()) <= 8
    assert [len(await k.values(topic)) for topic in ("compacted", "inherits")] == [20, 0]


@simulated()
async def test_existing_streams_of_every_kind_are_topics(k):
    policy = WritePolicy(compression=Compression.LZ4, roll_records=5)
    async with k.ns.open_writer("raw", create=True, policy=policy) as writer:
        await writer.append_batch([b"KV\1\0a", b"b"], txid=7)
        await writer.append_batch(numbers(0, 6), as_sets=True)
        await writer.append(b"")
    raw = await k.records("raw")
    assert [record.value for record in raw] == [b"KV\1\0a", b"b", *numbers(0, 6), b""]
    assert (raw[0].timestamp, await k.offset(k.now_ms() - 60_000, "raw")) == (-1, 2)
    assert await k.values("raw", start=4) == [*numbers(2, 6), b""]
    assert await k.send(KafkaRecord(b"v", b"key"), topic="raw") == "INVALID_RECORD"
    assert (await k.send(b"v", topic="raw"), (await k.values("raw"))[-1]) == (9, b"v")
    await k.ns.seal("raw")
    assert (await k.send(b"late", topic="raw"), len(await k.values("raw"))) == ("POLICY_VIOLATION", 10)

    for partition in (0, 1, 3):
        async with k.ns.open_writer(f"keyed/{partition}", create=True, keyed=True) as writer:
            await writer.append(None, key=b"k", headers={"h": b"1"}, timestamp=5)
            await writer.append_batch([b"KV\1\1\x09short", KeyedRecord(b"v", event_ms=2**63 - 1).encode()], txid=2**62)
    expected = [KafkaRecord(None, b"k", 5, (("h", b"1"),)), KafkaRecord(b"KV\1\1\x09short", None, -1)]
    assert await k.records("keyed", 1) == [*expected, KafkaRecord(b"v", None, -1)]

    await k.ns.create("typed", columns="id bigint")
    row = (await k.ns.schema("typed")).encode({"id": 1})
    assert [await k.send(*values, topic="typed") for values in ([row, b"{}"], [row])] == ["INVALID_RECORD", 0]
    await k.ns.create("not/a/topic")
    listed = (await k.call("Metadata", topics=None))["topics"]
    assert {topic["name"]: len(topic["partitions"]) for topic in listed} == {"raw": 1, "keyed": 2, "typed": 1}
    assert [topic.name for topic in await k.topics.list()] == ["keyed", "raw", "typed"]


@simulated()
async def test_an_offset_after_an_unfinished_roll_is_served_after_recovery(k):
    native = await namespace_on(k.sim, "native")
    writer = await k.sim.on("native", native.open_writer("t", create=True))
    await k.sim.on("native", append(writer, "a"))
    await k.sim.on("native", roll_without_completing(writer))
    assert (await k.fetch(2))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    await k.sim.on("native", append(writer, "bc"))
    assert (await k.fetch(2))["error_code"] == Code.NONE
    k.sim.cluster.machine("native").kill()
    assert list((await k.fetch(2, wait_ms=20_000))["records"]) == [2]


@simulated()
async def test_a_native_writer_is_tailed_without_being_disturbed_and_recovered_after_its_death(k):
    native = await namespace_on(k.sim, "native")
    writer = await k.sim.on("native", native.open_writer("t", create=True, policy=WritePolicy(linger=5)))
    await k.sim.on("native", writer.append(b"hidden"))
    assert [(await k.fetch(offset))["error_code"] for offset in (0, 1, 2)] == [0, 0, Code.OFFSET_OUT_OF_RANGE]
    assert list((await k.fetch(0, wait_ms=20_000))["records"]) == [0]
    result = await k.client.produce("t", 0, batch_of(b"blocked"))
    assert (result["error_code"], "locked by native" in result["error_message"]) == (Code.NOT_ENOUGH_REPLICAS, True)
    await k.sim.on("native", writer.append(b"last"))
    k.sim.cluster.machine("native").kill()
    assert list((await k.fetch(1, wait_ms=20_000))["records"]) == [1]
    assert await k.send(b"free") == 2


@simulated()
async def test_segments_can_be_published_while_a_producer_writes(k):
    await k.create()
    me, publishes = await k.producer_id(), scaled(5, 100)

    async def publish():
        for epoch in range(publishes):
            await publish_batch(k.ns, "t/0", epoch, lock_timeout=2)

    publishing, offsets = asyncio.ensure_future(publish()), []
    while not publishing.done():
        result = await k.client.produce("t", 0, batch_of(b"%d" % len(offsets), producer=(me, 0, len(offsets))))
        assert not result["error_code"]
        offsets.append(result["base_offset"])
    await publishing
    values = await k.values()
    assert [values[offset] for offset in offsets] == numbers(0, len(offsets))
    assert len(values) == len(offsets) + publishes
    assert offsets[-1] >= len(offsets), "nothing was published between two batches"


@simulated()
async def test_offloaded_segments_are_fetched_from_their_files(k, tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.streams.reading.archived.SEEK_ENTRIES", 2)
    await k.create(segment_bytes=2000)
    me, base = await k.producer_id(), k.now_ms() - 1000
    sent = [KafkaRecord(b"%d" % number, b"key", base + number) for number in range(90)]
    for start in range(0, 90, 2):
        await k.send(*sent[start : start + 2], producer=(me, 0, start))
    native = [record async for record in await k.ns.open_reader("t/0", tail=False)]
    segments = (await k.ns.info("t/0")).segments[:2]
    await k.ns.add_archive(str(tmp_path))
    for segment in segments:
        rows = [
            each._asdict() | {"entry_id": each.entry, "key": None, "headers": None, "event_time": None}
            for each in native
            if each.segment == segment.number
        ]
        path = str(tmp_path / f"{segment.number}.parquet")
        pq.write_table(pa.Table.from_pylist(rows, metadata={"bookkeeper.sums": "s", "bookkeeper.codec": "raw"}), path)
        copy = Offloaded(segment, segment.sequence_id, segment.last_entry + 2, 100, len(rows), path, 1, "s")
        await k.ns.context.offloads("t/0").add(copy)
    assert len(await release_offloaded(k.ns, "t/0", segments)) == 2
    await k.restart()
    assert await k.records(size=100) == sent
    for offset in (1, 19, segments[1].sequence_id + 7):
        assert (await k.fetch(offset, size=1))["records"][offset] == sent[offset]
    assert await k.offset(base + 13) == 13
    assert (await delete_records(k, 11), await k.records()) == (11, sent[11:])


@simulated()
async def test_batches_that_waited_for_the_writer_are_not_overtaken(k):
    await k.ns.create("t")
    await k.metadata()
    connection = await k.client.new_connection(k.brokers.address("k1"))
    async with k.ns.open_writer("t"):
        values = [KafkaRecord(b"refused at once", b"key"), *numbers(0, 70)]
        sent = [connection.send("Produce", **produce_request("t", 0, batch_of(value))) for value in values]
        await asyncio.sleep(1)
    await asyncio.gather(*sent)
    assert await k.values() == numbers(0, 70)


@simulated(bookies=3)
async def test_without_enough_bookies_producers_are_told_to_retry(k):
    await k.create()
    await k.sim.cluster.stop_bookie("b1")
    await k.sim.cluster.stop_bookie("b2")
    await asyncio.sleep(1)
    result = await k.client.produce("t", 0, batch_of(b"a"))
    assert (result["error_code"], result["base_offset"]) == (Code.NOT_ENOUGH_REPLICAS, -1)
    await k.sim.cluster.start_bookie("b1")
    assert await k.send(b"a") == 0


@simulated()
async def test_acks_zero_gets_no_response_and_a_failure_closes_the_connection(k):
    await k.create()
    connection = await k.client.new_connection(k.brokers.address("k1"))
    connection.send("Produce", **produce_request("t", 0, batch_of(b"a"), acks=0))
    assert (
        produce_result(await connection.send("Produce", **produce_request("t", 0, batch_of(b"b"), 1)))["base_offset"]
        == 1
    )
    connection.send("Produce", **produce_request("missing", 0, batch_of(b"c"), acks=0))
    await connection.closed.wait()


@simulated()
async def test_a_producer_that_needs_many_partitions_has_the_others_opened_for_it(k):
    async def locked():
        await asyncio.sleep(2)
        return [(await k.ns.info(f"t/{index}")).owner is not None for index in range(7)]

    await k.create(partitions=7)
    await publish_batch(k.ns, "t/6", 0)
    for partition in range(3):
        await k.send(b"a", partition=partition)
    assert await locked() == [True] * 3 + [False] * 4
    await k.send(b"a", partition=3)
    assert await locked() == [True] * 6 + [False]
    assert not (await k.ns.info("t/4")).segments
    await publish_batch(k.ns, "t/4", 1, lock_timeout=2)
    assert [await k.send(b"a", partition=partition) for partition in (4, 5)] == [1, 0]


@pytest.mark.parametrize("native", [0, 3, 4])
@simulated()
async def test_a_partition_forgets_the_records_of_a_dropped_segment(k, native, monkeypatch):
    warnings = []
    monkeypatch.setattr(
        "bookkeeper.broker.partitions.partition.log.warning", lambda text, *values: warnings.append(text % values)
    )
    await k.create()
    await k.send(b"kept")
    await k.restart()
    await k.send(b"lost", b"lost", b"lost")
    await asyncio.sleep(1)
    await k.ns.context.ledgers.delete((await k.ns.info("t/0")).segments[-1].ledger_id)
    await asyncio.sleep(1)
    async with k.brokers.running["k1"].partitions.open["t", 0].log._refreshing if native else nullcontext():
        await k.ns.recover("t/0", drop_missing=True, lock_timeout=60)
        if native:  # the offsets are used again before the broker sees the change
            async with k.ns.open_writer("t/0") as writer:
                await writer.append_batch(numbers(0, native))
    await asyncio.sleep(1)
    assert await k.values() == [b"kept", *numbers(0, native)]
    assert await k.send(b"new") == 1 + native
    assert await k.values() == [b"kept", *numbers(0, native), b"new"]
    assert ["t/0 has lost records below offset 4" in each for each in warnings] == [True]


@pytest.mark.parametrize("restart", [False, True])
@simulated(brokers=2)
async def test_a_group_reads_the_records_that_reuse_dropped_offsets(k, restart):
    await k.create(partitions=2)
    await k.send(b"kept")
    await k.send(b"other", partition=1), await k.commit(1, partition=1)
    for _ in range(2):
        await k.restart()
        first = await k.send(b"lost", b"lost")
        await k.commit(await k.offset())
        await k.ns.client.delete_ledger((await k.ns.info("t/0")).segments[-1].ledger_id, ignore_stream=True)
        await k.ns.recover("t/0", drop_missing=True, lock_timeout=60)
        assert await k.committed() == first
        assert await k.send(*numbers(0, 9)) == first
        if restart:
            await k.restart()
        assert await k.values(start=await k.committed()) == numbers(0, 9)
        assert await k.committed(partition=1) == 1


@simulated()
async def test_a_new_epoch_rewinds_no_group_to_the_end_that_stream_readers_see(k):
    await k.create()
    await k.send(b"a"), await k.commit(1)
    await k.ns.client.context.driver.skip_ledger_ids()
    await asyncio.sleep(11)
    await k.send(b"b")
    committed = {"partition_index": 0, "committed_offset": 2, "committed_leader_epoch": 0}
    await k.call("OffsetCommit", group_id="g", topics=[{"name": "t", "partitions": [committed]}])
    assert await k.committed() == 2


@simulated()
async def test_a_new_codec_or_schema_applies_to_an_open_partition(k):
    await k.ns.create("t")
    keyed = KafkaRecord(b"v", b"key")
    assert [await k.send(value) for value in (b"before", keyed)] == [0, "INVALID_RECORD"]
    await k.ns.set_policy(StreamPolicy(codec=Codec.KV1), "t")
    await asyncio.sleep(1)
    connection = await k.client.new_connection(k.brokers.address("k1"))
    sent = [connection.send("Produce", **produce_request("t", 0, batch_of(value))) for value in (keyed, b"after")]
    assert [produce_result(each)["base_offset"] for each in await asyncio.gather(*sent)] == [1, 2]
    assert [(each.key, each.value) for each in await k.records()] == [
        (None, b"before"),
        (b"key", b"v"),
        (None, b"after"),
    ]

    await k.ns.create("typed", columns="id bigint")
    assert await k.send((await k.ns.schema("typed")).encode({"id": 1}), topic="typed") == 0
    row = (await k.ns.add_columns("typed", "note string")).encode({"id": 2, "note": "x"})
    assert await k.send(row, topic="typed") == 1


@simulated()
async def test_a_takeover_loads_the_stream_once_for_reading_writing_and_truncating(k, monkeypatch):
    await k.create()
    await k.send(b"a")
    await k.restart()
    await asyncio.sleep(1)  # the first retention pass loads the stream for itself
    loads, load = [], Stream.load
    monkeypatch.setattr(Stream, "load", lambda context, name: loads.append(name) or load(context, name))
    assert await k.send(b"b") == 1
    await k.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"partition_index": 0, "offset": 1}]}])
    assert await k.values() == [b"b"]
    assert len(loads) == 1


@simulated()
async def test_delete_records_reaches_a_subscriber_at_the_end_of_a_batch(k):
    await k.create()
    for value in numbers(0, 3):
        await k.send(value)
    first = await k.ns.first("t/0")
    await k.ns.subscriptions("t/0").commit("billing", first.position.next())
    assert await delete_records(k, 2) == "POLICY_VIOLATION"
    assert await delete_records(k, 1) == 1


@simulated()
async def test_refused_batches_cost_few_reads_of_the_settings_and_no_segment(k, monkeypatch):
    await k.ns.create("t")
    await k.send(b"first")
    reads, schema = [], StreamSettings.schema
    monkeypatch.setattr(StreamSettings, "schema", lambda self: reads.append(self._name) or schema(self))
    connection = await k.client.new_connection(k.brokers.address("k1"))
    for _ in range(3):
        values = KafkaRecord(b"v", b"key"), b"valid"
        sent = [connection.send("Produce", **produce_request("t", 0, batch_of(value))) for value in values]
        assert [produce_result(each)["error_code"] for each in await asyncio.gather(*sent)] == [Code.INVALID_RECORD, 0]
    assert reads == ["t"]
    assert len((await k.ns.info("t")).segments) == 1


@simulated()
async def test_large_records_are_stored_up_to_the_limit(k):
    await k.create(max_message_bytes=9_000_000)
    largest = bytes(LARGEST_RECORD - 12)
    assert [await k.send(b"a", value, b"z") for value in (largest + b"x", largest)] == ["MESSAGE_TOO_LARGE", 0]
    await k.restart()
    native = [KeyedRecord.decode(record.payload).value async for record in await k.ns.open_reader("t/0", tail=False)]
    assert await k.values() == [b"a", largest, b"z"]
    assert native[:2] == [b"a", largest]


@simulated(tail_cache_bytes=500)
async def test_reads_from_the_bookies_fill_a_response_fairly_and_within_its_limits(k):
    async def fetch(partition_bytes, max_bytes):
        wanted = [{"partition": n, "partition_max_bytes": partition_bytes} for n in range(3)]
        response = await k.call("Fetch", topics=[{"topic": "t", "partitions": wanted}], max_bytes=max_bytes)
        return [len(decode_batches(each["records"])) for each in response["responses"][0]["partitions"]]

    await k.create(partitions=3)
    assert not (await k.client.fetch("t", 0, 0, wait_ms=0))["error_code"], "the first fetch opens the partition"
    for partition, values in enumerate([[bytes(1000)] * 9, [bytes(1000)] * 9, [b"cached"]]):
        await k.send(*values, partition=partition)
    assert await fetch(16 << 20, 16 << 20) == [9, 9, 1]
    assert await fetch(3500, 16 << 20) == [3, 3, 1]
    assert await fetch(500, 16 << 20) == [1, 0, 1]
    assert await fetch(500, 500) == [1, 0, 0]
    assert await k.values(size=2500) == [bytes(1000)] * 9


@simulated(log_retention_check_interval_ms=500)
async def test_deleting_all_records_keeps_the_producer_state_and_frees_the_ledger(k):
    await k.create()
    producer = await k.producer_id()
    await k.send(b"a", producer=(producer, 0, 0))
    [segment] = (await k.ns.info("t/0")).segments
    for _ in range(2):  # with and without a writer
        assert await delete_records(k, 1) == 1
        assert await k.ns.context.ledgers.size(segment.ledger_id) == 0
        await k.restart()
    assert await k.send(b"a", producer=(producer, 0, 0)) == 0
    assert (await delete_records(k, 1), await k.send(b"b")) == (1, 1)
    await k.restart()
    assert (await k.send(b"a", producer=(producer, 0, 0)), await k.values()) == (0, [b"b"])


@pytest.mark.parametrize("adopted", [False, True])
@simulated(log_retention_check_interval_ms=1000)
async def test_a_leader_deletes_a_ledger_that_an_earlier_release_kept_for_its_producer_state(k, adopted):
    await (k.ns.create("t/0") if adopted else k.create())
    await k.send(b"a", producer=(me := await k.producer_id(), 0, 0))
    await k.brokers.stop("k1")
    [segment], settings = (await k.ns.info("t/0")).segments, k.ns.context.settings("t/0")
    await k.ns.truncate("t/0", segment.following)
    await settings.update(lambda own: {**own, "spared_ledger": segment.ledger_id})
    await k.restart()
    await asyncio.sleep(3)
    assert await k.ns.context.ledgers.size(segment.ledger_id) == 0
    assert "spared_ledger" not in await settings.own()
    assert await k.send(b"a", producer=(me, 0, 0)) == 0


@pytest.mark.parametrize("retried", [False, True])
@simulated()
async def test_partitions_and_coordinators_count_as_unwritable_while_their_writes_fail(k, retried):
    async def unwritable():
        await asyncio.sleep(1)
        broker = k.brokers.running["k1"]
        return [broker.partitions.open["t", 0].is_unwritable, broker.coordinators.open[0].is_unwritable]

    await k.create(), await k.offset(), await k.committed()
    assert await unwritable() == [False, False]
    for name in ("b1", "b2"):
        await k.sim.cluster.stop_bookie(name)
    await asyncio.sleep(1)
    assert (await k.client.produce("t", 0, batch_of(b"a")))["error_code"]
    assert (await k.client.commit("g", "t", 0, 1))["error_code"]
    assert await unwritable() == [True, True]
    for name in ("b1", "b2"):
        await k.sim.cluster.start_bookie(name)
    if retried:
        await k.send(b"a"), await k.commit(1)
    else:
        await asyncio.sleep(60)
    assert await unwritable() == [False, False]


@simulated(tail_cache_bytes=500)
async def test_a_fetch_reads_a_batch_that_left_the_cache_during_an_earlier_partitions_read(k, monkeypatch):
    def evicting(*arguments, read=BatchReader.read, **options):
        k.brokers.running["k1"].cache.put(object(), 0, 1, bytes(100))
        return read(*arguments, **options)

    await k.create(partitions=2)
    await k.send(b"a"), await k.send(b"b", partition=1)
    monkeypatch.setattr(BatchReader, "read", evicting)
    wanted = [{"partition": n, "partition_max_bytes": 9999} for n in (0, 1)]
    [topic] = (await k.call("Fetch", topics=[{"topic": "t", "partitions": wanted}]))["responses"]
    assert [len(decode_batches(each["records"])) for each in topic["partitions"]] == [1, 1]
