"""Producers' batches that are stored and served as they came (spec streams §5.9, broker §3.1)."""

import asyncio
import random

import pytest

from bookkeeper import Codec, CorruptEntryError, MergingPolicy, SequenceId
from bookkeeper.broker.encoding.batches import compress
from bookkeeper.streams.formats import kafka_batch
from bookkeeper.streams.formats.columns import KeyedSpans, decode_columns, split_keyed
from bookkeeper.streams.formats.entry import decode_entry, encode_batch_entry, encode_entry, holds_batch
from bookkeeper.streams.formats.kafka_header import GZIP, LZ4, SNAPPY, ZSTD, codec_of
from bookkeeper.streams.formats.keyed import encode_keyed
from bookkeeper.streams.formats.records import CONTROL, encode_record
from bookkeeper.streams.retention.policies import StreamPolicy
from bookkeeper.streams.stream import Stream
from tests.simulator.workloads.broker.client import KafkaRecord, decode_batches, encode_batch, encode_records
from tests.support.keyed_payloads import records_of

from .rig import simulated
from .test_backlog import compressed, events, fetch_bytes
from .test_codec import mutated
from .test_partitions import delete_records

CODECS = [0, GZIP, SNAPPY, LZ4, ZSTD]


def random_records(rng, now_ms, header_counts=(0, 0, 1, 3)):
    def text(most):
        return rng.choice([None, b"", rng.randbytes(rng.randrange(most)), b"x" * rng.randrange(most)])

    def record():
        headers = tuple((rng.choice(["", "a", "é"]), text(20)) for _ in range(rng.choice(header_counts)))
        key = b"%d" % rng.randrange(40) if any(header_counts) else text(300)
        return KafkaRecord(text(600), key, now_ms - rng.randrange(5000), headers)

    return [record() for _ in range(rng.choice([1, 3, 12, 60]))]


async def entries(k, name="t/0"):
    stream, found = await Stream.load(k.ns.context, name), []
    for segment in (await k.ns.info(name)).segments:
        async with await stream.segments.open(segment) as ledger:
            found += [each.data async for each in ledger.entries(0, ledger.last_add_confirmed)]
    return found


async def formats(k):
    return [each.holds_batches for each in (await k.ns.info("t/0")).segments]


async def native(k, name, *start):
    async with k.ns.open_reader(f"{name}/0", *start, tail=False) as reader:
        return [
            (each.sequence_id, each.txid, each.key, each.value, each.headers, each.timestamp) async for each in reader
        ]


async def columns(k, name):
    found = decode_columns(await entries(k, f"{name}/0"), 0, enveloped=True)
    found = found.where(found.positions % 7 != 3)
    fields = found.payloads.array().to_pylist(), records_of(split_keyed(found.payloads))
    return found.positions.tolist(), found.txids.tolist(), *fields


@pytest.mark.parametrize("header_counts", [(0,), (0, 0, 1, 3)], ids=["without headers", "with headers"])
@pytest.mark.parametrize("codec", CODECS)
@simulated(tail_cache_bytes=0)
async def test_every_reader_gets_the_same_from_both_formats(k, codec, header_counts):
    rng, producer, sent = random.Random(codec), await k.producer_id(), []
    await k.create("whole")
    await k.create("converted", store_producer_batches=False)
    for number in range(24):
        records = random_records(rng, k.now_ms(), header_counts)
        identity = (producer, 0, len(sent)) if codec % 2 else (-1, -1, -1)
        batch = encode_batch(records, identity, codec, compress(codec, encode_records(records)))
        assert [await k.produce(batch, name) for name in ("whole", "converted")] == [len(sent)] * 2
        sent += records
        if number % 8 == 7:
            await k.restart()
    assert await k.records("whole") == await k.records("converted") == sent
    assert await k.records("whole", start=7, size=900) == sent[7:]
    assert {*map(holds_batch, await entries(k, "whole/0"))} == {True, False}
    assert not any(map(holds_batch, await entries(k, "converted/0")))
    assert await columns(k, "whole") == await columns(k, "converted")
    assert len(await native(k, "whole")) == len(sent)
    for start in [(), *((SequenceId(rng.randrange(len(sent))),) for _ in range(5))]:
        assert await native(k, "whole", *start) == await native(k, "converted", *start)
    for time in rng.sample([each.timestamp for each in sent], 5):
        assert await k.offset(time, "whole") == await k.offset(time, "converted")
    before = await native(k, "whole")
    await k.ns.enable_merging()
    for name in "whole/0", "converted/0":
        await k.ns.set_policy(StreamPolicy(codec=Codec.KV1, merging=MergingPolicy(min_segments=2, grace=0)), name)
        assert (await k.ns.compact(name)).merged
    assert await native(k, "whole") == await native(k, "converted") == before


@simulated()
async def test_compaction_keeps_the_same_records_of_both_formats(k):
    rng = random.Random(1)
    await k.create("whole", cleanup_policy="compact")
    await k.create("converted", cleanup_policy="compact", store_producer_batches=False)
    for codec in CODECS * 3:
        batch = encode_batch(
            records := random_records(rng, k.now_ms()), flags=codec, body=compress(codec, encode_records(records))
        )
        assert (last := await k.produce(batch, "whole")) == await k.produce(batch, "converted")
    await k.restart()
    for name in "whole", "converted":
        await k.offset(topic=name)
        await k.ns.compact(f"{name}/0", force=True)
    assert 0 < len(kept := await native(k, "whole")) <= 40 < last
    assert kept == await native(k, "converted")


