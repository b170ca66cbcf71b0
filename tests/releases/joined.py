"""Writes a node with the stored formats that 0.5.0 added, like `node.py`.

It has a join file, etcd's data, profiles, lists in parts, Kafka's transactions and a copy of a producer's state. Its
backup is older than all records, so a restore needs their labels, a receipt, and the pages in a coordinator's snapshot.
The keys in it protect nothing else.

From 0.6.0 on, it also has profiles with a role and a revocation, receipts of a deletion and a setting, a group with the
consumer protocol, a Python producer's segment, and tables that omit a field. From 0.7.0 on, it has a profile with the
role `write`, and a producer's batches that are stored as they came, in each codec and in an aborted transaction.
"""

import contextlib
import json
import os
from functools import partial
from pathlib import Path
from unittest.mock import patch

import confluent_kafka as ck
from confluent_kafka.admin import AdminClient

import bookkeeper
import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.runtime.ports import PORTS_VARIABLE, free_port
from tests.chaos.process import PATIENCE
from tests.support.tables import FORMATS
from tests.support.waiting import wait_until

from . import node
from .cluster import ROOT
from .operated import CENTURY, command

HOST = "127.0.0.1"
JOIN = "--join", f"{ROOT}/{HOST}.join"
OWN = "--conf", "conf/node.conf", "--namespace", "/logs"
COMMITTED = [b"first", b"second"]
BATCHED = {
    codec: [f"{codec} {n}".encode() * 40 for n in range(5)] for codec in ("none", "gzip", "snappy", "lz4", "zstd")
}
PUBLISHED = bookkeeper.PublishKey("sink", 0)


def running():
    """The only node runs the store, so an old cluster is upgraded while that node waits for its broker."""
    upgrade = partial(command, "metadata", "upgrade", "--force", "--conf", "conf/node.conf")
    return node.running(*JOIN, "--broker", "--bookies", "3", if_refused=upgrade)


def open_namespace():
    return bookkeeper.sync.open_namespace("/logs", profile="app.profile")


def client_settings(**more):
    return json.loads(Path("shop.librdkafka.json").read_text()) | {k.replace("_", "."): v for k, v in more.items()}


@contextlib.contextmanager
def consuming():
    with contextlib.closing(ck.Consumer(client_settings(group_id="billing", enable_auto_commit=False))) as consumer:
        yield consumer


def begin(name, value, offset):
    """Return a producer whose open transaction has a record and an offset."""
    producer = ck.Producer(client_settings(transactional_id=name))
    producer.init_transactions(PATIENCE)
    producer.begin_transaction()
    producer.produce("transfers", value, partition=0)
    with consuming() as consumer:
        offsets = [ck.TopicPartition("transfers", 0, offset)]
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), PATIENCE)
    assert not producer.flush(PATIENCE)
    return producer


def fill_the_log(namespace):
    """Make the coordinator write a snapshot."""
    with consuming() as consumer:
        while not namespace.info("__consumer_offsets/0").segments[0].truncation.value:
            for _ in range(100):
                consumer.commit(offsets=[ck.TopicPartition("deleted", 0, 0, "x" * 4000)], asynchronous=False)


def delete_records():
    producer, admin = ck.Producer(client_settings(enable_idempotence=True)), AdminClient(client_settings())
    producer.produce("deleted", b"value", partition=0)
    assert not producer.flush(PATIENCE)
    [deleted] = admin.delete_records([ck.TopicPartition("deleted", 0, 1)]).values()
    assert deleted.result(PATIENCE).low_watermark == 1


def publish(namespace):
    namespace.create("published", exist_ok=True)
    staging = namespace.stage(PUBLISHED.sink, PUBLISHED.epoch)
    with staging.open_segment("published") as segment:
        segment.append_batch([b"row"])
        draft = segment.finish()
    return namespace.publish_segments({"published": [draft]}, PUBLISHED, staging=staging)


