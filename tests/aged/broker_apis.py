"""The rows for the broker's APIs. Unless a row's case says otherwise, the broker has opened the partition before."""

import asyncio
import re

from bookkeeper.broker.errors import Code
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch, produce_request
from tests.simulator.workloads.broker.transactional import TransactionalProducer

from .cluster import BROKER
from .history import DAY_MS, IN_LEDGERS, PARTITIONS, SINKS, STREAMS
from .rows import CLUSTER, Grows, Row

ACLS = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}


def topic_of(stream):
    return stream.partition("/")[0]


async def started(cluster, stream=""):
    """Start a broker, and wait until it has loaded the groups and leads all partitions."""
    await cluster.start_broker(**ACLS)
    await cluster.kafka.retry(lambda: cluster.kafka.committed("old", "plain", 0))
    await cluster.kafka.call(BROKER, "Metadata", topics=[{"name": name} for name in SINKS])
    await asyncio.sleep(1)


async def end_offset(cluster, stream):
    return (await cluster.kafka.retry(lambda: cluster.kafka.list_offset(topic_of(stream), 0)))["offset"]


async def opened(cluster, stream):
    await started(cluster)
    return await end_offset(cluster, stream) if stream else None


async def request(cluster, name, body, refusal=None, version=None):
    response = await cluster.kafka.call(BROKER, name, version, **body)
    codes = {int(code) for code in re.findall(r"'error_code': (-?\d+)", str(response))}
    assert codes - {0} == ({refusal} if refusal else set()), response
    return response


def api(name, body=None, case="", *, refusal=None, version=None, **options):
    """Return the row of an API. `body` is the request, or a function of the topic and the result of `prepare`."""

    def run(cluster, stream, prepared):
        return request(
            cluster, name, body(topic_of(stream), prepared) if callable(body) else body or {}, refusal, version
        )

    return Row(f"Kafka.{name}", run, case, **{"prepare": opened, "streams": STREAMS} | options)


async def transacting(cluster, stream):
    await opened(cluster, stream)
    producer = TransactionalProducer(cluster.kafka, "p")
    assert not await producer.initialise()
    assert not await producer.add("plain", 0)
    assert not await producer.send_offset("old", "plain", 0)
    fields = producer.identity | {"topics": [{"name": "plain", "partitions": [0]}]}
    others = partition("plain") | {"group_id": "old", "transactional_ids": ["p"]}
    return fields | others | {f"v3_and_below_{key}": value for key, value in fields.items()}


def general(name, body=None, case="", **options):
    return api(name, body, case, **{"streams": CLUSTER} | options)


def partition(topic, **fields):
    """Return the `topics` of a request about one partition. Each API takes the fields that it knows."""
    return {"topics": [{"name": topic, "topic": topic, "partitions": [fields], "partition_indexes": [0]}]}


def produce(topic, _):
    return produce_request(topic, 0, encode_batch([KafkaRecord(b"value", None if topic in SINKS else b"key")]))


def fetch(topic, offset):
    return partition(topic, fetch_offset=offset, partition_max_bytes=200)


def log_dirs(topic, _):
    return {"topics": [{"topic": topic, "partitions": [0]}]}


async def sized(cluster, stream):
    await opened(cluster, stream)
    await request(cluster, "DescribeLogDirs", log_dirs(topic_of(stream), None))


async def sized_then_idle(cluster, stream):
    await sized(cluster, stream)
    await asyncio.sleep(400)
    assert not cluster.broker.partitions.open


async def newest_time(cluster, stream):
    await opened(cluster, stream)
    return (await cluster.ns.last(stream)).txid


async def searched(cluster, stream):
    time_ms = await newest_time(cluster, stream)
    await request(cluster, "ListOffsets", partition(topic_of(stream), timestamp=time_ms))
    return time_ms


async def limited(cluster, stream):
    await opened(cluster, stream)
    change = {"name": "retention.ms", "value": str(3650 * DAY_MS)}
    resource = {"resource_type": 2, "resource_name": topic_of(stream), "configs": [change]}
    await request(cluster, "IncrementalAlterConfigs", {"resources": [resource]})


def idle(*_):
    return asyncio.sleep(590)


def configs(topic, _):
    change = {"name": "segment.ms", "value": "86400000"}
    keep = [{"name": "cleanup.policy", "value": "compact"}] * (topic == "table")
    return {"resources": [{"resource_type": 2, "resource_name": topic, "configs": [change, *keep]}]}


CONSUMER = {"group_id": "old", "member_id": "a", "rebalance_timeout_ms": 1000, "subscribed_topic_regex": ".*"}
JOIN = {"group_id": "old", "session_timeout_ms": 30_000, "rebalance_timeout_ms": 30_000, "protocol_type": "consumer"}
JOIN |= {"protocols": [{"name": "range", "metadata": b""}], "group_instance_id": "member"}


async def joined(cluster, _):
    await started(cluster)
    member = await request(cluster, "JoinGroup", JOIN)
    identity = {"member_id": member["member_id"], "group_instance_id": "member"}
    return {"group_id": "old", "generation_id": member["generation_id"], "members": [identity], **identity}


ACL = {"resource_type": 2, "resource_name": "plain", "resource_pattern_type": 3, "principal": "User:a", "host": "*"}
ACL |= {"operation": 3, "permission_type": 3}
ANY_ACL = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
ANY_ACL |= dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
QUOTA = {"entity": [{"entity_type": "user", "entity_name": "u"}], "ops": [{"key": "request_percentage", "value": 50}]}
USER = {"name": "a", "mechanism": 1, "iterations": 4096, "salt": bytes(16), "salted_password": bytes(32)}

