"""The client program on librdkafka. `clients.Client` describes its input and output."""

import sys
import threading
from functools import partial

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition


def write(line):
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def report(number, error, message):
    offset = -1 if error or message.offset() is None else max(message.offset(), -1)
    write(f"failed {number} {error.name()}" if error else f"delivered {number} {offset}")


def poll(producer, consumer):
    while True:
        producer.poll(0.05)
        for each in consumer.consume(1000, 0):
            if not each.error():
                write(f"consumed {each.partition()} {each.offset()}")


def main(servers, name, tailed, partitions):
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "debug": "eos"})
    consumer = Consumer({"bootstrap.servers": servers, "group.id": name})
    consumer.assign([TopicPartition(tailed, index, OFFSET_BEGINNING) for index in range(int(partitions))])
    threading.Thread(target=poll, args=(producer, consumer), daemon=True).start()
    for topic, partition, number in map(str.split, sys.stdin):
        try:
            producer.produce(topic, f"{name} {number}", partition=int(partition), on_delivery=partial(report, number))
        except KafkaException as error:
            report(number, error.args[0], None)


if __name__ == "__main__":
    main(*sys.argv[1:])
