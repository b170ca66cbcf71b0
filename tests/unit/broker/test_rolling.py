"""A partition rolls by age only as often as its policies need (spec broker §2.3)."""

import asyncio

import pytest

from bookkeeper import RetentionMode, RetentionPolicy, StreamPolicy, WritePolicy
from bookkeeper.broker.partitions import writer_manager
from bookkeeper.streams.retention.policies import encode_policy
from bookkeeper.topics.configs import STREAM_ROLL_AGE, configured_settings, effective_policy
from bookkeeper.topics.rolling import with_rolling
from bookkeeper.topics.topic import Topic

from .rig import simulated

HOUR, WEEK, GIB = 3600, 7 * 86400, 1 << 30


def rolling(configs, own=None):
    topic = Topic("t", "id", 1, (1,), {name: str(value) for name, value in configs.items()}, compaction_enabled=True)
    stored = encode_policy(StreamPolicy(write=own), {}) or configured_settings(topic, {}, {}, StreamPolicy())
    policy = with_rolling(topic, effective_policy(topic, stored, {})).for_writer(None)
    return policy.roll_age, policy.roll_bytes


@pytest.mark.parametrize(
    ("configs", "age", "size"),
    [
        ({}, WEEK, GIB),
        ({"segment.bytes": 2000}, WEEK, 2000),
        ({"segment.ms": 7_200_000}, 2 * HOUR, GIB),
        ({"segment.ms": WEEK * 1000, "retention.ms": WEEK * 2000}, WEEK, GIB),
        ({"retention.ms": WEEK * 100_000}, WEEK, GIB),
        ({"retention.ms": WEEK * 1000}, WEEK / 10, GIB),
        ({"retention.ms": HOUR * 3000}, 2 * HOUR, GIB),
        ({"retention.ms": 5000}, 5, GIB),
        ({"retention.bytes": 1000}, WEEK, 64 << 20),
        ({"retention.bytes": 1000, "segment.bytes": GIB}, WEEK, GIB),
        ({"cleanup.policy": "compact"}, 2 * HOUR, GIB),
        ({"cleanup.policy": "compact", "max.compaction.lag.ms": 9000}, 9, GIB),
    ],
)
def test_the_configurations_decide(configs, age, size):
    assert rolling(configs) == (age, size)


def test_a_native_age_stays_but_the_default_that_release_0_4_0_stored_does_not():
    assert rolling({}, WritePolicy()) == (2 * HOUR, GIB)
    assert rolling({"segment.bytes": 2000}, WritePolicy(roll_bytes=2000)) == (WEEK, 2000)
    assert writer_manager.POLICY_SECONDS < STREAM_ROLL_AGE == WritePolicy().roll_age


@simulated()
async def test_a_default_topic_rolls_weekly_until_its_namespace_gets_a_retention(k, monkeypatch):
    monkeypatch.setattr(writer_manager, "POLICY_SECONDS", 5)
    await k.create()
    await k.send(b"a")
    await asyncio.sleep(6)
    [broker] = k.brokers.running.values()
    sender = broker.partitions.open["t", 0].appender.writer._core.sender
    assert sender._policy.roll_age == WEEK
    await k.ns.set_policy(StreamPolicy(RetentionPolicy(RetentionMode.AUTO, max_age=20)))
    await asyncio.sleep(20)
    assert (await k.ns.info("t/0")).segments[0].completed
