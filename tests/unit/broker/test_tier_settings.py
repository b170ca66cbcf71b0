"""Kafka's settings for tiered storage reach the ledgers, and ListOffsets reports the tiers (spec broker §2.9)."""

import asyncio

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.metadata.cluster_state.tier_config import TierState
from bookkeeper.metadata.cluster_state.tier_record import NEVER, LocalRetention, with_local_retention
from bookkeeper.topics.bucket_state import stored_tier_config
from bookkeeper.topics.configs import config_warnings, effective_policy
from bookkeeper.topics.errors import InvalidTopicConfigError
from bookkeeper.topics.local_retention import LocalRetentions
from bookkeeper.topics.rolling import with_rolling
from bookkeeper.topics.tiering import topics_kept_local
from bookkeeper.topics.topic import Topic
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import simulated
from .tier_rig import SEGMENT, retentions, segments, set_bucket, until, upload, write_segments

EARLIEST_LOCAL, LATEST_TIERED = -4, -5
HOUR, WEEK, GIB = 3600, 7 * 86400, 1 << 30


async def until_retentions(k, wanted):
    """Wait until each completed segment has the eviction time and the pin that `wanted(index, segment)` returns."""

    async def matches():
        expected = [wanted(index, each) for index, each in enumerate((await segments(k)).values())]
        return [(each.evict_ms, each.pinned) for each in await retentions(k)] == expected

    await until(matches)


async def scans(k):
    return (await (await stored_tier_config(k.ns.client)).read()).scans


async def bounds(k):
    async def offset(timestamp):
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
        [result] = (await k.call("ListOffsets", 9, topics=topics))["topics"][0]["partitions"]
        assert not result["error_code"]
        return result["offset"]

    return await offset(EARLIEST_LOCAL), await offset(LATEST_TIERED)


async def marked(k):
    marks = k.ns.client.context.driver.unwrapped.underreplication
    return {each.ledger_id: len(each.replicas) async for each in marks.list()}


@simulated()
async def test_the_time_is_stored_and_undone_and_each_ledger_is_read_once(k, monkeypatch):
    reads, read = [], LocalRetentions._read
    monkeypatch.setattr(LocalRetentions, "_read", lambda self, each: reads.append(each) or read(self, each))
    await k.create(segment_bytes=1024, local_retention_ms=5000)
    await k.create("plain", segment_bytes=1024)
    await write_segments(k, 2)
    await asyncio.sleep(3)
    assert not reads  # there is no bucket yet

    await set_bucket(k)
    await write_segments(k, 1, "plain")
    await until_retentions(k, lambda _, segment: (segment.completed_ms + 5000, False))
    ledgers = await write_segments(k, 1)
    await until_retentions(k, lambda _, segment: (segment.completed_ms + 5000, False))
    await k.configure(local_retention_ms=-1)
    await until_retentions(k, lambda *_: (NEVER, False))
    await k.configure(local_retention_ms=None)
    await until_retentions(k, lambda *_: (None, False))
    assert (sorted(reads), await scans(k)) == (ledgers, 0)


@simulated()
async def test_segments_beyond_the_size_become_due_and_scans_are_spaced(k):
    await set_bucket(k, head_seconds=2)
    await k.create(segment_bytes=1024)
    await upload(k, *await write_segments(k, 4))
    await k.configure(local_retention_bytes=3000)
    await until_retentions(k, lambda index, segment: (segment.completed_ms if index < 2 else None, False))
    await until(lambda: scans(k))
    for count in 3, 4:
        await write_segments(k, 1)
        await until_retentions(k, lambda index, each, n=count: (each.completed_ms if index < n else None, False))
    assert await scans(k) == 1

    async def has_scanned_again():
        return await scans(k) == 2

    await until(has_scanned_again)


@simulated()
async def test_pins_precede_the_bucket_and_an_uploaded_ledger_is_marked_even_after_a_crash(k):
    await k.create(segment_bytes=1024, remote_storage_enable="false")
    await k.create("plain")
    _, uploaded, interrupted = await write_segments(k, 3)
    await upload(k, uploaded, interrupted)
    ledgers = k.ns.client.context.driver.ledgers
    stored = await ledgers.read(interrupted, fresh=True)
    unmarked = LocalRetention(interrupted, NEVER, pinned=True)
    await ledgers.write(interrupted, with_local_retention(stored.value, unmarked), stored.version)

    await set_bucket(k, TierState.CHECKING)
    await until_retentions(k, lambda *_: (None, True))
    assert await marked(k) == {uploaded: 3, interrupted: 3}
    assert await topics_kept_local(k.topics) == ["t"]
    await set_bucket(k)
    assert await bounds(k) == (0, -1)

    await k.configure(remote_storage_enable=None)
    await until_retentions(k, lambda *_: (None, False))
    await until(lambda: scans(k))


