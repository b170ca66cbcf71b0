"""The nodes of `joined.py` serve their clients' profiles and keep their transactions, also after a restore."""

import shutil
from pathlib import Path

import confluent_kafka as ck
import pytest

import bookkeeper.sync
from tests.chaos.process import PATIENCE
from tests.support.programs import require
from tests.support.tables import FORMATS, query, rows

from . import joined
from .archives import CURRENT, archives, case
from .cluster import ROOT
from .joined import BATCHED, COMMITTED, JOIN
from .operated import CENTURY, command
from .test_stored_clusters import payloads

pytestmark = [
    pytest.mark.parametrize("archive", [case(each, long=True) for each in archives("joined")]),
    pytest.mark.usefixtures("unpacked"),
]


@pytest.mark.parametrize("restores", [False, True])
def test_only_committed_records_and_offsets_are_served(archive, restores):
    require("etcd")
    if restores:
        shutil.rmtree("etcd")
        command("cluster", "recover", "--force", "--dir", ROOT, "--backup", "early.backup", *JOIN)
    with joined.running(), joined.consuming() as consumer:
        joined.begin("teller", b"new", 5).abort_transaction(PATIENCE)
        ck.Producer(joined.client_settings(transactional_id="abandoned")).init_transactions(PATIENCE)
        [committed] = consumer.committed([ck.TopicPartition("transfers", 0)], PATIENCE)
        assert committed.offset == 3
        joined.begin("teller", b"last", 5).commit_transaction(PATIENCE)
        consumer.assign([ck.TopicPartition("transfers", 0, 0)])
        assert [consumer.poll(PATIENCE).value() for _ in range(3)] == [*COMMITTED, b"last"]
        with joined.open_namespace() as namespace:
            assert [each.value for each in namespace.topics.read("transfers", "earliest")] == [*COMMITTED, b"last"]
            assert joined.publish(namespace).already
            assert payloads(namespace, "published") == [b"row"]
            if Path("reader.profile").exists():
                check_later_formats(namespace)
            if Path("writer.profile").exists():
                if restores and archive.parent != CURRENT:  # a backup older than a day keeps newer topics closed
                    command("metadata", "resume-gc", "--conf", "conf/node.conf")
                check_batches(consumer)


def check_later_formats(namespace):
    assert "dropped" not in [each.name for each in namespace.topics.list()]
    assert namespace.topics.get("people").configs["retention.ms"] == str(1000 * CENTURY)
    assert joined.add_person(namespace, 2) == 2
    for name in FORMATS:
        assert rows(Path(name).absolute(), "id") == [(1,), (2,)]
        assert "email" not in query(Path(name).absolute()).column_names
    with bookkeeper.sync.open_namespace("/logs", profile="reader.profile") as reading:
        assert payloads(reading, "published") == [b"row"]
        with pytest.raises(bookkeeper.BookKeeperError, match="role"):
            reading.delete("published")
    with pytest.raises(bookkeeper.BookKeeperError, match="revoked"):
        bookkeeper.sync.open_namespace("/logs", profile="left.profile")


def check_batches(consumer):
    written = [(codec.encode(), value) for codec, values in BATCHED.items() for value in values]
    consumer.assign([ck.TopicPartition("batches", 0, 0)])
    assert [(each.key(), each.value()) for each in consumer.consume(len(written), PATIENCE)] == written
    with bookkeeper.sync.open_namespace("/logs", profile="writer.profile") as writing:
        with writing.topics.open_producer("batches") as producer:
            producer.send(b"later", key=b"key")
        found = [(each.key, each.value) for each in writing.topics.read("batches", "earliest")]
    assert found == [*written, (b"key", b"later")]
