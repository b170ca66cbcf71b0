"""The seeded generator. Any subsequence of its steps can be run too, which allows shrinking.

In a body, `@` stands for the prefix that keeps a run's topics and groups apart, and `$` starts a value that the server
chose. A body has the fields of all versions, and the encoder takes those that it needs.
"""

import random
import struct
from collections import Counter
from typing import NamedTuple

from bookkeeper.broker.network.messages import snake_case

TIME = 1_700_000_000_000
LONG = 1_800_000
LARGE = 8 << 20

CONFIGS = {
    "retention.ms": ["-1", " 9000000000000 ", "+9000000000000", "9 000000000000", "-2", ""],
    "retention.bytes": ["-1", "-5", "900000000", "1e9"],
    "segment.bytes": ["90000000", "5", "3000000000"],
    "segment.ms": ["90000000", "0"],
    "cleanup.policy": ["delete", "compact", "compact, delete", "none"],
    "max.message.bytes": ["500", "3000000", "-1", "3000000000"],
    "message.timestamp.type": ["CreateTime", "createtime"],
    "message.timestamp.before.max.ms": ["1000", "-1"],
    "min.insync.replicas": ["1", "0", "abc"],
    "compression.type": ["producer", "brotli"],
    "compression.gzip.level": ["-1", "0", "9"],
    "compression.zstd.level": ["22", "23"],
    "min.cleanable.dirty.ratio": ["0.1", "1.5", "half"],
    "delete.retention.ms": ["0", "-1"],
    "preallocate": ["FALSE", "no"],
    "remote.log.copy.disable": ["false"],
    "leader.replication.throttled.replicas": ["*", "0:1,1:1", "0"],
    "no.such.name": ["1"],
}


class Step(NamedTuple):
    api: str
    version: int
    body: dict
    script: str = "request"
    """The method of `Session` that runs it."""


def generate(seed, versions, length=30):
    """`versions` lists the versions to choose from for each API."""
    generator = Generator(seed, versions)
    frequent = ["Produce"] * 9 + ["Fetch", "JoinGroup", "OffsetCommit"] * 4 + ["ListOffsets", "SyncGroup"] * 2
    first = {"topics": [{"name": "@t", "num_partitions": 2, "replication_factor": 1}], "timeout_ms": LONG}
    apis = generator.choices([*versions, *frequent], k=length)
    return [Step("CreateTopics", 7, first, "change"), *map(generator.step, apis)]


