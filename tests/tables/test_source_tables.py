"""Several database tables share a topic, and a table's columns change without events for its rows."""

import json

import pytest

from bookkeeper.spark.errors import JobError, OptionError
from tests.support.tables import UPDATES, query

from .outside.delta_owner import DeltaOwner
from .test_change_events import OPTIONS, event, wrapped
from .test_owners import roll_back, version
from .test_personal_data import files_with

VECTOR = [0.5] * 400


def change(table, op, lsn, **row):
    """Return the record of an event in a table of the database. A row's key is its `id`."""
    value = event(op, lsn, **row)
    value["source"] |= {"name": "shop", "db": "shop", "schema": "public", "table": table}
    return json.dumps({"id": row["id"]}) if row else None, value


def with_schema(record, **columns):
    """Give an event the schema in which Connect describes these columns."""
    key, value = record
    row = {"type": "struct", "fields": [kind | {"field": name} for name, kind in columns.items()]}
    kinds = {name: "int64" if isinstance(each, int) else "string" for name, each in value["source"].items()}
    source = {"type": "struct", "fields": [{"field": name, "type": kind} for name, kind in kinds.items()]}
    return key, wrapped(
        op=({"type": "string"}, value["op"]), after=(row, value["after"]), source=(source, value["source"])
    )


@pytest.mark.parametrize("updates", UPDATES)
@pytest.mark.parametrize("batch", [1, 100])
def test_a_truncation_removes_only_the_rows_of_its_own_table(pipeline, updates, batch):
    pipeline.send(change("old", "c", 1, id=1), change("old", "c", 2, id=2))
    pipeline.run(updates=updates, **OPTIONS)
    assert "_source_table" not in query(pipeline.table).column_names
    pipeline.send(change("new", "c", 3, id=3), change("old", "c", 4, id=4), change("old", "t", 5))
    pipeline.send(change("old", "c", 6, id=6))
    pipeline.run(maxRecordsPerTrigger=batch, **OPTIONS)
    assert pipeline.rows("id, _source_table") == [(3, "shop.shop.public.new"), (6, "shop.shop.public.old")]
    pipeline.send(change("new", "t", 7))
    pipeline.run(**OPTIONS)
    assert pipeline.rows("id") == [(6,)]


def test_the_truncation_of_a_table_without_rows_removes_nothing(delta):
    delta.send(change("full", "c", 1, id=1))
    delta.run(**OPTIONS)
    delta.send(change("empty", "t", 2))
    delta.run(**OPTIONS)
    assert delta.rows("id") == [(1,)]


def test_a_late_row_is_dropped_only_by_its_own_tables_truncation(delta):
    delta.send(change("old", "c", 1, id=1), change("old", "t", 5))
    delta.run(**OPTIONS)
    delta.send(change("old", "c", 2, id=2), change("new", "c", 3, id=3), partition=1)
    delta.run(**OPTIONS)
    assert delta.rows("id") == [(3,)]


def test_a_truncation_is_repeated_after_a_rollback(pipeline):
    pipeline.send(change("old", "c", 1, id=1), change("new", "c", 2, id=2))
    pipeline.run(**OPTIONS)
    before = version(pipeline)
    pipeline.send(change("old", "t", 3))
    pipeline.run(**OPTIONS)
    roll_back(pipeline, before)
    pipeline.run(**OPTIONS)
    assert pipeline.rows("id") == [(2,)]


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("is_partition", [False, True])
def test_a_truncation_stops_the_job_if_rows_came_from_what_may_be_its_parent(delta, is_partition, together):
    delta.send(change("orders", "r", 1, id=1), change("orders", "r", 1, id=2))
    if not together:
        delta.run(**OPTIONS)
    delta.send(change("orders_old", "t", 2))
    with pytest.raises(JobError, match=r"--accept separate:\S+orders\. .* --accept truncation:\S+orders_old$"):
        delta.run(**OPTIONS)
    if is_partition:
        delta.send(change("orders_new", "r", 3, id=2))
    case = "truncation:shop.shop.public.orders_old" if is_partition else "separate:shop.shop.public.orders"
    delta.run(accept=case, **OPTIONS)
    delta.send(change("orders_old", "t", 4))
    delta.run(**OPTIONS)
    assert delta.rows("id") == ([(2,)] if is_partition else [(1,), (2,)])


def test_a_parents_rows_need_no_stop_once_its_partitions_have_sent_them(delta):
    delta.send(*(change("orders", "r", 1, id=n) for n in (1, 2)))
    delta.send(change("orders_old", "r", 1, id=1), change("orders_new", "r", 1, id=2), change("orders_old", "t", 2))
    delta.run(**OPTIONS)
    assert delta.rows("id") == [(2,)]


COLUMN_CHANGES = {
    "added:origin": {"name": "tea", "origin": "Assam"},
    "dropped:name": {},
}


@pytest.mark.parametrize("case", COLUMN_CHANGES)
@pytest.mark.parametrize("batch", [1, 100])
def test_changed_columns_stop_the_job_until_a_snapshot_follows(delta, case, batch):
    row = COLUMN_CHANGES[case]
    delta.send(change("items", "c", 1, id=1, name="tea"), change("items", "c", 2, id=2, name="tea"))
    delta.run(**OPTIONS)
    delta.send(change("items", "u", 3, id=2, **row))
    with pytest.raises(JobError, match=f"request a snapshot of shop.shop.public.items .* --accept {case}$"):
        delta.run(**OPTIONS)
    assert delta.rows("_offset") == [(0,), (1,)]
    delta.send(change("items", "r", 4, id=1, **row), change("items", "r", 4, id=2, **row))
    delta.run(maxRecordsPerTrigger=batch, **OPTIONS)
    column = case.partition(":")[2]
    assert delta.rows(column) == [(row.get(column),)] * 2


