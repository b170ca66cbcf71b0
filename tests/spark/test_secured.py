"""Spark, streams and autorecovery with mutual TLS and SASL on the bookies and on ZooKeeper."""

import asyncio
from contextlib import closing

import pytest

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.config import ClientConfiguration
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.support.certificates import Pki
from tests.support.secure_zookeeper import SecureZooKeeper
from tests.support.secured import DIGEST_JAAS, PATIENT, SASL_BOOKIE, sasl_client
from tests.support.waiting import wait_until

PASSWORD = "ledger-s3cret"


@pytest.fixture
def secured(tmp_path):
    """The URI, and the settings of clients and of bookies."""
    pki = Pki(tmp_path / "pki")
    with closing(SecureZooKeeper(tmp_path / "zookeeper", pki)) as zookeeper:
        shared = sasl_client(tmp_path) | zookeeper.client_settings(other_sections=DIGEST_JAAS)
        shared |= PATIENT | {"zkTimeout": 30_000}
        bookie = SASL_BOOKIE | {
            "tlsRequired": "true",
            "autoRecoveryDaemonEnabled": "true",
            "bookieRestartGracePeriodSec": 0,
        }
        yield zookeeper.uri("/ledgers"), shared | pki.client_settings(), shared | pki.bookie_settings() | bookie


def run_jobs(spark, uri, settings, ledger_id, checkpoint):
    """Copy the ledger to a stream, and that stream to another; return the result."""
    options = {"uri": uri} | {f"bk.{key}": str(value) for key, value in settings.items()}
    config = ClientConfiguration.from_mapping(settings)
    with (
        bookkeeper.sync.connect(uri, config=config) as client,
        bookkeeper.sync.open_namespace("/streams", client=client, create=True),
    ):
        rows = bookkeeper.spark.read_ledgers(spark, ledgers=ledger_id, password=PASSWORD, **options).select("payload")
        assert "s3cret" not in rows._jdf.queryExecution().toString()
        (password_file := checkpoint.with_name("password")).write_text(f"{PASSWORD}\n")
        same = bookkeeper.spark.read_ledgers(spark, ledgers=ledger_id, passwordFile=str(password_file), **options)
        options["uri"] = uri.replace("zk:", "distributedlog:").replace("/ledgers", "/streams")
        same.select("payload").write.format("bookkeeper").mode("append").save(stream="first", **options)
        records = spark.readStream.format("bookkeeper").load(stream="first", startingOffsets="earliest", **options)
        sink = records.select("payload").writeStream.format("bookkeeper").trigger(availableNow=True)
        sink.start(stream="second", checkpointLocation=str(checkpoint), **options).awaitTermination()
        return [
            bytes(row.payload) for row in spark.read.format("bookkeeper").load(stream="second", **options).collect()
        ]


def lose_a_bookie(cluster, client, payloads):
    """Write a ledger, stop one of its bookies, and return its id once autorecovery has repaired it."""
    with client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3, password=PASSWORD.encode()) as writer:
        writer.append_many(payloads)
    before = client.get_ledger_metadata(writer.id).ensembles[0]
    (spare,) = {bookie.id for bookie in cluster.bookies} - set(before)
    next(bookie for bookie in cluster.bookies if bookie.id == before[0]).process.terminate()
    wait_until(lambda: spare in client.get_ledger_metadata(writer.id).ensembles[0], "the ledger is repaired")
    assert list(client.list_entries_of(writer.id, spare)) == list(range(len(payloads)))
    return writer.id


@pytest.mark.long
@pytest.mark.zookeeper
def test_autorecovery_and_spark_on_a_secured_cluster(spark, secured, tmp_path):
    uri, settings, bookie_settings = secured
    payloads = [b"%03d" % n for n in range(100)]
    cluster = LocalCluster(RealRuntime(), tmp_path / "cluster", 4, uri=uri, settings=bookie_settings)
    with asyncio.Runner() as loop:
        try:
            loop.run(cluster.start())
            with bookkeeper.sync.connect(uri, config=ClientConfiguration.from_mapping(settings)) as client:
                ledger_id = lose_a_bookie(cluster, client, payloads)
            copied = run_jobs(spark, uri, settings, ledger_id, tmp_path / "checkpoint")
        finally:
            loop.run(cluster.stop())
    assert sorted(copied) == payloads
    files = [*(tmp_path / "checkpoint").rglob("*"), *(bookie.log for bookie in cluster.bookies)]
    assert not [path for path in files if path.is_file() and b"s3cret" in path.read_bytes()]
