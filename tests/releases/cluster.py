"""Writes a small cluster into the working directory, using the importable `bookkeeper`.

Cookies, namespace bindings and archive indexes contain paths. All of them are relative to the working directory here,
so the result opens anywhere without being edited.
"""

import asyncio
import contextlib
import importlib.util
import inspect
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import bookkeeper
import bookkeeper.sync
from bookkeeper.metadata import open_driver
from bookkeeper.runtime.real import RealRuntime

ROOT = "/proc/self/cwd"
URI = f"sqlite://{ROOT}/meta.db"
NAMESPACE = f"distributedlog-{URI}?namespace=/logs"
BOOKIES = ("b1", "b2")
COMMAND = (sys.executable, "-m", "bookkeeper")
SHAPE = {"ensemble_size": 2, "write_quorum": 2, "ack_quorum": 2, "password": b"s"}
DIGESTS = ("CRC32C", "CRC32", "MAC", "DUMMY")  # of ledgers 0 to 3
STRIPED, DELETED, OPEN = 4, 5, 6
ENTRIES = [b"", bytes(range(256)) * 300, *(b"entry %d" % number for number in range(18))]
RECORDS = [b"record %d " % number * 10 for number in range(12)]
KEYED = {"value": b"value", "key": b"key", "headers": (("trace", b"1"),), "event_ms": 1234}


ENGINES = {
    "db": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
    "sorted": "org.apache.bookkeeper.bookie.SortedLedgerStorage",
    "interleaved": "org.apache.bookkeeper.bookie.InterleavedLedgerStorage",
}
ROWS = [{"id": number, "name": f"row {number}"} for number in range(3)]


