"""The retention of topics (spec broker §2.3)."""

import asyncio
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from bookkeeper import Codec, RetentionMode, RetentionPolicy, StreamPolicy
from bookkeeper.cli.app import app
from bookkeeper.cli.stream.common import NamespaceOptions
from bookkeeper.client.store import Calls
from bookkeeper.streams.policy_changes import DEFAULTS
from bookkeeper.streams.retention.policies import encode_policy
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.topic import encode_topics

from .rig import simulated
from .test_topics import alter, configs_of


def auto(**limits):
    return RetentionPolicy(RetentionMode.AUTO, **limits)


async def configure_as_old_release(k, configs, retention):
    await k.topics.update(lambda topics: {"t": replace(topics["t"], configs=configs)})
    await k.ns.set_policy(StreamPolicy(retention, codec=Codec.KV1), "t/0")


async def start_after(k, seconds, **where):
    await asyncio.sleep(seconds)
    return await k.offset(-2, **where)


@pytest.mark.parametrize("old", [False, True])
@simulated(log_retention_check_interval_ms=1000)
async def test_a_large_segment_stays_until_the_later_ones_hold_retention_bytes(k, old):
    await k.create()
    await k.send(bytes(60_000))
    if old:
        await configure_as_old_release(k, {"retention.bytes": "40000", "segment.bytes": "2000"}, auto(max_bytes=42_000))
    else:
        await k.configure(retention_bytes=40_000, segment_bytes=2000)
    await k.restart()
    await k.send(bytes(25_000))
    await k.restart()
    assert await start_after(k, 5) == 0
    assert not (await k.ns.purge("t/0")).deleted
    await k.send(bytes(25_000))
    assert await start_after(k, 5) == 1


@simulated(log_retention_check_interval_ms=1000)
async def test_small_segments_expire_by_size_and_the_open_one_counts(k):
    await k.create(retention_bytes=15_000, segment_ms=10_000)
    for _ in range(4):
        await k.send(bytes(10_000))
        await asyncio.sleep(12)
    assert await k.offset(-2) == 2
    await k.send(bytes(16_000))
    assert [await start_after(k, seconds) for seconds in (3, 20)] == [4, 4]


@simulated(log_retention_check_interval_ms=1000)
async def test_a_subscriber_holds_segments_until_it_is_gone(k):
    await k.create(retention_bytes=1000, segment_bytes=1024)
    await k.ns.context.tree.make(subscriber := k.ns.context.logs.paths("t/0").subscribers + "/s")
    await k.send(bytes(2000)), await k.send(bytes(2000))
    assert await start_after(k, 5) == 0
    await k.ns.context.tree.delete(subscriber)
    assert await start_after(k, 5) == 1


@simulated(log_retention_check_interval_ms=1000)
async def test_a_subscriber_that_leaves_during_a_purge_causes_another_purge(k, monkeypatch):
    async def retain_then_unsubscribe(stream, *arguments, retain=Stream.retain):
        monkeypatch.setattr(Stream, "retain", retain)
        await retain(stream, *arguments)
        await stream.context.tree.delete(subscriber)

    await k.create(retention_bytes=1000, segment_bytes=1024)
    await k.ns.context.tree.make(subscriber := k.ns.context.logs.paths("t/0").subscribers + "/s")
    await k.send(bytes(2000)), await k.send(bytes(2000))
    assert await start_after(k, 5) == 0
    monkeypatch.setattr(Stream, "retain", retain_then_unsubscribe)
    assert await start_after(k, 5) == 1


@pytest.mark.parametrize("configs", [{"cleanup_policy": "delete"}, {"retention_bytes": 10**9}, {"retention_bytes": -1}])
@simulated(log_retention_check_interval_ms=1000)
async def test_each_limit_follows_the_namespace_unless_the_topic_sets_it(k, configs):
    await k.ns.set_policy(StreamPolicy(auto(max_age=5)))
    await k.create(**configs)
    await k.topics.add_partitions("t", 2)
    await k.send(b"a", partition=1)
    await asyncio.sleep(1)  # the new writer reads its roll age once more
    await k.ns.set_policy(StreamPolicy(auto(max_age=30)))
    assert (await configs_of(k))["retention.ms"] == "30000"
    assert [await start_after(k, 20, partition=1) for _ in range(2)] == [0, 1]


