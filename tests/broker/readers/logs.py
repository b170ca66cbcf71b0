"""Writes every kind of log that the differential test produces, and reads back what each partition holds."""

import asyncio
import zlib
from collections import defaultdict
from typing import NamedTuple

import confluent_kafka as ck

from bookkeeper.broker.network.messages import VERSIONS
from tests.simulator.workloads.broker.client import produce_request, produce_result

from ..differential import consumer_groups
from ..differential.compaction import History
from ..differential.compare import FIRST_SERVED
from ..differential.session import CODECS, Session, _fetch, _first, build_batch, records_from, whole_batches
from ..differential.steps import LONG, TIME, Step, generate
from ..differential.transactions import APIS

CHANGES = {"Produce", "DeleteRecords", "CreateTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs"}
COMPACTED = {"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": 0, "max.compaction.lag.ms": 1}
COMPACTED |= {"delete.retention.ms": 0, "segment.bytes": 1024}


class Log(NamedTuple):
    start: int
    end: int
    records: list
    """The offset of each, and the CRC-32 of its key and of its value."""
    codecs: set

    @property
    def after_records(self):
        return self.records[-1][0] + 1 if self.records else self.start

    @property
    def gaps(self):
        return sorted(set(range(self.start, self.end)) - {offset for offset, *_ in self.records})

    def kinds(self):
        found = {
            "never written": not self.end,
            "emptied": self.start == self.end > 0,
            "truncated": 0 < self.start < self.end,
            "starts in a gap": self.start in self.gaps,
            "inner gap": any(self.records[0][0] < gap < self.after_records for gap in self.gaps if self.records),
            "ends in a gap": self.records and self.after_records < self.end,
            "only a gap": not self.records and self.start < self.end,
        }
        return {kind for kind, holds in found.items() if holds} | {f"codec {codec}" for codec in self.codecs}


KINDS = {"never written", "emptied", "truncated", "starts in a gap", "inner gap", "ends in a gap", "only a gap"}
KINDS |= {f"codec {codec}" for codec in range(len(CODECS))}


class Writer(Session):
    """A session whose topics stay."""

    def __init__(self, address, prefix):
        super().__init__(address, f"{prefix}.", False, 300, None)

    async def __aenter__(self):
        await self.poll(lambda: self.call("InitProducerId", 0, transactional_id=None), lambda r: not r["error_code"])
        return self

    async def __aexit__(self, *_):
        for connection in self.connections:
            connection.transport.abort()

    async def poll(self, read, accept):
        """Poll less often than a lone session, to leave the CPU to the servers."""
        pause = 0.05
        while not accept(result := await read()):
            await asyncio.sleep(pause := min(2 * pause, 1))
        return result

    async def settle_groups(self):
        pass

    async def read_and_delete(self, name):
        return {}

    async def append(self, name, records, index=0, time=TIME, **options):
        batch = build_batch([(*record, time, ()) for record in records], **options)
        result = produce_result(await self.call("Produce", 9, **produce_request(name, index, batch)))
        assert not result["error_code"], result
        return result["base_offset"]

    async def truncate(self, name, offset):
        topics = [{"name": name, "partitions": [{"offset": offset}]}]
        assert not _first(await self.call("DeleteRecords", 2, topics=topics, timeout_ms=LONG))["error_code"]

    async def commit(self, group, offsets):
        partitions = defaultdict(list)
        for (topic, index), offset in offsets.items():
            partitions[topic].append({"partition_index": index, "committed_offset": offset})
        topics = [{"name": name, "partitions": each} for name, each in partitions.items()]
        await self.poll(lambda: self.call("FindCoordinator", 3, key=group), lambda found: not found["error_code"])
        await self.poll(
            lambda: self.call("OffsetCommit", 8, group_id=group, topics=topics),
            lambda found: not any(each["error_code"] for topic in found["topics"] for each in topic["partitions"]),
        )

    async def log(self, name, index=0):
        start, end = [await self.poll(lambda at=at: self.offset(name, index, at), (0).__le__) for at in (-2, -1)]
        offset, records, codecs = start, [], set()
        while offset < end:
            found = _first(
                await self.call("Fetch", 12, **_fetch(name, index, offset) | {"max_wait_ms": 0, "isolation_level": 1}),
                "responses",
            )
            assert not found["error_code"], found
            for at, value, key, *_ in records_from(offset, found["records"]):
                records.append((at, zlib.crc32(key or b""), value or 0))
            for batch in whole_batches(found["records"]):
                offset = int.from_bytes(batch[:8]) + int.from_bytes(batch[23:27]) + 1
                codecs.add(batch[22] & 7)
        return Log(start, end, records, codecs)

    async def compacted_to(self, name, offsets):
        await self.poll(lambda: self.log(name), lambda log: [offset for offset, *_ in log.records] == offsets)


