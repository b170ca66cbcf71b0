"""A stream that is served as a topic gains partitions (spec broker §2.2)."""

import json

import pytest

from bookkeeper import EARLIEST, Codec, RetentionMode, RetentionPolicy, StreamPolicy
from bookkeeper.broker.errors import Code
from bookkeeper.topics.errors import TopicError
from bookkeeper.topics.topic import encode_topics

from .rig import simulated

FENCE = "this-namespace-needs-a-release-after-0.3.0"
POLICY = StreamPolicy(codec=Codec.KV1, retention=RetentionPolicy(RetentionMode.EXPLICIT, max_age=86400.0))


async def serve_stream(k):
    await k.ns.create("t")
    await k.ns.set_policy(POLICY, "t")
    await k.metadata()
    assert await k.send(b"old") == 0


async def grow(k, count, **body):
    response = await k.call("CreatePartitions", topics=[{"name": "t", "count": count, "assignments": None}], **body)
    return response["results"][0]


@simulated()
async def test_the_stream_stays_partition_0_with_its_offsets_and_policy(k):
    await serve_stream(k)
    await k.commit(1)
    before = await k.topics.get("t")
    for count in (2, 3):
        assert (await grow(k, count))["error_code"] == Code.NONE
        assert await k.send(b"%d" % count, partition=count - 1) == 0
        await k.restart()
    topic = await k.topics.get("t")
    assert (topic.id, topic.streams, await k.committed()) == (before.id, ["t", "t/1", "t/2"], 1)
    assert await k.topics.growths.of(topic) == [[1], [1, 1]]  # the second growth followed the death of a writer
    assert await k.send(b"new") == 1
    assert [await k.values(partition=n) for n in range(3)] == [[b"old", b"new"], [b"2"], [b"3"]]
    assert await k.ns.policy("t/2") == await k.ns.policy("t") == POLICY
    with pytest.raises(TopicError, match="is a partition of a topic"):
        await k.ns.delete("t/1")


@simulated()
async def test_a_new_partition_keeps_its_records_for_the_subscribers_of_the_topic(k):
    await k.create("t", 2)
    for stream, subscriber in ("t/0", "all"), ("t/1", "all"), ("t/0", "one"):
        await k.ns.subscriptions(stream).commit(subscriber, EARLIEST)
    await grow(k, 3)
    assert await k.ns.subscriptions("t/2").list() == {"all": EARLIEST}


@simulated()
async def test_deleting_the_topic_deletes_all_its_streams(k):
    await serve_stream(k)
    await grow(k, 3)
    await k.send(b"x", partition=2)
    await k.topics.delete("t")
    assert [name async for name in k.ns.list(recursive=True) if name.startswith("t")] == []
    assert await k.topics.list() == []


@simulated()
async def test_a_grown_stream_is_stored_like_a_created_topic(k):
    await serve_stream(k)
    await grow(k, 2)
    _, partitions, _, _, origin, _ = json.loads(encode_topics(await k.topics.stored()))["topics"]["t"]
    assert (partitions, origin, (await k.topics.get("t")).configs) == (2, "created", {})
