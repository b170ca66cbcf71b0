"""A minimal Kafka client on the runtime's network, for the simulation and for tests of single requests."""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast

import cramjam
import google_crc32c
from kafka.record.memory_records import MemoryRecords

from bookkeeper.broker.encoding.codec import Decoder, encode_frame
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import KEYS, VERSIONS, Api, Message, find_api
from bookkeeper.protocol.protobuf import varint
from bookkeeper.runtime import Runtime

Address = tuple[str, int]

CLIENT_ID = "test"

RETRIABLE = {
    Code.LEADER_NOT_AVAILABLE, Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS,
    Code.KAFKA_STORAGE_ERROR, Code.COORDINATOR_LOAD_IN_PROGRESS, Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR,
}  # fmt: skip

DEFAULT_VERSIONS = {name: high for name, (_, high) in VERSIONS.items()}
DEFAULT_VERSIONS |= {"Fetch": 12, "DeleteTopics": 5, "FindCoordinator": 3, "OffsetFetch": 7}
DEFAULT_VERSIONS |= {"Produce": 9, "ListOffsets": 6, "InitProducerId": 4, "OffsetCommit": 8, "DescribeCluster": 0}
"""The newest that release 0.2.0 serves too. Later ones name topics by id, or several groups at once."""


class KafkaRecord(NamedTuple):
    value: bytes | None
    key: bytes | None = None
    timestamp: int = 0
    headers: tuple[tuple[str, bytes | None], ...] = ()


def _signed(number: int) -> bytes:
    return varint(number << 1 ^ number >> 63)


def _nullable(data: bytes | None) -> bytes:
    return _signed(-1) if data is None else _signed(len(data)) + data


def encode_records(records: Sequence[KafkaRecord]) -> bytes:
    parts = []
    for index, (value, key, timestamp, headers) in enumerate(records):
        fields = [b"\0", _signed(timestamp - records[0].timestamp), _signed(index), _nullable(key), _nullable(value)]
        fields += [_signed(len(headers)), *(_nullable(name.encode()) + _nullable(data) for name, data in headers)]
        parts.append(_nullable(b"".join(fields)))
    return b"".join(parts)


def encode_batch(
    records: Sequence[KafkaRecord],
    producer: tuple[int, int, int] = (-1, -1, -1),
    flags: int = 0,
    body: bytes | None = None,
) -> bytes:
    """Encode a Kafka record batch. `producer` is (id, epoch, sequence); `body` is the records already compressed."""
    times = records[0].timestamp, max(record.timestamp for record in records)
    checked = struct.pack(">hiqqqhii", flags, len(records) - 1, *times, *producer, len(records))
    checked += encode_records(records) if body is None else body
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, google_crc32c.value(checked)) + checked


def _decompressed(batch: bytes) -> bytes:
    """Return a batch without compression, because kafka-python needs further libraries for Snappy and zstd."""
    if not (codec := batch[22] & 7):
        return batch
    library = getattr(cramjam, ("gzip", "snappy", "lz4", "zstd")[codec - 1])
    body = bytes((library.decompress_raw if codec == 2 else library.decompress)(batch[61:]))
    return batch[:8] + (49 + len(body)).to_bytes(4) + batch[12:22] + bytes([batch[22] - codec]) + batch[23:61] + body


def decode_batches(data: bytes) -> dict[int, KafkaRecord]:
    """Decode fetched batches into records by offset, using kafka-python, which shares no code with the broker."""
    at, batches = 0, []
    while at < len(data):
        size, checksum = struct.unpack_from(">8xi5xI", data, at)
        assert google_crc32c.value(data[at + 21 : at + 12 + size]) == checksum, "a fetched batch has a wrong checksum"
        batches.append(_decompressed(data[at : at + 12 + size]))
        at += 12 + size
    return {
        each.offset: KafkaRecord(each.value, each.key, each.timestamp, tuple(each.headers))
        for batch in MemoryRecords(b"".join(batches))
        if not batch.is_control_batch
        for each in batch
    }


def encode_request(api: Api, body: Message, correlation_id: int = 0, client_id: str = CLIENT_ID) -> bytes:
    name = client_id.encode()
    header = struct.pack(">hhih", KEYS[api.name], api.version, correlation_id, len(name)) + name + b"\0" * api.flexible
    request = encode_frame(header, api.request, api.flexible, body)
    return b"".join(request)


class Connection(asyncio.Protocol):
    """A connection to a broker that pipelines requests. On disconnect, pending requests raise `ConnectionError`."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.client_id = CLIENT_ID
        self.closed = asyncio.Event()
        self._buffer = bytearray()
        self._sent = 0
        self._waiting: deque[tuple[int, Api, asyncio.Future[Message]]] = deque()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def send(self, name: str, version: int | None = None, /, **body: Any) -> asyncio.Future[Message]:
        """Send a request of the Kafka API `name`. Returns the response's future."""
        api = find_api(KEYS[name], DEFAULT_VERSIONS[name] if version is None else version)
        future: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._sent += 1
        if body.get("acks") == 0:
            future.set_result({})
        else:
            self._waiting.append((self._sent, api, future))
        if self.closed.is_set():
            self.connection_lost(None)
        else:
            self.transport.write(encode_request(api, body, self._sent, self.client_id))
        return future

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= (end := 4 + int.from_bytes(self._buffer[:4])):
            frame = bytes(self._buffer[:end])
            del self._buffer[:end]
            correlation_id, api, future = self._waiting.popleft()
            assert int.from_bytes(frame[4:8]) == correlation_id, "the responses are out of order"
            start = 8 + (api.flexible and api.name != "ApiVersions")
            if not future.done():
                future.set_result(Decoder(frame, start, end, api.flexible).struct(api.response))

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        while self._waiting:
            if not (future := self._waiting.popleft()[2]).done():
                future.set_exception(ConnectionError("the broker has closed the connection"))
                future.exception()


