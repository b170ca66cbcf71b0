"""Authorization (spec broker §8). The test's client is anonymous, and the tests change the stored ACLs directly."""

import asyncio
import logging

import pytest

from bookkeeper.broker.access import authorizer
from bookkeeper.broker.access.authorizer import CLUSTER, GROUP, TOPIC, AclIndex
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import VERSIONS
from bookkeeper.errors import StreamMetadataError
from bookkeeper.topics.acls import Acl, AclFilter, Acls, Operation, PatternType, Permission, ResourceType
from bookkeeper.topics.errors import TopicLimitError
from tests.simulator.workloads.broker.client import produce_request

from .rig import batch_of, simulated

ME = "User:ANONYMOUS"
ON = {"authorizer_class_name": "StandardAuthorizer"}
EVERYTHING = "all topic *", "all group *", "all cluster", "all transactional_id *"

NEEDS = {
    "Produce": ["write topic"],
    "InitProducerId": ["write topic"],
    "Fetch": ["read topic"],
    **{api: ["describe topic"] for api in ("ListOffsets", "OffsetForLeaderEpoch", "Metadata")},
    "CreateTopics": ["create topic"],
    "DeleteTopics": ["delete topic"],
    "DeleteRecords": ["delete topic"],
    "CreatePartitions": ["alter topic"],
    "DescribeConfigs": ["describe_configs topic"],
    **{api: ["alter_configs topic"] for api in ("AlterConfigs", "IncrementalAlterConfigs")},
    **{api: ["alter cluster"] for api in ("AlterPartitionReassignments", "CreateAcls", "DeleteAcls")},
    **{api: ["describe cluster"] for api in ("ListPartitionReassignments", "DescribeLogDirs", "DescribeAcls")},
    "AlterClientQuotas": ["alter_configs cluster"],
    "DescribeClientQuotas": ["describe_configs cluster"],
    "AlterUserScramCredentials": ["alter cluster"],
    "DescribeUserScramCredentials": ["describe cluster"],
    **{api: ["read group"] for api in ("JoinGroup", "SyncGroup", "Heartbeat", "LeaveGroup")},
    **{api: ["describe group"] for api in ("FindCoordinator", "DescribeGroups", "ListGroups")},
    "OffsetCommit": ["read group", "read topic"],
    "OffsetFetch": ["describe group", "describe topic"],
    "OffsetDelete": ["delete group", "read topic"],
    "AddPartitionsToTxn": ["write transactional_id", "write topic"],
    "AddOffsetsToTxn": ["write transactional_id", "read group"],
    "TxnOffsetCommit": ["write transactional_id", "read group", "read topic"],
    "EndTxn": ["write transactional_id"],
    **{api: ["describe transactional_id"] for api in ("ListTransactions", "DescribeTransactions")},
    "DescribeProducers": ["read topic"],
    "ConsumerGroupHeartbeat": ["read group", "describe topic"],
    "ConsumerGroupDescribe": ["describe group"],
    "DeleteGroups": ["delete group"],
}
PUBLIC = {"ApiVersions", "SaslHandshake", "SaslAuthenticate", "DescribeCluster"}
"""Kafka serves these to everyone."""


def acl(text, **fields):
    """Parse `[-]OPERATION TYPE [NAME]`. A minus denies, and a name that ends with `+` is a prefix."""
    operation, kind, *name = text.split()
    name = name[0] if name else {"topic": "t", "group": "g", "cluster": "kafka-cluster", "transactional_id": "x"}[kind]
    pattern = PatternType.PREFIXED if name.endswith("+") else PatternType.LITERAL
    permission = Permission.DENY if text[0] == "-" else Permission.ALLOW
    resource = ResourceType[kind.upper()], name.rstrip("+"), pattern
    return Acl(ME, Operation[operation.lstrip("-").upper()], *resource, permission)._replace(**fields)


