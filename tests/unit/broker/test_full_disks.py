"""Groups continue on full bookies, and deletions free them (spec broker §5.1)."""

import asyncio

import pytest

from bookkeeper.broker.disk_space import REMEASURE_SECONDS, DiskSpace
from bookkeeper.broker.errors import Code
from bookkeeper.errors import BookKeeperError
from bookkeeper.topics.reports import BrokerReports
from bookkeeper.topics.usage import stream_usage
from tests.simulator.faults.disks import FULL, ONLY_RESERVE, leave_free
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import batch_of, simulated
from .test_groups import Member, form
from .test_partitions import delete_records

GROUP_LOG = "__consumer_offsets/0"


async def fill(k, share=FULL, names=None):
    for name in names or k.sim.cluster.names:
        leave_free(k.sim.cluster, name, share)
    await asyncio.sleep(2)


async def group_bookies(k):
    ledger = await k.ns.context.ledgers.metadata((await k.ns.info(GROUP_LOG)).segments[-1].ledger_id)
    return {bookie.partition(":")[0] for bookie in ledger.last_ensemble[1]}


@pytest.mark.parametrize("before", ["nothing", "commit", "restart", "stop a bookie"])
@simulated()
async def test_a_group_joins_and_commits_while_producers_are_refused(k, before):
    await k.create(), await k.send(b"a")
    if before != "nothing":
        await k.commit(0)
    await fill(k)
    if before == "stop a bookie":
        await k.sim.cluster.stop_bookie("b1")
    if before in ("restart", "stop a bookie"):
        await k.restart()
    await form(member := Member(k))
    assert (await k.values(), await member.commit(k, 1)) == ([b"a"], Code.NONE)
    assert (await k.client.produce("t", 0, batch_of(b"refused")))["error_code"]
    segments = (await k.ns.info(GROUP_LOG)).segments
    await asyncio.sleep(30)
    assert ((await k.ns.info(GROUP_LOG)).segments, await k.committed()) == (segments, 1)
    await k.ns.groups.reset("g", "earliest")
    assert await k.committed() == 0
    await fill(k, 1.0)
    assert await k.send(b"b") == 1


@pytest.mark.parametrize("cause", ["reserve", "operator"])
@simulated(bookies=5)
async def test_only_recovery_uses_the_reserve_or_overrides_an_operator(k, cause):
    """BI-18."""
    await k.create(), await k.send(b"a"), await k.commit(0)
    await fill(k, ONLY_RESERVE if cause == "reserve" else FULL)
    for bookie in k.sim.cluster.bookies.values():
        bookie.state.manual = cause == "operator"
    k.client.timeout = 120
    assert (await k.client.commit("g", "t", 0, 1))["error_code"]
    await k.restart()
    assert (await k.values(), await k.committed()) == ([b"a"], 0)
    for bookie in k.sim.cluster.bookies.values():
        bookie.state.manual = False
    await fill(k)
    assert await k.commit(1) is Code.NONE


@simulated(bookies=6)
async def test_groups_prefer_writable_bookies_and_replace_those_that_refuse(k):
    await k.create(), await k.commit(0)
    await fill(k, names=(first := sorted(await group_bookies(k))))
    await asyncio.sleep(5)
    second = await group_bookies(k)
    assert second.isdisjoint(first)
    await fill(k, ONLY_RESERVE, sorted(second))
    for offset in (1, 2):
        assert not (await k.client.commit("g", "t", 0, offset))["error_code"]
    assert await group_bookies(k) == set(first)


