"""Clusters written by earlier releases (see `cluster.py`) open with all their data, and accept new writes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper
import bookkeeper.sync
from tests.long.process import ROOT, run

from . import cluster
from .archives import archives, case, engine_of, is_older, upgrade
from .cluster import ENTRIES, RECORDS

WITHOUT_STREAMS = {"a71b183"}
FIRST_WITH_STREAMS = "920782e"
WITH_INGEST = {archive.parent for archive in archives("operated")}

pytestmark = pytest.mark.usefixtures("unpacked")


@pytest.mark.parametrize(
    ("archive", "formats"),
    [
        *(case(each, "upgraded") for each in archives("cluster")),
        *(case(each, "upgraded", long=is_older(each)) for each in archives("engines")),
        *(case(each, "postponed", long=each.parent.name != FIRST_WITH_STREAMS) for each in archives("cluster")),
    ],
)
def test_stored_cluster_opens(archive, formats):
    """Bookies, ledgers and streams work before and after `metadata upgrade`."""
    release, engine = archive.parent.name, engine_of(archive)
    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client, engine):
        if formats == "upgraded":
            upgrade()
        check_ledgers(client)
        if release not in WITHOUT_STREAMS:
            with cluster.open_namespace() as namespace:
                check_streams(namespace)
                if engine is None:
                    check_spark_output(namespace)
                if Path("rows.jsonl").exists():
                    assert rows(namespace) == cluster.ROWS
                    check_ingest_checkpoint(namespace)


RESUME_INGEST = """
from bookkeeper.spark.launch import spark_session
from tests.releases.cluster import ingest

with spark_session("resume", "local[1]") as spark:
    ingest(spark)
    with open("rows.jsonl", "a") as source:
        print('{"id": 3, "name": "new"}', file=source)
    ingest(spark)
"""


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.parametrize("archive", [case(each) for each in archives("cluster") if each.parent in WITH_INGEST])
def test_ingest_resumes_from_the_stored_checkpoint(tmp_path):
    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client):
        run(sys.executable, "-c", RESUME_INGEST, cwd=tmp_path, PYTHONPATH=str(ROOT))
        with cluster.open_namespace() as namespace:
            assert rows(namespace) == [*cluster.ROWS, {"id": 3, "name": "new"}]


@pytest.mark.parametrize(
    "archive", [case(each, long=is_older(each)) for each in archives("engines") if engine_of(each) == "db"]
)
def test_stored_backup_is_restored_and_swapped_disks_are_refused(tmp_path):
    def command(*words):
        return subprocess.run([sys.executable, "-m", "bookkeeper", *words], capture_output=True, text=True)

    restored = f"sqlite://{tmp_path}/restored.db"
    assert command("metadata", "restore", "backup", "--uri", restored).returncode == 0
    with bookkeeper.sync.connect(restored) as new, bookkeeper.sync.connect(cluster.URI) as old:
        assert list(new.list_ledgers()) == list(old.list_ledgers())
    for source, target in (("disk1", "spare"), ("disk2", "disk1"), ("spare", "disk2")):
        Path("b1", source).rename(Path("b1", target))
    refusal = command("bookie", "--conf", "b1.conf")
    assert refusal.returncode != 0
    if (tmp_path / "b2/disk1/current/LABEL").exists():
        assert "its LABEL says ledger directory 2" in refusal.stderr
    else:
        assert "b1/disk1 holds the ledgers of ledger directory b1/disk2" in refusal.stderr


def check_ledgers(client):
    ids = list(client.list_ledgers())
    assert cluster.DELETED not in ids
    for ledger_id, digest in enumerate(cluster.DIGESTS):
        metadata = client.get_ledger_metadata(ledger_id)
        assert (metadata.digest_type.name, metadata.custom_metadata) == (digest, {"owner": b"release"})
    assert not client.is_closed(cluster.OPEN)
    for ledger_id in (*range(len(cluster.DIGESTS)), cluster.OPEN):
        for bookie in cluster.BOOKIES:
            assert list(client.list_entries_of(ledger_id, bookie)) == [*range(len(ENTRIES))]
    for ledger_id in (*range(len(cluster.DIGESTS)), cluster.STRIPED, cluster.OPEN):
        with client.recover_ledger(ledger_id, password=b"s") as reader:
            assert [entry.data for entry in reader] == ENTRIES
    with client.create_ledger(**cluster.SHAPE) as writer:
        assert writer.id > max(ids)
        assert writer.read_entry(writer.append(b"new")).data == b"new"


def payloads(namespace, name, **options):
    with namespace.open_reader(name, tail=False, **options) as reader:
        return [record.payload for record in reader]


def rows(namespace):
    with namespace.open_reader("typed", tail=False) as reader:
        return [record.row for record in reader]


def check_ingest_checkpoint(namespace):
    from bookkeeper.ingest.checkpoint import Checkpoint

    checkpoint = Checkpoint(f"file://{cluster.ROOT}/ingested", namespace.last_published)
    checkpoint.load("typed", None, namespace.exists)
    assert [known.size for known in checkpoint.state.files.values()] == [Path("rows.jsonl").stat().st_size]


def check_streams(namespace):
    for name in ("plain", "lz4", "published"):
        assert payloads(namespace, name) == RECORDS
    assert payloads(namespace, "plain", subscriber="billing") == RECORDS[4:]
    assert payloads(namespace, "truncated") == RECORDS[8:]
    assert namespace.codec("keyed") is bookkeeper.Codec.KV1
    (keyed,) = payloads(namespace, "keyed")
    assert bookkeeper.KeyedRecord.decode(keyed) == bookkeeper.KeyedRecord(**cluster.KEYED)

    with namespace.open_writer("crashed") as writer:
        writer.append(b"new")
    assert payloads(namespace, "crashed") == [*RECORDS, b"new"]

    assert namespace.last_published("sink").epoch == 7
    assert cluster.publish(namespace, 7).already
    assert not cluster.publish(namespace, 8).already
    assert payloads(namespace, "published") == RECORDS * 2


def check_spark_output(namespace):
    """Reads with the code that Spark's jobs use, without starting a JVM."""
    pytest.importorskip("pyspark")
    from pyarrow import fs, parquet

    from bookkeeper.spark.jobs.export_manifest import Manifest
    from bookkeeper.spark.streaming.offsets import Offset

    manifest = Manifest(fs.LocalFileSystem(), f"{cluster.ROOT}/export")
    assert manifest.summary()
    assert {ledger_id: each.entries for ledger_id, each in manifest.ledgers().items()} == {0: 20, 1: 20}
    exported = parquet.read_table([f"export/{path}" for path in sorted(manifest.paths())])
    assert exported["payload"].to_pylist() == ENTRIES * 2

    offset = Offset.from_json(json.loads(Path("checkpoint/offsets/0").read_text().splitlines()[-1]))
    with namespace.open_writer("plain") as writer:
        writer.append(b"new")
    assert payloads(namespace, "plain", start="{}/{}/{}".format(*offset.positions["plain"])) == [b"new"]

    assert payloads(namespace, "offloaded") == RECORDS
