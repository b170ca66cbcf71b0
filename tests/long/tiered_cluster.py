"""Three secure nodes with small disks and a bucket, run as `docs/operate/object-storage.md` says.

It needs a mount namespace. Run it as `python -m tests.long.tiered_cluster DIRECTORY [MEGABYTES [DISKS_OF_HISTORY]]`.
Only the nodes, `tier enable` and `tier verify` get the bucket's credentials.
"""

import asyncio
import contextlib
import json
import os
import random
import shlex
import shutil
import subprocess
import sys
import time
import zlib
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import confluent_kafka as ck
import kafka
import zstandard
from pyarrow import fs

import bookkeeper
from bookkeeper.bucket import index, keys
from bookkeeper.spark.launch import spark_session
from bookkeeper.spark.session import close_idle
from tests.chaos import disks
from tests.chaos.process import until
from tests.support import s3
from tests.support.commands import run_command
from tests.support.joined import joined_cluster
from tests.support.tiering import stored_config, tune

NO_MOUNTS = 77
PREFIX = f"{s3.BUCKET}/production"
PARTITIONS = {"clicks": 3, "orders": 3, "payments": 1, "prices": 1, "patients": 1}
COMPACTED, ERASED, LARGE = "prices", "patients", ("clicks", "orders")
VALUE_BYTES, PRICE_KEYS = 20_000, 100
SECRET = b"diagnosis of patient "
EARLIEST_LOCAL, LATEST_TIERED = -4, -5
PATIENCE = 300


class Row(NamedTuple):
    """A record, with the checksum of its value."""

    partition: int
    offset: int
    key: bytes
    checksum: int


class Site:
    """The cluster as its operator and its applications see it."""

    def __init__(self, cluster, endpoint, files):
        self.cluster, self.files, self.root = cluster, files, cluster.root
        self.credentials = s3.client_environment(endpoint)
        self.profile = str(self.root / "app.profile")
        self.committed = defaultdict(list)
        self._began = time.monotonic()

    def note(self, text):
        usages = [shutil.disk_usage(each.directory) for each in self.cluster.machines]
        shares = " ".join(f"{1 - each.free / each.total:.0%}" for each in usages)
        print(f"{time.monotonic() - self._began:4.0f} s, disks {shares}: {text}", flush=True)

    async def attempt(self, line, **variables):
        """Run a command in the shell of the first machine, and return its exit code and all its output."""
        first = self.cluster.machines[0]
        variables |= {"BOOKKEEPER_JOIN": str(first.join), "BOOKIE_CONF": str(first.conf)}
        async with asyncio.timeout(PATIENCE):
            ended = await run_command(shlex.split(line), os.environ | variables, together=True, cwd=self.root)
        return ended.code, ended.out.decode()

    async def run(self, line, **variables):
        code, output = await self.attempt(line, **variables)
        assert code == 0, f"`{line}` exited with {code}:\n{output}"
        return output

    async def status(self):
        return json.loads(await self.run("tier status --json"))

    async def restart(self, machine, *options):
        await machine.stop()
        machine.start(*options, **self.credentials)
        await machine.ready()
        await self.run("bookies list --wait 3")

        async def is_healthy():
            code, output = await self.attempt("doctor")
            return code == 0 and "marked for repair" not in output

        await until(is_healthy, "doctor to find nothing", interval=3)

    def kafka_settings(self):
        return json.loads((self.root / "shop.librdkafka.json").read_text()) | {"log_level": 0}

    def check(self, topic, rows):
        """Assert that a reader has got exactly the committed records, in each partition's order."""
        rows, expected = sorted(rows, key=lambda row: row.partition), sorted(self.committed[topic])
        if topic == COMPACTED:
            assert rows == sorted(set(rows) & set(expected))
            assert {row.key: row for row in rows} == {row.key: row for row in expected}
        else:
            assert len(rows) == len(expected), f"{topic} has {len(rows)} of {len(expected)} records"
            assert rows == expected, topic


