"""Moves money between accounts in Kafka transactions, exactly once however often it is killed.

    python3 examples/transfers.py 127.0.0.1:9092 100
    bookkeeper spark to-table postings /tmp/postings

Each transfer is a debit and a credit in the topic `postings`. Every fifth is declined after its debit, and aborted. The
number of the next transfer is committed in the same transaction, in a group's offset metadata. The group
consumes nothing, so its lag has no meaning.
"""

import argparse
import json
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition

TOPIC = "postings"
ACCOUNTS = ("cash", "rent", "savings")


def check(error, _message) -> None:
    if error is not None:
        raise SystemExit(f"a posting was not stored: {error}; the next run repeats its transfer")


def main(servers: str, count: int) -> None:
    failover = {"connections.max.idle.ms": 10_000}  # see "Transactions" in docs/reference/topics.md
    producer = Producer({"bootstrap.servers": servers, "transactional.id": "transfers"} | failover)
    producer.list_topics(TOPIC)  # creates it
    producer.init_transactions()  # aborts what a killed run has left open

    def post(number: int, account: str, cents: int) -> None:
        posting = json.dumps({"transfer": number, "account": account, "cents": cents})
        producer.produce(TOPIC, posting, account, on_delivery=check)

    with closing(Consumer({"bootstrap.servers": servers, "group.id": "transfers"})) as progress:
        [stored] = progress.committed([TopicPartition(TOPIC, 0)])
        for number in range(int(stored.metadata or 0), count):
            producer.begin_transaction()
            post(number, ACCOUNTS[number % 3], -100 - number)
            producer.flush()
            print(f"debited {number}", flush=True)
            if number % 5 == 4:
                producer.abort_transaction()
                continue
            post(number, ACCOUNTS[(number + 1) % 3], 100 + number)
            following = TopicPartition(TOPIC, 0, 0, metadata=str(number + 1))
            producer.send_offsets_to_transaction([following], progress.consumer_group_metadata())
            producer.commit_transaction()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("servers", help="the brokers' addresses")
    parser.add_argument("count", type=int, help="the number of transfers, including those of earlier runs")
    main(**vars(parser.parse_args()))
