"""Consumer groups and committed offsets (spec broker §5)."""

import asyncio
import struct

import pytest

from bookkeeper import StreamWriter
from bookkeeper.broker.errors import Code
from bookkeeper.errors import NotOwnerError
from bookkeeper.topics import groups
from bookkeeper.topics.groups import read_groups

from .rig import simulated


class Member:
    """A client of the classic protocol. As leader, it assigns each member its own id."""

    def __init__(self, k, instance=None, topic="t", protocols=("range",), session_ms=10_000):
        self.client, self.id, self.generation, self.instance = k.brokers.client("client"), "", -1, instance
        self.subscription = struct.pack(">hih", 0, 1, len(topic)) + topic.encode() + b"\xff" * 4
        self.protocols, self.session_ms = protocols, session_ms

    async def call(self, name, **body):
        identity = {"member_id": self.id, "generation_id": self.generation, "group_instance_id": self.instance}
        return await self.client.retry(lambda: self.client.to_group(name, "g", **identity | body))

    def terms(self):
        protocols = [{"name": name, "metadata": self.subscription} for name in self.protocols]
        timeouts = {"session_timeout_ms": self.session_ms, "rebalance_timeout_ms": 5000}
        return {"protocol_type": "consumer", "protocols": protocols, **timeouts}

    async def join(self):
        self.joined = await self.call("JoinGroup", **self.terms())
        self.id, self.generation = self.joined["member_id"], self.joined["generation_id"]
        code = Code(self.joined["error_code"])
        return await self.join() if code is Code.MEMBER_ID_REQUIRED else code

    async def sync(self):
        ids = [member["member_id"] for member in self.joined["members"]]
        synced = await self.call(
            "SyncGroup", assignments=[{"member_id": each, "assignment": each.encode()} for each in ids]
        )
        self.assignment = synced["assignment"].decode()
        return Code(synced["error_code"])

    async def heartbeat(self):
        return Code((await self.call("Heartbeat"))["error_code"])

    async def commit(self, k, offset):
        identity = {"member_id": self.id, "group_instance_id": self.instance}
        return await k.commit(offset, generation_id_or_member_epoch=self.generation, **identity)


async def form(*members):
    """Let the members join, newcomers first, and sync."""
    joins = []
    for member in sorted(members, key=lambda member: bool(member.id)):
        joins.append(asyncio.ensure_future(member.join()))
        await asyncio.sleep(0.3)
    assert set(await asyncio.gather(*joins)) == {Code.NONE}
    assert set(await asyncio.gather(*(member.sync() for member in members))) == {Code.NONE}
    assert len({member.generation for member in members}) == 1


async def describe(k):
    [group] = (await k.client.call(await k.client.coordinator("g"), "DescribeGroups", groups=["g"]))["groups"]
    return group["group_state"], len(group["members"])


@simulated(group_initial_rebalance_delay_ms=1000)
async def test_members_join_leave_and_time_out(k):
    await k.create()
    a, b, c = Member(k, protocols=("sticky", "range")), Member(k, session_ms=2000), Member(k)
    await form(a, b)
    assert (a.generation, a.joined["protocol_name"], b.joined["members"]) == (1, "range", [])
    assert ((a.assignment, b.assignment), await describe(k)) == ((a.id, b.id), ("Stable", 2))
    assert await Member(k, protocols=("sticky",)).join() is Code.INCONSISTENT_GROUP_PROTOCOL
    assert await Member(k, session_ms=1).join() is Code.INVALID_SESSION_TIMEOUT
    assert (await b.join(), b.generation) == (Code.NONE, 1)  # nothing has changed, so there is no rebalance
    assert (await a.commit(k, 1), await k.commit(2)) == (Code.NONE, Code.UNKNOWN_MEMBER_ID)

    await asyncio.sleep(2.5)
    assert (await a.heartbeat(), await b.heartbeat()) == (Code.REBALANCE_IN_PROGRESS, Code.UNKNOWN_MEMBER_ID)
    assert (await a.commit(k, 3), await b.commit(k, 4)) == (Code.NONE, Code.UNKNOWN_MEMBER_ID)
    await form(a, c)
    a.generation -= 1
    assert await a.commit(k, 5) is await a.heartbeat() is Code.ILLEGAL_GENERATION
    assert (await k.call("DeleteGroups", groups_names=["g"]))["results"][0]["error_code"] == Code.NON_EMPTY_GROUP
    await a.call("LeaveGroup", members=[{"member_id": a.id}, {"member_id": c.id}])
    assert (await describe(k), await k.committed()) == (("Empty", 0), 3)
    assert not (await k.call("DeleteGroups", groups_names=["g"]))["results"][0]["error_code"]
    await k.restart()
    assert (await k.committed(), await describe(k)) == (-1, ("Dead", 0))