class Producer:
    """A Kafka producer that notes the acknowledged records in `Site.committed`, unless it aborts them."""

    def __init__(self, site, settings):
        self.client = ck.Producer(site.kafka_settings() | {"enable.idempotence": True} | settings)
        self._site, self._reports = site, []

    def send(self, topic, key, value):
        checksum = zlib.crc32(value)

        def report(error, message):
            self._reports.append((error, topic, Row(message.partition(), message.offset(), key, checksum)))

        self.client.produce(topic, value, key, on_delivery=report)

    def send_random(self, topic, count):
        for _ in range(count):
            key = random.randrange(PRICE_KEYS if topic == COMPACTED else 1 << 30)
            self.send(topic, b"%d" % key, os.urandom(VALUE_BYTES))

    def flush(self, *, keep=True):
        assert self.client.flush(PATIENCE) == 0
        for error, topic, row in self._reports:
            assert error is None, error
            if keep:
                self._site.committed[topic].append(row)
        self._reports.clear()


async def set_up(site):
    for machine in site.cluster.machines:
        machine.start(**site.credentials)
    for machine in site.cluster.machines:
        await machine.ready()
    await site.cluster.await_voters(*site.cluster.machines)
    await site.run("bookies list --wait 3")
    enabled = await site.run(f"tier enable s3://{PREFIX}", **site.credentials)
    assert f"closed ledgers are now uploaded to s3://{PREFIX}" in enabled

    for topic, count in PARTITIONS.items():
        await site.run(
            f"topic create {topic} --partitions {count}" + " --config cleanup.policy=compact" * (topic == COMPACTED)
        )
    rights = " ".join(f"--read {topic} --write {topic}" for topic in PARTITIONS)
    await site.run(f"profile create shop --kafka {rights} --group billing --transactional-id checkout")
    await site.run("profile create app --role read")
    await site.run("profile create operator --role full")
    assert site.kafka_settings()["security.protocol"].upper() == "SASL_SSL"
    site.note("tiering is enabled")


# --- ten disks of history ---


def write_secrets(site, megabytes):
    """The values compress well, so the bucket has them in compressed blocks."""
    producer = Producer(site, {})
    for number in range(megabytes * 1000):
        producer.send(ERASED, b"%d" % number, (SECRET + os.urandom(8).hex().encode()).ljust(1000))
    producer.flush()


def write_history(site, size):
    """Commit `size` bytes, half of them in transactions. Every fifth transaction is aborted."""
    plain = Producer(site, {})
    checkout = Producer(site, {"transactional.id": "checkout", "transaction.timeout.ms": PATIENCE * 1000})
    checkout.client.init_transactions(PATIENCE)
    rounds = written = 0
    while written < size:
        rounds += 1
        checkout.client.begin_transaction()
        plain.send_random("clicks", 200), plain.send_random(COMPACTED, 3)
        checkout.send_random("orders", 250), checkout.send_random("payments", 2)
        is_committed = rounds % 5 != 0
        plain.flush(), checkout.flush(keep=is_committed)
        (checkout.client.commit_transaction if is_committed else checkout.client.abort_transaction)(PATIENCE)
        written = VALUE_BYTES * sum(len(rows) for topic, rows in site.committed.items() if topic != ERASED)
        if rounds % 25 == 0 or written >= size:
            site.note(f"{written / 1e6:,.0f} MB are committed, and {rounds // 5} of {rounds} transactions aborted")


def read_with_kafka(site):
    settings = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    settings |= {"isolation.level": "read_committed", "enable.partition.eof": True, "check.crcs": True}
    settings |= {"fetch.queue.backoff.ms": 10}
    rows, unfinished = defaultdict(list), {(topic, n) for topic in site.committed for n in range(PARTITIONS[topic])}
    with contextlib.closing(ck.Consumer(site.kafka_settings() | settings)) as consumer:
        consumer.subscribe([*site.committed])
        deadline = time.monotonic() + PATIENCE
        while unfinished:
            assert time.monotonic() < deadline, f"no more records from {unfinished}"
            for each in consumer.consume(500, 1):
                if each.error():
                    assert each.error().code() == ck.KafkaError._PARTITION_EOF, each.error()
                    unfinished.discard((each.topic(), each.partition()))
                else:
                    rows[each.topic()].append(
                        Row(each.partition(), each.offset(), each.key(), zlib.crc32(each.value()))
                    )
                    deadline = time.monotonic() + PATIENCE
    for topic in site.committed:
        site.check(topic, rows[topic])
    site.note(f"a Kafka consumer has read {sum(map(len, rows.values())):,} records")


