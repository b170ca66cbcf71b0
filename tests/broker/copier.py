"""Copies a topic in transactions with librdkafka, in the group `g` with the consumer protocol.

Its arguments are the servers, the source and the target. Each copy starts with the client's name. It prints
`owns PARTITION TIME` and `frees PARTITION TIME`, and starts again after an error.
"""

import sys
import time
from contextlib import closing

import confluent_kafka as ck


def copy(servers, source, target):
    def report(event, partitions):
        for each in partitions:
            print(event, each.partition, time.time_ns() // 1_000_000, flush=True)

    def revoked(_, partitions):
        batch[:] = [each for each in batch if each.partition() not in {one.partition for one in partitions}]
        report("frees", partitions)

    settings, batch = {"bootstrap.servers": servers, "log_level": 0}, []
    # librdkafka waits for a group coordinator that has left the cluster until another connection closes.
    producer = ck.Producer(settings | {"transactional.id": "librdkafka", "connections.max.idle.ms": 10_000})
    producer.init_transactions()
    settings |= {"group.id": "g", "group.protocol": "consumer", "auto.offset.reset": "earliest"}
    with closing(ck.Consumer(settings | {"enable.auto.commit": False})) as consumer:
        consumer.subscribe([source], on_assign=lambda _, partitions: report("owns", partitions), on_revoke=revoked)
        while True:
            while (message := consumer.poll(0 if batch else 1)) is not None or not batch:
                batch += [message] if message is not None and not message.error() else []
            producer.begin_transaction()
            for each in batch:
                producer.produce(target, b"librdkafka " + each.value())
            time.sleep(0.5)
            ends = {each.partition(): each.offset() + 1 for each in batch}
            offsets = [ck.TopicPartition(source, *each) for each in ends.items()]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
            producer.commit_transaction()
            batch.clear()


if __name__ == "__main__":
    while True:
        try:
            copy(*sys.argv[1:])
        except ck.KafkaException as error:
            print(error, flush=True)