@simulated(group_max_size=2)
async def test_members_that_hold_up_a_rebalance_are_removed(k):
    a, b, c = Member(k), Member(k), Member(k)
    await form(a)
    assert (await b.join(), await a.heartbeat()) == (Code.NONE, Code.UNKNOWN_MEMBER_ID)  # a did not rejoin
    joining = asyncio.ensure_future(c.join())
    await asyncio.sleep(0.3)
    assert await Member(k).join() is Code.GROUP_MAX_SIZE_REACHED
    await asyncio.gather(b.join(), joining)
    assert await c.sync() is Code.REBALANCE_IN_PROGRESS  # the leader never sent the assignments
    await form(c)
    assert await describe(k) == ("Stable", 1)


@simulated(group_initial_rebalance_delay_ms=1000)
async def test_a_static_member_restarts_without_a_rebalance_and_fences_its_predecessor(k):
    await k.create()
    old, other = Member(k, "a"), Member(k, "b")
    await form(old, other)
    new = Member(k, "a")
    assert (await new.join(), await new.sync(), new.joined["skip_assignment"]) == (Code.NONE, Code.NONE, True)
    await k.restart()
    assert (new.generation, new.assignment) == (old.generation, old.assignment)
    assert await new.heartbeat() is await other.heartbeat() is Code.NONE
    assert await old.heartbeat() is await old.commit(k, 1) is await old.join() is Code.FENCED_INSTANCE_ID
    changed = Member(k, "a", topic="another")
    await form(changed, other)
    assert changed.generation == new.generation + 1
    await other.call("LeaveGroup", members=[{"member_id": "", "group_instance_id": "a"}])
    assert await other.heartbeat() is Code.REBALANCE_IN_PROGRESS


@pytest.mark.parametrize("fault", ["killed", "paused"])
@simulated(brokers=2)
async def test_a_group_continues_on_another_broker_without_a_rebalance(k, fault):
    await k.create()
    member = Member(k, session_ms=60_000)
    await form(member)
    await member.commit(k, 7)
    old = await k.client.coordinator("g")
    stale = await k.client.new_connection(old)
    k.brokers.kill(old[0]) if fault == "killed" else k.sim.cluster.machine(old[0]).pause(20)
    k.client.timeout = member.client.timeout = 2
    assert (await k.committed(), await member.heartbeat(), await member.commit(k, 8)) == (7, Code.NONE, Code.NONE)
    if fault == "paused":
        answer = await stale.send("OffsetFetch", group_id="g", topics=None)
        assert (answer["error_code"], answer["topics"]) == (Code.NOT_COORDINATOR, [])


@simulated(log_retention_check_interval_ms=500)
async def test_the_log_stays_short_and_large_changes_are_atomic(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 2000)
    monkeypatch.setattr(groups, "RECORD_BYTES", 50)
    await k.create(partitions=2)
    await k.commit(1, "quiet", partition=1)
    for offset in range(100):
        await k.commit(offset)
        await asyncio.sleep(0.05)
    k.brokers.kill("k1")
    async with k.ns.open_writer("__consumer_offsets/0") as writer:
        await writer.append_batch(
            groups.encode_change({"snapshot": [groups.group_change("x" * 99, groups.StoredGroup())]})[:-1]
        )
    assert (await groups.replay(k.ns, "__consumer_offsets/0")).size < 4000
    await k.restart()
    assert (await k.committed(), await k.committed("quiet", partition=1)) == (99, 1)
    await k.commit(100)
    await asyncio.sleep(0.2)
    stored = await read_groups(k.ns)
    assert {name: [each.offset for each in group.offsets.values()] for name, group in stored.items()} == {
        "g": [100],
        "quiet": [1],
    }


@simulated(log_retention_check_interval_ms=1000, offsets_retention_minutes=0.2)
async def test_only_unused_groups_expire_whatever_the_brokers_clock_says(k):
    await k.create()
    member = Member(k, session_ms=60_000)
    await form(member)
    await member.commit(k, 1)
    await k.commit(2, "unused")
    k.sim.cluster.machine("k1").wall_offset_ms = 86_400_000
    await asyncio.sleep(5)
    assert await k.committed("unused") == 2
    await asyncio.sleep(10)
    assert (await k.committed("unused"), await k.committed()) == (-1, 1)
    assert [group["group_id"] for group in (await k.call("ListGroups"))["groups"]] == ["g"]
    assert (await k.call("ListGroups", states_filter=["empty"]))["groups"] == []


@simulated(group_max_count=2, offset_metadata_max_bytes=3)
async def test_limits_of_commits_and_deleting_offsets(k):
    await k.create("t"), await k.create("other")
    assert await k.commit(1, topic="missing") is await k.commit(1, partition=1) is Code.UNKNOWN_TOPIC_OR_PARTITION
    partitions = [{"partition_index": 0, "committed_offset": 1, "committed_metadata": "long"}]
    refused = await k.client.to_group("OffsetCommit", "g", topics=[{"name": "t", "partitions": partitions}])
    assert refused["topics"][0]["partitions"][0]["error_code"] == Code.OFFSET_METADATA_TOO_LARGE
    assert [await k.commit(1, group) for group in "ghi"] == [Code.NONE, Code.NONE, Code.POLICY_VIOLATION]
    await k.commit(2, topic="other")
    await form(Member(k))
    topics = [{"name": name, "partitions": [{"partition_index": 0}]} for name in ("t", "other")]
    deleted = await k.client.to_group("OffsetDelete", "g", topics=topics)
    assert [topic["partitions"][0]["error_code"] for topic in deleted["topics"]] == [Code.GROUP_SUBSCRIBED_TO_TOPIC, 0]
    assert (await k.committed(), await k.committed(topic="other")) == (1, -1)


