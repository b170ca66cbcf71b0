"""Seeded sequences of transactional requests, and what a client can observe after each.

Only Kafka's end markers take offsets, so an offset is compared by the value of its record.
"""

import asyncio
import random
import uuid
from collections import Counter

from kafka.record.memory_records import MemoryRecords

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import VERSIONS
from bookkeeper.runtime.real import RealRuntime
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, encode_batch
from tests.simulator.workloads.broker.transactional import TransactionalProducer

from .session import _fetch

APIS = {
    "AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn", "ListTransactions", "DescribeTransactions",
    "DescribeProducers",
}  # fmt: skip

VARIED = "InitProducerId", "AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn"

SINGLE_KAFKA = {f"transaction.state.log.{key}": 1 for key in ("replication.factor", "min.isr", "num.partitions")}
PARTITIONS = range(2)
TIMEOUT_MS = 600_000
WEIGHTS = {
    "add": 1, "add_unknown": 1, "write": 8, "produce": 2, "produce_outside": 1,
    "add_group": 1, "offset": 5, "hold": 2, "hold_as_stranger": 1, "hold_invalid": 1, "commit_outside": 2,
    "delete_offset": 1, "delete_group": 1,
    "commit": 5, "abort": 3, "replace": 1, "bump": 1,
}  # fmt: skip


class Client(KafkaClient):
    """Sends the requests of transactions in the versions that the sequence has drawn."""

    def __init__(self, address):
        host, _, port = address.rpartition(":")
        super().__init__(RealRuntime(), [(host, int(port))], 300)
        self.versions = {}

    async def call(self, address, name, version=None, /, **body):
        return await super().call(address, name, self.versions.get(name, version), **body)