@pytest.mark.parametrize("writer", ["idle", "refused", "killed"])
@pytest.mark.parametrize("how", ["DeleteRecords", "retention"])
@simulated()
async def test_a_deletion_removes_the_ledgers_within_half_a_minute(k, how, writer):
    await k.create(), await k.send(b"a", producer=(1, 0, 0)), await asyncio.sleep(1)
    await fill(k)
    if writer == "refused":
        assert (await k.client.produce("t", 0, batch_of(b"refused")))["error_code"]
    elif writer == "killed":
        await k.restart()
    assert (await stream_usage(k.ns, "t/0")).total
    await (k.configure(retention_ms=1000) if how == "retention" else delete_records(k, -1))
    await asyncio.sleep(30)
    assert not (await stream_usage(k.ns, "t/0")).total
    await fill(k, 1.0)
    assert [await k.send(b"a", producer=(1, 0, sequence)) for sequence in (0, 1)] == [0, 1]


@simulated(log_cleaner_enable=False)
async def test_only_a_requested_compaction_without_a_grace_period_uses_full_bookies(k):
    await k.create(cleanup_policy="compact")
    await k.send(*[KafkaRecord(b"v", b"k")] * 9), await k.ns.recover("t/0"), await fill(k)
    for force in (True, False):
        with pytest.raises(BookKeeperError, match="bookies"):
            await k.ns.compact("t/0", force=force)
        await k.configure(file_delete_delay_ms="0")
    assert (await k.ns.compact("t/0", force=True)).removed == 8


@simulated()
async def test_sizes_are_lower_bounds_while_the_bookies_are_down(k):
    await k.create(), await k.send(bytes(10_000)), await k.ns.recover("t/0"), await k.send(bytes(20_000))
    await asyncio.sleep(1)
    usage = await stream_usage(k.ns, "t/0")
    assert (usage.total // 2000, usage.exact) == (15, True)  # with two labels
    for name in k.sim.cluster.names:
        k.sim.cut("client", name)
    usage = await stream_usage(k.ns, "t/0")
    assert (usage.total // 1000, usage.exact) == (10, False)


ALMOST_FULL = 0.0501


async def produce(k, topic, size):
    response = await k.client.produce(topic, 0, batch_of(bytes(size)))
    return Code(response["error_code"]), response.get("error_message")


async def grow(k, seconds):
    """Send 500 kB to `t` and a few bytes to `small` each second. Return the last result for `t`."""
    for _ in range(seconds):
        large, small = await produce(k, "t", 500_000), await produce(k, "small", 10)
        assert small[0] is Code.NONE
        await asyncio.sleep(1)
    return large


@simulated()
async def test_the_fastest_topic_stops_first_and_resumes_when_there_is_space(k):
    await k.create(), await k.create("small")
    assert (await grow(k, 3))[0] is Code.NONE
    await fill(k, ALMOST_FULL)
    code, message = await grow(k, 30)
    assert code is Code.KAFKA_STORAGE_ERROR
    assert "almost full, and topic t grows too fast" in message
    stored = len(await k.values())
    await grow(k, 5)
    assert len(await k.values()) == stored
    assert await k.commit(1) is Code.NONE
    (report,) = await BrokerReports(k.ns).read()
    assert report.reasons == {"t/0": message}

    await fill(k, 0.5)
    assert (await grow(k, 1))[0] is Code.NONE


@pytest.mark.parametrize(("names", "code"), [(["b1"], Code.NONE), (["b1", "b2"], Code.KAFKA_STORAGE_ERROR)])
@simulated()
async def test_no_topic_is_refused_while_two_machines_have_room(k, names, code):
    await k.create(), await k.create("small")
    await fill(k, ALMOST_FULL, names)
    assert (await grow(k, 15))[0] is code


@simulated()
async def test_an_idle_broker_notices_space_that_was_freed_near_the_margin(k):
    """Eviction frees space while the producers pause, so their next batches must not meet the old measurement."""
    space = DiskSpace(k.ns.client, in_flight=lambda: 0, brokers=lambda: 1)
    capacity = (await k.sim.cluster.bookies["b1"].parts.disks.total_and_usable())[0]
    await fill(k, 0.11)
    assert space.refusal("t", 1) is None
    await space.check()
    await fill(k, 0.5)
    await asyncio.sleep(REMEASURE_SECONDS)
    await space.check()
    assert [space.refusal("t", capacity // 100) for _ in range(2)] == [None, None]
