"""Runs steps against one server. Each step ends in a settled state, so that no result depends on timing."""

import asyncio
import random
import struct
import uuid
import zlib
from functools import partial

import cramjam
import google_crc32c
import lz4.frame

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import KEYS, find_api
from bookkeeper.streams.stream import Stream
from tests.simulator.workloads.broker import client
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch, produce_request

from .steps import LARGE, LONG, TIME, Step

CODECS = (
    bytes,
    cramjam.gzip.compress,
    cramjam.snappy.compress_raw,
    partial(lz4.frame.compress, block_linked=False),
    cramjam.zstd.compress,
)
DECODERS = bytes, cramjam.gzip.decompress, cramjam.snappy.decompress_raw, lz4.frame.decompress, cramjam.zstd.decompress


def build_batch(records, codec=0, producer=(-1, -1, -1), damage=None):
    records = [KafkaRecord(size if size is None else random.Random(size).randbytes(size), *r) for size, *r in records]
    body = bytes(CODECS[codec](client.encode_records(records)))
    good = encode_batch(records, producer, codec, body)
    return {
        None: lambda: good,
        "checksum": lambda: good[:-2] + b"xy",
        "short": lambda: good[:-1],
        "twice": lambda: good * 2,
        "empty": bytes,
        "control": lambda: encode_batch(records, flags=0x20),
        "count": lambda: encode_batch(records * 2, body=body),
        "future": lambda: encode_batch([records[0]._replace(timestamp=5 * TIME)]),
    }[damage]()


def whole_batches(data):
    """Kafka may cut the last batch of a response off."""
    while data and len(data) >= (size := 12 + int.from_bytes(data[8:12])):
        yield data[:size]
        data = data[size:]


def uncompressed(batch):
    assert google_crc32c.value(batch[21:]) == int.from_bytes(batch[17:21])
    rest = bytes([0, batch[22] & ~7]) + batch[23:61] + bytes(DECODERS[batch[22] & 7](batch[61:]))
    return batch[:8] + struct.pack(">iibI", len(rest) + 9, 0, 2, google_crc32c.value(rest)) + rest


def records_from(offset, data):
    records = client.decode_batches(b"".join(map(uncompressed, whole_batches(data)))).items()
    return [(at, each.value and zlib.crc32(each.value), *each[1:]) for at, each in records if at >= offset]


