"""Omitted fields never reach a table's folder, and deleted rows leave it."""

import io
import json
import math
import re

import fastavro
import pyarrow.parquet as pq
import pytest

from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables import erasure
from bookkeeper.tables.storage import layout
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import UPDATES, enable_feed, query, rows

from .test_change_events import NEW_KEY, OMITTED, OPTIONS, event, wrapped
from .test_owners import owned, roll_back, step, version

TEXT = {"type": "string"}


def files_with(folder, text):
    """Return the files that have a text in their rows, their statistics or their bytes. `|` separates several texts."""

    def content(path):
        data = path.read_bytes()
        if path.suffix == ".avro":
            return list(fastavro.reader(io.BytesIO(data)))
        return data, path.suffix == ".parquet" and pq.ParquetFile(path).read().to_pylist()

    paths = (path for path in folder.rglob("*") if path.is_file())
    wanted = re.compile("|".join(f"{each}|{each.encode().hex()}" for each in text.split("|")))
    return [path for path in paths if wanted.search(str(content(path)))]


def test_omitted_fields_reach_no_file_even_after_a_rollback(pipeline, tmp_path):
    person = {"n": 1, "Email": "secret", "homes": [{"city": "Oslo", "street": "secret"}]}
    pipeline.run()
    before = version(pipeline)
    pipeline.send_values(
        *[person] * 40,
        person | {"Email": {"work": ["secret"]}, "homes.street": "secret"},
        wrapped(n=({"type": "int64"}, 2), email=(TEXT, "secret")),
        person | {"n": "many"},
        person | {"homes": "secret"},
        wrapped(email=({"type": "int64"}, "secret")),
        b'{"email": "secret',
    )
    pipeline.run(omit=["email", "homes.street"], schema="email string", dead_letters=pipeline.letters)
    roll_back(pipeline, before)
    assert pipeline.run(omit="phone", accept="absent:phone", dead_letters=pipeline.letters).records == 46
    assert [name for name in query(pipeline.table).column_names if name[0] != "_"] == ["n", "homes"]
    assert pipeline.rows("n, homes") == [(1, [{"city": "Oslo"}])] * 41 + [(2, None)]
    assert [value and json.loads(value)["n"] for (value,) in rows(pipeline.letters, "value")] == ["many", 1, None, None]
    assert files_with(tmp_path, "Oslo")
    assert not files_with(tmp_path, "secret")


def test_a_misspelled_omission_stops_the_job_before_it_stores_the_field(delta, tmp_path):
    delta.send_values({"n": 1, "email": "secret"})
    with pytest.raises(JobError, match="no record has had the omitted field emial"):
        delta.run(omit="emial")
    assert not files_with(tmp_path, "secret")
    assert delta.run(omit="email").remembered_options == "--omit 'email'"


def test_an_omitted_name_at_another_path_is_named(delta, tmp_path):
    delta.send_values({"after": {"n": 1, "Email": "secret"}, "homes": [{"email": "secret", "floor": 1}]})
    with pytest.raises(JobError, match=r"they have after\.Email, homes\.email; for change events, use --debezium"):
        delta.run(omit="email")
    delta.run(omit="after.Email, homes.email", stop_omitting="email")
    assert not files_with(tmp_path, "secret")


@pytest.mark.parametrize("count", [1, 40])
def test_a_field_is_omitted_from_connects_json_without_a_schema(delta, tmp_path, count):
    delta.send_values(*[{"schema": None, "payload": {"name": "Ann", "email": "secret"}}] * count)
    delta.send_values({"payload": {"name": "Bob", "email": "secret"}, "schema": None})
    delta.run(omit="email")
    assert (delta.rows("payload.name")[-2:], files_with(tmp_path, "secret")) == ([("Ann",), ("Bob",)], [])