@pytest.mark.parametrize("size", [None, 10**9])
@simulated(log_retention_check_interval_ms=1000)
async def test_a_topic_of_release_0_2_0_inherits_no_shorter_retention(k, size):
    await k.ns.set_policy(StreamPolicy(auto(max_age=2)))
    await k.create()
    configs = {"retention.bytes": str(size)} if size else {"cleanup.policy": "delete"}
    await configure_as_old_release(k, configs, auto(max_bytes=size + (1 << 30)) if size else RetentionPolicy())
    await k.configure(segment_ms=1000)
    await k.topics.add_partitions("t", 2)
    for partition in (0, 1):
        await k.send(b"a", partition=partition)
        assert await start_after(k, 10, partition=partition) == 0


@simulated(log_retention_check_interval_ms=1000)
async def test_an_idle_partition_costs_no_request_but_native_changes_are_noticed(k, monkeypatch):
    calls, make = [], Calls.make
    monkeypatch.setattr(Calls, "make", lambda self, call, what: calls.append(what) or make(self, call, what))
    await k.create("idle", 3, retention_ms=600_000, retention_bytes=10**6)
    await k.send(b"a", topic="idle")
    async with k.ns.open_writer("idle/1") as writer:
        await writer.append(b"a")
    for start in (0, 1):
        assert await start_after(k, 10, topic="idle", partition=1) == start
        calls.clear()
        await asyncio.sleep(20)
        assert (bool(calls), [what for what in calls if "idle" in what]) == (True, [])
        await k.ns.set_policy(StreamPolicy(auto(max_age=2)), "idle/1")
    async with k.ns.open_writer("idle/1") as writer:
        await writer.append(b"b")
    assert await start_after(k, 10, topic="idle", partition=1) == 2


@simulated(log_retention_check_interval_ms=1000)
async def test_a_retention_that_is_set_natively_inherits_no_limit(k):
    await k.ns.set_policy(StreamPolicy(auto(max_age=5)))
    await k.create(partitions=2, retention_bytes=-1)
    unlimited = StreamPolicy(RetentionPolicy(), codec=Codec.KV1)
    await k.ns.set_policy(unlimited, "t/0")
    await k.send(b"a")
    assert await start_after(k, 30) == 0
    await k.ns.context.settings("t/1").update(lambda own: encode_policy(unlimited, own))
    await k.send(b"a", partition=1)
    assert await start_after(k, 30, partition=1) == 1


@simulated(log_retention_check_interval_ms=1000)
async def test_a_renamed_stream_keeps_the_limits_of_its_former_topic(k):
    await k.ns.set_policy(StreamPolicy(auto(max_age=5)))
    await k.ns.create("old")
    await k.configure("old", retention_ms=600_000)
    await k.ns.rename("old", "t")
    await k.configure(cleanup_policy="delete")
    await k.send(b"a")
    assert await start_after(k, 30) == 0


@pytest.mark.parametrize(
    ("options", "shown", "later"),
    [("", 5, 9), ("--roll-age 1h", 5, 9), ("--max-age none", None, None), ("--max-bytes 1GiB", 5, 5)],
)
def test_stream_policy_shows_inherited_limits_and_only_retention_options_end_that(monkeypatch, options, shown, later):
    works = []
    monkeypatch.setattr(NamespaceOptions, "run", lambda _, work: works.append(work) or DEFAULTS)
    monkeypatch.setattr(NamespaceOptions, "target", lambda _: "the simulator")
    assert CliRunner().invoke(app, ["stream", "policy", "t/0", *options.split()]).exit_code == 0

    @simulated()
    async def run(k):
        await k.ns.set_policy(StreamPolicy(auto(max_age=5)))
        await k.create(retention_bytes=-1)
        assert (await works[0](k.ns, k.ns.context.runtime)).retention.age_limit == shown
        await k.ns.set_policy(StreamPolicy(auto(max_age=9)))
        assert (await k.topics.policy(await k.topics.get("t"), 0)).retention.age_limit == later

    run()


@simulated(log_retention_check_interval_ms=1000)
async def test_an_empty_cleanup_policy_keeps_every_record(k):
    await k.ns.set_policy(StreamPolicy(auto(max_age=1)))
    await k.create(cleanup_policy="", retention_ms=1000, segment_ms=1000)
    for _ in range(3):
        await k.send(b"without a key")
        await k.restart()
    assert (await start_after(k, 20), (await configs_of(k))["cleanup.policy"]) == (0, "")
    assert not (await k.ns.purge("t/0")).deleted
    assert b'"cleanup.policy":"none"' in encode_topics(await k.topics.stored())
    await k.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"offset": 1}]}])
    assert await k.offset(-2) == 1

    await alter(k, 2, "cleanup.policy", "delete")
    assert (await configs_of(k))["cleanup.policy"] == "delete"
    assert await start_after(k, 20) == 3
    await alter(k, 3, "cleanup.policy", "delete")
    await k.send(b"kept")
    assert await start_after(k, 20) == 3