class UnobservedHistory(History):
    async def observe(self):
        return {}

    async def delete_records(self):
        return await super().delete_records() if self.rng.random() < 0.5 else {}


async def write_sequence(address, seed):
    """Take the steps of a seeded sequence that change a log."""
    versions = {api: range(max(low, FIRST_SERVED.get(api, 0)), high + 1) for api, (low, high) in VERSIONS.items()}
    versions = {api: each for api, each in versions.items() if api not in (*APIS, *consumer_groups.APIS)}
    async with Writer(address, f"sequence{seed}") as writer:
        for step in generate(seed, versions):
            if step.api in CHANGES:
                assert await writer.run(step) != {"error_code": "TimeoutError"}, step


async def write_history(address, seed):
    async with Writer(address, f"history{seed}") as writer:
        await UnobservedHistory(writer, seed).run()


async def write_truncated(address, prefix):
    """For each codec, a log that starts inside a batch. Also one that was emptied, and one that retention has cut."""
    async with Writer(address, prefix) as writer:
        for codec, offset in [*((codec, 2) for codec in range(len(CODECS))), (0, -1)]:
            await writer.create(name := f"@codec{codec}-from{offset}")
            for _ in range(3):
                await writer.append(name, [(size, b"k") for size in (30, None, 0, 900, 30)], codec=codec)
            await writer.truncate(name, offset)
        await writer.expire(Step("Produce", 9, {"sizes": [4000, 20_000, 4000, 20_000], "kept": 2}))


async def write_rolled(address, prefix):
    """Each batch has its own segment and the next codec."""
    async with Writer(address, prefix) as writer:
        await writer.create("@t", {"segment.bytes": 1024})
        for number in range(2 * len(CODECS)):
            await writer.append("@t", [(1100, b"k"), (30, None), (None, b"k")], codec=number % len(CODECS))


async def write_compacted(address, codec, times):
    """Of every batch, only the second record stays."""
    async with Writer(address, f"compacted{codec}-{times}") as writer:
        await writer.create("@t", COMPACTED | {"message.timestamp.type": times})
        for number in range(6):
            await writer.append("@t", [(600, b"same"), (600, b"%d" % number), (600, b"same")], codec=codec)
        await writer.append("@t", [(1100, b"same")], codec=codec)
        await writer.compacted_to("@t", [1, 4, 7, 10, 13, 16, 18])


async def write_aborted(address):
    """Logs that end in an aborted transaction. Each letter is a record, and capitals are aborted."""
    logs = {"last": "abc XYZ", "long": "a " + "X" * 300, "inner": "X a YY b Z", "all": "XY Z"}

    def write():
        producer = ck.Producer({"bootstrap.servers": address, "transactional.id": "aborted"})
        producer.init_transactions(300)
        for name, words in logs.items():
            producer.list_topics(f"aborted.{name}", 300)
            for word in words.split():
                producer.begin_transaction()
                for letter in word:
                    producer.produce(f"aborted.{name}", letter * 700)
                assert not producer.flush(300)
                (producer.abort_transaction if word.isupper() else producer.commit_transaction)(300)

    async with Writer(address, "aborted") as writer:
        for name in logs:
            await writer.create(f"@{name}")
        await asyncio.to_thread(write)


async def write_without_last_record(address):
    """The broker must be of release 0.3.0, which lets a log's final tombstones expire."""
    values, tombstones = ([(size, b"%d" % number + bytes(400)) for number in range(3)] for size in (9, None))
    kept = [(9, b"kept%d" % number) for number in range(4)]
    logs = {
        "own-segment": ([kept + values, tombstones], [0, 1, 2, 3], 0),
        "same-segment": ([kept + values + tombstones], [0, 1, 2, 3], 0),
        "many-segments": ([values + kept, *[tombstones] * 4], [3, 4, 5, 6], 4),
        "nothing-left": ([values, tombstones], [], 0),
        "nothing-retained": ([kept + values, tombstones], [0, 1, 2, 3], 5),
    }

    async def write(prefix, batches, offsets, start):
        async with Writer(address, prefix) as writer:
            await writer.create("@t", COMPACTED)
            for batch in batches:
                await writer.append("@t", batch)
            await writer.compacted_to("@t", offsets)
            await writer.truncate("@t", start)

    await asyncio.gather(*(write(prefix, *each) for prefix, each in logs.items()))
