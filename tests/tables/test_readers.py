"""Streams and change feeds that read the job's tables get each change once."""

import json
import random
import re
import signal
import subprocess
from pathlib import Path

import pytest

from bookkeeper.spark.errors import OptionError
from bookkeeper.tables.table import Table
from tests.support.tables import UPDATES, enable_feed, feed, replayed

from .crashes import Crash
from .outside.spark_sql import SqlError
from .test_owners import owned

PAGE = (Path(__file__).parents[2] / "docs" / "pipelines/table-readers.md").read_text()
PROGRAMS = dict(zip(("delta", "iceberg", "feed"), re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL), strict=True))
PLAIN = PROGRAMS | {"iceberg": "rows = spark.readStream.table(table)"}
DRAIN = """
query = rows.select(columns).writeStream.option("checkpointLocation", f"{output}.checkpoint").start(output)
try:
    query.processAllAvailable()
finally:
    query.stop()
result = list(map(tuple, spark.read.schema(rows.select(columns).schema).parquet(output).collect()))
"""
KILLED = """
import os, signal, pytest
from bookkeeper.tables.storage import layout
from tests.tables import crashes
layout.MAX_SMALL_FILES = 4
crashes.Crash.__init__ = lambda _: os.kill(os.getpid(), signal.SIGKILL)
crashes.install_fuse(pytest.MonkeyPatch())[0] = {}
"""


def commits(pipeline):
    """Describe each commit with files: whether it changes data, whether it removes rows, and its rows in new files."""
    found = []
    for summary in (each.summary for each in owned(pipeline).snapshots()) if pipeline.format == "iceberg" else ():
        removes = bool(summary["deleted-data-files"] or summary["added-delete-files"])
        assert summary.operation.value == "replace" or removes != (summary.operation.value == "append")
        found.append((summary.operation.value != "replace", removes, int(summary["added-records"] or 0)))
    for path in sorted(pipeline.table.glob("_delta_log/*.json")):
        actions = list(map(json.loads, path.read_text().splitlines()))
        added, removed = ([each[kind] for each in actions if kind in each] for kind in ("add", "remove"))
        count = sum(json.loads(each["stats"])["numRecords"] for each in added if not each.get("deletionVector"))
        found.append((any(each["dataChange"] for each in added + removed), bool(removed), count))
    return [each for each in found if any(each[1:])]


def history(pipeline):
    if pipeline.format == "iceberg":
        return int(owned(pipeline).properties["history.expire.max-snapshot-age-ms"]) / 1000
    return int(owned(pipeline).metadata().configuration["delta.deletedFileRetentionDuration"].split()[1])


def test_a_rewrite_is_committed_before_the_rows_that_need_it(pipeline, monkeypatch):
    def crash_after(*arguments):
        monkeypatch.undo()
        Table.reshape(*arguments)
        raise Crash

    pipeline.send_values({"price": 3}, {"price": 4})
    pipeline.run()
    pipeline.send_values({"price": 4.5})
    monkeypatch.setattr(Table, "reshape", crash_after)
    with pytest.raises(Crash):
        pipeline.run()
    assert pipeline.run().records == 1
    assert commits(pipeline) == [(True, False, 2), (True, True, 2), (True, False, 1)]
    assert pipeline.rows("price") == [(3,), (4,), (4.5,)]


def test_merge_on_read_rewrites_a_file_without_a_data_change(pipeline):
    pipeline.send(*((str(n % 5), {"n": n}) for n in range(7)))
    pipeline.run(mode="latest", updates="merge-on-read", maxRecordsPerTrigger=5)
    assert commits(pipeline) == [(True, False, 5), (True, True, 2), (False, True, 3)]


def test_a_new_append_table_keeps_days_of_history_until_another_is_given(pipeline):
    days = {"delta": 7, "iceberg": 5}[pipeline.format]
    for given, expected in (None, days * 86_400), (60, 60), (None, 60):
        pipeline.run(history=given)
        assert history(pipeline) == expected
    pipeline.table = pipeline.letters
    pipeline.run(mode="latest")
    assert history(pipeline) == 900


@pytest.mark.parametrize("updates", UPDATES)
def test_the_change_feed_has_exactly_the_changed_rows(delta, updates):
    delta.send(*((str(n), {"n": n, "land": "no"}) for n in range(6)))
    delta.run(mode="latest", updates=updates)
    start = enable_feed(delta.table)
    delta.send(("1", {"n": 10}), ("1", {"n": 1.5, "land": "se"}), ("2", None), ("new", {"n": 7}), ("never", None))
    delta.run(mode="latest", partition_by="land")
    assert [each[1:] for each in feed(delta.table, start, "n", "land")] == [
        ("delete", 2, "no"), ("insert", 7, None), ("update_postimage", 1.5, "se"), ("update_preimage", 1, "no"),
    ]  # fmt: skip
    delta.run(mode="latest", history=0)
    assert not list(delta.table.glob("_change_data/*"))
    delta.send_values({"_commit_version": 1})
    with pytest.raises(OptionError, match="reserves the name _commit_version"):
        delta.run(mode="latest")