FINDS_PRODUCERS = Grows("a broker looks once for producer state in every segment", only=SINKS)
BOUNDS = Grows("any segment's metadata may show that it has records dated ahead", only=("plain/0", "archive/0"))
SIZES = Grows("it adds up the size of every ledger, until the partition is closed", 2, IN_LEDGERS)

BROKER_ROWS = [
    Row("Broker.start", lambda cluster, *_: started(cluster), streams=CLUSTER),
    Row("Broker.start", idle, "ten idle minutes", prepare=opened, streams=CLUSTER),
    Row("Broker.start", idle, "with a retention limit", prepare=limited, streams=("plain/0", "archive/0")),
    api("Produce", produce, grows=FINDS_PRODUCERS),
    api("Produce", produce, "after a takeover", prepare=started, grows=FINDS_PRODUCERS),
    api("Fetch", lambda topic, end: fetch(topic, end - 1), "the newest"),
    api("Fetch", lambda topic, _: fetch(topic, 5), "old records"),
    api("Fetch", lambda topic, end: fetch(topic, end // 2), "the middle"),
    api("ListOffsets", lambda topic, _: partition(topic, timestamp=-1), "after a takeover", prepare=started),
    api("ListOffsets", lambda topic, _: partition(topic, timestamp=-1), "latest"),
    api("ListOffsets", lambda topic, _: partition(topic, timestamp=-2), "earliest"),
    api(
        "ListOffsets",
        lambda topic, time_ms: partition(topic, timestamp=time_ms),
        "by time",
        prepare=newest_time,
        grows=BOUNDS,
    ),
    api("ListOffsets", lambda topic, time_ms: partition(topic, timestamp=time_ms), "by time again", prepare=searched),
    api(
        "ListOffsets",
        lambda topic, _: partition(topic, timestamp=-3),
        "highest time",
        version=7,
        streams=PARTITIONS,
        grows=BOUNDS,
    ),
    api("OffsetForLeaderEpoch", lambda topic, _: partition(topic, leader_epoch=0)),
    api("DescribeLogDirs", log_dirs, "first", grows=SIZES),
    api("DescribeLogDirs", log_dirs, "repeated", prepare=sized),
    api("DescribeLogDirs", log_dirs, "repeated when idle", prepare=sized_then_idle, grows=SIZES),
    api("DeleteRecords", lambda topic, _: partition(topic, offset=15), streams=("plain/0", "archive/0")),
    api("DeleteRecords", lambda topic, _: partition(topic, offset=1), "read by subscribers", streams=SINKS),
    api(
        "DeleteRecords",
        lambda topic, _: partition(topic, offset=15),
        "unread",
        refusal=Code.POLICY_VIOLATION,
        streams=SINKS,
    ),
    api("DeleteTopics", lambda topic, _: {"topic_names": [topic]}, grows=Grows("it deletes every ledger", 10)),
    api("CreatePartitions", lambda topic, _: {"topics": [{"name": topic, "count": 2}]}, streams=PARTITIONS),
    api("DescribeConfigs", configs),
    api("AlterConfigs", configs),
    api("IncrementalAlterConfigs", configs),
    api("AlterPartitionReassignments", lambda topic, _: partition(topic, replicas=[1])),
    api("OffsetCommit", lambda topic, end: partition(topic, committed_offset=end) | {"group_id": "old"}),
    api("OffsetFetch", lambda topic, _: partition(topic) | {"group_id": "old"}),
    api("OffsetDelete", lambda topic, _: partition(topic) | {"group_id": "old"}),
    general("Metadata", {"topics": None}),
    general("CreateTopics", {"topics": [{"name": "new", "num_partitions": 1, "replication_factor": -1}]}),
    general("InitProducerId", {"transactional_id": None}),
    general("ListPartitionReassignments", {"topics": None}),
    general("ApiVersions", {"client_software_name": "test", "client_software_version": "1"}),
    general("DescribeCluster"),
    general("SaslHandshake", {"mechanism": "PLAIN"}, refusal=Code.ILLEGAL_SASL_STATE),
    general("SaslAuthenticate", refusal=Code.ILLEGAL_SASL_STATE),
    general("ConsumerGroupHeartbeat", CONSUMER, prepare=opened),
    general("ConsumerGroupDescribe", {"group_ids": ["old"]}, refusal=Code.GROUP_ID_NOT_FOUND),
    general("CreateAcls", {"creations": [ACL]}),
    general("DescribeAcls", ANY_ACL),
    general("DeleteAcls", {"filters": [ANY_ACL]}),
    general("DescribeUserScramCredentials", {"users": None}),
    general("AlterUserScramCredentials", {"upsertions": [USER]}),
    general("DescribeClientQuotas", {"components": []}),
    general("AlterClientQuotas", {"entries": [QUOTA]}),
    general("FindCoordinator", {"key": "old"}),
    general("JoinGroup", JOIN),
    *(general(name, lambda _, member: member, prepare=joined) for name in ("SyncGroup", "Heartbeat", "LeaveGroup")),
    api("DescribeProducers", lambda topic, _: partition(topic), grows=FINDS_PRODUCERS),
    *(
        general(name, lambda _, body: body, prepare=transacting)
        for name in ("AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn", "DescribeTransactions")
    ),
    general("ListTransactions"),
    general("ListGroups"),
    general("DescribeGroups", {"groups": ["old", "recent"]}),
    general("DeleteGroups", {"groups_names": ["old"]}),
]
