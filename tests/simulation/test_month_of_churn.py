"""A month of creating, deleting and abandoning things leaves as much behind as its second week.

Every name is used once, and all expiry times are the defaults. The clock skips the quiet hours.
"""

import asyncio
import re
from collections import Counter

import pytest

from bookkeeper import RetentionMode, RetentionPolicy, StreamPolicy
from bookkeeper.broker.errors import Code
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.streams.publishing.publisher import Publisher
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.simulator.workloads.production.timeline import Timeline
from tests.unit.broker.rig import simulated
from tests.unit.broker.test_group_metrics import series
from tests.unit.broker.test_transactions import producer
from tests.unit.streams.test_sweeping import publish

DAY = 86_400
HOUR = 3650
"""A little long, so that nothing is about to expire when a day ends."""
CYCLIC = {
    "tree #/ns/__consumer_offsets/#/<default>/ledgers/logrecs_#",
    "ledgers #",
    "ledger on # bookie",
    "file /ledgers/current/#.log",
}
"""These rise and fall over several days, with the snapshots of the groups' log and with compaction. One leak a day
would still lift the whole last week above the second."""
BOOKIES = {"compactionPunchHoles": True, "flushInterval": 5000}


async def churn_topics(k, day):
    topic = f"topic-{day}"
    await k.ns.topics.create(topic, 2, replication_factor=3)
    await asyncio.sleep(1)
    for partition in range(2):
        await k.send(bytes(400_000), topic=topic, partition=partition, producer=(await k.producer_id(), 0, 0))
        await k.send(b"lasts for two days")
    await k.topics.add_partitions(topic, 3)
    for group, read in ("deleted", "t"), ("abandoned", "t"), ("orphaned", topic):
        assert await k.commit(1, f"{group}-{day}", read) is Code.NONE
    for outcome in "commits", "aborts", "vanishes":
        p = await producer(k, f"{outcome}-{day}")
        for name in "t", topic:
            assert await p.add(name, 0) is await p.produce(name, 0, [KafkaRecord(b"x")]) is Code.NONE
        assert await p.send_offset(f"{outcome}-{day}", "t", 1) is Code.NONE
        if outcome != "vanishes":
            assert await p.end(outcome == "commits") is Code.NONE
        p.client.reset()
    assert not (await k.call("DeleteGroups", groups_names=[f"deleted-{day}"]))["results"][0]["error_code"]
    await k.topics.delete(topic)


async def churn_streams(ns, day):
    name, renamed = f"jobs-{day}/eu/new", f"done-{day}/eu"
    async with ns.open_writer(name, create=True) as writer:
        await writer.append(b"x")
    await ns.subscriptions(name).commit("reader", "1/0/1")
    for epoch in range(2):
        await publish(ns, f"query-{day}", epoch, name)
    await publish(ns, "lasting", day, "lasting")
    await publish(ns, f"retired-{day}", 0, "lasting")
    await ns.delete_sink(f"retired-{day}")
    await Publisher(ns.context).confirm("idle", await ns.last_published("idle"))
    async with await (await ns.stage(f"crashed-{day}", 0)).open_segment(name) as segment:
        await segment.append_batch([b"never published"])
        await segment.finish()
    await ns.rename(name, renamed, reuse_name=True)
    await ns.delete(renamed)


async def census(k):
    """Count everything by its name, in which numbers are ignored."""
    cluster, broker = k.sim.cluster, k.brokers.running["k1"]
    names = [f"{table} {key}" for table in Table for key in cluster.store.records(table)]
    names += [f"file {path}" for name in cluster.names for path in cluster.machine(name).disk.names]
    names += ["ledger on a bookie" for bookie in cluster.bookies.values() for _ in bookie.storage.ledgers()]
    names += [f"series {each}" for each in await series(k)]
    for coordinator in broker.coordinators.open.values():
        names += [f"group {each}" for each in coordinator.stored]
        names += [f"transactional id {each}" for each in coordinator.transactions.stored]
    names += ["factor" for _ in await k.topics.factors.read()]
    names += ["growth" for _ in (await k.topics.growths.read()).growths]
    return Counter(re.sub(r"\b[0-9a-f]+\b|\d+", "#", name) for name in names)


@pytest.mark.long
@simulated(seconds=40 * DAY, bookie_settings=BOOKIES)
async def test_a_month_of_churn_ends_with_as_much_as_its_second_week(k):
    timeline, loop, counts = Timeline(k.sim), k.sim.world.loop, {}
    await k.create(retention_ms=2000 * DAY, segment_ms=500 * DAY)
    await k.ns.create("lasting")
    await k.ns.set_policy(StreamPolicy(retention=RetentionPolicy(RetentionMode.AUTO, max_age=2 * DAY)), "lasting")
    await publish(k.ns, "idle", 0, "lasting")
    archive = await k.ns.client.create_ledger(ensemble_size=3, write_quorum=3)
    for day in range(1, 31):
        began = loop.time()
        await archive.append(bytes(100))  # keeps every entry log alive
        await churn_topics(k, day)
        await churn_streams(k.ns, day)
        for hour in 1, 3, 12, 24:
            await k.sim.on("store", timeline.skip(began + hour * HOUR - loop.time()))
            await asyncio.sleep(1)
            done = await k.ns.maintain()
            assert None not in (done.collected, done.orphans)
            assert not done.failed
            await asyncio.sleep(12)
        k.client.reset()
        counts[day] = await census(k)
    await archive.close()
    for kind in counts[14] | counts[30]:
        second, last = ([counts[day][kind] for day in range(end - 6, end + 1)] for end in (14, 30))
        if kind in CYCLIC:
            assert min(last) <= max(second), (kind, second, last)
        else:
            assert last[-1] == second[-1], (kind, second, last)
