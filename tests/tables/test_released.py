"""Tables that the code of release 0.4.0 has written, and its job beside the current one."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from deltalake import DeltaTable

import bookkeeper.sync
from bookkeeper import KeyedRecord
from tests.support.tables import query, rows
from tests.support.waiting import wait_until

from .outside.shop import captured

pytestmark = pytest.mark.long

NEW_OPTIONS = {"portable_names": True, "headers": True, "partition_by": "day(_timestamp), land"}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The environment in which Python imports release 0.4.0."""
    folder = tmp_path_factory.mktemp("released")
    source = subprocess.check_output(["git", "archive", "54a07ed4", "src"], cwd=Path(__file__).parents[2])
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
                "unknown format version 2|does not support|no partitions|lacks _bookkeeper",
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