class Sequence:
    """A topic and a group of one name, and three producers, of which the first two share a transactional id."""

    def __init__(self, address, name):
        self.client, self.name = Client(address), name
        self.producers = [TransactionalProducer(self.client, f"{name}-{each}", 1000) for each in "aab"]
        self._held = {}
        """The latest offset of each open transaction, by transactional id and partition."""

    async def prepare(self):
        topic = {"name": self.name, "num_partitions": len(PARTITIONS), "replication_factor": 1}
        await self.client.call(None, "CreateTopics", topics=[topic], timeout_ms=300_000)
        for partition in PARTITIONS:
            while (await self.client.retry(lambda at=partition: self.client.list_offset(self.name, at)))["error_code"]:
                await asyncio.sleep(0.1)
        await self.client.retry(lambda: self.client.call(None, "FindCoordinator", key=self.name, key_type=1))
        for each in self.producers:
            assert await each.initialise(TIMEOUT_MS) is Code.NONE

    # --- actions ---

    async def add(self, producer, partition, _number):
        return await producer.add(self.name, partition)

    async def add_unknown(self, producer, partition, _number):
        return await producer.add(self.name, partition, 7)

    async def write(self, producer, *more):
        return await self.add(producer, *more) or await self.produce(producer, *more)

    async def produce(self, producer, partition, number):
        return await producer.produce(self.name, partition, [KafkaRecord(b"%d.%d" % (number, n)) for n in range(2)])

    async def produce_outside(self, _producer, partition, number):
        batch = encode_batch([KafkaRecord(b"%d" % number)])
        return (await self.client.produce(self.name, partition, batch))["error_code"]

    async def add_group(self, producer, *_):
        def attempt():
            return self.client.to_group("AddOffsetsToTxn", self.name, **producer.identity)

        return (await producer.retry(attempt))["error_code"]

    async def offset(self, producer, *more):
        return await self.add_group(producer) or await self.hold(producer, *more)

    async def hold(self, producer, partition, number, metadata="held", **member):
        wanted = {"partition_index": partition, "committed_offset": number, "committed_metadata": metadata}
        body = producer.identity | member | {"topics": [{"name": self.name, "partitions": [wanted]}]}

        async def attempt():
            return (await self.client.to_group("TxnOffsetCommit", self.name, **body))["topics"][0]["partitions"][0]

        if not (code := (await producer.retry(attempt))["error_code"]):
            self._held[producer.name, partition] = number
        return code

    async def hold_as_stranger(self, producer, *more):
        return await self.add_group(producer) or await self.hold(producer, *more, generation_id=3, member_id="gone")

    async def hold_invalid(self, producer, partition, number):
        arguments = (7, number) if partition else (0, number, "x" * 5000)
        return await self.add_group(producer) or await self.hold(producer, *arguments)

    async def commit_outside(self, _producer, partition, number):
        return (await self.client.retry(lambda: self.client.commit(self.name, self.name, partition, number)))[
            "error_code"
        ]

    async def delete_offset(self, _producer, partition, _number):
        topics = [{"name": self.name, "partitions": [{"partition_index": partition}]}]
        return (await self.client.to_group("OffsetDelete", self.name, topics=topics))["error_code"]

    async def delete_group(self, *_):
        return (await self.client.call(None, "DeleteGroups", groups_names=[self.name]))["results"][0]["error_code"]

    async def commit(self, producer, *_):
        return await producer.end(True)

    async def abort(self, producer, *_):
        return await producer.end(False)

    async def replace(self, producer, *_):
        producer.producer_id = producer.epoch = -1
        return await self.bump(producer)

    async def bump(self, producer, *_):
        return await producer.initialise(TIMEOUT_MS)

    # --- observations ---

    async def observe(self):
        found = {"described": await self._described(), "listed": await self._listed(), "offsets": await self._offsets()}
        for self.client.read_committed in (False, True):
            level = "committed" if self.client.read_committed else "uncommitted"
            found[f"{level} values"] = [[*(await self._values(each)).values()] for each in PARTITIONS]
        self.client.read_committed = False
        return found | {"producers": [await self._open_producers(each) for each in PARTITIONS]}

    @property
    def _ids(self):
        return [each.producer_id for each in self.producers[1:]]

    async def _described(self):
        """Wait until both ids have finished their last commit or abort."""
        names = [f"{self.name}-{each}" for each in "abc"]
        while "Prepare" in str(found := await self.client.call(None, "DescribeTransactions", transactional_ids=names)):
            await asyncio.sleep(0.01)
        ongoing = {e["transactional_id"] for e in found["transaction_states"] if e["transaction_state"] == "Ongoing"}
        self._held = {key: offset for key, offset in self._held.items() if key[0] in ongoing}
        return [
            each["error_code"]
            or (
                self._ids.index(each["producer_id"]),
                *(each[field] for field in ("producer_epoch", "transaction_state", "transaction_timeout_ms")),
                each["transaction_start_time_ms"] > 0,
                [sorted(topic["partitions"]) for topic in each["topics"] if topic["topic"] == self.name],
            )
            for each in found["transaction_states"]
        ]

    async def _listed(self):
        """Kafka takes an id without any transaction for infinitely old, so the duration is limited to open ones."""
        results, ongoing = [], {"state_filters": ["Ongoing", "?"]}
        for filters in ({}, ongoing, ongoing | {"duration_filter": TIMEOUT_MS}):
            found = await self.client.call(None, "ListTransactions", producer_id_filters=self._ids, **filters)
            rows = sorted((each["transactional_id"], each["transaction_state"]) for each in found["transaction_states"])
            results.append((found["error_code"], found["unknown_state_filters"], rows))
        return results

    async def _offsets(self):
        """Return the offsets by name and as a full list, without and with `require_stable`.

        Only Kafka reports a pending offset that a later commit has replaced, and only we list one without predecessor.
        """
        named = [{"name": self.name, "partition_indexes": [*PARTITIONS]}]
        found = [await self._fetch_offsets(topics, stable) for stable in (False, True) for topics in (named, None)]
        for stable, any_offsets in zip(found[2:], found[:2], strict=True):
            for partition in [*stable]:
                held = [offset for key, offset in self._held.items() if key[1] == partition]
                if partition not in any_offsets:
                    del stable[partition]
                elif held and max(held) < any_offsets[partition][1]:
                    stable[partition] = any_offsets[partition]
        return found

    async def _fetch_offsets(self, topics, stable):
        body = {"topics": topics, "require_stable": stable}
        found = await self.client.retry(lambda: self.client.to_group("OffsetFetch", self.name, **body))
        assert not found["error_code"], found
        rows = (each for topic in found["topics"] for each in topic["partitions"])
        return {e["partition_index"]: (e["error_code"], e["committed_offset"], e["metadata"]) for e in rows}

    async def _values(self, partition):
        """Return the values by offset that a consumer delivers up to the end that ListOffsets reports."""
        client, offset, values = self.client, 0, {}
        end = (await client.list_offset(self.name, partition))["offset"]
        while offset < end:
            body = _fetch(self.name, partition, offset) | {"isolation_level": int(client.read_committed)}
            [found] = (await client.call(None, "Fetch", **body))["responses"][0]["partitions"]
            assert found["last_stable_offset" if client.read_committed else "high_watermark"] == end, found
            aborted = {(each["producer_id"], each["first_offset"]) for each in found["aborted_transactions"] or ()}
            for batch in MemoryRecords(found["records"]):
                offset = batch.base_offset + batch.last_offset_delta + 1
                begun = {each for each in aborted if each[0] == batch.producer_id and each[1] < offset}
                if batch.is_control_batch:
                    aborted -= begun
                elif not (begun and batch.is_transactional):
                    values |= {each.offset: each.value for each in batch}
        return values

    async def _open_producers(self, partition):
        """Kafka's end markers also create and change the others' entries."""
        topics, values = [{"name": self.name, "partition_indexes": [partition]}], await self._values(partition)
        [found] = (await self.client.call(None, "DescribeProducers", topics=topics))["topics"][0]["partitions"]
        return sorted(
            (self._ids.index(each["producer_id"]), each["producer_epoch"], each["last_sequence"], values[start])
            for each in found["active_producers"]
            if (start := each["current_txn_start_offset"]) >= 0
        )


