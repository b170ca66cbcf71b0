"""Appends lines to the topic `journal` as its only writer. A later run fences this one."""

import json
import sys
from pathlib import Path

from confluent_kafka import KafkaError, KafkaException, Producer


def main(profile: Path) -> None:
    producer = Producer(json.loads(profile.read_text()) | {"transactional.id": "journal-writer"})
    producer.init_transactions()  # fences the previous writer, and aborts its open transaction
    for line in sys.stdin:
        producer.begin_transaction()
        producer.produce("journal", line.rstrip("\n"), partition=0)
        producer.commit_transaction()
        print("committed", line, end="", flush=True)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    except KafkaException as error:
        if error.args[0].code() != KafkaError._FENCED:
            raise
        print("fenced: another writer has taken over")
