"""Compares the results of two servers, and shrinks a sequence on which they differ."""

import asyncio
import re
import uuid
from collections import Counter
from typing import NamedTuple

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import KEYS, VERSIONS

from . import consumer_groups, transactions
from .merging import merge_eagerly, with_merges
from .permitted import permission
from .session import STORED, Session
from .steps import Step, generate

SETTINGS = {
    "auto.create.topics.enable": "false",
    "group.initial.rebalance.delay.ms": 0,
    "log.cleaner.enable": "false",  # its timing is arbitrary; compaction.py compares its results
    "log.retention.check.interval.ms": 200,
    "offsets.retention.check.interval.ms": 86_400_000,
    "offsets.topic.num.partitions": 1,
}
OUR_SETTINGS = SETTINGS | {"tail.cache.bytes": 2000}  # so that fetches read from both the cache and the bookies
KAFKA_SETTINGS = SETTINGS | {
    "log.retention.ms": -1,
    "group.coordinator.append.linger.ms": 0,
    "group.consumer.assignment.interval.ms": 0,  # these two would make the time of an assignment arbitrary
    "group.consumer.assignor.offload.enable": "false",
}

FIRST_IN_KAFKA_4 = {
    **dict.fromkeys(["ListOffsets", "OffsetFetch", "DeleteTopics", "DescribeConfigs", "DescribeLogDirs"], 1),
    **dict.fromkeys(["DescribeAcls", "CreateAcls", "DeleteAcls"], 1),
    **dict.fromkeys(["OffsetCommit", "CreateTopics", "OffsetForLeaderEpoch"], 2),
}

FIRST_SERVED = {"Produce": 3, "OffsetCommit": 1, "OffsetFetch": 1}
"""Kafka lists earlier versions too, but they need an older record format or ZooKeeper."""

ARBITRARY = {
    "error_message", "throttle_time_ms", "port", "cluster_id", "topic_id", "producer_id", "documentation", "log_dir",
}  # fmt: skip
IDENTIFIERS = "name", "topic", "partition_index", "partition", "index", "group_id", "member_id", "api_key", "key"
IDENTIFIERS += "user", "mechanism", "entity_type"


class Difference(NamedTuple):
    step: Step
    path: str
    ours: object
    kafkas: object

    @property
    def kind(self):
        field = self.path.rpartition("/")[2]
        return self.step.api, self.step.script, field, *((self.ours, self.kafkas) if field == "error_code" else ())


def differences(ours, kafkas, path=""):
    """Yield the path and both values of each difference. Beside an error code, other fields have no meaning."""
    ours, kafkas = _keyed(ours), _keyed(kafkas)
    if isinstance(ours, dict) and isinstance(kafkas, dict):
        if any(codes := (ours.get("error_code", 0), kafkas.get("error_code", 0))):
            ours, kafkas = ({"error_code": code} for code in codes)
        for key in ours | kafkas:
            if key not in ARBITRARY:
                yield from differences(ours.get(key), kafkas.get(key), f"{path}/{key}")
    elif ours != kafkas and (ours, kafkas) != ({}, None):
        yield path, ours, kafkas


def _keyed(value):
    """The order of topics, partitions and so on has no meaning. Groups of other runs are left out."""
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        return value
    own = (each for each in value if each.get("group_id", "@").startswith("@"))
    found = {}
    for at, each in enumerate(own):
        name = next((each[key] for key in IDENTIFIERS if key in each), at)
        if "entity" in each:
            name = ",".join(sorted(f"{part['entity_type']}={part['entity_name']}" for part in each["entity"]))
        found[f"{name}, repeated" if name in found else name] = each
    return found


