"""Groups with `group.protocol=consumer` (spec broker §5.4)."""

import asyncio
import random
from functools import partial

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.broker.groups.assignors import ASSIGNORS
from bookkeeper.errors import UnsafeOperationError
from bookkeeper.topics.group_members import Consumer
from tests.simulator.workloads.broker.members import Member
from tests.simulator.workloads.broker.requests import join_group

from .rig import CLIENT, simulated
from .test_acls import ON, grant_only, populate
from .test_restored_transactions import back_up, lose_store
from .test_transactions import end, producer

pytestmark = pytest.mark.slow


def member(k, name, **fields):
    return Member(k.brokers.client(CLIENT), "g", name, **{"subscribed_topic_names": ["t"]} | fields)


async def beat(m, *, release=True, **overrides):
    """Return the error code, or the indexes of the assigned partitions."""
    m.owned = set(m.assigned) if release else m.owned
    response = await m.client.retry(partial(m.heartbeat, **overrides))
    m.owned |= m.assigned
    return response["error_code"] or sorted(index for _, index in m.assigned)


@pytest.mark.parametrize("snapshot_bytes", [1, 1 << 20])
@simulated()
async def test_a_partition_moves_only_after_its_release_whichever_the_coordinator(k, monkeypatch, snapshot_bytes):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", snapshot_bytes)
    await k.create(partitions=4)
    a, b = member(k, "a"), member(k, "b")
    steps = (a, True, [0, 1, 2, 3]), (b, True, []), (a, True, [0, 1]), (a, False, [0, 1]), (b, True, [])
    for each, release, expected in *steps, (a, True, [0, 1]), (b, True, [2, 3]):
        assert await beat(each, release=release) == expected
        await asyncio.sleep(2)
        await k.restart()
    info = await k.ns.groups.info("g")
    assert (info.group_protocol, [row.member.member_id for row in info.partitions]) == ("consumer", [*"aabb"])
    with pytest.raises(UnsafeOperationError, match="is running"):
        await k.ns.groups.delete("g")


@pytest.mark.parametrize(("is_alive", "seconds"), [(True, 20), (False, 45)])
@simulated()
async def test_a_member_that_dies_or_does_not_release_is_removed(k, is_alive, seconds):
    await k.create(partitions=2)
    a, b, now = member(k, "a", rebalance_timeout_ms=20_000), member(k, "b"), k.ns.context.runtime.now
    await beat(a)
    started = now()
    while not await beat(b):
        if is_alive:
            await beat(a, release=False)
        await asyncio.sleep(1)
    assert seconds - 1 < now() - started < seconds + 2
    assert await k.commit(1, member_id="a", generation_id_or_member_epoch=1) is Code.UNKNOWN_MEMBER_ID


@simulated()
async def test_a_late_copy_of_a_join_releases_nothing(k):
    await k.create(partitions=2)
    late, a, b = member(k, "a"), member(k, "a"), member(k, "b")
    await late.client.coordinator("g")
    assert (await beat(a), await beat(b)) == ([0, 1], [])
    with pytest.raises(ConnectionError):
        await late.heartbeat()
    assert await beat(b) == []


@simulated()
async def test_a_static_member_keeps_its_partitions_while_it_restarts(k):
    await k.create(partitions=2)
    a, again, b = member(k, "a", instance_id="x"), member(k, "again", instance_id="x"), member(k, "b")
    assert [await beat(each) for each in (a, b, a, a, b, again)][3:] == [[0], [1], Code.UNRELEASED_INSTANCE_ID]
    await beat(a, member_epoch=-2)
    await k.restart()
    assert (await beat(b), await beat(again), again.epoch) == ([1], [0], 3)
    assert await beat(a, member_epoch=3) == Code.FENCED_INSTANCE_ID
    await k.call("LeaveGroup", group_id="g", members=[{"group_instance_id": "x"}])
    assert await beat(b) == [0, 1]


@simulated(**ON)
async def test_a_pattern_follows_the_topics_and_the_acls(k):
    await populate(k, "t1", "not-t1")
    a = member(k, "a", subscribed_topic_names=[], subscribed_topic_regex=r"t\d|.*offsets")
    assert await beat(a, subscribed_topic_regex="(?=t)") == Code.INVALID_REGULAR_EXPRESSION
    assert await beat(a) == [0]
    await k.create("t2", 2)
    assert await beat(a) == [0, 0, 1]
    await grant_only(k, "read group", "read topic t2")
    assert await beat(a) == [0, 1]
    await k.topics.delete("t2")
    await asyncio.sleep(1)
    assert await beat(a) == []


