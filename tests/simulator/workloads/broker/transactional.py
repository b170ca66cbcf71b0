"""A transactional Kafka producer whose caller decides each request."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message

from .client import RETRIABLE, KafkaClient, KafkaRecord, encode_batch, produce_request, produce_result
from .requests import RequestFailed

TRANSACTIONAL = 0x10


class TransactionalProducer:
    """Each call retries as clients do, and returns the final error code. It raises `RequestFailed` without one."""

    def __init__(self, client: KafkaClient, name: str, attempts: int = 100) -> None:
        self.client, self.name, self._attempts = client, name, attempts
        self.producer_id = self.epoch = -1
        self._sequences: Counter[tuple[str, int]] = Counter()

    @property
    def identity(self) -> Message:
        return {"transactional_id": self.name, "producer_id": self.producer_id, "producer_epoch": self.epoch}

    async def retry(self, attempt: Callable[[], Awaitable[Message]]) -> Message:
        for _ in range(self._attempts):
            with suppress(OSError):
                code = (result := await attempt())["error_code"]
                if code not in {*RETRIABLE, Code.CONCURRENT_TRANSACTIONS, Code.UNSTABLE_OFFSET_COMMIT}:
                    return result
            self.client.reset()
            await asyncio.sleep(0.3)
        raise RequestFailed

    async def _call(self, api: str, **body: Any) -> Message:
        return await self.client.call(await self.client.coordinator(self.name), api, **self.identity, **body)

    async def initialise(self, timeout_ms: int = 60_000) -> Code:
        result = await self.retry(lambda: self._call("InitProducerId", transaction_timeout_ms=timeout_ms))
        if not result["error_code"]:
            self.producer_id, self.epoch, self._sequences = result["producer_id"], result["producer_epoch"], Counter()
        return Code(result["error_code"])

    async def add(self, topic: str, *partitions: int) -> Code:
        fields = self.identity | {"topics": [{"name": topic, "partitions": [*partitions]}]}

        async def attempt() -> Message:
            response = await self._call("AddPartitionsToTxn", **{f"v3_and_below_{k}": v for k, v in fields.items()})
            results = response["results_by_topic_v3_and_below"][0]["results_by_partition"]
            return {"error_code": max(each["partition_error_code"] for each in results)}

        return Code((await self.retry(attempt))["error_code"])

    def batch(self, topic: str, partition: int, records: Sequence[KafkaRecord], in_flight: int = 0) -> bytes:
        sequence = self._sequences[topic, partition] + in_flight
        return encode_batch(records, (self.producer_id, self.epoch, sequence), TRANSACTIONAL)

    async def produce(self, topic: str, partition: int, *batches: Sequence[KafkaRecord]) -> Code:
        return await self.produce_all(topic, {partition: batches})

    async def produce_all(self, topic: str, batches: Mapping[int, Sequence[Sequence[KafkaRecord]]]) -> Code:
        """Send the partitions' batches without waiting in between. A retry starts with each one's first failure."""
        left = {partition: [*some] for partition, some in batches.items()}

        async def attempt() -> Message:
            client, sent = self.client, []
            connections = {at: await client.connect(await client.leader(topic, at)) for at in left if left[at]}
            for partition, connection in connections.items():
                for at, records in enumerate(left[partition]):
                    batch = self.batch(topic, partition, records, sum(map(len, left[partition][:at])))
                    request = produce_request(topic, partition, batch)
                    sent.append((partition, connection.send("Produce", **request, transactional_id=self.name)))
            async with asyncio.timeout(client.timeout):
                results = map(produce_result, await asyncio.gather(*(response for _, response in sent)))
            failures: dict[int, Message] = {}
            for (partition, _), result in zip(sent, results, strict=True):
                if result["error_code"] or partition in failures:
                    failures.setdefault(partition, result)
                else:
                    self._sequences[topic, partition] += len(left[partition].pop(0))
            return min(failures.values(), key=lambda each: each["error_code"] in RETRIABLE, default=result)

        return Code((await self.retry(attempt))["error_code"])

    async def send_offset(self, group: str, topic: str, offset: int, metadata: str = "", **member: Any) -> Code:
        """Add a group, and send its offset in partition 0."""
        wanted = {"partition_index": 0, "committed_offset": offset, "committed_metadata": metadata}
        body = self.identity | member | {"topics": [{"name": topic, "partitions": [wanted]}]}

        async def attempt() -> Message:
            return {**(await self.client.to_group("TxnOffsetCommit", group, **body))["topics"][0]["partitions"][0]}

        added = await self.retry(lambda: self._call("AddOffsetsToTxn", group_id=group))
        return Code(added["error_code"] or (await self.retry(attempt))["error_code"])

    async def end(self, commit: bool) -> Code:
        return Code((await self.retry(lambda: self._call("EndTxn", committed=commit)))["error_code"])