@pytest.mark.parametrize("case", COLUMN_CHANGES)
def test_a_table_remembers_an_accepted_change_of_columns(delta, case):
    delta.send(change("items", "c", 1, id=1, name="tea"), change("items", "c", 3, id=3, **COLUMN_CHANGES[case]))
    with pytest.raises(JobError, match=case):
        delta.run(accept=["added:other", f"other-topic/{case}"], **OPTIONS)
    delta.run(accept=case, **OPTIONS)
    delta.send(change("items", "c", 2, id=2, name="late"), partition=1)
    assert delta.run(**OPTIONS).records == 1


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("choice", [{"omit": "mail"}, {"accept": "successor:mail"}])
def test_a_renamed_omitted_column_stops_the_job_despite_a_snapshot(delta, tmp_path, choice, together):
    delta.send(change("users", "c", 1, id=1, email="secret"))
    if not together:
        delta.run(omit="email", **OPTIONS)
    delta.send(change("users", "u", 2, id=1, mail="secret"), change("users", "r", 3, id=1, mail="secret"))
    with pytest.raises(JobError, match=r"lost the omitted column email and gained mail.*--accept successor:mail$"):
        delta.run(omit="email", **OPTIONS)
    assert not files_with(tmp_path, "secret")
    delta.run(**choice, **OPTIONS)
    assert delta.rows("id") == [(1,)]
    assert bool(files_with(tmp_path, "secret")) == ("accept" in choice)


def test_an_owners_file_before_the_first_batch_is_no_change_of_columns(delta):
    delta.run(**OPTIONS)
    DeltaOwner(delta.table).rewrite(query(delta.table))
    delta.send(change("items", "c", 1, id=1))
    assert delta.run(**OPTIONS).records == 1


def test_an_unknown_case_is_refused(delta):
    with pytest.raises(OptionError, match="cannot accept 'everything'"):
        delta.run(accept="everything")


@pytest.mark.parametrize(
    ("kind", "stops"),
    [({"optional": True}, False), ({"optional": True, "default": "Assam"}, True), ({"optional": False}, True)],
    ids=["nullable", "default", "required"],
)
def test_a_new_column_stops_the_job_only_if_its_schema_allows_values_in_old_rows(delta, kind, stops):
    number, text = {"type": "int32"}, {"type": "string"} | kind
    delta.send(with_schema(change("items", "c", 1, id=1), id=number))
    delta.run(**OPTIONS)
    delta.send(with_schema(change("items", "c", 2, id=2, origin="Java"), id=number, origin=text))
    if stops:
        with pytest.raises(JobError, match="added:origin"):
            delta.run(**OPTIONS)
    else:
        delta.run(**OPTIONS)
        assert delta.rows("origin") == [(None,), ("Java",)]


def test_a_change_of_an_omitted_column_does_not_stop_the_job(delta):
    delta.send(change("items", "c", 1, id=1, email="secret"), change("items", "c", 2, id=2))
    assert delta.run(omit="email", maxRecordsPerTrigger=1, **OPTIONS).records == 2


def test_a_new_column_needs_a_snapshot_of_an_idle_partition_too(delta):
    delta.send(change("old", "c", 1, id=1), change("new", "c", 2, id=2))
    delta.run(**OPTIONS)
    delta.send(change("new", "r", 3, id=2, origin="Assam"))
    with pytest.raises(JobError, match=r"request a snapshot of shop.shop.public.old and run"):
        delta.run(**OPTIONS)
    delta.send(change("old", "r", 4, id=1, origin="Assam"))
    delta.run(**OPTIONS)
    assert delta.rows("origin") == [("Assam",)] * 2


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("remedy", ["snapshot", "unchanged", "nulls"])
def test_a_null_that_may_stand_for_a_long_array_stops_the_job(delta, remedy, together):
    delta.send(change("items", "c", 1, id=1, title="draft", vector=VECTOR))
    if not together:
        delta.run(**OPTIONS)
    delta.send(change("items", "u", 2, id=1, title="final", vector=None))
    with pytest.raises(JobError, match=r"REPLICA IDENTITY FULL.* --accept unchanged:vector.* --accept nulls:vector"):
        delta.run(**OPTIONS)
    assert delta.rows("_offset") == ([] if together else [(0,)])
    if remedy == "snapshot":
        delta.send(change("items", "r", 3, id=1, title="final", vector=VECTOR))
        delta.run(maxRecordsPerTrigger=1, **OPTIONS)
    else:
        delta.run(accept=f"{remedy}:vector", **OPTIONS)
        delta.send(change("items", "u", 3, id=1, title="final", vector=None))
        delta.run(**OPTIONS)
    assert delta.rows("title, vector") == [("final", None if remedy == "nulls" else VECTOR)]


def test_a_null_that_follows_a_null_does_not_stop_the_job(delta):
    delta.send(change("items", "c", 1, id=1, vector=VECTOR), change("items", "c", 2, id=2, vector=None))
    delta.run(**OPTIONS)
    delta.send(change("items", "u", 3, id=2, vector=None))
    assert not delta.run(**OPTIONS).doubtful_nulls
    assert delta.rows("vector") == [(VECTOR,), (None,)]
