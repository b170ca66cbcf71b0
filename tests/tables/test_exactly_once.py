"""Crashes, concurrent jobs, more partitions, retention and compaction."""

import random
import time
from dataclasses import replace

import pytest

from bookkeeper import RetentionMode, RetentionPolicy
from bookkeeper.spark.errors import JobError, StreamLossError
from bookkeeper.tables import table
from bookkeeper.tables.formats.delta.table import DeltaFormat
from bookkeeper.tables.formats.iceberg.table import IcebergFormat
from bookkeeper.tables.ordering import Place
from bookkeeper.tables.storage import layout
from bookkeeper.tables.storage.files import Storage
from bookkeeper.tables.tasks import Writing
from bookkeeper.tables.upsert import latest
from tests.support.tables import rows
from tests.support.waiting import wait_until

from .crashes import Crash


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "more"),
    [
        pytest.param("append", {}, marks=pytest.mark.long, id="append"),
        pytest.param("latest", {}, id="latest"),
        pytest.param("latest", {"updates": "merge-on-read", "erase_after": 0}, marks=pytest.mark.long, id="erasing"),
    ],
)
def test_a_crash_after_any_step_loses_and_doubles_nothing(pipeline, mode, more, fuse, monkeypatch):
    monkeypatch.setattr(layout, "MAX_SMALL_FILES", 4)
    dice, sent, crashes = random.Random(1), [], 0
    options = {"mode": mode, "dead_letters": pipeline.letters, "history": 0} | more
    for steps in range(1, 22):
        column = f"c{steps // 5}"
        values = [{"n": len(sent), column: 0.5 if steps % 5 == 4 else 1}, None, b"bad %d" % steps]
        records = [(f"k{dice.randrange(8)}", value) for value in values]
        pipeline.send(*records)
        sent += records
        fuse[0] = steps
        try:
            pipeline.run(**options)
        except Crash:
            crashes += 1
        if steps % 2:  # else the next crash hits the recovery from this one
            fuse[0] = -1
            pipeline.run(**options)
    good = [(key.encode(), value and value["n"]) for key, value in sent if not isinstance(value, bytes)]
    if mode == "latest":
        assert sorted(pipeline.rows("_key, n")) == sorted(each for each in dict(good).items() if each[1] is not None)
    else:
        assert pipeline.rows("_key, n") == good
    assert rows(pipeline.letters, "value") == [(value,) for _, value in sent if isinstance(value, bytes)]
    assert crashes >= 15
    assert pipeline.run(**options).files == len(list((pipeline.table / "data").iterdir()))
    assert not list((pipeline.table / "_bookkeeper" / "staging").iterdir())


@pytest.mark.parametrize("value", [{"n": 1}, {"n": 1.0}, {"n": 1, "new": 1}], ids=["plain", "wider", "added"])
def test_a_second_job_on_the_same_table_doubles_nothing(pipeline, monkeypatch, caplog, value):
    pipeline.send_values({"n": 0})
    pipeline.run()
    pipeline.send_values(value)
    commit = (kind := DeltaFormat if pipeline.format == "delta" else IcebergFormat).commit

    def overtaken(*arguments, **options):
        monkeypatch.undo()
        monkeypatch.setattr(Storage, "delete", lambda *_: None)  # so that only the commit can notice
        pipeline.run()
        commit(*arguments, **options)

    monkeypatch.setattr(kind, "commit", overtaken)
    assert pipeline.run(retry_timeout=600).records == 0
    assert pipeline.rows("n") == [(0,), (1,)]
    assert "retrying" in caplog.text


def test_a_second_job_between_a_rewrite_and_its_batch_doubles_nothing(pipeline, monkeypatch):
    pipeline.send_values({"n": 0})
    pipeline.run()
    pipeline.send_values({"n": 0.5})
    commit = (kind := DeltaFormat if pipeline.format == "delta" else IcebergFormat).commit

    def overtaken(*arguments):
        monkeypatch.undo()
        commit(*arguments)
        pipeline.run()

    monkeypatch.setattr(kind, "commit", overtaken)
    pipeline.run(retry_timeout=600)
    assert pipeline.rows("n") == [(0,), (0.5,)]


def test_repeated_failures_leave_the_files_of_only_one_attempt(pipeline, monkeypatch):
    pipeline.send_values({"n": 1}, b"bad")
    write = Writing.__call__

    def disk_full(*arguments):
        write(*arguments)
        raise OSError("no space left")

    monkeypatch.setattr(Writing, "__call__", disk_full)
    for _ in range(3):
        with pytest.raises(JobError, match="no space left"):
            pipeline.run(dead_letters=pipeline.letters)
    assert sorted(path.suffix for path in pipeline.table.rglob("bk-*") if path.suffix != ".avro") == [
        ".arrow",
        ".attempt",
        ".letters",
        ".parquet",
    ]
    monkeypatch.undo()
    pipeline.run(mode="latest", dead_letters=pipeline.letters)
    assert (pipeline.rows("n"), len(pipeline.causes())) == ([(1,)], 1)


@pytest.mark.parametrize(("partition", "skew"), [(2, 1000), (0, -600_000)])
def test_a_key_that_was_deleted_after_a_growth_does_not_come_back(pipeline, namespace, partition, skew):
    now = int(time.time() * 1000)
    pipeline.run(mode="latest")
    pipeline.send(*[("other", {"n": 0})] * 3, ("deleted", {"n": 1}), ("updated", {"n": 2}), partition=1, txid=now)
    namespace.topics.alter(pipeline.topic, partitions=3)
    pipeline.send(("deleted", None), ("updated", {"n": 3}), partition=partition, txid=now + skew)
    seen = []
    pipeline.run(mode="latest", maxRecordsPerTrigger=2, on_progress=lambda _: seen.extend(pipeline.rows("_key")))
    assert (b"deleted",) not in seen
    assert sorted(pipeline.rows("_key, n")) == [(b"other", 0), (b"updated", 3)]