@simulated()
async def test_a_group_changes_its_protocol_while_empty_and_keeps_its_offsets(k):
    await k.create()
    await k.commit(7)
    await join_group(k.client, "")
    a = member(k, "a")
    assert "have group.protocol=classic" in (await a.heartbeat())["error_message"]
    await asyncio.sleep(5)
    assert (await beat(a), await k.committed()) == ([0], 7)
    with pytest.raises(AssertionError, match="INCONSISTENT_GROUP_PROTOCOL"):
        await join_group(k.client, "")
    await beat(a, member_epoch=-1)
    await join_group(k.client, "")
    await k.restart()
    assert (await k.committed(), (await k.ns.groups.info("g")).group_protocol) == (7, "classic")


async def commit(k, m, epoch, partition=0):
    return await k.commit(1, partition=partition, member_id=m.id, generation_id_or_member_epoch=epoch)


@pytest.mark.parametrize("snapshot_bytes", [1, 1 << 20])
@simulated()
async def test_an_earlier_epoch_commits_only_the_partitions_held_ever_since(k, monkeypatch, snapshot_bytes):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", snapshot_bytes)
    await k.create(partitions=2)
    a, b = member(k, "a"), member(k, "b")
    assert [await beat(each) for each in (a, b, a, a, b)] == [[0, 1], [], [0], [0], [1]]
    assert [await commit(k, a, 2, index) for index in (0, 1)] == [Code.NONE, Code.STALE_MEMBER_EPOCH]
    await beat(b, member_epoch=-1)
    assert (await beat(a), a.epoch) == ([0, 1], 4)
    for _ in range(2):
        valid = [[epoch for epoch in range(6) if await commit(k, a, epoch, index) is Code.NONE] for index in (0, 1)]
        assert valid == [[2, 3, 4], [4]]
        await asyncio.sleep(2)
        await k.restart()


@simulated()
async def test_a_transaction_commits_across_a_change_of_the_group(k):
    await k.create()
    a, b, p = member(k, "a"), member(k, "b"), await producer(k)
    for each in a, b, a:
        await beat(each)
    assert await p.send_offset("g", "t", 2, member_id="b", generation_id=2) is Code.ILLEGAL_GENERATION
    assert await p.send_offset("g", "t", 2, member_id="a", generation_id=4) is Code.ILLEGAL_GENERATION
    assert await p.send_offset("g", "t", 3, member_id="a", generation_id=2) is Code.NONE
    await end(p, commit=True)
    assert await k.committed() == 3


def test_a_member_that_release_0_6_0_stored_holds_its_partitions_since_its_current_epoch():
    partition = "t", "00", 0
    stored = Consumer(epoch=5, assigned=frozenset([partition]), held_since={partition: 2})
    assert len(row := stored.to_row()) == 14  # that release refuses any other length
    assert Consumer.from_row(row, stored.to_epochs()) == stored
    assert Consumer.from_row(row, None).held_since == {partition: 5}


@simulated()
async def test_members_and_offsets_survive_the_loss_of_the_metadata_store(k):
    await k.create(partitions=2)
    await k.send(b"a", b"b")
    await k.commit(1)
    backup, a, b = await back_up(k), member(k, "a"), member(k, "b")
    await k.restart()
    assert [await beat(each) for each in (a, b, a, a, b)][3:] == [[0], [1]]
    await k.commit(2, member_id="a", generation_id_or_member_epoch=a.epoch)
    await lose_store(k, backup)
    assert (await beat(a), await beat(b), await k.committed()) == ([0], [1], 2)


@pytest.mark.parametrize("name", ASSIGNORS)
def test_each_partition_gets_one_subscriber_and_a_settled_group_stays(name):
    rng, members = random.Random(1), {}
    for _ in range(300):
        members[rng.choice("abcdef")] = Consumer(topics=frozenset(rng.sample("tuv", rng.randint(0, 3))))
        names = sorted({one for each in members.values() for one in each.topics})
        topics = {one: [(one, "", n) for n in range(rng.randint(0, 9))] for one in names}
        targets = ASSIGNORS[name](members, topics)
        assert sorted(p for each in targets.values() for p in each) == [p for each in topics.values() for p in each]
        for owner, partitions in targets.items():
            for topic, *_ in partitions:
                loads = {each: len(targets[each]) for each in members if topic in members[each].topics}
                assert loads[owner] <= min(loads.values()) + 1 or name == "range"
        members = {key: each._replace(target=frozenset(targets[key])) for key, each in members.items()}
        assert ASSIGNORS[name](members, topics) == targets