@simulated(log_cleaner_backoff_ms=1000)
async def test_the_copies_of_a_compacted_topic_are_pinned(k):
    await set_bucket(k)
    await k.create(segment_bytes=1024, cleanup_policy="compact", remote_storage_enable="false")
    for key in b"a", b"b":
        await k.send(KafkaRecord(b"kept", key=key), KafkaRecord(SEGMENT, key=b"replaced"))

    async def has_copy():
        return any(each.survivors for each in (await segments(k)).values())

    await until(has_copy)
    await until_retentions(k, lambda *_: (None, True))


@simulated()
async def test_list_offsets_gives_the_ends_of_the_tiers(k):
    await k.create(segment_bytes=1024)
    ledgers = await write_segments(k, 6)
    assert await bounds(k) == (0, -1)
    await set_bucket(k, local_seconds=20)
    assert await bounds(k) == (0, -1)
    await upload(k, *ledgers[:2])
    assert await bounds(k) == (0, 1)
    await asyncio.sleep(21)
    await upload(k, *ledgers[2:5])
    assert await bounds(k) == (2, 4)
    await upload(k, ledgers[5])
    await asyncio.sleep(21)
    assert await bounds(k) == (6, 5)


@simulated()
async def test_a_bucket_changes_the_default_the_validation_and_the_warnings(k):
    async def described():
        resources = [{"resource_type": 2, "resource_name": "t", "configuration_keys": ["remote.storage.enable"]}]
        [config] = (await k.call("DescribeConfigs", resources=resources))["results"][0]["configs"]
        return config["value"], (await k.ns.topics.configs("t"))["remote.storage.enable"]

    await k.create(retention_ms=1000, local_retention_ms=2000)
    assert await described() == ("false", "false")
    await set_bucket(k)
    assert await described() == ("true", "true")
    assert (await k.create("u", remote_storage_enable="true", cleanup_policy="compact"))["error_code"] == Code.NONE
    assert (await k.create("v", retention_bytes=9, local_retention_bytes=10))["error_code"] == Code.INVALID_CONFIG
    await k.configure(segment_ms=5000)
    for refused in {"local_retention_ms": -1}, {"retention_ms": 1500}, {"remote_storage_enable": "true"}:
        with pytest.raises(InvalidTopicConfigError, match=r"local\.retention\.ms=.* is invalid"):
            await k.configure(**refused)
    await k.configure(local_retention_ms=1000)

    warnings = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bookkeeper.topics.topic_admin.log.warning", lambda _, text: warnings.append(text))
        await k.ns.topics.alter("t", configs={"remote.storage.enable": "false"})
    assert "still uploaded to the bucket, for recovery" in warnings[0]


def test_settings_without_effect_get_a_warning():
    configs = {"remote.log.copy.disable": "true", "remote.copy.lag.ms": "5", "remote.log.delete.on.disable": "false"}
    warnings = list(config_warnings(Topic("t", "id", 1, (1,), configs | {"remote.storage.enable": "false"})))
    assert len(warnings) == 2
    assert all("has no effect" in each for each in warnings)


@pytest.mark.parametrize(
    ("configs", "age", "size"),
    [
        ({"local.retention.ms": WEEK * 1000}, WEEK / 10, GIB),
        ({"local.retention.ms": HOUR * 1000}, HOUR, GIB),
        ({"local.retention.ms": 0}, 600, GIB),
        ({"local.retention.ms": -1}, WEEK, GIB),
        ({"local.retention.ms": 0, "remote.storage.enable": "false"}, WEEK, GIB),
        ({"local.retention.bytes": 1000}, WEEK, 64 << 20),
    ],
)
def test_local_limits_shorten_rolling_only_with_a_bucket(configs, age, size):
    topic = Topic("t", "id", 1, (1,), {name: str(value) for name, value in configs.items()})

    def rolling(has_bucket):
        policy = with_rolling(topic, effective_policy(topic, {}, {}), has_bucket=has_bucket).for_writer(None)
        return policy.roll_age, policy.roll_bytes

    assert (rolling(True), rolling(False)) == ((age, size), (WEEK, GIB))
