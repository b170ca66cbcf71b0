"""Tables that the code of releases 0.4.0 to 0.7.0 has written, and their jobs beside the current one."""

import json
import math
import os
import re
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from deltalake import DeltaTable
from pyiceberg.table import StaticTable

import bookkeeper.sync
from bookkeeper import KeyedRecord
from bookkeeper.spark.errors import JobError
from tests.support.tables import query, rows
from tests.support.waiting import wait_until

from .outside.shop import captured
from .test_change_events import ID, NEW_KEY, OMITTED, OPTIONS, event, wrapped
from .test_owners import roll_back, version
from .test_readers import history
from .test_source_tables import change
from .test_subscribers import subscribers

pytestmark = pytest.mark.long

NEW_OPTIONS = {"portable_names": True, "headers": True, "partition_by": "day(_timestamp), land"}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The environment in which Python imports release 0.4.0."""
    return environment("54a07ed4", tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="module")
def run_0_5(tmp_path_factory):
    """Runs the job of release 0.5.0 with row groups of two rows, and returns its errors if it fails."""
    env = environment("d37b58f7", tmp_path_factory.mktemp("released"))

    def run(pipeline, **options):
        command = pipeline.command(**options)
        command[2] = f"from bookkeeper.spark.jobs.tables import tasks; tasks.ROW_GROUP_ROWS = 2; {command[2]}"
        done = subprocess.run(command, env=env, stderr=subprocess.PIPE, text=True, check=False)
        return done.returncode and done.stderr

    return run


@pytest.fixture(scope="module")
def run_0_6(tmp_path_factory):
    env = environment("163ea8e2", tmp_path_factory.mktemp("released"))
    return lambda pipeline, **options: subprocess.run(pipeline.command(**options), env=env, check=True)


@pytest.fixture(scope="module")
def run_0_7(tmp_path_factory):
    env = environment("ae37a9b8", tmp_path_factory.mktemp("released"))
    return lambda pipeline, **options: subprocess.run(pipeline.command(**options), env=env, check=True)


def environment(commit, folder):
    source = subprocess.check_output(["git", "archive", commit, "src"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x"], input=source, cwd=folder, check=True)
    return os.environ | {"PYTHONPATH": str(folder / "src")}


@pytest.fixture(scope="module")
def uri(cluster, released):
    """A namespace whose topic list the release has started, so that it keeps that release's formats."""
    create = "-m", "bookkeeper", "topic", "create", "first", "--uri", cluster.uri, "--namespace", "/released"
    subprocess.run([sys.executable, *create], env=released, check=True)
    return f"distributedlog-{cluster.uri}?namespace=/released"


@pytest.fixture(scope="module")
def namespace(uri):
    with bookkeeper.sync.open_namespace(uri) as opened:
        yield opened


def described(pipeline):
    return query(pipeline.table).schema, pipeline.format == "delta" and DeltaTable(pipeline.table).protocol()


@pytest.mark.parametrize("new", [{}, NEW_OPTIONS], ids=["same options", "new options"])
@pytest.mark.parametrize("mode", ["append", "latest"])
def test_a_table_continues_and_the_old_job_stops(pipeline, namespace, released, mode, new):
    def send(numbers):
        records = [(f"k{n % 20}", None if n % 7 == 6 else {"n": n, "land": "no", "tags": []}) for n in numbers]
        pipeline.send(*records, ("bad", {"land": 1}))
        sent.extend((key.encode(), value and value["n"]) for key, value in records)

    sent, stream, options = [], f"{pipeline.topic}/0", {"mode": mode, "dead_letters": pipeline.letters, "history": 0}
    send(range(30))
    command = pipeline.command(follow=True, interval=0.05, sourceId="old", **options)
    with subprocess.Popen(command, env=released, stderr=subprocess.PIPE, text=True) as old:
        try:
            wait_until(lambda: namespace.subscriptions(stream).get("old") and not namespace.lag(stream, "old"), "rows")
            before = described(pipeline)
            send(range(30, 33))
            updates = "merge-on-read" if new and mode == "latest" else None
            pipeline.run(retry_timeout=600, updates=updates, **options, **new)
            assert re.search(
                "unknown format version 3|does not support|no partitions|lacks _bookkeeper",
                old.communicate(timeout=600)[1],
            )
        finally:
            old.kill()
    for numbers in range(33, 36), range(36, 38):
        send(numbers)
        assert pipeline.run(**options, **new).subscriber == "old"
    if mode == "latest":  # the released job has remembered this deletion
        pipeline.send(("k0", {"n": -1}), partition=1, txid=1)
        pipeline.run(**options)
    expected = sent if mode == "append" else [each for each in dict(sent).items() if each[1] is not None]
    assert Counter(pipeline.rows("_key, n")) == Counter(expected)
    assert len(rows(pipeline.letters)) == 4
    assert new or described(pipeline) == before


