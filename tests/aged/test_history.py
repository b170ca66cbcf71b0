"""The generator stores what the product would have written, apart from the labels that only a restore reads."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper import MergingPolicy, StreamPolicy
from bookkeeper.streams.formats import label
from bookkeeper.streams.formats.entry import decode_entry
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.client import encode_batch

from . import direct
from .cluster import Cluster, State
from .history import BATCH_MS, DAY_MS, create_streams, publish_batch, topic_batch

pytestmark = pytest.mark.long

SEGMENTS = 2


def _comparable(segment):
    if segment.merged is not None:
        members = [each._replace(ledger_id=0) for each in segment.members.rows()]
        merged, survivors = segment.merged._replace(table=members), segment.survivors._replace(ledger_id=0)
        segment = replace(segment, merged=merged, survivors=survivors)
    return replace(segment, ledger_id=0, completed_ms=segment.completed_ms // 1000)


def _unlabelled(entry):
    """Return an entry's codecs and records."""
    records = [each for each in decode_entry(entry) if not (each.flags and each.payload.startswith(label.MAGIC))]
    return records and (entry[3:5], records)


async def stored(cluster, name):
    """Return each completed segment with its ledger's metadata and entries, without random values and ledger ids."""
    found = []
    for segment in (await cluster.ns.info(name)).segments:
        if segment.completed:
            async with await cluster.ns.context.ledgers.open(segment.stored_ledger_id) as reader:
                entries = [*filter(None, [_unlabelled(bytes(entry.data)) async for entry in reader.entries(0)])]
            ledger = await cluster.ns.client.get_ledger_metadata(segment.stored_ledger_id)
            marks = {key: value[:-16] for key, value in ledger.custom_metadata.items()}
            shape = replace(
                ledger, ledger_id=0, ctime=0, ensembles={0: sorted(ledger.ensembles[0])}, custom_metadata=marks
            )
            found.append((_comparable(segment), shape.close(len(entries) - 1, 0), entries))
    return found


@pytest.fixture
def empty():
    with Cluster(State()) as cluster:
        cluster.run(create_streams(cluster.ns))
        return cluster.save(later_ms=1000)


def a_day_later(state):
    return Cluster(replace(state, elapsed_ms=state.elapsed_ms + DAY_MS))


def test_topic_segments_equal_those_of_a_broker(empty):
    batches = []

    async def produce(cluster):
        await Topics(cluster.ns).configure("plain", lambda _: {"segment.ms": str(direct.ROLL_MS)})
        await cluster.start_broker()
        for roll in range(SEGMENTS):
            batches.append(topic_batch(roll, cluster.runtime.wall_ms()))
            await cluster.kafka.retry(lambda: cluster.kafka.produce("plain", 0, encode_batch(batches[-1])))
            await asyncio.sleep(direct.ROLL_MS / 1000 + 1)
        return await stored(cluster, "plain/0")

    with Cluster(empty) as cluster:
        written = cluster.run(produce(cluster))
    with a_day_later(empty) as cluster:
        cluster.run(direct.produce(cluster, "plain/0", batches))
        assert cluster.run(stored(cluster, "plain/0")) == written
    assert len(written) == SEGMENTS


def test_batches_equal_those_of_a_sink(empty):
    async def publish(cluster):
        for epoch in range(SEGMENTS):
            await publish_batch(cluster.ns, "unmerged", epoch)
            await asyncio.sleep(BATCH_MS / 1000)
        return await stored(cluster, "unmerged")

    with Cluster(empty) as cluster:
        written = cluster.run(publish(cluster))
    with a_day_later(empty) as cluster:
        cluster.run(direct.publish(cluster, "unmerged", [segment.first_txid for segment, *_ in written]))
        assert cluster.run(stored(cluster, "unmerged")) == written
    assert len(written) == SEGMENTS


def test_merged_segments_equal_those_of_maintenance(empty):
    policy, times = MergingPolicy(min_segments=4, grace=0), []

    async def publish(cluster):
        await cluster.ns.set_policy(StreamPolicy(merging=policy), "spark")
        for epoch in range(50):
            await publish_batch(cluster.ns, "spark", epoch)
            times.append((await cluster.ns.last("spark")).txid)
            assert not (await cluster.ns.maintain()).failed
            await asyncio.sleep(BATCH_MS / 1000)
        return await stored(cluster, "spark")

    with Cluster(empty) as cluster:
        written = cluster.run(publish(cluster))
    with a_day_later(empty) as cluster:
        rest = cluster.run(direct.publish_merged(cluster, "spark", times, policy))
        cluster.run(direct.publish(cluster, "spark", rest))
        assert cluster.run(stored(cluster, "spark")) == written
    assert [segment.records for segment, *_ in written] == [24, 24, 1, 1]
