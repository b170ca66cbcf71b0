"""The applications of `test_whole_path`, on the clients' host of a `JoinedCluster`.

PostgreSQL's tables reach Iceberg through Debezium and the table job on Spark. Rows of `items` keep changing, and each
row of `orders` depends on one record. A transactional producer writes the topic `postings`, which has its own job.
"""

import asyncio
import contextlib
import itertools
import json
import random
import threading
import time
from collections import defaultdict
from syslog import LOG_NOTICE

from confluent_kafka import OFFSET_END, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.chaos.process import until
from tests.support.tables import job_command, query
from tests.tables.outside.debezium import Debezium, class_path
from tests.tables.outside.downloads import JVM
from tests.tables.outside.postgres import assert_same_rows, postgres
from tests.tables.outside.shop import Shop

from .kafka_load import settings_for
from .nodes import note

ORDERS, POSTINGS, PARTITIONS = "shop.public.orders", "postings", 3
ITEMS, NAMESPACE = "shop.public.items", "/streams"
BATCH_SECONDS, CALL_SECONDS = 15, 20
ICEBERG = {"format": "iceberg", "portable_names": True}
FILTERS = {
    "orders": ("note >= 'z'", "note like 'z7%'", "note = md5('3')", "weight > 1e9", "weight < 9", "id in (5, 9)"),
    "items": ("stock < 0", "price = 12.50", "body is null", "name like 'naïve%'", "due < date '2000-01-01'"),
}
"""Conditions by which Spark skips files."""


class Transfers:
    """Writes each number to all partitions in one transaction, and handles errors as librdkafka's manual says."""

    def __init__(self, profile, seed):
        self._profile, self._dice, self._producer = profile, random.Random(seed), None
        self.stop = threading.Event()
        self.number, self.committed, self.in_doubt = 0, set(), set()
        self._aborted_unsent = None

    def run(self):
        self._producer = None  # its profile may be outdated
        while not self.stop.wait(0.5):
            self.number, began = self.number + 1, time.monotonic()
            try:
                self._transfer(self.number)
            except KafkaException as error:
                # librdkafka aborts even a transaction that never reached its coordinator, which Kafka refuses too.
                # tests/broker/test_lost_requests.py shows that.
                if error.args[0].name() == "INVALID_TXN_STATE" and self._aborted_unsent != self.number:
                    raise
                with contextlib.suppress(KafkaException):  # it raises a fatal error again
                    self._producer.poll(0)  # delivers its log
                note(f"transfer {self.number} has failed after {time.monotonic() - began:.0f} s: {error}")
                self._producer = None  # its successor aborts what is left

    def log(self, _level, text, facility, *more):
        """Print the requests that have timed out, which explain a failed transfer."""
        if facility == "REQTMOUT":
            note(text % (facility, *more))

    def _transfer(self, number):
        if self._producer is None:
            settings = settings_for(str(self._profile)) | {"transactional.id": "transfers", "log_level": LOG_NOTICE}
            self._producer = Producer(settings, logger=self)
            self._call(self._producer.init_transactions)
        self._producer.begin_transaction()
        for partition in range(PARTITIONS):
            self._producer.produce(POSTINGS, json.dumps({"id": number}), partition=partition)
        unsent = self._producer.flush(CALL_SECONDS)
        if self._dice.random() < 0.25:
            self._aborted_unsent = number if unsent >= PARTITIONS else None
            self._call(self._producer.abort_transaction)
            return
        self.in_doubt.add(number)
        self._call(self._producer.commit_transaction)
        self.committed.add(number)
        self.in_doubt.remove(number)

    def _call(self, method):
        while True:
            try:
                return method(CALL_SECONDS)
            except KafkaException as error:
                if not error.args[0].retriable() or self.stop.is_set():
                    raise

    def doubt_from(self, first):
        """Allow the transfers from this number on to be missing, though each only as a whole."""
        self.in_doubt |= {each for each in self.committed if each >= first}
        self.committed -= self.in_doubt

    def assert_exact(self, table):
        found = defaultdict(list)
        for row in table.to_pylist():
            found[row["id"]].append(row["_record_partition"])
        assert found.keys() - self.in_doubt == self.committed
        assert not {number: each for number, each in found.items() if sorted(each) != [*range(PARTITIONS)]}