@simulated()
async def test_a_commit_is_served_only_once_it_is_stored(k):
    await k.create(), await k.commit(5)
    for name in ("b1", "b2", "b3"):
        k.sim.cluster.machine(name).pause(0.8)  # within the add timeout: the fetch could overtake a retried commit
    committing = asyncio.ensure_future(k.commit(99))
    await asyncio.sleep(0.2)
    other = k.brokers.client("client")
    fetching = asyncio.ensure_future(other.retry(lambda: other.committed("g", "t", 0)))
    await asyncio.sleep(0.5)
    assert not fetching.done()
    assert (await committing, (await fetching)["committed_offset"]) == (Code.NONE, 99)


@simulated()
async def test_an_offset_has_a_leader_epoch_only_if_it_was_committed_with_one(k):
    await k.create()
    for epoch in (0, -1):
        partitions = [{"committed_offset": 5000, "committed_leader_epoch": epoch}]
        await k.client.to_group("OffsetCommit", "g", topics=[{"name": "t", "partitions": partitions}])
        await k.restart()
        assert (await k.client.retry(lambda: k.client.committed("g", "t", 0)))["committed_leader_epoch"] == epoch


@simulated()
async def test_a_static_member_is_not_fenced_when_its_coordinator_moves_during_a_rebalance(k):
    await form(old := Member(k, "a"))
    new = Member(k, "a", topic="another")
    assert await new.join() is Code.NONE
    await k.restart()
    assert (await new.sync(), await old.heartbeat()) == (Code.ILLEGAL_GENERATION, Code.FENCED_INSTANCE_ID)
    await form(new)


@simulated()
async def test_a_static_member_that_has_dropped_its_id_is_not_fenced(k):
    """After its session times out, librdkafka sends deferred commits and heartbeats with an empty member id."""
    await k.create()
    await form(member := Member(k, "a"))
    await k.restart()
    member.id = ""
    assert await member.commit(k, 1) is await member.heartbeat() is Code.UNKNOWN_MEMBER_ID
    await form(member)


@pytest.mark.parametrize("reloaded", [False, True])
@simulated()
async def test_a_late_join_on_an_abandoned_connection_does_not_fence_its_retry(k, reloaded):
    await k.committed()
    abandoned = await k.client.new_connection(await k.client.coordinator("g"))
    await form(member := Member(k, "a"))
    if reloaded:
        async with k.ns.open_writer("__consumer_offsets/0", lock_timeout=30):  # the coordinator yields its lock
            pass
        await asyncio.sleep(2)
    with pytest.raises(ConnectionError):
        await abandoned.send("JoinGroup", group_id="g", member_id="", group_instance_id="a", **member.terms())
    assert await member.heartbeat() is Code.NONE


@simulated()
async def test_a_request_that_a_static_member_retries_after_rejoining_does_not_fence_it(k):
    await form(member := Member(k, "a"))
    previous, member.id = member.id, ""
    await form(member)
    assert (await member.call("Heartbeat", member_id=previous))["error_code"] == Code.UNKNOWN_MEMBER_ID
    assert await member.heartbeat() is Code.NONE


@simulated()
async def test_a_deposed_coordinator_neither_fences_a_static_member_nor_issues_an_id(k, monkeypatch):
    async def deposed(_):
        raise NotOwnerError("another broker has opened the stream")

    await k.create()
    await form(member := Member(k, "a"))
    monkeypatch.setattr(StreamWriter, "confirm_ownership", deposed)
    later = {"member_id": "issued by the next coordinator", "group_instance_id": "a"}
    responses = [
        await k.client.to_group("Heartbeat", "g", generation_id=2, **later),
        await k.client.commit("g", "t", 0, 1, generation_id_or_member_epoch=2, **later),
        await k.client.to_group("JoinGroup", "g", member_id="", group_instance_id="b", **member.terms()),
    ]
    assert [response["error_code"] for response in responses] == [Code.NOT_COORDINATOR] * 3


@simulated(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
async def test_a_live_group_loses_only_the_offsets_of_topics_that_it_has_left(k):
    await k.create(), await k.create("former")
    await k.commit(1), await k.commit(2, topic="former")
    await form(member := Member(k))
    for expected in (2, -1):
        for _ in range(8):
            await asyncio.sleep(5), await member.heartbeat()
        assert (await k.committed(), await k.committed(topic="former")) == (1, expected)