async def read_topic(site, topic):
    async with bookkeeper.open_namespace("/streams", profile=site.profile) as namespace:
        records = namespace.topics.read(topic)
        return [Row(each.partition, each.offset, each.key, zlib.crc32(each.value)) async for each in records]


async def read_with_python(site):
    for topic in site.committed:
        site.check(topic, await read_topic(site, topic))
    site.note("the Python client has read all records")


def read_with_spark(site):
    with spark_session("history", "local[2]") as spark:
        for topic in site.committed:
            records = spark.read.format("bookkeeper").options(profile=site.profile, subscribe=topic).load()
            found = records.selectExpr("partition", "offset", "key", "crc32(value)").collect()
            site.check(topic, sorted(Row(number, offset, bytes(key), crc) for number, offset, key, crc in found))
    close_idle()
    site.note("Spark has read all records")


async def await_compaction(site):
    async def is_compacted():
        rows = await read_topic(site, COMPACTED)
        site.check(COMPACTED, rows)
        return len(rows) < len(site.committed[COMPACTED])

    await until(is_compacted, "a compaction", interval=5)


def list_offsets(site, topic, which):
    partitions = [kafka.TopicPartition(topic, number) for number in range(PARTITIONS[topic])]
    settings = bookkeeper.kafka_arguments(site.root / "shop.librdkafka.json")
    with contextlib.closing(kafka.KafkaAdminClient(**settings)) as admin:
        found = admin.list_partition_offsets(dict.fromkeys(partitions, which))
    return [found[each].offset for each in partitions]


async def completed_records(site, topic):
    """Return the number of records in the completed segments of each partition."""
    async with bookkeeper.open_namespace("/streams", profile=site.profile) as namespace:
        return [(await namespace.info(f"{topic}/{number}")).records for number in range(PARTITIONS[topic])]


async def check_offsets(site):
    """`clicks` has no transactions, so its offsets count its records."""
    await site.run("tier flush")
    completed = await completed_records(site, "clicks")
    assert all(completed)
    assert list_offsets(site, "clicks", LATEST_TIERED) == [count - 1 for count in completed]
    assert list_offsets(site, "clicks", EARLIEST_LOCAL) == [0, 0, 0], "evictions for lack of space do not count"

    async def are_all_due():
        """Count again, because the new limit also completes a segment that has been open for ten minutes."""
        return list_offsets(site, "clicks", EARLIEST_LOCAL) == await completed_records(site, "clicks")

    await site.run("topic alter clicks --config local.retention.ms=1000")
    await until(are_all_due, "the local retention", interval=2)
    site.note("the earliest local offsets follow the completed segments")


async def keep_history(site, size):
    write_secrets(site, 20)
    write_history(site, size)
    await site.run("tier flush")
    await await_compaction(site)
    read_with_kafka(site)
    await site.restart(site.cluster.machines[1])
    site.note("a node has restarted")
    await read_with_python(site)
    await asyncio.to_thread(read_with_spark, site)
    await check_offsets(site)
    site.note(await site.run("tier verify", **site.credentials) + await site.run("tier status"))


# --- erasure ---


def secret_objects(site):
    """Yield the keys of the objects with a secret in their bytes, or in a block after its decompression."""
    listed = site.files.get_file_info(fs.FileSelector(PREFIX, recursive=True))
    names = sorted(each.path.removeprefix(f"{PREFIX}/") for each in listed if each.is_file)

    def download(key):
        with site.files.open_input_stream(f"{PREFIX}/{key}") as stream:
            return stream.read()

    for key in names:
        try:
            contents = [download(key)]
            if (upload := keys.upload_of(key)) is not None:
                assert upload.index_key in names, f"{key} belongs to no complete upload"
                found = index.decode_index(upload, download(upload.index_key))
                contents += decompressed_blocks(found, key, contents[0])
        except FileNotFoundError:  # a later sweep has deleted it
            continue
        if any(SECRET in each for each in contents):
            yield key


def decompressed_blocks(found, key, data):
    for block in found.blocks:
        is_inline = block.part == index.INLINE
        if block.size < block.plain_size and key == (
            found.upload.index_key if is_inline else found.upload.part_key(block.part)
        ):
            stored = (found.inline if is_inline else data)[block.offset : block.end]
            yield zstandard.decompress(stored, block.plain_size)


