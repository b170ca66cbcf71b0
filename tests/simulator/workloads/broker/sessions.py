"""A consumer's fetch session with one broker, which sends only what has changed, as Java's consumer does."""

from __future__ import annotations

from collections.abc import Mapping

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message

from .client import Address, KafkaClient, KafkaRecord, decode_batches
from .requests import checked


class FetchSession:
    def __init__(self, client: KafkaClient, address: Address, topic: str) -> None:
        self.epoch = self._id = 0
        self._client, self._address, self._topic = client, address, topic
        self._sent: dict[int, int] = {}

    async def fetch(self, offsets: Mapping[int, int]) -> dict[int, Message]:
        """Return the results of the partitions that the response lists. Raises `OSError` and `RequestFailed`."""
        known, epoch, self.epoch = self._sent if self.epoch else {}, self.epoch, 0
        changed = [(index, offset) for index, offset in offsets.items() if known.get(index) != offset]
        wanted = [{"partition": n, "fetch_offset": at, "partition_max_bytes": 1 << 20} for n, at in changed]
        body: Message = {"session_id": self._id, "session_epoch": epoch, "max_wait_ms": 300, "min_bytes": 1}
        body["topics"] = [{"topic": self._topic, "partitions": wanted}]
        body["forgotten_topics_data"] = [{"topic": self._topic, "partitions": sorted(known.keys() - offsets)}]
        response = checked(await self._client.call(self._address, "Fetch", **body), {Code.FETCH_SESSION_ID_NOT_FOUND})
        self._id, self._sent = response["session_id"], dict(offsets)
        self.epoch = epoch + 1 if self._id else 0
        results = {each["partition_index"]: each for topic in response["responses"] for each in topic["partitions"]}
        return {index: each | {"records": _records(each, offsets[index])} for index, each in results.items()}


def _records(result: Message, offset: int) -> dict[int, KafkaRecord]:
    return {at: each for at, each in decode_batches(result["records"]).items() if at >= offset}