async def grant_only(k, *texts):
    await Acls(k.ns).remove([AclFilter(ME)])
    await Acls(k.ns).add(map(acl, texts))
    await asyncio.sleep(0.5)


async def populate(k, *names):
    await grant_only(k, *EVERYTHING)
    for name in names:
        await k.create(name)
        await k.send(b"secret", topic=name)
        await k.commit(1, topic=name)


def creation(each):
    return each._asdict() | {"resource_pattern_type": each.pattern_type}


def request_body(api, topic_id):
    """Return a request about the topic `t` and the group `g`. The encoder takes the fields that it needs."""
    topic = {"name": "t", "topic": "t", "partitions": [{"offset": 1, "replicas": [1, 1]}], "partition_indexes": [0]}
    topic |= {"count": 2} | {"Fetch": {"topic_id": topic_id}, "DescribeLogDirs": {"partitions": [0]}}.get(api, {})
    acls = {"resource_type_filter": 1, "operation": 1, "permission_type": 1, "principal_filter": "User:other"}
    acls |= {"resource_name_filter": None, "host_filter": None}
    return produce_request("t", 0, batch_of(b"more")) | acls | {
        "topics": [topic], "topic_names": ["t"], "transactional_id": "x" if "Txn" in api else None,
        "transactional_ids": ["x"], "v3_and_below_transactional_id": "x",
        "v3_and_below_topics": [{"name": "t", "partitions": [0]}],
        "group_ids": ["g"], "subscribed_topic_names": ["t"],
        "group_id": "g", "key": "g", "coordinator_keys": ["g"], "groups_names": ["g"],
        "groups": [{"group_id": "g", "topics": [topic]}] if api == "OffsetFetch" else ["g"],
        "resources": [{"resource_type": 2, "resource_name": "t", "configs": [{"name": "flush.ms", "value": "7"}]}],
        "creations": [creation(acl("write topic", principal="User:other"))], "filters": [acls],
        "deletions": [{"name": "other", "mechanism": 1}], "users": [{"name": "other"}],
        "entries": [{"entity": [{"entity_type": "user", "entity_name": "other"}], "ops": []}],
    }  # fmt: skip


def is_denied(response, kinds=("topic", "group", "cluster", "transactional_id")):
    if [] in map(response.get, ("groups", "results", "transaction_states")):  # a listing without an error code
        return True
    return any(f"error_code': {Code[f'{kind.upper()}_AUTHORIZATION_FAILED']}" in str(response) for kind in kinds)


@pytest.mark.parametrize("api", sorted(VERSIONS.keys() - PUBLIC))
@simulated(**ON)
async def test_every_api_needs_exactly_its_permissions_in_every_version(k, api):
    """A new API fails here until it is listed in `NEEDS` and its handler checks the permissions."""

    async def state():
        await grant_only(k, *EVERYTHING)
        return await k.topics.list(), await k.metadata(), await k.values(), await k.committed(), await Acls(k.ns).read()

    await populate(k, "t")
    if api == "ListTransactions":
        await k.call("InitProducerId", transactional_id="x", transaction_timeout_ms=1000)
    await Acls(k.ns).add([acl("read topic", principal="User:other")])
    before, body = await state(), request_body(api, (await k.metadata())["topic_id"])
    versions = range(VERSIONS[api][0], VERSIONS[api][1] + 1)
    for needed in NEEDS[api]:
        kind = needed.split()[1]
        await grant_only(k, *NEEDS[api], f"all {kind}", f"-{needed}")
        for version in versions:
            response = await k.call(api, version, **body)
            assert is_denied(response, ["cluster" if api == "InitProducerId" else kind]), (version, response)
            assert "secret" not in str(response)
    assert await state() == before
    await grant_only(k, *NEEDS[api])
    for version in versions:
        assert not is_denied(response := await k.call(api, version, **body)), (version, response)


