"""A table equals a real PostgreSQL table that Debezium follows, as Spark's own libraries and DuckDB read it."""

import random
import re
import subprocess
from contextlib import ExitStack
from itertools import product

import pytest

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper.spark.errors import JobError
from bookkeeper.testing import EmbeddedCluster
from tests.support.scale import scaled
from tests.support.tables import FORMATS, UPDATES, job_command, query
from tests.support.waiting import wait_until

from .outside.debezium import Debezium
from .outside.postgres import assert_same_rows, postgres
from .outside.shop import ENCODINGS, TOPIC, running_shop
from .outside.spark_sql import SqlError

pytestmark = pytest.mark.long


def disturb(job, folder, dice, sql):
    """Kill a job when one of its files appears, which may be after the owner has optimised the table meanwhile."""
    watched = folder / dice.choice(["_bookkeeper/staging", "data", "_bookkeeper/state"])
    for step in range(dice.randint(1, 3)):
        before = set(watched.glob("*"))
        wait_until(lambda before=before: set(watched.glob("*")) - before or job.poll() is not None, "a file", 600)
        if step == 1:
            try:
                sql.optimize(folder)
            except SqlError as error:
                if not re.search("Concurrent|CONCURRENT|METADATA_CHANGED|Cannot commit", str(error)):
                    raise
    job.kill()
    assert job.wait() in (0, -9)
    return job.returncode == -9


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", range(scaled(1, 10)))
def test_the_tables_equal_the_database_after_kills_and_optimisations(tmp_path, sql, seed):
    dice, encoding, kills = random.Random(seed), ENCODINGS[seed % 3], 0
    with running_shop(tmp_path, seed, encoding) as (shop, debezium, namespace, uri, registry):
        options = {"mode": "latest", "debezium": encoding != "flattened", "registry": registry, "portable_names": True}
        options |= {"maxRecordsPerTrigger": 25, "partition_by": "day(placed)" * (seed % 2)}
        if encoding == "flattened":  # nothing marks the snapshot that follows these changes
            options["accept"] = ["added", "dropped"]
        tables = {
            tmp_path / f"{format}-{updates}": options | {"format": format, "updates": updates}
            for format, updates in product(FORMATS, UPDATES)
        }
        for number, _ in enumerate(shop.rounds(debezium, namespace, 20)):
            for folder, own in tables.items():
                with subprocess.Popen(job_command(uri, TOPIC, folder, **own)) as job, ExitStack() as stack:
                    stack.callback(job.kill)
                    kills += disturb(job, folder, dice, sql)
                if number == 2:
                    sql.optimize(folder)
        debezium.stop()
        expected = shop.database.dump("items")
        for folder, own in tables.items():
            bookkeeper.spark.to_table(None, uri, TOPIC, folder, history=0, **own)
            assert_same_rows(sql(f"select * from {sql.name(folder)}"), expected, f"Spark, {folder.name}")
            assert_same_rows(query(folder), expected, f"DuckDB, {folder.name}")
    assert kills


PARTITIONED = """
create table orders (id int, year int, item text, primary key (id, year)) partition by list (year);
create table orders_2025 partition of orders for values in (2025);
create table orders_2026 partition of orders for values in (2026);
create table orders_2027 partition of orders for values in (2027);
insert into orders select n, 2025 + n % 2, 'tea' from generate_series(1, 6) n
"""
ROUTED = {
    "transforms": "route",
    "transforms.route.type": "io.debezium.transforms.ByLogicalTableRouter",
    "transforms.route.topic.regex": "(.*orders)_[0-9]+",
    "transforms.route.topic.replacement": "$1",
    "transforms.route.key.enforce.uniqueness": "false",
}


def test_a_partitioned_table_is_followed_through_a_truncation_and_a_new_column(tmp_path):
    def run(format):
        options = {"format": format, "mode": "latest", "debezium": True}
        bookkeeper.spark.to_table(None, uri, "shop.public.orders", tmp_path / format, **options)

    def assert_equal_after(statements):
        database(statements)
        debezium.catch_up()
        for format in FORMATS:
            run(format)
            assert_same_rows(query(tmp_path / format), database.dump("orders"), f"{format}, {statements}")

    with ExitStack() as stack:
        cluster = stack.enter_context(EmbeddedCluster(3, brokers=1))
        uri = f"distributedlog-{cluster.uri}?namespace=/streams"
        namespace = stack.enter_context(bookkeeper.sync.open_namespace(uri, create=True))
        namespace.topics.create("shop.public.orders", 2)
        database = stack.enter_context(postgres())
        database(PARTITIONED)
        debezium = stack.enter_context(Debezium(tmp_path, database, cluster.bootstrap_servers, ROUTED))
        debezium.catch_up()
        assert_equal_after("update orders set year = 2026 where id = 2")
        assert_equal_after("truncate orders_2025; insert into orders values (7, 2025, 'cake')")
        database("alter table orders add origin text default 'Assam'; insert into orders values (8, 2026, 'jam')")
        debezium.catch_up()
        for format in FORMATS:
            with pytest.raises(
                JobError, match=r"snapshot of \S+orders, \S+orders_2025, \S+orders_2026 and .*added:origin"
            ):
                run(format)
        debezium.snapshot("orders", "orders_2025", "orders_2026")
        assert_equal_after("update orders set item = 'pie' where id = 1")
        assert_equal_after("truncate orders; insert into orders values (9, 2027, 'bun')")
