"""A subscriber belongs to one table, and a job without one checks what compaction has removed."""

from types import SimpleNamespace

import pytest

from bookkeeper.spark.errors import OptionError, StreamLossError
from bookkeeper.spark.streaming.offsets import STREAMS, Offset
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.tables.pipeline import Pipeline
from bookkeeper.tables.source import Source
from tests.support.tables import query
from tests.support.waiting import wait_until


def subscribers(pipeline):
    return set(pipeline.namespace.subscriptions(f"{pipeline.topic}/0").list())


def test_a_new_table_in_the_folder_of_a_moved_one_has_its_own_subscriber(delta, namespace):
    folder = delta.table
    delta.send_values({"n": 1})
    first = delta.run().subscriber
    delta.table = folder.rename(folder.with_name("moved"))
    assert delta.run().subscriber == first
    delta.table = folder
    delta.send_values({"n": 2})
    second = delta.run().subscriber
    assert [namespace.lag(f"{delta.topic}/0", each) for each in (first, second)] == [1, 0]


def test_a_table_keeps_one_subscriber_when_its_omitted_fields_change(delta, namespace):
    for options in {}, {"omit": "e-mail/work, age"}, {}, {"stop_omitting": "age"}:
        delta.send_values({"n": 1, "age": 40, "e-mail/work": "secret"})
        name = delta.run(**options).subscriber
        assert (subscribers(delta), namespace.lag(f"{delta.topic}/0", name)) == ({name}, 0)


@pytest.mark.parametrize("choice", ["omit", "stop_omitting"])
def test_a_rebuilt_table_does_not_store_an_omitted_field_by_oversight(delta, choice):
    delta.send_values({"n": 1, "email": "secret"})
    delta.run(omit="email")
    delta.table.rename(delta.table.with_name("old"))
    for _ in range(2):
        with pytest.raises(OptionError, match=r"omits email; pass --omit 'email' .* or --stop-omitting 'email'"):
            delta.run()
    assert not delta.rows()
    delta.run(**{choice: "email"})
    assert ("email" in query(delta.table).column_names) == (choice == "stop_omitting")


def test_a_running_job_without_a_subscriber_stops_at_a_compacted_deletion(delta, namespace, monkeypatch):
    def is_compacted():
        namespace.compact(stream, force=True)
        return namespace.count(stream) == 1

    def delete_and_compact():
        delta.send(("a", None), ("b", {"n": 2}))
        wait_until(is_compacted, "compaction")

    monkeypatch.setattr(Source, "release", lambda *_: None)  # as with the role read
    stream = f"{delta.topic}/0"
    namespace.topics.alter(delta.topic, configs={"cleanup.policy": "compact", "delete.retention.ms": "0"})
    delta.send(("a", {"n": 1}))
    with pytest.raises(StreamLossError, match="compaction may have removed"):
        delta.follow(delete_and_compact, lambda: None, mode="latest")
    assert delta.rows("n") == [(1,)]


@pytest.mark.parametrize(("reloaded_segment", "is_loss"), [(1, True), (2, True), (3, False)])
def test_a_table_that_moves_during_the_check_for_compaction_is_checked_again(reloaded_segment, is_loss):
    def state_at(segment):
        return SimpleNamespace(offset=Offset(STREAMS, {"s": DLSN(segment, 0, 0)}).to_json(), started_ms=None)

    def compacted_unread(reached, _started_ms, **_options):
        return ["s"] if reached.positions["s"] < DLSN(3, 0, 0) else []

    reported = []
    table = SimpleNamespace(state=state_at(2), load=lambda: setattr(table, "state", state_at(reloaded_segment)))
    source = SimpleNamespace(compacted_unread=compacted_unread, report_compaction=reported.append)
    Pipeline._check_compaction(SimpleNamespace(plan=SimpleNamespace(mode="latest")), table, source)
    assert reported == (["s"] if is_loss else [])