@pytest.mark.parametrize(
    ("acls", "allowed"),
    [
        ([], ""),
        ([acl("read topic orders")], "READ DESCRIBE"),
        ([acl("read topic order"), acl("read group orders"), acl("read topic orders2+"), acl("read topic *+")], ""),
        ([acl("create topic orders+"), acl("alter_configs topic o+")], "CREATE DESCRIBE_CONFIGS ALTER_CONFIGS"),
        ([acl("read topic *"), acl("-read topic o+")], "DESCRIBE"),
        ([acl("read topic orders"), acl("-all topic *", principal="User:*")], ""),
        ([acl("read topic *", principal="User:other"), acl("read topic *", host="10.0.0.1")], ""),
        ([acl("create topic *", principal="User:*", host="0:0:0:0:0:0:0:1")], "CREATE"),
    ],
)
def test_decisions(acls, allowed):
    mask = AclIndex(acls).operations((ME, "::1"), TOPIC, "orders")
    assert [each.name for each in Operation if mask >> each & 1] == allowed.split()


def test_any_acl_closes_a_resource_that_was_open_to_everyone():
    index = AclIndex([acl("-read topic a+", principal="User:other")], allow_unlisted=True)
    assert [bool(index.operations((ME, "::1"), TOPIC, name)) for name in ("ab", "b")] == [False, True]


@simulated(**ON)
async def test_a_client_learns_nothing_about_topics_that_it_may_not_describe(k):
    await populate(k, "t", "hidden")
    by_id = {"name": None, "topic_id": (await k.metadata("hidden"))["topic_id"]}
    await grant_only(k, "describe topic", "describe group")
    for listing in (await k.call("Metadata", topics=None), await k.call("OffsetFetch", group_id="g", topics=None)):
        assert [each["name"] for each in listing["topics"]] == ["t"]
    assert await k.metadata("hidden") == await k.metadata("missing") | {"name": "hidden"}
    for api in ("Metadata", "DeleteTopics"):
        response = await k.call(api, VERSIONS[api][1], topics=[by_id])
        assert (is_denied(response), "hidden" in str(response)) == (True, False)
    assert is_denied(await k.call("DescribeConfigs", resources=[{"resource_type": 4, "resource_name": "1"}]))


@simulated(**ON)
async def test_a_request_for_several_topics_is_served_for_the_permitted_ones(k):
    await populate(k, "t", "u")
    await grant_only(k, "all topic", "read group", "describe cluster")
    data = [produce_request(name, 0, batch_of(b"x"))["topic_data"][0] for name in "ut"]
    produced = (await k.call("Produce", acks=-1, topic_data=data))["responses"]
    assert [*map(is_denied, produced)] == [True, False]
    topics = [{"name": name, "topic": name, "partitions": [{}], "partition_indexes": [0]} for name in "ut"]
    for api in ("Fetch", "ListOffsets", "OffsetCommit", "OffsetFetch"):
        response = await k.call(api, group_id="g", topics=topics)
        assert [*map(is_denied, response.get("topics") or response["responses"])] == [True, False]
    cluster = await k.call("DescribeCluster", include_cluster_authorized_operations=True)
    assert cluster["authorized_operations"] == 1 << Operation.DESCRIBE
    await grant_only(k, *EVERYTHING)
    assert [(await k.offset(topic=name), await k.committed(topic=name)) for name in "ut"] == [(1, 1), (2, 0)]


@simulated(**ON)
async def test_automatic_creation_needs_the_permission_on_the_topic_or_the_cluster(k):
    await grant_only(k, "write topic *", "create topic a")
    assert [is_denied(await k.metadata(name, create=True)) for name in "ab"] == [False, True]
    await grant_only(k, "write topic c", "create cluster")
    assert [is_denied(await k.metadata(name, create=True)) for name in "cd"] == [False, True]
    assert [topic.name for topic in await k.topics.list()] == ["a", "c"]