def secret_files(machine):
    found = []
    for path in machine.directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and SECRET in path.read_bytes():
                found.append(str(path.relative_to(machine.directory)))
    return found


async def await_two_sweeps(site):
    """Shorten the day, which is also the period at which the bookies erase their files."""
    async with bookkeeper.connect_admin(profile=site.root / "operator.profile") as admin:
        driver = admin.client.context.driver.unwrapped
        config = await stored_config(driver)
        usual = (await config.read()).tuning
        ends = {(await config.read()).swept_ms}

        async def has_swept_twice():
            ends.add((await config.read()).swept_ms)
            return len(ends) > 2

        await tune(driver, sweep_seconds=10, head_seconds=5)
        await until(has_swept_twice, "two sweeps")
        await until(lambda: not any(map(secret_files, site.cluster.machines)), "the bookies' erasure", interval=5)
        await tune(driver, sweep_seconds=usual.sweep_seconds, head_seconds=usual.head_seconds)


async def collect_garbage(site):
    """Have all bookies collect their garbage now, and wait for the end."""
    profile = site.root / "operator.profile"

    def request(machine, method):
        url = f"https://127.0.0.1:{machine.status_port + 3}/api/v1/bookie/gc"
        words = ["curl", "-fsS", "--noproxy", "*", "--cacert", profile, "--cert", profile, "-X", method, url]
        return json.loads(subprocess.check_output(words))

    def has_ended():
        return all(request(each, "GET")["is_in_force_gc"] == "false" for each in site.cluster.machines)

    for machine in site.cluster.machines:
        request(machine, "PUT")
    await until(has_ended, "garbage collection", interval=2)


async def erase(site):
    write_secrets(site, 1)  # these are only on the bookies, beside other topics' records
    assert next(secret_objects(site))
    assert all(secret_files(each) for each in site.cluster.machines)
    await site.run(f"topic delete {ERASED} --force")
    del site.committed[ERASED]

    await await_two_sweeps(site)
    assert [*secret_objects(site)] == []
    site.note("no object and no file has a value of the deleted topic")


# --- disabling ---


async def disable(site):
    code, refusal = await site.attempt("tier disable")
    assert (code, "would fill disks beyond 90%" in refusal) == (1, True), refusal
    assert (await site.status())["state"] == "enabled"
    site.note(refusal)

    for topic in LARGE:
        await site.run(f"topic delete {topic} --force")
        del site.committed[topic]
    for topic in site.committed:
        await site.run(f"topic alter {topic} --config local.retention.ms=1000")
    await collect_garbage(site)

    async def is_mostly_evicted():
        status = await site.status()
        return status["is_complete"] and status["cached_bytes"] < status["uploaded_bytes"] < disks.SIZE

    await until(is_mostly_evicted, "the eviction of what is left", interval=2)
    site.note(await site.run("tier status"))
    assert "tiering is disabled" in await site.run("tier disable")
    site.note("tiering is disabled")


async def read_without_store(site):
    """A restart first empties each bookie's caches."""
    for machine in site.cluster.machines:
        await site.restart(machine)
    read_with_kafka(site)
    await read_with_python(site)


@contextlib.asynccontextmanager
async def new_site(root):
    """Yield a `Site` whose nodes have not started, and a function that stops its object store."""
    (root / "store").mkdir()
    with contextlib.ExitStack() as store:
        endpoint, files = store.enter_context(s3.s3_server(root / "store", volume_mb=1024))
        async with joined_cluster(root, 3, "--broker", start=False) as cluster:
            await asyncio.gather(*(disks.Disk(each.directory).create() for each in cluster.machines))
            await cluster.create()
            yield Site(cluster, endpoint, files), store.close


async def main(root, history):
    async with new_site(root) as (site, stop_store):
        await set_up(site)
        await keep_history(site, history)
        await erase(site)
        await disable(site)
        stop_store()
        await read_without_store(site)


def drop_credentials():
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(
        AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull
    )


if __name__ == "__main__":
    disks.enter_mount_namespace()
    if disks.KIND == "directory":
        sys.exit(NO_MOUNTS)
    disks.SIZE = int(sys.argv[2] if sys.argv[2:] else 400) << 20
    drop_credentials()
    asyncio.run(main(Path(sys.argv[1]), disks.SIZE * float(sys.argv[3] if sys.argv[3:] else 10)))
