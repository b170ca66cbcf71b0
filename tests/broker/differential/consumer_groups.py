"""Seeded heartbeats, commits and descriptions of a group with the consumer protocol.

The members ask for ranges, because the uniform assignor may choose any balanced result.
"""

import random

from tests.simulator.workloads.broker.members import Member

from .session import _first
from .steps import LONG, Step

APIS = "ConsumerGroupHeartbeat", "ConsumerGroupDescribe"

INVALID = {"member_epoch": -3}, {"server_assignor": "other"}, {"member_id": ""}, {"instance_id": ""}


class _Client:
    def __init__(self, session):
        self._session = session

    async def to_group(self, api, group, **body):
        return await self._session.call(api, 1, group_id=group, **body)


async def send_heartbeats(session, seed):
    """Return each action with its result, and the group's description after it."""
    rng, history = random.Random(seed), []
    topics = [{"name": name, "num_partitions": 3, "replication_factor": 1} for name in ("@t", "@u")]
    await session.change(Step("CreateTopics", 7, {"topics": topics, "timeout_ms": LONG}))
    names = {session.values[f"${name}"]: name for name in ("@t", "@u")}
    fields = {"subscribed_topic_names": ["@t"], "server_assignor": "range"}
    instances = {"a": None, "b": None, "c": "static", "d": "static"}
    members = [Member(_Client(session), "@g", name, instance_id=each, **fields) for name, each in instances.items()]
    await members[0].heartbeat()
    for _ in range(60):
        member = rng.choice(members)
        action = rng.choice(["release", "keep", "commit"] * 3 + ["leave", "subscribe", "fetch", "invalid", "stale"])
        before, was_revoking = member.assigned, member.owned - member.assigned
        result = await _act(session, rng, member, action)
        if action != "keep" and was_revoking and member.epoch and before - member.assigned:
            break  # a release that is followed by another revocation raises the member's epoch, but not in Kafka
        await session.settle_groups()
        assigned = sorted((names[topic], index) for topic, index in member.assigned)
        history.append((member.id, action, result["error_code"], member.epoch, assigned, await _describe(session)))
    await session.call("LeaveGroup", 3, group_id="@g", members=[{"member_id": name} for name in instances])
    await session.close()
    return history


async def _act(session, rng, member, action):
    epoch = member.epoch + rng.choice([0, 0, -1, -1, -2, 1])
    identity = {"group_id": "@g", "member_id": member.id, "member_epoch": epoch, "generation_id_or_member_epoch": epoch}
    match action:
        case "commit":
            partitions = [{"partition_index": index} for index in rng.sample(range(3), rng.choice([1, 1, 2]))]
            topics = [{"name": "@t", "partitions": partitions}]
            return _first(await session.call("OffsetCommit", 9, topics=topics, **identity))
        case "fetch":
            return (await session.call("OffsetFetch", 9, groups=[identity]))["groups"][0]
        case "leave":
            return await member.heartbeat(member_epoch=rng.choice([-1, -2]))
        case "invalid":
            return await member.heartbeat(**rng.choice(INVALID))
        case "stale":  # a second process with its id, so that the member itself need not join again
            return await Member(member.client, "@g", member.id, **member.fields).heartbeat(member_epoch=999)
        case "subscribe":
            member.fields["subscribed_topic_names"] = rng.choice([["@t"], ["@t", "@u"], ["@u", "@missing"]])
    member.owned = member.assigned | (member.owned if action == "keep" else set())
    return await member.heartbeat()


async def _describe(session):
    """Kafka computes the targets after a departure only at the next heartbeat, so they and the state are left out."""
    [group] = session.symbolic(await session.call("ConsumerGroupDescribe", 1, group_ids=["@g"]))["groups"]
    return group["group_epoch"], sorted(
        (
            *(each[key] for key in ("member_id", "instance_id", "member_epoch", "client_host", "member_type")),
            sorted(each["subscribed_topic_names"]),
            sorted((one["topic_name"], n) for one in each["assignment"]["topic_partitions"] for n in one["partitions"]),
        )
        for each in group["members"]
    )