def test_an_old_tombstone_is_forgotten_only_at_the_end_of_the_topic(delta, monkeypatch):
    monkeypatch.setattr(latest, "NOTE_SECONDS", -3600)
    old = int(time.time() * 1000)
    delta.send(*[("other", {"n": 0})] * 3, ("deleted", {"n": 1}), txid=old)
    delta.send(("deleted", None), partition=1, txid=old + 1000)
    delta.run(mode="latest", maxRecordsPerTrigger=2, history=0)
    assert delta.rows("_key") == [(b"other",)]
    assert not list((delta.table / "_bookkeeper" / "tombstones").iterdir())


def test_compaction_keeps_the_tombstones_that_the_job_has_not_read(delta, namespace):
    stream = f"{delta.topic}/0"
    namespace.topics.alter(delta.topic, configs={"cleanup.policy": "compact", "delete.retention.ms": "0"})
    delta.send(("a", {"n": 1}), ("b", {"n": 2}), ("b", {"n": 3}))
    subscriber = delta.run(mode="latest").subscriber
    assert namespace.lag(stream, subscriber) == 0
    delta.send(("a", None))
    delta.send(("c", {"n": 4}))
    for _ in range(2):
        namespace.compact(stream, force=True)
    assert namespace.count(stream) < 5
    delta.run(mode="latest")
    assert delta.rows("_key, n") == [(b"b", 3), (b"c", 4)]


@pytest.mark.parametrize(("mode", "retention_ms"), [("latest", 0), ("latest", 86_400_000), ("append", 86_400_000)])
def test_a_job_that_has_lost_its_subscriber_stops_if_compaction_removed_what_it_needs(
    delta, namespace, mode, retention_ms
):
    stream = f"{delta.topic}/0"
    namespace.topics.alter(delta.topic, configs={"cleanup.policy": "compact", "delete.retention.ms": str(retention_ms)})
    delta.send(("a", {"n": 1}))
    namespace.subscriptions(stream).delete(delta.run(mode=mode).subscriber)
    delta.send(("a", None), ("b", {"n": 2}), ("b", {"n": 3}))

    def is_compacted():
        namespace.compact(stream, force=True)
        return namespace.count(stream) == 1 + bool(retention_ms)

    wait_until(is_compacted, "compaction")
    if mode == "latest" and retention_ms:
        delta.run(mode=mode)
        assert delta.rows("n") == [(3,)]
        return
    for _ in range(2):
        with pytest.raises(StreamLossError, match="subscriber was missing"):
            delta.run(mode=mode)
    assert delta.run(mode=mode, failOnDataLoss=False).records
    assert not delta.run(mode=mode).records


def test_retention_keeps_the_records_that_the_job_has_not_read(delta, namespace):
    for n in range(4):
        delta.send_values({"n": n})
        if n == 1:
            delta.run()
    namespace.purge(f"{delta.topic}/0", RetentionPolicy(RetentionMode.AUTO, max_bytes=1))
    assert namespace.count(f"{delta.topic}/0") == 2
    delta.run()
    assert delta.rows("n") == [(n,) for n in range(4)]


@pytest.mark.parametrize("partition", [0, 2])
def test_records_that_were_deleted_unread_stop_the_job(delta, namespace, partition):
    delta.run()
    namespace.topics.alter(delta.topic, partitions=3)
    for n in range(2):
        delta.send_values({"n": n}, partition=partition)
    stream = f"{delta.topic}/{partition}"
    namespace.truncate(stream, namespace.last(stream).position, force=True)
    with pytest.raises(StreamLossError):
        delta.run()
    delta.run(failOnDataLoss=False)
    assert delta.rows("n") == [(1,)]


def test_the_state_keeps_its_stored_form():
    file = layout.TableFile("t", 1)
    released = (
        b'{"v": 1, "job": {"mode": "latest"}, "subscriber": "s", "offset": {"v": 1}, "large": ["id"], '
        b'"tombstones": [["t", 1]], "removed": ["r"], "dead_letters": [], "delivered": ["d"]}'
    )
    fields = {"mode": "latest"}, "s", {"v": 1}, ["id"], [file], [], ["d"]
    assert table.STATE.decode(released, "") == table.State(*fields, 1)
    state = table.State(*fields, 2, True, {"history": 1}, ["i"], ["u"], [], Place(1, 2, 3, 4, 5, 6, False), [file], 7)
    stored = (
        b'{"v":2,"job":{"mode":"latest"},"subscriber":"s","offset":{"v":1},"large":["id"],"tombstones":[["t",1]],'
        b'"dead_letters":[],"delivered":["d"],"legacy":true,"options":{"history":1},"inferred":["i"],"untyped":["u"],'
        b'"key_columns":[],"truncation":[1,2,3,4,5,6,false],"pending":[["t",1]],"spare_files":7,"replaying":false}'
    )
    assert table.STATE.decode(stored, "") == state
    state, stored = replace(state, long_fields={"f": False}), stored[:-1] + b',"long_fields":{"f":false}}'
    assert (table.STATE.encode(state), table.STATE.decode(stored, "")) == (stored, state)