@simulated(brokers=2, **ON)
async def test_a_revocation_reaches_a_waiting_fetch_and_survives_a_restart(k):
    await populate(k, "t")
    waiting = asyncio.ensure_future(k.brokers.client("client").fetch("t", 0, 1, wait_ms=20_000))
    await asyncio.sleep(1)
    [other] = k.brokers.running.keys() - {await k.leader()}
    await k.client.call(k.brokers.address(other), "CreateAcls", creations=[creation(acl("-read topic"))])
    await asyncio.sleep(1)
    assert await k.send(b"later") == 1
    assert (is_denied(result := await waiting), result["records"]) == (True, {})
    await k.restart()
    assert (await k.send(b"again"), is_denied(await k.fetch(0))) == (2, True)


@simulated(**ON)
async def test_a_broker_follows_the_acls_after_its_session_has_expired(k):
    await populate(k, "t")
    k.sim.cluster.expire_session("k1")
    await grant_only(k, "write topic")
    await asyncio.sleep(3)
    assert (await k.send(b"x"), is_denied(await k.fetch(0))) == (1, True)


@simulated(allow_everyone_if_no_acl_found=True, **ON)
async def test_unreadable_acls_deny_everything_until_they_are_repaired(k):
    await populate(k, "t")
    tree, store = k.ns.context.tree, Acls(k.ns)
    await tree.write(store.path, b'{"v": 2, "acls": {}}')
    await asyncio.sleep(1)
    assert is_denied(await k.metadata())
    with pytest.raises(StreamMetadataError, match="cannot read the ACLs"):
        await store.add([acl("read topic")])
    await tree.delete(store.path)
    await asyncio.sleep(5)
    assert await k.values() == [b"secret"]


@simulated(brokers=2, super_users=f"User:admin; {ME}", **ON)
async def test_concurrent_changes_are_all_stored_and_invalid_ones_are_not(k):
    async def create(broker, *acls):
        response = await k.client.call(k.brokers.address(broker), "CreateAcls", creations=[*map(creation, acls)])
        return [each["error_code"] for each in response["results"]]

    wanted = [acl(f"read topic t{number}") for number in range(10)]
    await asyncio.gather(*(create(f"k{1 + number % 2}", each) for number, each in enumerate(wanted)))
    faults = {"principal": "alice", "resource_name": "", "operation": 1, "pattern_type": 2, "resource_type": CLUSTER}
    invalid = [acl("read topic", **{name: value}) for name, value in faults.items()]
    assert await create("k1", wanted[0], *invalid) == [Code.NONE] + [Code.INVALID_REQUEST] * len(invalid)
    with pytest.raises(TopicLimitError, match="prefixes"):
        await Acls(k.ns).add(acl(f"read topic {number:01000}") for number in range(700))
    assert await Acls(k.ns).read() == set(wanted)


@simulated(**ON)
async def test_all_denials_are_counted_and_their_log_is_bounded(k, monkeypatch):
    monkeypatch.setattr(authorizer, "MAX_LOGGED", 2)
    logged = []
    monkeypatch.setattr(authorizer.log, "log", lambda level, _, text: level == logging.WARNING and logged.append(text))
    for name in ("a", "a", "b\n", "c"):
        await k.call("Heartbeat", group_id=name)
    await asyncio.sleep(authorizer.LOG_SECONDS)
    await k.call("Heartbeat", group_id="a")
    assert [text.partition(" is denied Read on Group ")[2] for text in logged] == ["'a'", r"'b\n'", "'a'"]
    assert k.brokers.running["k1"].authorizer.denials == {(GROUP, Operation.READ): 5}


@simulated()
async def test_without_an_authorizer_any_acl_denies_all(k):
    assert not (await k.create())["error_code"]
    await grant_only(k, "all topic *")
    assert (await k.create("other"))["error_code"] == Code.TOPIC_AUTHORIZATION_FAILED
    await grant_only(k)
    assert not (await k.create("other"))["error_code"]