def drain(sql, pipeline, program, output, columns):
    """Run a stream until it has caught up, and return all of its output. Delta asks for a restart at a new column."""
    names = {"table": sql.name(pipeline.table), "path": str(pipeline.table), "output": str(output), "columns": columns}
    try:
        return sorted(sql.python(program + DRAIN, **names))
    except SqlError as error:
        if "DELTA_SCHEMA_CHANGED" not in str(error):
            raise
    return sorted(sql.python(program + DRAIN, **names))


def run_with_a_kill(pipeline, dice, **options):
    """Kill the job after a random step, and let another finish. Returns whether the first had that many steps."""
    statuses = []
    for steps in dice.randrange(3, 14), -1:
        command = pipeline.command(**options)
        command[2] = KILLED.format(steps) + command[2]
        statuses.append(subprocess.run(command, cwd=Path(__file__).parents[2], check=False).returncode)
    assert statuses in ([0, 0], [-signal.SIGKILL, 0])
    return bool(statuses[0])


@pytest.mark.long
def test_spark_streams_each_row_once_through_merges_new_columns_and_kills(pipeline, sql, tmp_path):
    dice, kills, options = random.Random(1), 0, {"portable_names": True, "dead_letters": pipeline.letters}
    for number in range(6):
        pipeline.send_values(*({"n": 2 * number + n, f"c{number // 2}": 1} for n in range(2)), b"bad")
        kills += run_with_a_kill(pipeline, dice, maxRecordsPerTrigger=1, **options)
        if number in (0, 2, 5):
            found = drain(sql, pipeline, PLAIN[pipeline.format], tmp_path / "out", ["n"])
            assert found == [(n,) for n in range(2 * number + 2)]
    assert kills >= 4
    assert (False, True) in {each[:2] for each in commits(pipeline)}


@pytest.mark.long
@pytest.mark.parametrize("updates", UPDATES)
def test_spark_reads_each_change_once_through_merges_new_columns_and_kills(delta, sql, tmp_path, updates):
    dice, kills, last, expected = random.Random(2), 0, {}, []
    for number in range(8):
        for key in [*dice.sample(sorted(last), min(2, len(last))), *range(10 * number, 10 * number + 6)]:
            value = None if key in last and dice.random() < 0.4 else {"id": key, "n": number, f"c{number // 4}": 1}
            delta.send((str(key), value))
            if (old := last.pop(key, None)) is not None:
                expected.append(("update_preimage" if value else "delete", key, old))
            if value:
                expected.append(("insert" if old is None else "update_postimage", key, last.setdefault(key, number)))
        kills += run_with_a_kill(delta, dice, mode="latest", updates=updates)
        if number in (0, 7):
            found = drain(
                sql, delta, PROGRAMS["feed"], tmp_path / "out", ["_commit_version", "_change_type", "id", "n"]
            )
    assert sorted(each[1:] for each in found) == sorted(expected)
    assert replayed(found) == set(last.items())
    assert kills >= 4
    assert (False, True) in {each[:2] for each in commits(delta)}


@pytest.mark.long
def test_the_manuals_program_gets_every_row_after_a_changed_type_and_expiry(pipeline, sql, tmp_path):
    def store(price, **options):
        pipeline.send_values({"price": price})
        pipeline.run(portable_names=True, **options)

    store(3)
    plain = sql, pipeline, PLAIN[pipeline.format], tmp_path / "old", ["price"]
    assert drain(*plain) == [(3,)]
    store(4.5)
    with pytest.raises(SqlError, match=r"overwrite snapshot|DELTA_SCHEMA_CHANGED"):
        drain(*plain)
    store(5, history=0)
    keep = "spark.kept = rows; result = [(row.price,) for row in earlier.collect()] if 'earlier' in dir() else []"
    earlier = sql.python(PROGRAMS[pipeline.format] + keep, table=sql.name(pipeline.table), path=str(pipeline.table))
    store(6, history=3600)
    later = drain(sql, pipeline, "rows = spark.kept", tmp_path / "new", ["price"])
    assert sorted(earlier + later) == [(3,), (4.5,), (5,), (6,)]
