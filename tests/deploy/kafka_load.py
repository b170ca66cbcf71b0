"""A light Kafka load, and the checks that no record is lost, repeated or reordered. It needs only confluent-kafka.

    python kafka_load.py check SERVERS        produce until SIGTERM, read the topic back, and exit with 1 after a fault
    python kafka_load.py produce SERVERS RUN  produce until SIGTERM, consume in two groups, and print each event as JSON
    python kafka_load.py read SERVERS         print the topic's records as JSON

SERVERS can also be a profile in JSON.
A record's key is its run and number, which also determine its partition and value.
"""

import hashlib
import json
import logging
import signal
import sys
import time
from collections import Counter, deque
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

TOPIC, PARTITIONS = "verified", 6
BURST, BURST_SECONDS = 24, 0.1
MAX_BACKLOG = 50_000
CLIENT = {"enable.metrics.push": False, "log_level": 0}
GROUPS = {"dynamic": {}, "static": {"group.instance.id": "follower"}}


class Record(NamedTuple):
    run: int
    number: int
    partition: int
    offset: int
    """Negative in the acknowledgement of a duplicate whose offset the broker has forgotten."""


def settings_for(servers):
    if not servers.endswith(".json"):
        return {**CLIENT, "bootstrap.servers": servers}
    with open(servers) as profile:
        return CLIENT | json.load(profile)


def value_of(key):
    digest = hashlib.sha256(key).digest()
    return digest * (1000 if digest[0] == 0 else 1 + digest[0] // 16)


def record_of(message):
    assert message.value() == value_of(message.key()), f"record {message.key()} has a wrong value"
    offset = -1 if message.offset() is None else message.offset()
    return Record(*map(int, message.key().split(b".")), message.partition(), offset)


class Follower(logging.Handler):
    """The only member of a group. It keeps librdkafka's latest debug lines, to explain a fatal error."""

    def __init__(self, settings, group):
        super().__init__()
        self.group, self._lines, logger = group, deque(maxlen=200), logging.Logger(group)
        logger.addHandler(self)
        member = {"group.id": group, "session.timeout.ms": 10_000, **GROUPS[group]}  # a killed run soon leaves
        debug = {"debug": "cgrp", "log_level": 7, "logger": logger}
        self._consumer = Consumer({**settings, **member, **debug, "auto.offset.reset": "earliest"})
        self._consumer.subscribe([TOPIC])

    def emit(self, record):
        self._lines.append(f"{record.created:.3f} {record.getMessage()[:300]}")

    def records(self):
        for message in self._consumer.consume(10_000, 0):
            if not (error := message.error()):
                yield record_of(message)
            elif error.fatal() or error.code() == KafkaError._FATAL:
                self._consumer.poll(0.5)  # delivers the remaining lines
                print("\n".join([*self._lines, f"the {self.group} member failed: {error}"]))
                raise KafkaException(error)


class EpochBumps(logging.Handler):
    """Collects librdkafka's reasons for a new producer epoch, in which no broker can recognize an earlier batch."""

    def __init__(self):
        super().__init__()
        self.lines, logger = deque(), logging.Logger("producer")
        logger.addHandler(self)
        self.settings = {"debug": "eos", "log_level": 7, "logger": logger}

    def emit(self, record):
        if "bump" in (line := record.getMessage()).lower():
            self.lines.append(f"{record.created:.3f} {line[:300]}")


def produce(servers, run):
    """Yield events for ever. After SIGTERM, produce no more, and yield "finished" once nothing is in flight."""
    settings, stopped, delivered = settings_for(servers), [], []
    signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
    bumps = EpochBumps()
    producer = Producer({**settings, **bumps.settings, "enable.idempotence": True, "message.timeout.ms": 0})
    followers = [Follower(settings, group) for group in GROUPS]
    sent = 0
    while True:
        for _ in range(0 if stopped or len(producer) > MAX_BACKLOG else BURST):
            key = f"{run}.{sent}".encode()
            producer.produce(TOPIC, value_of(key), key, sent % PARTITIONS, lambda *result: delivered.append(result))
            sent += 1
        time.sleep(BURST_SECONDS)
        producer.poll(0)
        for error, message in delivered:
            assert not error, f"record {message.key()} failed: {error}"
            yield "acknowledged", record_of(message), time.time(), message.latency()
        delivered.clear()
        while bumps.lines:
            yield "bumped", bumps.lines.popleft()
        for follower in followers:
            for record in follower.records():
                yield "consumed", record, follower.group
        if stopped and not len(producer):
            yield ("finished",)


def read(servers):
    """Yield an event for each stored record. Those of a partition are in order."""
    consumer = Consumer({**settings_for(servers), "group.id": "reader", "enable.partition.eof": True})
    consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
    unfinished = set(range(PARTITIONS))
    while unfinished:
        for message in consumer.consume(10_000, 0.2):
            if not message.error():
                yield "stored", record_of(message)
            elif message.error().code() == KafkaError._PARTITION_EOF:
                unfinished.discard(message.partition())


def violations(stored, acknowledged, consumed=()):
    """Compare the topic's records with those that clients saw. Return the offending records by kind of fault."""
    found = {each for record in stored for each in (record, record._replace(offset=-1))}
    copies, last, reordered = Counter(record[:2] for record in stored), {}, []
    for record in stored:
        if record[:2] < last.get(record.partition, ()):
            reordered.append(record)
        last[record.partition] = record[:2]
    faults = {
        "lost": [record for record in acknowledged if record not in found],
        "consumed but not stored": [record for record in consumed if record not in found],
        "repeated": [record for record in stored if copies[record[:2]] > 1],
        "reordered": reordered,
    }
    return {kind: records for kind, records in faults.items() if records}


def summary(faults):
    return "; ".join(f"{len(records)} {kind}, first {records[0]}" for kind, records in faults.items())


def create_topic(servers):
    admin = AdminClient(settings_for(servers))
    try:
        admin.create_topics([NewTopic(TOPIC, PARTITIONS)], request_timeout=300)[TOPIC].result()
    except KafkaException as error:
        if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise


def check(servers):
    """Print a line after every 500 acknowledgements. A later call on the same topic is a later run."""
    create_topic(servers)
    seen = {"acknowledged": [], "consumed": [], "bumped": []}
    for event, *fields in produce(servers, int(time.time())):
        if event == "finished":
            break
        seen[event].append(fields[0])
        if event == "acknowledged" and not len(seen[event]) % 500:
            print("acknowledged", len(seen[event]))
    stored = [record for _, record in read(servers)]
    if faults := violations(stored, seen["acknowledged"], seen["consumed"]):
        sys.exit(f"{summary(faults)}; the producer's epoch bumps: {seen['bumped']}")
    print(f"verified {len(seen['acknowledged'])} of {len(stored)} stored records")


def main(action, *arguments):
    sys.stdout.reconfigure(line_buffering=True)
    if action == "check":
        check(*arguments)
    else:
        for event in {"produce": produce, "read": read}[action](*arguments):
            print(json.dumps(event))


if __name__ == "__main__":
    main(*sys.argv[1:])