class KafkaClient:
    """Routes requests to partition leaders and group coordinators. Raises `OSError` on timeout or connection loss."""

    def __init__(self, runtime: Runtime, seeds: Sequence[Address], timeout: float = 30.0) -> None:
        self.timeout = timeout
        self.read_committed = False
        self._runtime = runtime
        self._seeds = seeds
        self._connections: dict[Address, Connection] = {}
        self._routes: dict[object, Address] = {}

    async def connect(self, address: Address) -> Connection:
        """Return the shared connection to a broker."""
        known = self._connections.get(address)
        if known is None or known.transport.is_closing():
            known = self._connections[address] = await self.new_connection(address)
        return known

    async def new_connection(self, address: Address) -> Connection:
        return cast(Connection, (await self._runtime.network.connect(*address, Connection, timeout=1.0))[1])

    def reset(self) -> None:
        """Close all connections, and forget the cached partition leaders and group coordinators."""
        for connection in self._connections.values():
            connection.transport.abort()
        self._routes.clear()

    async def call(self, address: Address | None, name: str, version: int | None = None, /, **body: Any) -> Message:
        """Send a request to the broker at `address`, or to a random bootstrap broker if None. Returns the response."""
        connection = await self.connect(address or self._runtime.random("bootstrap").choice(self._seeds))
        async with asyncio.timeout(self.timeout):
            return await connection.send(name, version, **body)

    async def retry(self, attempt: Callable[[], Awaitable[Message]], attempts: int = 300) -> Message:
        """Call `attempt` up to `attempts` times, until it returns a response without a retriable `error_code`."""
        for _ in range(attempts):
            with suppress(OSError):
                if (result := await attempt())["error_code"] not in RETRIABLE:
                    return result
            self.reset()
            await asyncio.sleep(0.3)
        raise AssertionError(f"a request failed {attempts} times")

    async def leader(self, topic: str, partition: int) -> Address:
        if (topic, partition) not in self._routes:
            metadata = await self.call(None, "Metadata", topics=[{"name": topic}], allow_auto_topic_creation=False)
            brokers = {each["node_id"]: (each["host"], each["port"]) for each in metadata["brokers"]}
            for each in metadata["topics"][0]["partitions"]:
                if not each["error_code"]:
                    self._routes[topic, each["partition_index"]] = brokers[each["leader_id"]]
        if (topic, partition) not in self._routes:
            raise ConnectionError(f"partition {partition} of {topic} has no leader")
        return self._routes[topic, partition]

    async def coordinator(self, group: str) -> Address:
        if group not in self._routes:
            found = await self.call(None, "FindCoordinator", key=group)
            if found["error_code"]:
                raise ConnectionError(f"group {group} has no coordinator")
            self._routes[group] = found["host"], found["port"]
        return self._routes[group]

    async def to_group(self, name: str, group: str, **body: Any) -> Message:
        return await self.call(await self.coordinator(group), name, group_id=group, **body)

    async def produce(self, topic: str, partition: int, batch: bytes, name: str | None = None) -> Message:
        """Produce one batch without retrying, and return the partition's part of the response."""
        request = produce_request(topic, partition, batch) | {"transactional_id": name}
        return produce_result(await self.call(await self.leader(topic, partition), "Produce", **request))

    async def fetch(self, topic: str, partition: int, offset: int, wait_ms: int = 500, size: int = 1 << 20) -> Message:
        """Fetch a partition's records from `offset` on, without retrying. Returns the partition's part of the Fetch
        response, with `records` decoded into a dict by offset, and the `next_offset` to fetch from."""
        wanted = [{"partition": partition, "fetch_offset": offset, "partition_max_bytes": size}]
        request = {"max_wait_ms": wait_ms, "min_bytes": 1, "topics": [{"topic": topic, "partitions": wanted}]}
        request["isolation_level"] = int(self.read_committed)
        result = (await self.call(await self.leader(topic, partition), "Fetch", **request))["responses"][0]
        found: Message = result["partitions"][0]
        records = {at: each for at, each in decode_batches(found["records"]).items() if at >= offset}
        ends = [batch.base_offset + batch.last_offset_delta + 1 for batch in MemoryRecords(found["records"])]
        return found | {"records": records, "next_offset": max([offset, *ends])}

    async def list_offset(self, topic: str, partition: int, timestamp: int = -1) -> Message:
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
        request: Message = {"topics": topics, "isolation_level": int(self.read_committed)}
        return _first_partition(await self.call(await self.leader(topic, partition), "ListOffsets", **request))

    async def commit(self, group: str, topic: str, partition: int, offset: int, **member: Any) -> Message:
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "committed_offset": offset}]}]
        return _first_partition(await self.to_group("OffsetCommit", group, topics=topics, **member))

    async def committed(self, group: str, topic: str, partition: int) -> Message:
        topics = [{"name": topic, "partition_indexes": [partition]}]
        return _first_partition(
            await self.to_group("OffsetFetch", group, topics=topics, require_stable=self.read_committed)
        )


def produce_request(topic: str, partition: int, batch: bytes, acks: int = -1) -> Message:
    return {"acks": acks, "topic_data": [{"name": topic, "partition_data": [{"index": partition, "records": [batch]}]}]}


def produce_result(response: Message) -> Message:
    return cast(Message, response["responses"][0]["partition_responses"][0])


def _first_partition(response: Message) -> Message:
    return cast(Message, response["topics"][0]["partitions"][0])
