"""A table equals a real PostgreSQL table that Debezium follows, as Spark's own libraries and DuckDB read it."""

import random
import re
import subprocess
from contextlib import ExitStack
from itertools import product

import pytest

import bookkeeper.spark
from tests.support.scale import scaled
from tests.support.tables import FORMATS, UPDATES, job_command, query
from tests.support.waiting import wait_until

from .outside.postgres import assert_same_rows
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