def test_typed_rows_and_change_events_lose_their_omitted_fields(delta, namespace, tmp_path):
    delta.send(("a", event("c", 1, n=1, email="secret")), ("b", event("u", 2, n=2, email=OMITTED)))
    assert not delta.run(omit="email", **OPTIONS).unavailable_values
    assert delta.rows("n") == [(1,), (2,)]
    delta.topic, delta.table = f"typed/{delta.topic}", tmp_path / "typed"
    namespace.create(delta.topic, columns={"n": "tinyint", "home": "struct<street:string,floor:int>"})
    with namespace.open_writer(delta.topic) as writer:
        writer.append(namespace.schema(delta.topic).encode({"n": 1, "home": {"street": "secret", "floor": 2}}))
    delta.run(omit="home.street")
    assert (delta.rows("n, home"), files_with(tmp_path, "secret")) == ([(1, {"floor": 2})], [])


def test_a_field_is_omitted_from_an_array_that_was_empty_at_first(delta):
    delta.send_values({"homes": []}, {"homes": [{"street": "secret", "floor": 1}]})
    delta.run(omit="homes.street", accept="absent", maxRecordsPerTrigger=1)
    assert delta.rows("homes") == [([],), ([{"floor": 1}],)]


@pytest.mark.parametrize("stored", [False, True])
def test_an_omitted_field_may_have_several_spellings(delta, tmp_path, stored):
    if stored:
        delta.send_values({"eMail": "old"})
        delta.run()
    homes = [{"Street": "secret", "floor": 1}, {"street": "secret", "floor": 2}]
    delta.send_values({"Email": "secret"}, *[{"email": "secret", "EMAIL": "secret", "homes": homes}] * 40)
    delta.run(omit="email, homes.street")
    assert delta.rows("homes")[-40:] == [([{"floor": 1}, {"floor": 2}],)] * 40
    assert not files_with(tmp_path, "secret")


def test_stopping_a_field_that_is_not_listed_names_the_omitted_ones(delta, caplog):
    delta.run(omit="home, email")
    delta.run(stop_omitting="email, home.city")
    assert "--stop-omitting home.city changes nothing; the omitted fields are home" in caplog.text


def test_a_refused_key_stays_in_no_file(delta, tmp_path):
    delta.send(("secret", {"email": "secret", "n": 1}), ("secret", b"{"))
    with pytest.raises(JobError, match="part of the key"):
        delta.run(omit="email", dead_letters=delta.letters)
    assert not files_with(tmp_path, "secret")


def test_a_field_within_a_text_key_is_refused(delta):
    delta.send(("user:ann@example.org", {"email": "ann@example.org"}))
    with pytest.raises(JobError, match="part of the key"):
        delta.run(omit="email")


def test_a_field_of_an_existing_table_is_omitted_until_that_is_stopped(delta, caplog):
    for options in {}, {"omit": "age"}, {}, {"stop_omitting": "age"}:
        delta.send_values({"age": 40})
        delta.run(**options)
    assert delta.rows("age") == [(40,), (None,), (None,), (40,)]
    assert "older rows keep the fields" in caplog.text


@pytest.mark.parametrize("key", ["ann", '{"email": "x"}', wrapped(email=(TEXT, "x")), b"\0\0\0\0\1\2x"], ids=range(4))
def test_a_key_field_is_refused(delta, key):
    delta.send((key, {"email": "ann", "phone": 1}))
    with SchemaRegistry() as registry:
        schema = {"type": "record", "name": "Key", "fields": [{"name": "email", "type": "string"}]}
        registry.schemas.append({"schema": json.dumps(schema)})
        with pytest.raises(JobError, match="email is part of the key"):
            delta.run(omit="email, phone", registry=registry.url, dead_letters=delta.letters)
        assert delta.run(omit="phone", registry=registry.url).records == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"omit": "home.street"}, "cannot omit a part of the field home"),
        ({"omit": "tags.ssn", "schema": "tags map<string,string>"}, "which is a map"),
        ({"omit": "homes[].street"}, "name a field, such as"),
        ({"omit": "_key"}, "describes the record"),
        ({"omit": "a", "stop_omitting": "A"}, "remove one"),
        ({"erase_after": -1}, "must not be negative"),
        ({"change_columns": True}, "add --debezium"),
    ],
)
def test_an_option_that_cannot_work_is_refused(delta, tmp_path, options, message):
    delta.send_values({"home": '{"street": "secret"}'})
    with pytest.raises((JobError, OptionError), match=message):
        delta.run(dead_letters=delta.letters, **options)
    assert not files_with(tmp_path, "secret")


