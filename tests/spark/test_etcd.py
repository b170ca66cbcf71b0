"""A cluster moves from SQLite to etcd, repairs a lost bookie and takes exactly-once writes."""

import os

import pytest

import bookkeeper
from bookkeeper.bookie.storage.gc.store_guard import REVIEW_SECONDS
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.support.commands import run_command
from tests.support.waiting import until

ENTRIES = [b"entry %d" % n for n in range(100)]
SETTINGS = {"autoRecoveryDaemonEnabled": "true", "bookieRestartGracePeriodSec": 0}


async def command(*words):
    ended = await run_command(words, os.environ)
    assert ended.code == 0, ended.err
    return ended.out


async def resume_gc(uri):
    """A bookie that starts late may find its ledgers re-replicated, and reports them until its first review."""

    async def resumes():
        ended = await run_command(("metadata", "resume-gc", "--uri", uri), os.environ)
        assert ended.code == 0 or b"whose metadata does not list it" in ended.err, ended.err
        return ended.code == 0

    await until(resumes, "garbage collection resumes", 3 * REVIEW_SECONDS, pause=5)


def write_with_a_replayed_batch(spark, uri, directory, rows):
    (directory / "input").mkdir()
    (directory / "input" / "rows.txt").write_bytes(b"\n".join(rows))
    for _ in range(2):
        writer = spark.readStream.text(str(directory / "input")).repartition(2).writeStream.format("bookkeeper")
        writer = writer.options(uri=uri, stream="events", checkpointLocation=str(directory / "state"))
        writer.trigger(availableNow=True).start().awaitTermination()
        for name in ("0", ".0.crc"):  # as if the driver had died between publishing and recording it
            (directory / "state" / "commits" / name).unlink(missing_ok=name != "0")


@pytest.mark.long
async def test_a_cluster_moves_from_sqlite_to_etcd(spark, etcd_server, tmp_path):
    uri, backup = etcd_server.new_uri(), tmp_path / "metadata.backup"
    async with LocalCluster(RealRuntime(), tmp_path, 4, settings=SETTINGS) as old, bookkeeper.connect(old.uri) as bk:
        async with bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) as ledger:
            await ledger.append_many(ENTRIES)
        async with (
            bookkeeper.open_namespace("/streams", client=bk, create=True) as namespace,
            namespace.open_writer("events", create=True) as stream,
        ):
            await stream.append_many(ENTRIES)
    await command("metadata", "backup", backup, "--uri", old.uri)
    await command("metadata", "restore", backup, "--uri", uri)
    (tmp_path / "meta.db").unlink()
    for bookie in old.bookies:
        bookie.configuration.write_text(bookie.configuration.read_text().replace(old.uri, uri))

    async with LocalCluster(RealRuntime(), tmp_path, 4, uri=uri) as new, bookkeeper.connect(uri) as bk:
        await resume_gc(uri)
        ensemble = (await bk.get_ledger_metadata(ledger.id)).ensemble_at(0)
        lost, *other_holders = [bookie for bookie in new.bookies if bookie.id in ensemble]
        await new.kill(lost)

        async def repaired():
            return lost.id not in (await bk.get_ledger_metadata(ledger.id)).ensemble_at(0)

        await until(repaired)
        rows = [b"row %03d" % n for n in range(200)]
        await bk.close()
        address = f"distributedlog-{uri}?namespace=/streams"
        write_with_a_replayed_batch(spark, address, tmp_path, rows)  # Spark's session belongs to this thread
        read = (await command("stream", "read", "events", "--namespace", address)).splitlines()
        assert (read[:100], sorted(read[100:])) == (ENTRIES, rows)
        for bookie in other_holders:
            await new.kill(bookie)
        assert (await command("ledger", "read", ledger.id, "--uri", uri)).splitlines() == ENTRIES