def settings(name, engine=None):
    """With an `engine`, the bookie has two ledger directories."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    return {
        "metadataServiceUri": URI,
        "bookieId": name,
        "bookiePort": port,
        "advertisedAddress": "127.0.0.1",
        "listeningInterface": "lo",
        "allowLoopback": "true",
        "journalDirectories": f"{name}/journal",
        "ledgerDirectories": f"{name}/ledgers",
        "journalPreAllocSizeMB": 1,
        "dbStorage_writeCacheMaxSizeMb": 8,
        "dbStorage_readAheadCacheMaxSizeMb": 8,
        "flushInterval": 3_600_000,
        "diskUsageThreshold": 0.999,
        "diskUsageWarnThreshold": 0.998,
    } | ({"ledgerStorageClass": ENGINES[engine], "ledgerDirectories": f"{name}/disk1,{name}/disk2"} if engine else {})


@contextlib.contextmanager
def running(client, engine=None, *, crash=False, names=BOOKIES, command=COMMAND, **changed):
    """Run the bookies, then stop or kill them."""
    processes = []
    try:
        for name in names:
            lines = (f"{key}={value}\n" for key, value in (settings(name, engine) | changed).items())
            Path(f"{name}.conf").write_text("".join(lines))
            processes.append(subprocess.Popen([*command, "bookie", "--conf", f"{name}.conf"]))
        deadline = time.monotonic() + 120
        while len(client.bookie_info()) < len(names):
            assert all(process.poll() is None for process in processes), "a bookie refused to start"
            assert time.monotonic() < deadline
            time.sleep(0.1)
        yield
    finally:
        for process in processes:
            process.kill() if crash else process.terminate()
        for process in processes:
            process.wait()


async def initialize():
    driver = open_driver(URI, RealRuntime())
    options = {"create": True} if "create" in inspect.signature(driver.open).parameters else {}
    await driver.open(**options)
    await driver.admin.init_new_cluster()
    await driver.close()


def write_ledgers(client):
    shapes = [{"digest": bookkeeper.DigestType[name]} for name in DIGESTS] + [{"write_quorum": 1, "ack_quorum": 1}, {}]
    for shape in shapes:
        with client.create_ledger(**SHAPE | shape, custom_metadata={"owner": b"release"}) as writer:
            writer.append_many(ENTRIES)
    client.delete_ledger(DELETED)


def open_namespace(**options):
    return bookkeeper.sync.open_namespace(
        NAMESPACE, replication=bookkeeper.Replication(2, 2, 2), client_id="release", **options
    )


def write_streams(namespace):
    """Returns a writer that is left open."""
    lz4 = bookkeeper.WritePolicy(compression=bookkeeper.Compression.LZ4)
    for name in ("plain", "lz4", "truncated", "offloaded"):
        positions = []
        for part in (RECORDS[:6], RECORDS[6:]):  # one segment each
            with namespace.open_writer(name, create=True, policy=lz4 if name == "lz4" else None) as writer:
                positions += writer.append_batch(part, as_sets=name == "lz4" and not positions)
        if name == "plain":
            namespace.subscriptions(name).commit("billing", positions[4])
        if name == "truncated":
            namespace.truncate(name, positions[8], delete=True)
    namespace.create("keyed")
    namespace.set_policy(bookkeeper.StreamPolicy(codec=bookkeeper.Codec.KV1), "keyed")
    with namespace.open_writer("keyed") as writer:
        writer.append(bookkeeper.KeyedRecord(**KEYED).encode())
    namespace.create("published")
    publish(namespace, 7)
    writer = namespace.open_writer("crashed", create=True)
    writer.append_batch(RECORDS)
    return writer


def publish(namespace, epoch):
    staging = namespace.stage("sink", epoch)
    with staging.open_segment("published") as segment:
        segment.append_batch(RECORDS)
        draft = segment.finish()
    return namespace.publish_segments({"published": [draft]}, bookkeeper.PublishKey("sink", epoch), staging=staging)


def consume(spark):
    """The payloads of the stream `plain` that the checkpointed query has not seen yet."""
    seen = []
    source = spark.readStream.format("bookkeeper").options(uri=NAMESPACE, stream="plain", startingOffsets="earliest")
    query = source.load().writeStream.foreachBatch(lambda rows, _: seen.extend(row.payload for row in rows.collect()))
    query.option("checkpointLocation", f"{ROOT}/checkpoint").trigger(availableNow=True).start().awaitTermination()
    return seen


def run_spark_jobs():
    from bookkeeper import spark as jobs
    from bookkeeper.spark.launch import spark_session

    with spark_session("release", "local[1]") as spark:
        jobs.export(spark, URI, "0-1", f"file://{ROOT}/export", password="s")
        jobs.offload(spark, NAMESPACE, f"file://{ROOT}/archive", stream="offloaded", keep=1, delete=True, apply=True)
        assert consume(spark) == RECORDS
        if "typed" in inspect.signature(jobs.ingest).parameters:
            Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in ROWS))
            with open_namespace() as namespace:
                namespace.create("typed")
                namespace.set_policy(bookkeeper.StreamPolicy(replication=bookkeeper.Replication(2, 2, 2)), "typed")
            ingest(spark)


def ingest(spark):
    from bookkeeper import spark as jobs

    source, checkpoint = f"file://{ROOT}/rows.jsonl", f"file://{ROOT}/ingested"
    jobs.ingest(spark, NAMESPACE, "typed", source, format="json", typed=True, checkpoint=checkpoint)


def main(engine=None):
    asyncio.run(initialize())
    client = bookkeeper.sync.connect(URI)
    with running(client, engine):  # ends up in entry logs and indexes
        write_ledgers(client)
        unclosed = [client.create_ledger(**SHAPE)]
        unclosed[0].append_many(ENTRIES[:10])
    with running(client, engine, crash=True):  # stays in the journals
        unclosed[0].append_many(ENTRIES[10:])
        if hasattr(bookkeeper, "open_namespace"):
            unclosed.append(write_streams(open_namespace(create=True)))
            if engine is None:
                run_spark_jobs()
        if importlib.util.find_spec("bookkeeper.cli.metadata"):
            subprocess.run([*COMMAND, "metadata", "backup", "backup", "--uri", URI], check=True)
    os._exit(0)  # the writers crash too


if __name__ == "__main__":
    main(*sys.argv[1:])