def test_change_columns_have_the_operation_and_the_position(pipeline):
    pipeline.send(("a", event("c", 1, body="long")))
    pipeline.run(debezium=True)
    pipeline.run(debezium=True, change_columns=True)
    pipeline.send(("a", event("u", 2, body=OMITTED)), ("b", event("d", 3)), ("b", None))
    pipeline.run(debezium=True)
    assert pipeline.rows("_operation, _source_position") == [(None, None), ("u", 2), ("d", 3), (None, None)]
    pipeline.table = pipeline.letters
    pipeline.run(change_columns=True, **OPTIONS)
    assert pipeline.rows("_operation, _source_position, body") == [("u", 2, "long")]


def test_a_deleted_row_leaves_an_idle_table_within_seven_days(pipeline, pass_days):
    pipeline.send(*((str(n), event("c", 1, name="kept")) for n in range(9)), ("secret", event("c", 2, name="secret")))
    pipeline.run(updates="merge-on-read", **OPTIONS)
    if pipeline.format == "delta":
        enable_feed(pipeline.table)
    pipeline.send(("secret", event("d", 3), NEW_KEY))
    for days in 0, 3, 0.6, 0.1:
        pass_days(days)
        assert not pipeline.run(**OPTIONS).erasure_delays
        assert days != 3 or files_with(pipeline.table / "data", "secret"), "the file was rewritten too early"
    pass_days(2.1)
    pipeline.run(**OPTIONS)
    assert (files_with(pipeline.table, "secret"), pipeline.rows("name")) == ([], [("kept",)] * 9)


@pytest.mark.parametrize("updates", UPDATES)
def test_a_deleted_key_leaves_an_idle_table_that_was_created_without_options(pipeline, pass_days, updates):
    step(pipeline, *((key, {"n": 1}) for key in ("secret", *"abcdwxyz")))
    step(pipeline, ("secret", None), updates=updates)
    for _ in range(7):
        pass_days(1)
        pipeline.run(mode="latest")
    assert (files_with(pipeline.table, "secret"), len(pipeline.rows())) == ([], 8)


@pytest.mark.long
def test_erasure_spares_the_history_and_a_tag_and_reports_them(iceberg, pass_days, monkeypatch):
    def after_two_weeks(**options):
        for _ in range(2):
            pass_days(7)
            delays = iceberg.run(mode="latest", **options).erasure_delays
        return " ".join(delays), len(files_with(iceberg.table / "data", "secret"))

    monkeypatch.setattr(erasure, "MAX_TASKS", 1)
    monkeypatch.setattr(layout, "SMALL_BYTES", 1)
    people = ((str(n), {"name": "secret" if n < 2 else "kept", "land": n % 2}) for n in range(10))
    step(iceberg, *people, updates="merge-on-read", erase_after=math.inf, partition_by="land")
    step(iceberg, ("0", None), ("1", None))
    assert after_two_weeks() == ("", 2)
    tagged = version(iceberg)
    expected = "the history keeps replaced files for 2,592,000 s; lower --history"
    assert after_two_weeks(erase_after=3 * 86_400, history=30 * 86_400) == (expected, 2)
    owned(iceberg).manage_snapshots().create_tag(tagged, "audit").commit()
    assert after_two_weeks(history=60) == ("the tag audit keeps an old snapshot; remove it", 2)
    owned(iceberg).manage_snapshots().remove_tag("audit").commit()
    assert (after_two_weeks(), iceberg.rows("name")) == (("", 0), [("kept",)] * 8)