@pytest.mark.parametrize("codec", CODECS)
@simulated(tail_cache_bytes=0)
async def test_batches_are_fetched_as_they_came(k, codec):
    await k.create()
    producer = await k.producer_id()
    batches = [compressed(events(start, start + 10), codec, (producer, 0, start)) for start in (0, 10, 20)]
    assert [await k.produce(each) for each in batches] == [0, 10, 20]
    await k.restart()
    assert await k.produce(batches[1]) == 10  # the producer's state is in the entries
    expected = [(10 * n).to_bytes(8) + each[8:12] + bytes(4) + each[16:] for n, each in enumerate(batches)]
    assert await fetch_bytes(k) == b"".join(expected)
    assert await fetch_bytes(k, 10, len(batches[1]) + 70) == expected[1]
    assert (await fetch_bytes(k, 15)).endswith(expected[2])


@simulated(tail_cache_bytes=0)
async def test_a_batch_is_rebuilt_if_the_consumer_must_not_get_all_of_it(k):
    await k.create()
    for start in 0, 10:
        await k.produce(compressed(events(start, start + 10), ZSTD))
    assert [*decode_batches(await fetch_bytes(k, size=1))] == [0]
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}]}]
    old = (await k.call("Fetch", 9, topics=wanted))["responses"][0]["partitions"][0]["records"]
    assert (codec_of(old), len(decode_batches(old))) == (0, 20)
    assert await delete_records(k, 4) == 4
    assert [*decode_batches(await fetch_bytes(k, 4))] == [*range(4, 20)]


@simulated(tail_cache_bytes=0)
async def test_native_readers_get_the_append_time(k):
    await k.create(message_timestamp_type="LogAppendTime")
    began = k.now_ms()
    await k.produce(encode_batch([KafkaRecord(b"x" * 900, None, time) for time in (5, 90)]))
    await k.restart()
    [time] = {each.timestamp for each in await k.records()}
    assert began <= time <= k.now_ms()
    assert [each[-1] for each in await native(k, "t")] == [time, time]
    assert any(map(holds_batch, await entries(k)))


@simulated()
async def test_a_batch_beyond_the_limits_is_converted(k):
    await k.create()
    await k.produce(compressed([bytes(600_000)] * 2, ZSTD))
    await k.produce(compressed([b""] * (kafka_batch.MAX_RECORDS + 1), ZSTD))
    await k.restart()
    assert await k.offset() == kafka_batch.MAX_RECORDS + 3
    assert not any(map(holds_batch, await entries(k)))


@simulated(tail_cache_bytes=0)
async def test_a_topic_turns_the_format_off_and_on(k):
    await k.create()
    for number, setting in enumerate([None, "false", "true"]):
        await k.configure(store_producer_batches=setting)
        await asyncio.sleep(1)
        await k.send(*events(10 * number, 10 * number + 10))
    assert await formats(k) == [True, False, True]
    assert await k.values() == events(0, 30)


@pytest.mark.parametrize("codec", CODECS)
def test_a_damaged_entry_is_reported_as_corrupt(codec):
    rng, records = random.Random(codec), [KafkaRecord(b"value" * 9, b"k", 5, (("h", b"v"),))] * 3
    batch = encode_batch(records, flags=codec, body=compress(codec, body := encode_records(records)))
    entry, refused = encode_batch_entry(encode_record(b"", 0, 7, CONTROL), batch, len(body), codec), 0
    assert [*decode_entry(entry).positions] == [8, 9, 10]
    for _ in range(500):
        try:
            decode_entry(mutated(rng, entry))
        except CorruptEntryError:
            refused += 1
    assert refused > 100


def test_columns_and_records_agree_on_damaged_entries_of_both_formats():
    def by_records(entries):
        found = [(entry, each) for entry, data in enumerate(entries) for each in decode_entry(data)]
        return [(entry, each.slot, each.position, each.txid, each.payload) for entry, each in found if not each.flags]

    def by_columns(entries):
        *numbers, payloads = decode_columns(entries, 0, enveloped=True)
        in_place.append(isinstance(payloads, KeyedSpans))
        return [*zip(*(each.tolist() for each in numbers), payloads.array().to_pylist(), strict=True)]

    def outcome(decode, entries):
        try:
            return decode(entries)
        except CorruptEntryError:
            return None

    rng, in_place = random.Random(1), []
    records = [
        KafkaRecord(b"v", b"k", 9, (("h", b"1"), ("", None))),
        KafkaRecord(None, b"", 3),
        KafkaRecord(b"", None, 12),
    ]
    marker = encode_record(b"marker", 4, 7, CONTROL)
    whole = encode_batch_entry(marker, encode_batch(records), len(encode_records(records)), 0)
    payloads = encode_keyed(b"v", b"k", [("h", b"")], 5), encode_keyed(None, b""), encode_keyed(b"v")
    ordinary = encode_entry(marker + b"".join(encode_record(each, 20, 11 + n) for n, each in enumerate(payloads)))
    assert len(by_columns([whole, ordinary, encode_entry(marker)])) == 6
    assert in_place == [True]
    for _ in range(3000):
        entries = [whole, ordinary, whole]
        damaged = bytearray(entries[index := rng.randrange(3)])
        damaged[rng.randrange(len(damaged))] = rng.choice([0, 1, 2, 4, 128, 255, rng.randrange(256)])
        entries[index] = bytes(damaged)
        assert outcome(by_columns, entries) == outcome(by_records, entries)
    assert min(in_place.count(True), in_place.count(False)) > 20