def test_a_debezium_table_keeps_its_types_and_says_what_needs_a_new_one(pipeline, released, caplog):
    rounds, options = captured("json")["rounds"], {"mode": "latest", "debezium": True}
    records = [KeyedRecord.decode(each.encode("latin-1")) for each in rounds[0]["partitions"][0]]
    events = ((each.key, json.loads(each.value)) for each in records)
    key, event = next((key, each) for key, each in events if all(map(each["payload"]["after"].get, ("price", "body"))))
    pipeline.send((key, event))
    subprocess.run(pipeline.command(**options), env=released, check=True)
    before = described(pipeline), pipeline.rows("price, body")
    event["payload"]["op"], event["payload"]["after"]["body"] = "u", "__debezium_unavailable_value"
    pipeline.send((key.replace(b"int32", b"int64"), event))
    pipeline.run(**options)
    assert (described(pipeline), pipeline.rows("price, body"), pipeline.rows("_offset")) == (*before, [(1,)])
    assert "only a new table corrects that" in caplog.text


def test_wrong_bounds_are_corrected_after_an_upgrade_and_a_rollback(iceberg, run_0_5, caplog):
    def payments():
        return len(StaticTable.from_metadata(str(iceberg.table)).scan("message = 'Payment'").to_arrow())

    def upgrade():
        caplog.clear()
        iceberg.run(**options)
        return caplog.text

    options = {"mode": "latest", "updates": "merge-on-read", "partition_by": "größe", "maxRecordsPerTrigger": 5}
    values = [("Payment", 0.5), ("Trace" * 1000, 0.5), ("Order", 0.5), *[("Order", math.nan)] * 2]
    values = [{"message": message, "ratio": ratio, "größe": "S"} for message, ratio in values]
    iceberg.send(("first", values[-1]))
    assert not run_0_5(iceberg, **options)
    iceberg.send(*((f"1-{n}", each) for n, each in enumerate(values)), ("1-4", None))
    assert not run_0_5(iceberg, **options)
    before = version(iceberg)
    assert payments() == 0
    assert "wrong bounds of message, ratio in 1 of 2 files" in upgrade()
    assert (payments(), len(iceberg.rows())) == (1, 5)
    assert "bounds of" not in upgrade()
    roll_back(iceberg, before)
    assert ("wrong bounds" in upgrade(), payments()) == (True, 1)


@pytest.mark.parametrize(
    "options", [{}, {"mode": "latest"}, {"mode": "latest", "updates": "merge-on-read"}], ids=["append", "copy", "merge"]
)
def test_a_table_of_0_5_continues_also_after_a_rollback(pipeline, run_0_5, options):
    sent, versions = [], []
    for n in range(4):
        keys = [b"%d" % key for key in (0, n + 1, *range(10 * n + 10, 10 * n + 19))]
        pipeline.send(*((key, {"n": n}) for key in keys))
        sent += ((key, n) for key in keys)
        if n == 3:  # to a commit of the other release
            roll_back(pipeline, versions[0])
        if n == 0:
            assert not run_0_5(pipeline, **options)
        else:
            pipeline.run(**options)
        versions.append(version(pipeline))
        assert sorted(pipeline.rows("_key, n")) == sorted(dict(sent).items() if options else sent)
        assert history(pipeline) == 900


@pytest.mark.parametrize("options", [{}, {"mode": "latest", "updates": "merge-on-read"}], ids=["append", "merge"])
def test_a_table_of_0_6_continues_also_after_a_rollback(pipeline, run_0_6, options):
    sent, versions, more = [], [], {"dead_letters": pipeline.letters, "omit": "email", "erase_after": 10**6}
    for n in range(4):
        keys = [b"%d" % key for key in (0, n + 1, *range(10 * n + 10, 10 * n + 19))]
        pipeline.send(*((key, {"n": n, f"new{n}": 1, "email": "x"}) for key in keys), ("bad", b"?"))
        sent += ((key, n) for key in keys)
        if n == 3 and (pipeline.format == "iceberg" or not options):  # deltalake restores no deletion vectors
            roll_back(pipeline, versions[0])
        if n == 0:
            run_0_6(pipeline, **options, **more)
        else:
            pipeline.run(**options, **more)
        versions.append(version(pipeline))
        assert sorted(pipeline.rows("_key, n")) == sorted(dict(sent).items() if options else sent)
    assert (len(rows(pipeline.letters)), "email" in query(pipeline.table).column_names) == (4, False)