class Comparison:
    """Kafka 3 is the oracle only for the versions that Kafka 4 has dropped."""

    def __init__(self, ours, kafka, patience=300):
        self.addresses, self.patience, self.counts = (ours, kafka), patience, Counter()
        self.barrier = f"barrier-{uuid.uuid4()}"
        self.namespace = None

    async def merge_in(self, namespace):
        """Add steps that merge segments in our broker's namespace."""
        await merge_eagerly(namespace)
        self.namespace = namespace

    def sessions(self):
        prefix = uuid.uuid4().hex[:8]
        return [Session(each, prefix, bool(at), self.patience, self.barrier) for at, each in enumerate(self.addresses)]

    def generate(self, seed):
        steps = generate(seed, self.versions)
        return steps if self.namespace is None else list(with_merges(seed, steps))

    async def prepare(self):
        offers = []
        for session in self.sessions():
            await session.prepare()
            offers.append({each["api_key"]: each for each in (await session.call("ApiVersions", 0))["api_keys"]})
            await session.close()
        self.kafka_3, self.versions = offers[1][KEYS["OffsetCommit"]]["min_version"] == 0, {}
        for api in (each for each in VERSIONS if each not in transactions.APIS):  # those have their own sequences
            if api not in consumer_groups.APIS and KEYS[api] in offers[0]:  # and so do those
                low = max(FIRST_SERVED.get(api, 0), *(offer[KEYS[api]]["min_version"] for offer in offers))
                versions = range(low, min(offer[KEYS[api]]["max_version"] for offer in offers) + 1)
                self.versions[api] = [*versions, *[*range(low, FIRST_IN_KAFKA_4.get(api, 0))] * 8]

    async def run(self, steps):
        """Return the first difference that is not permitted, or None."""
        sessions = self.sessions()
        sessions[0].namespace = self.namespace
        try:
            for step in [*steps, STORED]:
                results = await asyncio.gather(*(session.run(step) for session in sessions))
                self.counts["steps"] += 1
                self.counts["denied"] += bool(re.search(r"'error_code': (29|30|31)\b", str(results[1])))
                if {"error_code": "TimeoutError"} in results:
                    return Difference(step, "/timeout", *results)
                diverged = False
                for found in (Difference(step, *each) for each in differences(*results)):
                    if (subject := permission(found) or self._outdated(found)) is None:
                        return found
                    self.counts[subject] += 1
                    diverged |= _changes_state(found)
                if diverged:
                    self.counts["ended early"] += 1
                    return None
        finally:
            self.counts["merged segments"] += sessions[0].merged
            await asyncio.gather(*(session.close() for session in sessions))

    async def check_histories(self, program, seed):
        """Run a seeded program on both servers, which must give it the same results."""
        ours, kafkas = await asyncio.gather(*(program(session, seed) for session in self.sessions()))
        for at, (one, other) in enumerate(zip(ours, kafkas, strict=True)):
            assert one == other, "\n".join([f"seed {seed}", *map(str, ours[: at + 1]), f"in Kafka: {other}"])

    def _outdated(self, found):
        step = found.step
        current = step.version >= FIRST_IN_KAFKA_4.get(step.api, 0) and step.api not in (STORED.api, "ApiVersions")
        # Kafka 3 drops a group without members or offsets after OffsetDelete, or when any topic is deleted.
        dropped = (step.api, found.ours, found.kafkas) == (
            "OffsetCommit",
            Code.UNKNOWN_MEMBER_ID,
            Code.ILLEGAL_GENERATION,
        )
        changed = current or dropped or found.path.endswith("member_assignment")
        return "left to Kafka 4" if self.kafka_3 and changed else None

    async def shrink(self, steps, found):
        """Return fewer steps with the same kind of difference, and that difference."""
        steps = steps[: next((at + 1 for at, step in enumerate(steps) if step is found.step), None)]
        size = len(steps) if found.path != "/timeout" else 0
        while size := size // 2:
            for start in reversed(range(0, len(steps), size)):
                fewer = steps[:start] + steps[start + size :]
                if (again := await self.run(fewer)) is not None and again.kind == found.kind:
                    steps, found = fewer, again
        return steps, found

    async def check(self, seed, shrink=True):
        """Return a report if the servers differ."""
        steps = self.generate(seed)
        if (found := await self.run(steps)) is None:
            return None
        if shrink:
            steps, found = await self.shrink(steps, found)
        title = f"seed {seed}: {found.step.api} {found.path} is {found.ours!r:.300}, in Kafka {found.kafkas!r:.300}"
        return "\n  ".join([title, *(f"{tuple(step)!r:.600}" for step in (steps if shrink else [found.step]))])


def _changes_state(found):
    """Return whether only one server has made a change, after which they cannot be compared."""
    reads = found.step.api.startswith(("Fetch", "List", "Describe", "OffsetF", "Metadata"))
    return not reads and found.path.endswith("error_code") and 0 in (found.ours, found.kafkas)
