"""Random histories of a compacted topic, and what a client sees once both servers have compacted them."""

import asyncio
import random

from tests.simulator.workloads.broker.client import produce_request, produce_result

from .session import _fetch, _first, build_batch, records_from, whole_batches
from .steps import LONG, TIME

CLEANER = {"log.cleaner.enable": "true", "log.cleaner.backoff.ms": 50, "log.cleaner.dedupe.buffer.size": 4 << 20}
TOPIC = "@t"
KEYS = [b"", *(b"key%d" % number for number in range(7))]


class History:
    """One seed's requests to one server. Timestamps rise with the offsets, which makes Kafka roll at every batch."""

    def __init__(self, session, seed):
        self.session, self.rng = session, random.Random(seed)
        self.keeps_tombstones, self.policy = seed % 2, ("compact", "compact,delete")[seed // 2 % 2]
        self.ends_in_tombstone = seed // 4 % 2 == 0
        self.end = 0

    async def run(self):
        session, rng, seen = self.session, self.rng, {}
        configs = {"cleanup.policy": self.policy, "min.cleanable.dirty.ratio": 0, "max.compaction.lag.ms": 1}
        configs |= {} if self.keeps_tombstones else {"delete.retention.ms": 0}
        await session.create(TOPIC, configs | ({} if session.is_kafka else {"segment.bytes": 1024}))
        producer = (await session.call("InitProducerId", 0, transactional_id=None))["producer_id"], 0, 0
        first = await self.append([(9, key) for key in KEYS], producer=producer)
        for number in range(2):
            for _ in range(rng.randint(2, 8)):
                records = [(rng.choice([None, 0, 30, 900]), rng.choice(KEYS)) for _ in range(rng.randint(1, 5))]
                await self.append(records, codec=rng.choice([0, 1, 3, 4]))  # Kafka rewrites Snappy in another framing
            await self.settle()
            seen[f"round {number}"] = await self.observe() | {
                "retry": (await self.produce(first))["base_offset"],
                "keyless": await self.produce(build_batch([(1, b"k", TIME, ()), (1, None, TIME, ())])),
            }
        seen["deletion"] = await self.delete_records()
        return session.symbolic(seen | {"after deletion": await self.observe()})

    async def delete_records(self):
        topics = [{"name": TOPIC, "partitions": [{"offset": self.rng.randrange(self.end)}]}]
        return await self.session.call("DeleteRecords", 2, topics=topics, timeout_ms=LONG)

    async def produce(self, batch):
        return produce_result(await self.session.call("Produce", 9, **produce_request(TOPIC, 0, batch)))

    async def append(self, records, **options):
        timed = [(*record, TIME + 9 * at, (("at", b"%d" % at),)) for at, record in enumerate(records, self.end)]
        batch = build_batch(timed, **options)
        assert (await self.produce(batch))["base_offset"] == self.end
        self.end += len(records)
        return batch

    async def settle(self):
        """Cause two passes over all records. Kafka starts one only for new records before its active segment.

        In half of the histories, the log ends with a tombstone that must stay. An earlier one could first reach
        Kafka's cleaner in the last pass, which only starts its expiry.
        """
        for is_last in False, True:
            await self.append([(1, b"twice")] * 2)
            await self.append([(1100, b"once%d" % self.end)])
            if self.ends_in_tombstone and is_last:
                await self.append([(None, b"last%d" % self.end + bytes(1100))])  # large enough to end a segment
            await self.session.poll(self.read, lambda found: len({each[2] for each in found}) == len(found))
        if not self.keeps_tombstones:
            await self.session.poll(self.read, lambda found: all(each[1] is not None for each in found[:-1]))
            await asyncio.sleep(1)  # several rounds of the cleaner, in which nothing more may disappear

    async def read(self, offset=0):
        records = []
        while offset < self.end:
            found = _first(await self.session.call("Fetch", 12, **_fetch(TOPIC, 0, offset)), "responses")
            if found["error_code"]:
                return found["error_code"]
            records += (fetched := records_from(offset, found["records"]))
            assert fetched or self.session.is_kafka, f"a fetch at {offset} of {self.end} returned no record"
            for batch in whole_batches(found["records"]):
                offset = int.from_bytes(batch[:8]) + int.from_bytes(batch[23:27]) + 1
        return records

    async def observe(self):
        times = -2, -1, *(TIME + 9 * at for at in range(0, self.end + 3, 3))
        return {
            "from offset": {str(offset): await self.read(offset) for offset in range(self.end)},
            "at time": {str(time): await self.session.offset(TOPIC, 0, time) for time in times},
        }