class Pipeline:
    def __init__(self, cluster, root, threads, job_options):
        self._job_options = job_options
        self._cluster, self._root, self._threads, self._stop = cluster, root, threads, threading.Event()
        self._lake, self._profile = root / "lake" / "shop", cluster.files / "admin.profile"
        self._jobs, self._writers, self._ids, self.orders = [], [], itertools.count(1), 0

    def on_client(self, function, *arguments):
        return asyncio.wrap_future(self._threads.submit(function, *arguments))

    async def start(self, stack, seed):
        await self._cluster.shell(f"""
            for topic in {ORDERS} {ITEMS} {POSTINGS}; do
                bookkeeper topic create $topic --partitions {PARTITIONS} {self._cluster.topic_options}
            done
            bookkeeper profile create shop --kafka --write 'shop.*' --read 'shop.*' --group marks
            bookkeeper profile create bank --kafka --write {POSTINGS} --transactional-id transfers""")
        await self.on_client(self._start_sources, stack, seed)
        self.transfers = Transfers(self._cluster.files / "bank.librdkafka.json", seed)
        stack.callback(self._stop.set)
        stack.callback(self.transfers.stop.set)
        self._writers = [self._threads.submit(each) for each in (self._change_rows, self.transfers.run)]
        self.start_jobs()

    def _start_sources(self, stack, seed):
        self._database = stack.enter_context(postgres())
        self._shop = Shop(self._database, seed, flattened=False)
        self._database("create table orders (id int primary key, note text, weight float8)")
        self._debezium = stack.enter_context(Debezium(self._root, self._database, "", {}, self._cluster.files / "shop"))
        self._debezium.catch_up()

    def _add_order(self):
        """Parquet's statistics leave out a long text or a NaN, but Iceberg's bounds must cover them."""
        number = next(self._ids)
        text = f"md5('{number}')" if number % 7 else f"repeat('z{number}', 3000)"
        self._database(f"insert into orders values ({number}, {text}, '{number if number % 5 else 'NaN'}')")
        self.orders = number

    def _change_rows(self):
        while not self._stop.wait(0.5):
            self._shop.change_rows(2)
            self._add_order()

    def start_jobs(self):
        """Nothing restarts a job that exits."""
        source = r"shop\.public\.(.+)", self._lake / "{topic}", "--pattern", "--debezium", "--mode=latest"
        table = "--format=iceberg", "--portable-names", "--updates=merge-on-read"
        spark = "--master=local[1]", f"--conf=spark.driver.extraJavaOptions={' '.join(JVM)}"
        options = "--follow", f"--interval={BATCH_SECONDS}", f"--bookie-conf={self._profile}", *self._job_options
        self._jobs = [
            self._cluster.client.spawn("shop", "bookkeeper", "spark", "to-table", *source, *table, *spark, *options),
            self._cluster.client.spawn(POSTINGS, *self._job(POSTINGS, follow=True, interval=BATCH_SECONDS)),
        ]

    def _job(self, topic, **options):
        table = self._lake / topic.rpartition(".")[2]
        return job_command(NAMESPACE, topic, table, profile=self._profile, **ICEBERG, **options)

    async def stop_jobs(self):
        self.assert_running()
        await asyncio.gather(*(job.stop() for job in self._jobs))
        self._jobs = []

    def assert_running(self):
        self._debezium.assert_running()
        for job in self._jobs:
            assert job.running, job.output()[-5000:]
            _, failed, reason = job.output().partition("its table has failed")  # which does not end a --pattern job
            assert not failed, reason[:5000]
        for writer in self._writers:
            assert not writer.done(), writer.result()

    def _newest_ids(self, name):
        if not (self._lake / name / "metadata" / "version-hint.text").exists():
            return []
        found = sorted(query(self._lake / name).to_pylist(), key=lambda row: row["id"])
        return {row["_record_partition"]: row["id"] for row in found}.values()

    async def progress(self):
        """Wait until the tables have a row from each partition that was written after this call."""
        for name, last in {"orders": self.orders + 1, POSTINGS: self.transfers.number}.items():

            async def has_advanced(name=name, last=last):
                self.assert_running()
                return sum(each > last for each in await asyncio.to_thread(self._newest_ids, name)) == PARTITIONS

            await until(has_advanced, f"the table {name} to advance", interval=3)

    @contextlib.asynccontextmanager
    async def interrupted(self):
        """Stop Debezium and the jobs for a block that replaces the cluster, and restart them with new profiles.

        The database keeps changing. Transfers continue until the cluster ends, so those within the block may be lost.
        """
        await self.stop_jobs()
        await self.on_client(self._debezium.stop)
        first_at_risk = self.transfers.number
        yield
        self.transfers.stop.set()
        await asyncio.wrap_future(self._writers.pop())
        self.transfers.doubt_from(first_at_risk)
        await self._cluster.shell("for name in shop bank; do bookkeeper profile create $name --kafka --replace; done")
        self.transfers.stop.clear()
        self._writers.append(self._threads.submit(self.transfers.run))
        self._debezium.use_profile(self._cluster.files / "shop")
        await self.on_client(self._debezium.__enter__)
        self.start_jobs()

    async def finish(self):
        """Stop writing, and bring the tables up to date."""
        self._stop.set()
        self.transfers.stop.set()
        while self._writers:
            await asyncio.wrap_future(self._writers.pop())
        await self.stop_jobs()
        await self.on_client(self._debezium.stop)
        await self._update_tables()

    async def rebuild(self):
        """Replace the tables by new ones, which have read their topics from the start."""
        self._lake = self._root / "lake" / "rebuilt"
        await self._update_tables()

    async def _update_tables(self):
        await self._cluster.client.run(*self._job(POSTINGS))
        for topic in ORDERS, ITEMS:
            await self.run_job(topic)

    async def run_job(self, topic, check=True, **options):
        return await self._cluster.client.run(*self._job(topic, mode="latest", debezium=True, **options), check=check)

    async def remove_a_stored_order(self):
        """Add an order, and delete its record before a job reads it."""

        def delete_all():
            admin = AdminClient(settings_for(str(self._cluster.files / "shop.librdkafka.json")))
            ends = [TopicPartition(ORDERS, each, OFFSET_END) for each in range(PARTITIONS)]
            return [each.result() for each in admin.delete_records(ends).values()]

        for partition in range(PARTITIONS):  # DeleteRecords refuses to pass the job's subscriber
            subscribers = f"bookkeeper stream subscribers {ORDERS}/{partition}"
            for name in json.loads((await self._cluster.shell(f"{subscribers} --json")).stdout):
                await self._cluster.shell(f"{subscribers} --delete {name}")
        await self._cluster.shell(f"bookkeeper acl add --principal 'User:*' --operation Delete --topic {ORDERS}")
        for step in self._debezium.__enter__, self._add_order, self._debezium.stop, delete_all:
            await self.on_client(step)

    async def assert_exact(self, sql):
        def read(name, condition="true"):
            return asyncio.to_thread(lambda: sql(f"select * from {sql.name(self._lake / name)} where {condition}"))

        self.transfers.assert_exact(await read(POSTINGS))
        for name in "items", "orders":
            assert_same_rows(await read(name), await self.on_client(self._database.dump, name), name)
            for condition in FILTERS[name]:
                found = await read(name, condition)
                expected = await self.on_client(self._database, f"select id from {name} where {condition} order by id")
                assert sorted(found["id"].to_pylist()) == [*map(int, expected.split())], f"{name} where {condition}"
                assert expected or name == "items"


@contextlib.asynccontextmanager
async def running_pipeline(cluster, root, seed, *job_options):
    await asyncio.to_thread(class_path)  # the hosts cannot download it
    with cluster.client.threads() as threads, contextlib.ExitStack() as stack:
        await (pipeline := Pipeline(cluster, root, threads, job_options)).start(stack, seed)
        yield pipeline
