"""`Namespace.topics`, `.groups`, `.acls` and `.users`, beside running brokers (spec broker §5.3)."""

import asyncio
import struct
from datetime import UTC, datetime

import pytest

from bookkeeper import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    NotOwnerError,
    StreamWriter,
    UnsafeOperationError,
)
from bookkeeper.broker.errors import Code
from bookkeeper.topics.acls import Acl, AclFilter, Operation, ResourceType
from bookkeeper.topics.group_admin import GroupAdmin
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import simulated
from .test_groups import Member, describe, form

ONE_LOG = {"offsets_topic_num_partitions": 1, "group_initial_rebalance_delay_ms": 0}


async def consumed(k, group="g"):
    """Create the topic `t` with two partitions, whose first has five records, and commit offset 3 in it."""
    await k.create(partitions=2)
    await k.send(*[b"x"] * 5)
    assert await k.commit(3, group) is Code.NONE
    await asyncio.sleep(1)


async def stop_brokers(k):
    for name in list(k.brokers.running):
        k.brokers.kill(name)
        k.sim.cluster.expire_session(name)


@pytest.mark.parametrize(("to", "offset"), [("earliest", 0), ("latest", 5), (2, 2)])
@simulated(brokers=2)
async def test_reset_reaches_clients_of_a_running_broker_and_survives_a_restart(k, to, offset):
    await consumed(k)
    assert await k.ns.groups.reset("g", to, topic="t", partitions=[0], dry_run=True) == {("t", 0): offset}
    assert await k.committed() == 3
    assert await k.ns.groups.reset("g", to, topic="t", partitions=[0]) == {("t", 0): offset}
    assert await k.committed() == offset
    assert (await k.ns.groups.info("g")).lag == 5 - offset
    await k.restart()
    assert await k.committed() == offset


@simulated()
async def test_reset_to_a_time_covers_all_partitions_and_needs_no_broker(k):
    await consumed(k)
    later = k.now_ms() + 1000
    await k.send(KafkaRecord(b"y", timestamp=later), KafkaRecord(b"z", timestamp=later + 1000))
    await asyncio.sleep(1)
    await stop_brokers(k)
    assert await k.ns.groups.reset("g", datetime.fromtimestamp(later / 1000 + 0.5, UTC)) == {("t", 0): 6, ("t", 1): 0}
    await k.restart()
    assert (await k.committed(), await k.committed(partition=1)) == (6, 0)


@simulated()
async def test_invalid_resets_change_nothing(k):
    await consumed(k)
    for to, options in [
        (6, {"topic": "t", "partitions": [0]}),
        (2, {}),  # partition 1 is empty
        (True, {}),
        ("oldest", {}),
        (0, {"partitions": [0]}),
        (0, {"topic": "t", "partitions": [2]}),
        (0, {"topic": "t", "partitions": []}),
    ]:
        with pytest.raises(InvalidArgumentError):
            await k.ns.groups.reset("g", to, **options)
    for missing in (k.ns.groups.reset("h", 0), k.ns.groups.reset("g", 0, topic="u"), k.ns.groups.delete("h")):
        with pytest.raises(NotFoundError):
            await missing
    assert await k.committed() == 3


@simulated(**ONE_LOG)
async def test_a_running_group_is_refused_until_its_last_member_leaves(k):
    await consumed(k)
    await form(member := Member(k))
    for unsafe in (k.ns.groups.reset("g", "earliest"), k.ns.groups.delete("g")):
        with pytest.raises(UnsafeOperationError, match="stop its consumers"):
            await unsafe
    assert (await member.heartbeat(), await k.committed()) == (Code.NONE, 3)
    await member.call("LeaveGroup", members=[{"member_id": member.id}])
    await k.ns.groups.delete("g")
    assert (await k.committed(), await k.ns.groups.list()) == (-1, [])


@simulated(**ONE_LOG)
async def test_a_member_that_joins_during_a_reset_prevents_it(k, monkeypatch):
    async def join_first(self, *arguments):
        await form(Member(k))
        await store(self, *arguments)

    await consumed(k)
    store = GroupAdmin._store
    monkeypatch.setattr(GroupAdmin, "_store", join_first)
    with pytest.raises(UnsafeOperationError):
        await k.ns.groups.reset("g", "earliest")
    assert await k.committed() == 3


