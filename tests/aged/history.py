"""Builds the state of a cluster that has been written to for days or for a year.

| Stream | History |
|---|---|
| `plain/0` | A topic with default settings, which has a segment for every two hours, as release 0.4.0 left it |
| `table/0` | A compacted topic. Each segment has one key that never changes again, as in a table of customers |
| `archive/0` | A topic whose segments are offloaded and deleted after a day |
| `unmerged` | A stream to which a Spark sink adds a segment every two hours |
| `spark` | A stream to which a Spark sink adds a segment every ten seconds, and which has a merging policy |

The groups and subscribers `old` and `recent` are near the start and the end of each stream.

Volume is scaled down: a topic's segment has ten records, and a sink's batch has one. Old segments are stored directly
(see `direct`). The newest ones, compaction, offloading and commits go through the product, once at the end. So does
merging, except that the sink's full merged segments are stored directly too.
"""

import asyncio
from dataclasses import dataclass
from unittest import mock

from bookkeeper import MergingPolicy, StreamPolicy
from bookkeeper.streams.formats.keyed import encode_keyed
from bookkeeper.streams.formats.sink_marker import PublishKey
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch

from . import direct
from .cluster import Cluster, State

DAY_MS = 86_400_000
ROLLS_PER_DAY = DAY_MS // direct.ROLL_MS
RECORDS_PER_ROLL = 10
BATCH_MS = 10_000
MERGING = MergingPolicy()

TOPICS = ("plain", "table", "archive")
PARTITIONS = tuple(f"{topic}/0" for topic in TOPICS)
SINKS = ("unmerged", "spark")
STREAMS = PARTITIONS + SINKS
IN_LEDGERS = tuple(name for name in STREAMS if name != "archive/0")


@dataclass(frozen=True)
class Age:
    """The length of a history."""

    days: int
    batches: int
    """The number of batches in the stream `spark`, which end with the last day."""
    rolled: bool = True
    """If False, the same records are stored in one segment per stream, as in a new stream."""

    @property
    def rolls(self):
        return self.days * ROLLS_PER_DAY


YEAR = Age(365, 365 * DAY_MS // BATCH_MS)


def build(age, archive):
    """Return the state of a cluster of this age. Offloaded segments are written to the directory `archive`."""
    with Cluster(State()) as cluster:
        start_ms = cluster.runtime.wall_ms()
        cluster.run(create_streams(cluster.ns))
        state = cluster.save(later_ms=age.days * DAY_MS)
    with Cluster(state) as cluster:
        cluster.run(_fill(cluster, age, start_ms))
        with mock.patch("os.fsync"):
            cluster.offload("archive/0", archive, keep=ROLLS_PER_DAY * age.rolled, delete=True, apply=True)
            cluster.run(cluster.ns.update_policy("archive/0", offloaded_files="keep"))
        cluster.run(_use_broker(cluster))
        cluster.run(cluster.ns.compact("table/0", force=True))
        cluster.run(cluster.ns.compact("spark"))
        state = cluster.save(later_ms=2 * DAY_MS)
    with Cluster(state) as cluster:
        assert not cluster.run(cluster.ns.maintain()).failed  # the grace period of the replaced ledgers is over
        return cluster.save(later_ms=60_000)


async def create_streams(ns):
    ns.context.decisions.enabled = False  # so that ledger 0 is a segment, and does not expire
    topics = Topics(ns)
    for name in TOPICS:
        await topics.create(name, configs={"cleanup.policy": "compact"} if name == "table" else {})
    for name in SINKS:
        await ns.create(name)
    await ns.set_policy(StreamPolicy(merging=MERGING), "spark")
    ns.context.decisions.enabled = True


def topic_batch(roll, time_ms):
    keys = [b"customer-%d" % roll, *(b"counter-%d" % index for index in range(1, RECORDS_PER_ROLL))]
    return [KafkaRecord(b"%032d" % roll, key, time_ms + at) for at, key in enumerate(keys)]


async def _fill(cluster, age, start_ms):
    def in_segments(batches):
        return batches if age.rolled else [[record for batch in batches for record in batch]]

    end_ms = start_ms + age.days * DAY_MS
    rolls = range(start_ms, end_ms, direct.ROLL_MS)
    for name in PARTITIONS:
        await direct.produce(cluster, name, in_segments([topic_batch(*each) for each in enumerate(rolls)]))
    for name, times in (("unmerged", rolls), ("spark", range(end_ms - age.batches * BATCH_MS, end_ms, BATCH_MS))):
        old = times[:-1]
        if name == "spark" and age.rolled:
            old = await direct.publish_merged(cluster, name, old, MERGING)
        await direct.publish(cluster, name, old, one_segment=not age.rolled)
        await publish_batch(cluster.ns, name, len(times))
        subscriptions = cluster.ns.subscriptions(name)
        await subscriptions.commit("old", (await cluster.ns.first(name)).position.next())
        await subscriptions.commit("recent", (await cluster.ns.last(name)).position)


async def publish_batch(ns, name, epoch):
    """Publish one record in the steps that a sink takes. The sink is named after the stream."""
    staging = await ns.stage(name, epoch)
    async with await staging.open_segment(name) as segment:
        await segment.append_batch(
            [encode_keyed(direct.ROW, b"key") if name in PARTITIONS else direct.ROW], encoded=True
        )
        drafts = {name: [await segment.finish()]}
    return await ns.publish_segments(drafts, PublishKey(name, epoch), staging=staging)


async def _use_broker(cluster):
    await cluster.start_broker()
    kafka, now_ms = cluster.kafka, cluster.runtime.wall_ms()
    for topic in TOPICS:
        batch = encode_batch([KafkaRecord(b"newest", b"counter-1", now_ms)])
        produced = await kafka.retry(lambda topic=topic, batch=batch: kafka.produce(topic, 0, batch))
        for group, offset in (("old", 5), ("recent", produced["base_offset"])):
            done = await kafka.retry(lambda args=(group, topic, 0, offset): kafka.commit(*args))
            assert not done["error_code"]
    await asyncio.sleep(1)
    await cluster.broker.stop()