def add_person(namespace, number, **options):
    """Store a record, update the tables, and return the offset that a group with the consumer protocol gets next."""
    with namespace.topics.open_producer("people") as producer:
        producer.send(json.dumps({"id": number, "email": "private"}).encode(), key=b"%d" % (number % 2))
    store = bookkeeper.ServerConfiguration.from_file("conf/node.conf").metadataServiceUri
    for name in FORMATS:
        where = f"distributedlog-{store}?namespace=/logs", "people", f"{ROOT}/{name}"
        bookkeeper.spark.to_table(None, *where, format=name, mode="latest", profile="app.profile", **options)
    settings = client_settings(group_id="mailing", group_protocol="consumer", auto_offset_reset="earliest")
    with contextlib.closing(ck.Consumer(settings)) as consumer:
        consumer.subscribe(["people"])
        consumer.commit(record := consumer.poll(PATIENCE), asynchronous=False)
    return record.offset()


def write_later_formats(namespace):
    for name in ("reader", "left"):
        command("profile", "create", name, "--role", "read", *JOIN, "--namespace", "/logs")
    command("profile", "revoke", "left", *JOIN, "--namespace", "/logs")
    namespace.topics.delete("dropped")
    namespace.topics.alter("people", configs={"retention.ms": str(1000 * CENTURY)})
    for number in range(2):
        assert add_person(namespace, number, omit="email", updates="merge-on-read") == number


def write_batches(namespace):
    command("profile", "create", "writer", "--role", "write", *JOIN, "--namespace", "/logs")
    namespace.topics.create("batches", 1)
    for codec, values in BATCHED.items():
        producer = ck.Producer(client_settings(transactional_id="batcher", compression_type=codec))
        producer.init_transactions(PATIENCE)
        for end in producer.abort_transaction, producer.commit_transaction:
            producer.begin_transaction()
            for value in values:
                producer.produce("batches", value, codec, partition=0)
            assert not producer.flush(PATIENCE)
            end(PATIENCE)
    assert all(each.holds_batches for each in namespace.info("batches/0").segments)


def main():
    with patch.dict(os.environ, {PORTS_VARIABLE: "9300-9899"}):  # the records fix the ports
        bookies, broker, etcd = free_port(3), free_port(), free_port(3)
    settings = node.SETTINGS | {
        "bookiePort": bookies,
        "allowLoopback": "true",
        "allowTooFewMachines": "true",
        "broker.listeners": f"SASL_SSL://{HOST}:{broker}",
        "broker.offsets.topic.num.partitions": 1,
        "broker.offsets.retention.minutes": CENTURY // 60,
    }
    Path("node.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    command("cluster", "create", HOST, "--dir", ROOT, "--etcd-port", str(etcd))
    with running():
        rights = "--read=*", "--write=*", "--group=*", "--transactional-id=*"
        role = () if bookkeeper.__version__ == "0.5.0" else ("--role", "full")
        command("profile", "create", "app", *role, *JOIN, "--namespace", "/logs")
        command("profile", "create", "shop", "--kafka", *rights, *JOIN, "--namespace", "/logs")
        command("acl", "add", "--principal", "User:*", "--operation", "delete", "--topic", "deleted", *OWN)
        with open_namespace() as namespace:
            for name in ("transfers", "deleted", "dropped", "people"):
                namespace.topics.create(name, 1)
            command("metadata", "backup", "early.backup", "--conf", "conf/node.conf")
            begin("teller", COMMITTED[0], 1).commit_transaction(PATIENCE)
            begin("teller", b"aborted", 2).abort_transaction(PATIENCE)
            wait_until(lambda: not namespace.transactions.list(), "the abort is finished")
            fill_the_log(namespace)
            begin("teller", b"aborted", 2).abort_transaction(PATIENCE)
            begin("teller", COMMITTED[1], 3).commit_transaction(PATIENCE)
            delete_records()
            publish(namespace)
            if bookkeeper.__version__ != "0.5.0":
                write_later_formats(namespace)
            if bookkeeper.__version__ not in ("0.5.0", "0.6.0"):
                write_batches(namespace)
            begin("abandoned", b"open", 4)


if __name__ == "__main__":
    main()
