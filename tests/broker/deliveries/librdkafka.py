"""The client program on librdkafka. `clients.Client` describes its input and output."""

import sys
import threading
import time
from functools import partial

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

SILENT_SECONDS = 30


def write(line):
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def report(number, error, message):
    offset = -1 if error or message.offset() is None else max(message.offset(), -1)
    write(f"failed {number} {error.name()}" if error else f"delivered {number} {offset}")


class Tail:
    """A consumer that is replaced if librdkafka deadlocks (https://github.com/confluentinc/librdkafka/issues/5476).

    Only that ends its statistics, which come from a timer of its main thread. So a stall that a broker causes remains.
    """

    def __init__(self, settings, topic, partitions):
        self._settings = settings | {"statistics.interval.ms": 1000, "stats_cb": self._note_life}
        self._topic, self._positions = topic, [OFFSET_BEGINNING] * partitions
        self._consumers = []
        """The last is in use. Closing or freeing one of the others would block."""
        self._open()

    def _note_life(self, _=None):
        self._alive_at = time.monotonic()

    def _open(self):
        self._consumers.append(consumer := Consumer(self._settings))
        consumer.assign([TopicPartition(self._topic, *each) for each in enumerate(self._positions)])
        self._note_life()

    def poll(self):
        began = time.monotonic()
        records = self._consumers[-1].consume(1000, 0)
        for each in records:
            if each.error():
                print(each.error(), file=sys.stderr)
            else:
                self._positions[each.partition()] = each.offset() + 1
                write(f"consumed {each.partition()} {each.offset()}")
        if not records and began - self._alive_at > SILENT_SECONDS:
            write(f"deadlocked {len(self._consumers)} consumer")
            self._open()


def poll(producer, tail):
    while True:
        producer.poll(0.05)
        tail.poll()


def main(servers, name, tailed, partitions):
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "debug": "eos"})
    tail = Tail({"bootstrap.servers": servers, "group.id": name}, tailed, int(partitions))
    threading.Thread(target=poll, args=(producer, tail), daemon=True).start()
    for topic, partition, number in map(str.split, sys.stdin):
        try:
            producer.produce(topic, f"{name} {number}", partition=int(partition), on_delivery=partial(report, number))
        except KafkaException as error:
            report(number, error.args[0], None)


if __name__ == "__main__":
    main(*sys.argv[1:])
