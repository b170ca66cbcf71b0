"""Compaction of topics (spec broker §2.5)."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper import Codec, CompactionPolicy, StreamPolicy
from bookkeeper.broker.errors import Code
from bookkeeper.broker.partitions.appender import load_producers
from bookkeeper.broker.partitions.offsets import stored_size
from bookkeeper.client.store import Calls
from bookkeeper.topics.configs import config_warnings
from bookkeeper.topics.errors import InvalidTopicConfigError
from bookkeeper.topics.topic import Topic
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.support.waiting import until

from .rig import simulated
from .test_topics import alter, configs_of

EAGER = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1000}
cleaning = simulated(log_retention_check_interval_ms=1000)


async def put(k, keys, value=bytes(500), **options):
    """Send a batch with one record for each letter."""
    return await k.send(*(KafkaRecord(value, key.encode(), k.now_ms()) for key in keys), **options)


async def offsets_after(k, seconds, stream="t/0"):
    await asyncio.sleep(seconds)
    async with k.ns.open_reader(stream, tail=False) as reader:
        return [record.sequence_id async for record in reader]


async def configure_as_old_release(k, configs):
    await k.topics.update(lambda topics: {"t": replace(topics["t"], configs=topics["t"].configs | configs)})


def cleaner(k):
    return k.brokers.running["k1"].cleaner


@cleaning
async def test_values_then_tombstones_then_ledgers_go_without_further_writes(k):
    await k.create(**EAGER, delete_retention_ms=10_000, file_delete_delay_ms=20_000)
    await put(k, "abab"), await put(k, "bc", None)
    assert [await offsets_after(k, seconds) for seconds in (0.5, 5, 10)] == [[0, 1, 2, 3, 4, 5], [2, 4, 5], [2, 5]]
    assert (await k.offset(-2), await k.offset(), cleaner(k).totals["deleted_ledgers"]) == (0, 6, 0)
    assert await offsets_after(k, 25) == [2, 5]
    assert [cleaner(k).totals[name] for name in ("removed_records", "deleted_ledgers")] == [4, 2]
    assert 500 < await stored_size(k.brokers.running["k1"].partitions.get("t", 0)) < 1000


@cleaning
async def test_the_ratio_and_the_lags_decide_when(k):
    await k.create(cleanup_policy="compact", segment_ms=1000, min_compaction_lag_ms=10_000)
    await put(k, "aabc")
    assert [await offsets_after(k, 7) for _ in range(2)] == [[0, 1, 2, 3], [1, 2, 3]]
    await put(k, "a")
    await k.configure(max_compaction_lag_ms=40_000)
    assert [await offsets_after(k, seconds) for seconds in (15, 30)] == [[1, 2, 3, 4], [2, 3, 4]]
    await k.configure(min_cleanable_dirty_ratio=0.1, max_compaction_lag_ms=None)
    await put(k, "b")
    assert await offsets_after(k, 14) == [3, 4, 5]


@cleaning
async def test_retention_and_delete_records_apply_to_compacted_history(k):
    await k.create(**EAGER | {"cleanup_policy": "compact,delete"}, retention_ms=15_000)
    await put(k, "abbbc")
    assert await offsets_after(k, 5) == [0, 3, 4]
    await k.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"offset": 2}]}])
    assert (await offsets_after(k, 2), await k.offset(-2)) == ([3, 4], 2)
    assert (await offsets_after(k, 15), await k.offset(-2), await put(k, "a")) == ([], 5, 5)


@cleaning
async def test_a_new_record_needs_a_key_and_a_stored_one_survives(k):
    await k.create()
    await k.send(b"stored"), await put(k, "aa")
    await k.configure(**EAGER)
    assert await offsets_after(k, 5) == [0, 2]
    assert await k.send(KafkaRecord(b"v", b"k"), b"keyless") == "INVALID_RECORD"
    assert await put(k, [""]) == 3


@cleaning
async def test_a_topic_that_stops_compacting_still_frees_its_replaced_ledgers(k):
    await k.create(**EAGER, segment_ms=1000, file_delete_delay_ms=10_000)
    await put(k, "aa"), await asyncio.sleep(5)
    assert await alter(k, 1, "cleanup.policy") is Code.NONE
    await k.restart()
    await put(k, "aa"), await k.send(b"keyless")
    assert (await offsets_after(k, 15), cleaner(k).totals["deleted_ledgers"]) == ([1, 2, 3, 4], 1)


@cleaning
async def test_a_producer_is_remembered_when_all_its_records_and_their_ledger_are_gone(k):
    await k.create(**EAGER, delete_retention_ms=0, file_delete_delay_ms=0)
    producer = await k.producer_id()
    await put(k, "aa", producer=(producer, 0, 0)), await put(k, "a", None, producer=(producer, 0, 2))
    log = k.brokers.running["k1"].partitions.get("t", 0).log
    original = await until(lambda: [each for each in log.ledger_segments[:1] if each.completed])
    async with k.ns.open_writer("t/0", lock_timeout=None) as writer:  # its segment has no state of producers
        await writer.append(b"v", key=b"later")
    assert await offsets_after(k, 10) == [3]
    log.ledger_segments = original  # a new writer may have listed the segments just before the compaction
    assert len(await k.sim.on("k1", load_producers(log, k.now_ms(), None))) == 1
    await k.restart()
    results = [await put(k, "aa", producer=(producer, 0, sequence)) for sequence in (0, 9, 3)]
    assert results == [0, "OUT_OF_ORDER_SEQUENCE_NUMBER", 4]


@cleaning
async def test_the_open_segment_of_a_dead_broker_is_compacted_without_a_request(k):
    await k.create(**EAGER)
    await put(k, "aaa"), await asyncio.sleep(0.2)
    await k.restart()
    await until(lambda: cleaner(k).totals["removed_records"] == 2, pause=1)


@simulated(log_cleaner_backoff_ms=1000, log_cleaner_io_max_bytes_per_second=100_000)
async def test_a_change_of_policy_stops_a_running_compaction(k):
    await k.create(**EAGER)
    await put(k, "aaaa", bytes(50_000))
    await until(lambda: cleaner(k).running, pause=0.1)
    await k.configure(cleanup_policy="delete")
    assert (await offsets_after(k, 10), cleaner(k).running, cleaner(k).failing) == ([0, 1, 2, 3], None, set())


@cleaning
async def test_an_idle_partition_costs_no_request(k, monkeypatch):
    await k.create("idle", 2, **EAGER)
    await put(k, "aa", None, topic="idle")
    assert await offsets_after(k, 10, "idle/0") == [1]
    calls, make = [], Calls.make
    monkeypatch.setattr(Calls, "make", lambda self, call, what: calls.append(what) or make(self, call, what))
    await asyncio.sleep(10)
    assert (bool(calls), [what for what in calls if "idle" in what]) == (True, [])


@cleaning
async def test_a_topic_of_release_0_2_0_keeps_every_record_until_compaction_is_enabled(k):
    await k.create()
    await configure_as_old_release(k, {"cleanup.policy": "compact", "delete.retention.ms": "a day"})
    await k.configure(**EAGER | {"cleanup_policy": "compact,delete"}, segment_ms=1000)
    await put(k, "aa"), await k.send(b"keyless"), await asyncio.sleep(5)
    await k.ns.maintain()
    with pytest.raises(InvalidTopicConfigError, match=r"delete\.retention\.ms=a day.*topic alter t"):
        await k.topics.enable_compaction(topics := await k.topics.list())
    await k.configure(delete_retention_ms=None)
    assert await offsets_after(k, 5) == [0, 1, 2]
    await k.topics.enable_compaction(topics)
    assert (await offsets_after(k, 5), await k.send(b"v")) == ([1, 2], "INVALID_RECORD")
    assert "compaction.enabled" not in await configs_of(k)


@cleaning
async def test_the_streams_policy_follows_the_topic(k):
    async def policy():
        await asyncio.sleep(3)
        return (await k.ns.policy("t/1")).compaction

    await k.create(**EAGER), await k.topics.add_partitions("t", 2)
    assert (await policy()).max_lag == 1
    await k.ns.set_policy(StreamPolicy(codec=Codec.KV1), "t/1", ignore_topic=True, replace=True)
    assert (await policy()).max_lag == 1
    await configure_as_old_release(k, {"min.compaction.lag.ms": "soon"})
    assert (await policy(), cleaner(k).failing, await put(k, "a")) == (None, {"t/0", "t/1"}, 0)
    await configure_as_old_release(k, {"cleanup.policy": "delete"})
    assert (await policy(), cleaner(k).failing) == (None, set())


@cleaning
async def test_the_minimum_lag_cannot_exceed_the_maximum(k):
    assert (await k.create(min_compaction_lag_ms=2, max_compaction_lag_ms=1))["error_code"] == Code.INVALID_CONFIG
    await k.create(max_compaction_lag_ms=5)
    assert [await alter(k, 0, "min.compaction.lag.ms", lag) for lag in "65"] == [Code.INVALID_CONFIG, Code.NONE]


@cleaning
async def test_only_an_explicit_cleanup_policy_ends_the_compaction_of_an_existing_stream(k):
    await k.ns.create("t")
    await k.ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), "t")
    for configs, expected in (({"retention_ms": 1000}, CompactionPolicy()), ({"cleanup_policy": "delete"}, None)):
        await k.configure(**configs)
        assert (await k.ns.policy("t")).compaction == expected


@cleaning
async def test_the_grace_period_can_be_changed_with_and_after_the_end_of_compaction(k):
    await k.create(**EAGER, file_delete_delay_ms=10_000)
    await put(k, "aa"), await asyncio.sleep(5)
    for grace_ms, deleted in ((100_000, 0), (1000, 1)):
        await k.configure(cleanup_policy="delete", file_delete_delay_ms=grace_ms)
        await asyncio.sleep(15)
        await k.ns.maintain()
        assert cleaner(k).totals["deleted_ledgers"] == deleted


def test_a_grace_period_that_endangers_disks_gets_a_warning():
    def warnings(configs):
        topic = Topic("t", "", 1, (1,), configs | {"cleanup.policy": "compact"}, compaction_enabled=True)
        return " ".join(config_warnings(topic))

    assert warnings({}) == ""
    assert not warnings({"file.delete.delay.ms": "60000"})
    assert "24 times" in warnings({"max.compaction.lag.ms": "3600000"})