def test_the_duplicates_that_0_6_has_stored_are_reported_until_they_are_gone(pipeline, run_0_6, shard, caplog):
    shard(3)
    pipeline.send(*((wrapped(id=(ID, n)), event("c", n, n=n)) for n in range(5)))
    pipeline.send(*((f'{{"id":{n}}}', event("u", 10 + n, n=10 + n)) for n in range(2)))
    run_0_6(pipeline, **OPTIONS)
    with pytest.raises(JobError, match=r"2 keys have several rows.* --accept duplicates"):
        pipeline.run(**OPTIONS)
    assert (pipeline.run(accept="duplicates", **OPTIONS).duplicate_keys, len(pipeline.rows())) == (2, 7)
    assert "2 keys have several rows" in caplog.text
    pipeline.send(('{"id":0}', event("u", 20, n=20)), (wrapped(id=(ID, 1)), event("d", 21)))
    pipeline.run(**OPTIONS)
    assert (pipeline.run(**OPTIONS).key_warnings, pipeline.rows("n")) == ((), [(2,), (3,), (4,), (20,)])


def test_a_table_whose_keys_cannot_be_compared_continues_only_on_request(delta, run_0_6):
    delta.send((wrapped(id=(ID, 1)), event("c", 1, n=1)), ("Struct{id=1}", event("u", 2, n=2)))
    run_0_6(delta, **OPTIONS)
    delta.send(("Struct{id=1}", event("u", 3, n=3)))
    with pytest.raises(JobError, match=r"rows may exist twice.* --accept duplicates"):
        delta.run(**OPTIONS)
    (warning,) = delta.run(accept="duplicates", **OPTIONS).key_warnings
    assert ("rows may exist twice" in warning, delta.rows("n")) == (True, [(1,), (3,)])


@pytest.mark.parametrize("first", ["0.6.0", "0.7.0", "current"])
def test_half_of_a_key_change_is_completed_by_the_other_release(delta, run_0_6, run_0_7, first):
    old = partial(run_0_6 if first == "0.6.0" else run_0_7, delta, **OPTIONS)
    runs = [old, partial(delta.run, **OPTIONS)][:: -1 if first == "current" else 1]
    delta.send(('{"id":1}', event("c", 1, body="long")))
    delta.send(('{"id":2}', event("c", 2, body=OMITTED)), partition=1)
    runs[0]()
    delta.send(('{"id":1}', event("d", 2), NEW_KEY))
    runs[1]()
    assert delta.rows("_key, body") == [(b'{"id":2}', "long")]


@pytest.mark.parametrize("creator", ["0.7.0", "current"])
def test_a_table_of_several_sources_moves_between_this_release_and_0_7(pipeline, run_0_7, creator):
    options = OPTIONS | {"omit": "email", "updates": "merge-on-read"}
    for n in range(4):
        pipeline.send(change("a", "u", 2 * n, id=n, email="x"), change("b", "u", 2 * n + 1, id=9, email="x"))
        if n % 2 == (creator == "current"):
            run_0_7(pipeline, **options)
        else:
            pipeline.run(**options)
        assert sorted(pipeline.rows("id")) == [(key,) for key in (*range(n + 1), 9)]
    pipeline.send(change("a", "t", 10))
    with pytest.raises(JobError, match=r"without the name of their source table; .* --accept truncation:"):
        pipeline.run(**options)
    pipeline.send(change("b", "r", 11, id=9, email="x"))
    report = pipeline.run(accept="truncation", **options)
    assert (pipeline.rows("id"), subscribers(pipeline)) == ([(9,)], {report.subscriber})


def test_a_table_of_0_7_is_truncated_without_a_stop_if_the_topic_is_its_sources_own(delta, namespace, run_0_7):
    delta.topic = "shop.public.own"
    namespace.topics.create(delta.topic, 1)
    delta.send(change("own", "c", 1, id=1))
    run_0_7(delta, **OPTIONS)
    before = subscribers(delta)
    delta.send(change("own", "t", 2), change("own", "c", 3, id=2))
    delta.run(**OPTIONS)
    assert (delta.rows("id"), subscribers(delta)) == ([(2,)], before)


def test_the_duplicates_that_0_7_has_stored_for_plain_rows_stop_the_job(delta, run_0_7):
    delta.send((wrapped(id=(ID, 1)), {"n": 1}), ('{"id":1}', {"n": 2}))
    run_0_7(delta, mode="latest")
    delta.send(('{"id":1}', {"n": 3}))
    with pytest.raises(JobError, match=r"1 keys have several rows.* --accept duplicates"):
        delta.run(mode="latest")
    delta.run(mode="latest", accept="duplicates")
    assert delta.rows("n") == [(3,)]
