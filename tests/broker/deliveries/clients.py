"""The client processes, what they report, and the comparison of those reports with a log."""

import asyncio
import re
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from tests.chaos.process import PATIENCE, REPOSITORY

KEPT, PARTITIONS = "kept", 3

TIMEOUTS = {"_MSG_TIMED_OUT", "TimeoutException"}
MISSING_TOPIC = {"UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC", "_UNKNOWN_PARTITION", "_DESTROY"}
"""librdkafka reports the last one for the records that were in flight when it dropped their partition."""
CAUSED_BY_BROKER = re.compile(r".*(skipped sequence numbers|Fatal).*")
"""In librdkafka's log: a new epoch after OUT_OF_ORDER_SEQUENCE_NUMBER, or the end of the producer."""


@dataclass(slots=True)
class Sent:
    topic: str
    partition: int
    time: float
    offset: int | None = None
    """As reported on delivery. -1 if the report has none."""
    may_repeat: bool = False
    """Whether the client gave up on a record while this one was outstanding, which makes it renumber its batches."""


class Client:
    """A process that produces a record for each line `TOPIC PARTITION NUMBER`, and consumes the topic `KEPT`.

    It prints `delivered NUMBER OFFSET`, `failed NUMBER ERROR` and `consumed PARTITION OFFSET`.
    """

    def __init__(self, log, command):
        self.name, self.log, self._command = log.stem, log, command
        self.sent, self.outstanding, self.positions, self.counts = [], {}, [0] * PARTITIONS, Counter()

    async def start(self, servers):
        with self.log.open("wb") as log:
            arguments, pipe = (servers, self.name, KEPT, str(PARTITIONS)), asyncio.subprocess.PIPE
            self._process = await asyncio.create_subprocess_exec(
                *self._command, *arguments, stdin=pipe, stdout=pipe, stderr=log, cwd=REPOSITORY
            )

    async def kill(self):
        if self._process.returncode is None:
            self._process.kill()
        await self._process.communicate()

    def send(self, topic, partition):
        number = len(self.sent)
        self.sent.append(Sent(topic, partition, time.monotonic()))
        self.outstanding[number] = self.sent[-1]
        self._process.stdin.write(f"{topic} {partition} {number}\n".encode())

    async def follow(self):
        async for line in self._process.stdout:
            self.handle(*line.decode().split())
        raise AssertionError(f"{self.name} has exited: {self.last_output()}")

    def last_output(self):
        return self.log.read_text()[-2000:]

    def handle(self, event, number, result):
        number = int(number)
        self.counts[f"failed with {result}" if event == "failed" else event] += 1
        if event == "consumed":
            expected = self.positions[number]
            assert int(result) == expected, f"{self.name} consumed offset {result} of {number} instead of {expected}"
            self.positions[number] += 1
        elif event == "delivered":
            self.outstanding.pop(number).offset = int(result)
        else:
            for each in self.outstanding.values() if result in TIMEOUTS else ():
                each.may_repeat = True
            record = self.outstanding.pop(number)
            assert result in TIMEOUTS or (result in MISSING_TOPIC and record.topic != KEPT), (self.name, record, result)

    def delivered(self, topic, since):
        """Return the numbers of a topic's delivered records that were sent after a time."""
        return [
            n
            for n, each in enumerate(self.sent)
            if each.topic == topic and each.time > since and each.offset is not None
        ]

    def check(self, delivered, log):
        """Compare the reports of these records with a topic's log, which has values by partition and offset."""
        stored, latest = set(), {}
        for (partition, offset), value in sorted(log.items()):
            if value.split()[0] != self.name:
                continue
            record = self.sent[number := int(value.split()[1])]
            if number in stored:
                assert record.may_repeat, f"{value} is stored again at {offset}: {record}"
                self.counts["repeats after a timeout"] += 1
            else:
                assert number > latest.get(partition, -1), f"{value} is out of order at {offset}: {record}"
                latest[partition] = number
            stored.add(number)
        for number in delivered:
            record, value = self.sent[number], f"{self.name} {number}"
            assert number in stored, f"{value} was reported as delivered, and is not stored: {record}"
            assert record.offset < 0 or log.get((record.partition, record.offset)) == value, f"misplaced: {record}"
        self.counts["compared"] += len(delivered)


def read_log(servers, topic):
    """Return a topic's values by partition and offset, as librdkafka reads them. Blocks."""
    settings = {"group.id": "-", "enable.auto.commit": False, "enable.partition.eof": True, "log_level": 0}
    log, ended, deadline = {}, set(), time.monotonic() + PATIENCE
    with closing(Consumer({"bootstrap.servers": servers, "auto.offset.reset": "earliest", **settings})) as consumer:
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
        while len(ended) < PARTITIONS:
            assert time.monotonic() < deadline, f"only the partitions {ended} of {topic} could be read"
            for each in consumer.consume(10_000, 0.2):
                if not each.error():
                    log[each.partition(), each.offset()] = each.value().decode()
                elif each.error().code() == KafkaError._PARTITION_EOF:
                    ended.add(each.partition())
    return log