class Comparison:
    """Runs the same sequence on our broker and on Kafka."""

    def __init__(self, ours, kafka, length=30):
        self.addresses, self.length, self.counts = (ours, kafka), length, Counter()

    async def prepare(self):
        pass

    async def check(self, seed, _shrink=False):
        """Return a report if the servers differ."""
        name = f"transactions-{uuid.uuid4().hex[:8]}"
        sequences = [Sequence(each, name) for each in self.addresses]
        try:
            await asyncio.gather(*(each.prepare() for each in sequences))
            return await self._compare(seed, sequences)
        finally:
            for each in sequences:
                each.client.reset()

    async def _compare(self, seed, sequences):
        rng, history, before = random.Random(seed), [], await sequences[0].observe()
        for number in range(self.length):
            [action] = rng.choices([*WEIGHTS], WEIGHTS.values())
            index, partition = rng.choice([0, 1, 1, 1, 2, 2, 2]), rng.choice(PARTITIONS)
            versions = {api: rng.randint(*VERSIONS[api]) for api in VARIED} | {"Produce": rng.randint(3, 11)}
            results = []
            for each in sequences:
                each.client.versions = versions
                code = await getattr(each, action)(each.producers[index], partition, number)
                results.append({"code": Code(code).name} | await each.observe())
            ours, kafkas = results
            history.append(f"{number}: {action} by {index} in {partition}: {kafkas['code']}")
            self.counts["steps"] += 1
            if ours != kafkas and action == "bump" and ours == before | {"code": kafkas["code"]}:
                self.counts["ended early"] += 1  # Kafka lets a fenced producer abort its successor's transaction
                break
            if different := [f"{key}: {ours[key]}, in Kafka {kafkas[key]}" for key in ours if ours[key] != kafkas[key]]:
                return "\n  ".join([f"seed {seed} with {versions}", *history, *different])
            before = ours
        return None