@simulated(**ONE_LOG)
async def test_other_groups_keep_their_generation_and_every_commit_during_resets(k):
    await consumed(k, "stopped")
    await form(member := Member(k))
    resets = asyncio.gather(*(k.ns.groups.reset("stopped", "earliest") for _ in range(3)))
    offset = 0
    while not resets.done():
        assert await member.commit(k, offset := offset + 1) is Code.NONE
        assert await k.committed() == offset
    await resets
    assert (await member.heartbeat(), await describe(k), await k.committed("stopped")) == (Code.NONE, ("Stable", 1), 0)


def test_a_coordinator_that_keeps_its_lock_is_explained(monkeypatch):
    monkeypatch.setattr(StreamWriter, "lock_requested", lambda _: asyncio.Event().wait())

    @simulated()
    async def run(k):
        await consumed(k)
        with pytest.raises(NotOwnerError, match="upgrade it, or use Kafka's tools"):
            await k.ns.groups.delete("g")
        assert await k.committed() == 3

    run()


@simulated(**ONE_LOG)
async def test_a_topic_that_a_running_group_consumes_is_deleted_only_by_force(k):
    await consumed(k)
    member = Member(k)
    assert await member.join() is Code.NONE
    assignment = struct.pack(">hih", 0, 1, 1) + b"t" + struct.pack(">iii", 1, 0, -1)
    await member.call("SyncGroup", assignments=[{"member_id": member.id, "assignment": assignment}])
    await asyncio.sleep(1)
    with pytest.raises(UnsafeOperationError, match="group g"):
        await k.ns.topics.delete("t")
    assert (await k.ns.topics.info("t")).records == 5
    await k.ns.topics.delete("t", force=True)
    assert await k.ns.topics.list() == []


@simulated()
async def test_topics_are_created_altered_and_deleted(k):
    topics = k.ns.topics
    first = await topics.create("t", 2, {"retention.ms": "60000"})
    assert (await topics.create("t", exist_ok=True)).id == first.id
    with pytest.raises(AlreadyExistsError):
        await topics.create("t")
    with pytest.raises(InvalidArgumentError):
        await topics.alter("t", partitions=3, configs={"no.such": "1"})
    assert (await topics.get("t")).partitions == 2
    altered = await topics.alter("t", partitions=3, configs={"retention.ms": None})
    assert (altered.partitions, altered.configs.get("retention.ms")) == (3, None)
    await topics.delete("t")
    await topics.create("t")
    for missing in (topics.delete(first), topics.info("u"), topics.alter("u", partitions=2)):
        with pytest.raises(NotFoundError):
            await missing
    assert [each.name for each in await topics.list()] == ["t"]


@simulated(authorizer_class_name="StandardAuthorizer")
async def test_acls_and_users_are_stored_listed_and_removed(k):
    read, write = (Acl("User:a", each, ResourceType.TOPIC, "t") for each in (Operation.READ, Operation.WRITE))
    await k.ns.acls.add([write, read])
    with pytest.raises(InvalidArgumentError):
        await k.ns.acls.add([read._replace(principal="User:b"), read._replace(resource_name="t*")])
    assert await k.ns.acls.list() == [read, write]
    await k.ns.acls.remove(await k.ns.acls.list(AclFilter(operation=Operation.READ)))
    assert (await k.ns.acls.list(), len(await k.ns.acls.unenforced_at())) == ([write], 0)

    with pytest.raises(InvalidArgumentError):
        await k.ns.users.set_password("a", b"secret", iterations=1)
    await k.ns.users.set_password("a", b"secret")
    assert [each[:2] for each in await k.ns.users.list()] == [("a", "SCRAM-SHA-256"), ("a", "SCRAM-SHA-512")]
    await k.ns.users.delete("a")
    with pytest.raises(NotFoundError):
        await k.ns.users.delete("a")