class Session:
    """`patience` is the time after which a result that should have come counts as missing.

    `barrier` names a topic and a group that no concurrent session uses.
    """

    def __init__(self, address, prefix, is_kafka, patience, barrier):
        self.barrier = barrier
        self.address, self.prefix, self.is_kafka, self.patience = address, prefix, is_kafka, patience
        self.values = {"$a": "", "$b": "", "$generation": 1}
        self.joins, self.leader = {}, None
        self.connections, self.main = [], None
        self.namespace, self.merged = None, 0
        """Our broker's namespace, if this session merges segments, and the number that it has merged."""

    async def connect(self):
        host, port = self.address.split(":")
        self.connections.append((await asyncio.get_running_loop().create_connection(client.Connection, host, port))[1])
        return self.connections[-1]

    async def call(self, api, version, /, **body):
        if self.main is None or self.main.closed.is_set():
            self.main = await self.connect()
        return await self.main.send(api, version, **self.resolved(body))

    def resolved(self, value):
        match value:
            case {"batch": batch}:
                return [build_batch(**batch)]
            case dict():
                return {key: self.resolved(each) for key, each in value.items()}
            case list():
                return list(map(self.resolved, value))
            case str():
                return self.values.get(value, b"?" * 16) if value[:1] == "$" else value.replace("@", self.prefix)
        return value

    def symbolic(self, value):
        match value:
            case dict():
                return {key: self.symbolic(each) for key, each in value.items()}
            case list():
                return list(map(self.symbolic, value))
            case str():  # a member id starts with the client id or the instance id
                return {"test": "$a", "b": "$b"}.get(value[:-37], value.replace(self.prefix, "@"))
        return value

    async def run(self, step):
        try:
            async with asyncio.timeout(self.patience):
                return self.symbolic(await getattr(self, step.script)(step))
        except (ConnectionError, TimeoutError) as error:
            self.main = None
            return {"error_code": type(error).__name__}

    async def poll(self, read, accept):
        pause = 0.005
        while not accept(result := await read()):
            await asyncio.sleep(pause := min(1.5 * pause, 0.2))
        return result

    async def prepare(self):
        """Create the barrier's topic, and wait for producer ids and the group coordinator."""
        await self.create(self.barrier)
        await self.poll(lambda: self.call("InitProducerId", 0, transactional_id=None), lambda r: not r["error_code"])
        await self.poll(
            lambda: self.call("FindCoordinator", 3, key=self.barrier), lambda found: not found["error_code"]
        )
        await self.settle_groups()

    async def close(self):
        await self.call("LeaveGroup", 3, group_id="@g", members=[{"member_id": name} for name in self.joins])
        await self.call("DeleteGroups", 2, groups_names=["@g", "@h"])
        await self.call("DeleteTopics", 5, topic_names=["@t", "@u"], timeout_ms=LONG)
        for connection in self.connections:
            connection.transport.abort()

    async def settle_topics(self):
        """Kafka applies changes in order after it has responded. It shows one before it has applied all of it."""
        for _ in range(2 * self.is_kafka):
            await self.configure(self.barrier, {"flush.ms": (token := str(uuid.uuid4().int >> 70))})
            await self.poll(
                lambda: self.configs(self.barrier, ["flush.ms"]), lambda found, token=token: token in str(found)
            )

    async def settle_groups(self):
        """Once this commit is stored, so is each earlier change of a group."""
        body = {"group_id": self.barrier, "topics": [{"name": self.barrier, "partitions": [{}]}]}
        await self.poll(lambda: self.call("OffsetCommit", 8, **body), lambda found: not _first(found)["error_code"])

    async def create(self, name, configs=()):
        topic = {"name": name, "num_partitions": 1, "replication_factor": 1, "configs": _configs(configs)}
        await self.call("CreateTopics", 7, topics=[topic], timeout_ms=LONG)
        await self.poll(lambda: self.offset(name, 0), lambda end: end >= 0)

    async def configure(self, name, configs):
        resource = {"resource_type": 2, "resource_name": name, "configs": _configs(configs)}
        await self.call("IncrementalAlterConfigs", 1, resources=[resource])

    async def configs(self, name, keys=None):
        resource = {"resource_type": 2, "resource_name": name, "configuration_keys": keys}
        return (await self.call("DescribeConfigs", 4, resources=[resource]))["results"][0]["configs"]

    async def offset(self, name, index, time=-1):
        topics = [{"name": name, "partitions": [{"partition_index": index, "timestamp": time}]}]
        return _first(await self.call("ListOffsets", 6, replica_id=-1, topics=topics))["offset"]

    async def read(self, name, index):
        start, end, records = await self.offset(name, index, -2), await self.offset(name, index), []
        while (offset := start + len(records)) < end:
            response = await self.call("Fetch", 12, **_fetch(name, index, offset))
            records += records_from(offset, _first(response, "responses")["records"])
        return {"start": start, "end": end, "records": records}

    # --- scripts ---

    async def request(self, step):
        return await self.call(step.api, step.version, **step.body)

    async def twice(self, step):
        return {"first": await self.request(step), "again": await self.request(step)}

    async def alone(self, step):
        return await (await self.connect()).send(step.api, step.version, **self.resolved(step.body))

    async def change(self, step):
        response = await self.request(step)
        await self.settle_topics()
        await self.settle_groups()
        for topic in (await self.call("Metadata", 12, topics=[{"name": "@t"}, {"name": "@u"}]))["topics"]:
            if not topic["error_code"]:
                self.values["$" + self.symbolic(topic["name"])] = topic["topic_id"]
        return response

    async def fetch(self, step):
        """A server may return any number of records, so this keeps those that it must return."""
        for index in range(4):  # unlike a fetch, this waits until the partition is open
            await self.offset(step.body["topics"][0]["name"], index)
        response, wanted, batches = await self.request(step), _first(step.body), []
        limited = min(wanted["partition_max_bytes"], step.body["max_bytes"]) < LARGE
        for partition in (each for topic in response["responses"] for each in topic["partitions"]):
            data = partition["records"] or b""
            partition["records"] = [] if batches and limited else records_from(wanted["fetch_offset"], data)[:1]
            batches += whole_batches(data)
            partition["fits"] = len(batches) < 2 or len(data) <= wanted["partition_max_bytes"]
        return response | {"fits": len(batches) < 2 or sum(map(len, batches)) <= step.body["max_bytes"]}

    async def list_offsets(self, step):
        """Mark a highest timestamp that belongs to a record before the start of the log."""
        response = await self.request(step)
        for topic in response["topics"] if _first(step.body)["timestamp"] == -3 else ():
            for each in topic["partitions"]:
                if 0 <= each.get("offset", -1) < await self.offset(topic["name"], each["partition_index"], -2):
                    each["error_code"] = "deleted"
        return response

    async def wait_for_record(self, step):
        end = await self.offset("@t", index := step.body["index"])
        waiting = (await self.connect()).send("Fetch", step.version, **self.resolved(_fetch("@t", index, end)))
        produced = await self.call("Produce", 9, **produce_request("@t", index, build_batch([(9, b"k", TIME, ())])))
        if client.produce_result(produced)["error_code"]:
            return produced
        return {"records": records_from(end, _first(await waiting, "responses")["records"])}

    async def produce_and_close(self, step):
        """Send requests with acks=0 and a part of one more, and close the connection."""
        await self.create(name := f"@{uuid.uuid4()}")
        body = self.resolved(produce_request(name, 0, build_batch([(30, b"k", TIME, ())]), acks=0))
        request = client.encode_request(find_api(KEYS["Produce"], step.version), body)
        transport = (await self.connect()).transport
        transport.write(request * step.body["count"] + request[: step.body["cut"]])
        transport.close()
        await self.poll(lambda: self.offset(name, 0), lambda end: end >= step.body["count"])
        return await self.read_and_delete(name)

    async def expire(self, step):
        """Give each record a segment, and set `retention.bytes` to a little less than the last `kept` ones."""
        sizes, kept = step.body["sizes"], step.body["kept"]
        await self.create(name := f"@{uuid.uuid4()}", {"segment.ms": 1} if self.is_kafka else {"segment.bytes": 1024})
        for number, size in enumerate(sizes):
            batch = build_batch([(size, b"k", TIME + 9 * number, ())])
            await self.call("Produce", step.version, **produce_request(name, 0, batch))
        await self.configure(name, {"retention.bytes": sum(sizes[-kept:]) - 2000})
        await self.poll(lambda: self.offset(name, 0, -2), lambda start: start >= len(sizes) - kept)
        return await self.read_and_delete(name)

    async def merge(self, _step):
        """End the open segment of the busiest partition, and merge without compacting."""
        if self.namespace is not None and await self.offset("@t", 0) > 0:
            name = self.resolved("@t/0")
            async with self.namespace.open_writer(name, lock_timeout=None):
                pass  # the broker completes its segment when it gives up the lock
            self.merged += (await (await Stream.load(self.namespace.context, name)).compact(None)).merged
            await self.poll(lambda: self.offset("@t", 0), lambda end: end >= 0)
        return {}

    async def read_and_delete(self, name):
        stored = await self.read(name, 0)
        await self.call("DeleteTopics", 5, topic_names=[name], timeout_ms=LONG)
        return stored

    async def group(self):
        return (await self.call("DescribeGroups", 5, groups=["@g"]))["groups"][0]

    async def join(self, step):
        """Let the other member rejoin if this starts a rebalance."""
        name, others = "$" + (step.body["group_instance_id"] or "a"), {}
        joining = asyncio.ensure_future(self.join_one(name, step))
        for other in self.joins.keys() - {name}:
            await self.poll(self.group, lambda group: joining.done() or group["group_state"] == "PreparingRebalance")
            others = {} if joining.done() else await self.rejoin(other)
        result = await joining | others
        await self.settle_groups()
        return result

    async def join_one(self, name, step):
        response = await self.alone(step)
        if asked := response["error_code"] == Code.MEMBER_ID_REQUIRED:
            response = await self.alone(step._replace(body=step.body | {"member_id": response["member_id"]}))
        if not response["error_code"]:
            self.values |= {name: response["member_id"], "$generation": response["generation_id"]}
            self.joins[name] = step._replace(body=step.body | {"member_id": name})
            self.leader = self.symbolic(response["leader"])
        return response | {"id_required": asked}

    async def rejoin(self, name):
        heartbeat = await self.call("Heartbeat", 4, group_id="@g", member_id=name, generation_id="$generation")
        return {"heartbeat": heartbeat, "other": await self.join_one(name, self.joins[name])}

    async def sync(self, step):
        """The leader goes first, or a follower would wait for it."""
        body = step.body | {"assignments": [{"member_id": name, "assignment": name.encode()} for name in self.joins]}
        if body["member_id"] in self.joins.keys() - {self.leader}:
            await self.call("SyncGroup", 0, **body | {"member_id": self.leader})
        return await self.request(step._replace(body=body))

    async def leave(self, step):
        response, group = await self.request(step), self.symbolic(await self.group())
        for name in self.joins.keys() - {member["member_id"] for member in group["members"]}:
            self.values[name] = ""
            del self.joins[name]
        if group["group_state"] == "PreparingRebalance":
            response |= await self.rejoin(*self.joins)
        await self.settle_groups()
        return response

    async def stored(self, _step):
        state = {name: await self.call("OffsetFetch", 7, group_id=name, topics=None) for name in ("@g", "@h")}
        for name in ("@t", "@u"):
            state[name] = {str(index): await self.read(name, index) for index in range(3)}
            state[name]["configs"] = [each for each in await self.configs(name) if each["config_source"] == 1]
        return state | {"members": (await self.group())["members"]}


STORED = Step("stored state", 0, {}, "stored")


def _configs(configs):
    return [{"name": name, "value": str(value)} for name, value in dict(configs).items()]


def _first(message, key="topics"):
    return message[key][0]["partitions"][0]


def _fetch(name, index, offset):
    wanted = [{"partition": index, "fetch_offset": offset, "partition_max_bytes": LARGE}]
    topic = {"topic": name, "topic_id": f"${name}", "partitions": wanted}
    return {"max_wait_ms": LONG, "min_bytes": 1, "topics": [topic]}