class Generator(random.Random):
    """Has a method for each API, which returns a body, or a body and a script."""

    def __init__(self, seed, versions):
        super().__init__(seed)
        self.versions, self.sequences = versions, Counter()

    def step(self, api):
        self.version = self.choice(self.versions[api])
        made = getattr(self, snake_case(api))()
        body, script = made if isinstance(made, tuple) else (made, "request")
        return Step(api, self.version, {"timeout_ms": LONG, **body}, script)

    def mostly(self, usual, *others):
        return self.choice(others) if self.random() < 0.15 else usual

    def topic(self):
        return self.mostly("@t", "@u", "@u", "@missing")

    def indexes(self):
        return self.mostly(self.choice([[0], [0], [1, 0]]), [0, 2], [-1])

    def topics(self, **fields):
        name = self.topic()
        partitions = [{"partition": n, "partition_index": n, **fields} for n in self.indexes()]
        return [{"name": name, "topic": name, "topic_id": f"${name}", "partitions": partitions}]

    def offset(self):
        return self.mostly(self.choice([0, 0, 1, 3]), -1, -2, 5000)

    # --- records ---

    def batch(self):
        """Return the arguments of `session.build_batch`."""
        sizes = [self.mostly(self.randrange(40), None, 0, 9000) for _ in range(self.randint(1, 4))]
        sizes = [self.choice([1_045_000, 1_048_500, 2_000_000])] if self.random() < 0.02 else sizes
        headers = (("h", b"1"), ("h", None))
        records = [
            (size, self.mostly(b"key", None, b""), TIME + self.randrange(9), self.mostly((), headers)) for size in sizes
        ]
        return {"records": records, "codec": self.mostly(0, 1, 2, 3, 4)}

    def produce(self):
        if (chance := self.random()) < 0.03:
            return {"count": self.choice([1, 70, 300]), "cut": self.randrange(100)}, "produce_and_close"
        if chance < 0.04:
            sizes = [self.choice([4000, 20_000]) for _ in range(4)]
            return {"sizes": sizes, "kept": self.randint(1, 3)}, "expire"
        name, batch, indexes = self.topic(), self.batch(), self.indexes()
        if chance < 0.3:
            name, indexes, epoch = "@t", [0], self.mostly(1, 0, 2)
            batch["producer"] = 7, epoch, self.mostly(self.sequences[epoch], 0, 900)
            self.sequences[epoch] += len(batch["records"]) * (batch["producer"][2] == self.sequences[epoch])
        elif chance < 0.4:
            batch = {"records": [(5, b"key", TIME, ())]}
            batch["damage"] = self.choice(["checksum", "short", "twice", "empty", "control", "count", "future"])
        data = [{"name": name, "partition_data": [{"index": n, "records": {"batch": batch}} for n in indexes]}]
        return {"acks": self.mostly(-1, 1, 1, 2), "topic_data": data}, self.mostly("request", "twice")

    def fetch(self):
        if self.random() < 0.1:
            return {"index": self.randrange(2)}, "wait_for_record"
        sizes = [self.mostly(LARGE, 1, 300, 10_000) for _ in range(2)]
        epoch = self.mostly(-1, 0, 1)
        topics = self.topics(fetch_offset=self.offset(), partition_max_bytes=sizes[0], current_leader_epoch=epoch)
        return {"topics": topics, "max_bytes": sizes[1], "isolation_level": self.randrange(2)}, "fetch"

    def list_offsets(self):
        times = [-1, -2, -3, self.mostly(0, -4, -5), TIME + self.randrange(10)] if self.version else [-1, -2]
        topics = self.topics(timestamp=self.choice(times), current_leader_epoch=self.mostly(-1, 0, 1))
        return {"replica_id": -1, "topics": topics}, "list_offsets"

    def offset_for_leader_epoch(self):
        return {"topics": self.topics(leader_epoch=self.mostly(0, -1, 1), current_leader_epoch=self.mostly(-1, 0, 1))}

    def delete_records(self):
        return {"topics": self.topics(offset=self.offset())}

    def init_producer_id(self):
        return {"transactional_id": self.mostly(None, "")}

    # --- topics ---

    def configs(self):
        names = self.sample(list(CONFIGS), self.mostly(1, 0, 2))
        return [
            {"name": name, "value": self.choice(CONFIGS[name]), "config_operation": self.mostly(0, 1)} for name in names
        ]

    def change(self, **body):
        return body | {"validate_only": self.mostly(False, True)}, "change"

    def metadata(self):
        return {"topics": [{"name": name} for name in ("@t", self.choice(["@u", "@t", "@ x"]))]}

    def create_topics(self):
        assigned = [{"partition_index": self.mostly(0, 1), "broker_ids": self.mostly([1], [1, 1], [])}]
        odd = self.choice([
            {}, {"configs": self.configs()}, {"configs": self.configs()},
            {"name": self.choice(["@t", "", "..", "@ x"])},
            {"num_partitions": self.choice([-2, -1, 0])},
            {"replication_factor": self.choice([-2, -1, 0, 3])},
            {"assignments": assigned, "num_partitions": self.mostly(-1, 1), "replication_factor": -1},
        ])  # fmt: skip
        return self.change(
            topics=[{"name": "@u", "num_partitions": 2, "replication_factor": 1} | odd] * self.mostly(1, 2)
        )

    def create_partitions(self):
        assignments = self.mostly(None, [{"broker_ids": [1]}])
        topic = {"name": self.topic(), "count": self.randrange(5), "assignments": assignments}
        return self.change(topics=[topic] * self.mostly(1, 2))

    def delete_topics(self):
        name = self.mostly("@u", "@t", "@ x")
        topic, times = self.choice([{"name": name}, {"topic_id": f"${name}"}]), self.mostly(1, 2)
        return self.change(topic_names=[name] * times, topics=[topic] * times)

    def describe_configs(self):
        resource = {"resource_type": 2, "resource_name": self.mostly(self.topic(), "@ x")}
        return {"resources": [resource | {"configuration_keys": self.mostly(self.sample(list(CONFIGS), 4), None)}]}

    def alter_configs(self):
        return self.change(resources=[{"resource_type": 2, "resource_name": self.topic(), "configs": self.configs()}])

    incremental_alter_configs = alter_configs

    def alter_partition_reassignments(self):
        return self.change(topics=self.topics(replicas=self.choice([[1], [1], None, [], [1, 1], [-9]])))

    def list_partition_reassignments(self):
        return {"topics": self.mostly([{"name": self.topic(), "partition_indexes": self.indexes()}], None)}

    def describe_log_dirs(self):
        return {"topics": [{"topic": self.topic(), "partitions": self.indexes()}]}

    # --- groups: "@g" has the dynamic member "a" and the static member "b", and "@h" only has offsets ---

    def group(self):
        return self.choice(["@g", "@h"])

    def member(self):
        name, generation = self.choice("aab"), self.mostly("$generation", 99)
        identity = {"member_id": self.mostly(f"${name}", "unknown"), "group_instance_id": "b" if name == "b" else None}
        return {"group_id": "@g", "generation_id": generation, "generation_id_or_member_epoch": generation, **identity}

    def find_coordinator(self):
        return {"key": "@g", "coordinator_keys": ["@g", "@h"]}

    def join_group(self):
        name = self.choice("ab") if self.version >= 5 else "a"
        subscription = struct.pack(">hih1si1s", 0, 1, 1, b"x", 1, self.mostly(b"1", b"2"))
        body = {
            "group_id": "@g",
            "member_id": self.mostly(f"${name}", "unknown", *[""] * 3 * (name == "b")),
            "group_instance_id": "b" if name == "b" else None,
            "session_timeout_ms": LONG,
            "rebalance_timeout_ms": LONG,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": subscription}],
        }
        return body | self.mostly({}, {"group_id": ""}, {"session_timeout_ms": 1}, {"protocols": []}), "join"

    def sync_group(self):
        return self.member() | {"protocol_type": "consumer", "protocol_name": self.mostly("range", "other")}, "sync"

    def heartbeat(self):
        return self.member() | self.mostly({}, {"group_id": ""})

    def leave_group(self):
        return (member := self.member()) | {"members": [member]}, "leave"

    def offset_commit(self):
        topics = self.topics(
            committed_offset=self.offset(),
            committed_leader_epoch=self.choice([-1, 0]),
            committed_metadata=self.mostly("", None, "note", "x" * 5000),
        )
        return self.choice([self.member(), {"group_id": self.group()}]) | {"topics": topics}

    def offset_fetch(self):
        topics = [{"name": self.topic(), "partition_indexes": self.indexes()}]
        body = {"group_id": self.group(), "topics": self.mostly(topics, None) if self.version > 1 else topics}
        return body | {"groups": [body]}

    def offset_delete(self):
        return {"group_id": self.group(), "topics": self.topics()}

    def list_groups(self):
        return {"states_filter": self.mostly([], ["Empty"], ["Stable"]), "types_filter": self.mostly([], ["consumer"])}

    def describe_groups(self):
        return {"groups": [self.group()]}

    def delete_groups(self):
        return {"groups_names": [self.group()]}

    # --- the others ---

    def api_versions(self):
        return {"client_software_name": "test", "client_software_version": "1"}

    def sasl_handshake(self):
        return {"mechanism": "PLAIN"}, "alone"

    sasl_authenticate = describe_cluster = sasl_handshake

    def describe_acls(self):
        acl = {"resource_name": "x", "principal": "User:a", "host": "*", "operation": 3, "permission_type": 3}
        acl |= {"resource_type": 2, "resource_type_filter": 2}
        return acl | {"creations": [acl], "filters": [acl]}

    create_acls = delete_acls = describe_acls

    def quota_entity(self):
        """Each has a name with the run's prefix, because a server's defaults would affect the other runs."""
        own, other = self.sample(["user", "client-id"], 2)
        parts = [(self.mostly(own, "group", ""), self.choice(["@a", "@a", "@b"]))]
        if self.random() < 0.5:
            parts.append((other, self.mostly(self.choice(["@a", None]), "")))
        return [{"entity_type": kind, "entity_name": name} for kind, name in parts]

    def alter_client_quotas(self):
        def operation():
            key = self.choice(["producer_byte_rate", "consumer_byte_rate", "request_percentage"])
            value = self.mostly(self.choice([1000, 5e9]), 0, -1, 1.5)
            return {"key": self.mostly(key, "no_such_rate"), "value": value, "remove": self.random() < 0.2}

        entries = [{"entity": self.mostly(self.quota_entity(), []), "ops": [operation()]}]
        entries[0]["ops"] += [operation() for _ in range(self.mostly(0, 1))]
        return {"entries": entries, "validate_only": self.random() < 0.1}, "change"

    def describe_client_quotas(self):
        own, *others = self.quota_entity()
        components = [{"entity_type": own["entity_type"], "match_type": 0, "match": own["entity_name"]}]
        for part in others:
            name = part["entity_name"]
            match_type = self.mostly(self.choice([1, 2]) if name is None else 0, 0, 1, 3)
            kind = self.mostly(part["entity_type"], own["entity_type"], "ip")
            components.append({"entity_type": kind, "match_type": match_type, "match": name})
        return {"components": components, "strict": self.random() < 0.5}

    def describe_user_scram_credentials(self):
        return {"users": [{"name": self.choice(["@a", "@b"])} for _ in range(self.randint(1, 2))]}

    def alter_user_scram_credentials(self):
        return {}  # without ACLs, only Kafka lets every client change credentials
