"""Change events that arrive late, twice or incomplete."""

import base64
import json
import random
import re
from contextlib import nullcontext
from decimal import Decimal

import pytest

from bookkeeper.spark.errors import JobError
from tests.support.scale import scaled
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import UPDATES, enable_feed, feed, replayed, rows

OMITTED = "__debezium_unavailable_value"
NEW_KEY = [("__debezium.newkey", b"")]
OPTIONS = {"mode": "latest", "debezium": True}


def event(op, lsn, committed=0, **row):
    return {"op": op, "after": row or None, "source": {"lsn": lsn, "ts_ms": committed}}


def wrapped(**fields):
    """Return Connect's JSON for fields that are pairs of a schema and a value."""
    schema = {"type": "struct", "fields": [kind | {"field": name} for name, (kind, _) in fields.items()]}
    return json.dumps({"schema": schema, "payload": {name: value for name, (_, value) in fields.items()}}).encode()


def test_a_truncation_removes_exactly_the_rows_with_an_earlier_position(pipeline):
    for partition, records in (
        (1, [("before", event("c", 1, n=1)), ("after", event("c", 6, n=6))]),
        (0, [(None, event("t", 5))]),
        (0, [("late", event("c", 2, n=2)), ("last", event("c", 7, n=7)), (None, event("t", 5))]),
    ):
        pipeline.send(*records, partition=partition)
        pipeline.run(**OPTIONS)
    assert pipeline.rows("n") == [(6,), (7,)]


def test_a_database_whose_log_starts_again_is_not_taken_for_late(delta):
    delta.send((None, event("t", 500), (), 1000), ("a", event("c", 600, n=1), (), 1000))
    delta.run(**OPTIONS)
    delta.send(("a", event("u", 1, 3_600_000, n=2)), ("b", event("c", 2, 3_600_000, n=3)))
    delta.run(**OPTIONS)
    assert delta.rows("n") == [(2,), (3,)]


def test_a_transaction_that_was_open_during_a_snapshot_is_applied(delta):
    delta.send(("a", event("r", 9, n=1)), ("a", event("u", 8, n=2)))
    delta.run(**OPTIONS)
    assert delta.rows("n") == [(2,)]


def test_an_omitted_value_is_reported_and_filled_in_when_it_arrives(delta, caplog):
    delta.send(("a", event("u", 3, n=3, body=OMITTED, sizes=list(OMITTED.encode()))))
    assert delta.run(**OPTIONS).unavailable_values == 2
    assert "omitted the column body" in caplog.text
    for lsn in 1, 2:
        delta.send(("a", event("u", lsn, n=lsn, body=f"text {lsn}", sizes=[lsn])), partition=1)
        delta.run(**OPTIONS)
        assert delta.rows("n, body, sizes") == [(3, f"text {lsn}", [lsn])]


def test_an_appended_null_that_may_stand_for_a_long_value_is_reported(delta, caplog):
    def doubtful(*records):
        delta.send(*records)
        return delta.run(debezium=True).doubtful_nulls

    row = {"vector": [0.5] * 300, "number": "7" * 5000, "short": [0.5], "text": "x" * 5000, "tags": ["tag"] * 900}
    nulls, mysql = dict.fromkeys(row), {"source": {"file": "log.1", "pos": 4}}
    assert not doubtful(("a", event("r", 1, **row)), ("a", event("u", 2, **row | {"tags": [OMITTED]})))
    assert not doubtful(
        ("b", event("c", 3, **nulls)),
        ("b", event("u", 4, **nulls) | {"before": nulls}),
        ("c", event("u", 5, **nulls) | mysql),
    )
    assert "may be wrong" not in caplog.text
    assert doubtful(("a", event("u", 6, **nulls)), ("d", event("c", 7, **nulls), [("__debezium.oldkey", b"")])) == 4
    assert re.findall(r"column (\w+) may be wrong.*REPLICA IDENTITY FULL", caplog.text) == ["vector", "number"]


@pytest.mark.parametrize(("name", "stops"), [("shop.public.items.Value", True), ("items", False)])
def test_only_debeziums_flattened_events_have_doubtful_nulls(delta, name, stops):
    vector = {"field": "vector", "type": "array", "items": {"type": "double"}}
    schema = {"type": "struct", "name": name, "fields": [vector]}
    delta.send_values(*({"schema": schema, "payload": {"vector": each}} for each in ([0.5] * 300, None)))
    with pytest.raises(JobError, match="--accept nulls:vector") if stops else nullcontext():
        delta.run(mode="latest")


def test_a_table_without_a_primary_key_is_told_to_append(delta):
    delta.send((None, event("c", 1, n=1)))
    with pytest.raises(JobError, match="without a primary key with --mode append"):
        delta.run(**OPTIONS)
    delta.run(debezium=True)
    assert delta.rows("n") == [(1,)]


def test_the_placeholder_is_ordinary_text_in_other_records(delta):
    delta.send_values({"body": "first"}, {"body": OMITTED})
    delta.run(mode="latest")
    assert delta.rows("body") == [(OMITTED,)]


def test_a_primary_key_may_be_renamed_but_not_extended(delta):
    number, text = ({"type": "int32"}, 1), ({"type": "string"}, "1")
    delta.send((wrapped(id=number), event("c", 1, n=1)), (wrapped(code=text), event("u", 2, n=2)))
    delta.run(maxRecordsPerTrigger=1, **OPTIONS)
    delta.send((wrapped(code=text, shard=number), event("u", 3, n=3)))
    with pytest.raises(JobError, match="the primary key has changed"):
        delta.run(**OPTIONS)
    assert delta.rows("n") == [(2,)]


def test_extreme_and_declared_values_of_connect(pipeline):
    parts = [{"field": "scale", "type": "int32"}, {"field": "value", "type": "bytes"}]
    variable = {"type": "struct", "name": "io.debezium.data.VariableScaleDecimal", "fields": parts}
    value = wrapped(
        never=({"type": "int64", "name": "io.debezium.time.Timestamp"}, 9223372036825200000),
        ides=({"type": "string", "name": "io.debezium.time.ZonedTimestamp"}, "-0043-03-15T00:00:00.000000Z"),
        due=({"type": "int32", "name": "io.debezium.time.Date"}, 2146033979),
        closes=({"type": "int64", "name": "io.debezium.time.MicroTime"}, 86_400_000_000),
        rate=(variable, {"scale": 2, "value": base64.b64encode(b"\x04\xe2").decode()}),
        seen=({"type": "int64"}, 86_400),
    )
    pipeline.send_values(value, value.replace(b"2146033979", b'"soon"'))
    declared = {"schema": "rate decimal(6,3), seen timestamp", "epoch_unit": "s"}
    assert pipeline.run(partition_by="day(never)", dead_letters=pipeline.letters, **declared).dead_letters == 1
    assert pipeline.rows("year(never), ides::date::text, year(due) > 9999, closes, rate, day(seen)") == [
        (294247, "0044-03-15 (BC)", True, "24:00:00", Decimal("12.5"), 2)
    ]


def database_log(dice, count):
    """Return the records of each change to a table with few keys, and its rows at the end."""
    table, log = {}, []
    for lsn in range(1, count):
        key, other, chance = str(dice.randrange(6)), str(dice.randrange(6)), dice.random()
        changed = {name: f"{name}{lsn}" for name in "ab" if key not in table or dice.random() < 0.2} | {"n": lsn}
        sent = dict.fromkeys("ab", OMITTED) | changed
        if chance < 0.02:
            table.clear()
            log.append([(None, event("t", lsn))])
        elif key in table and chance < 0.2:
            del table[key]
            log.append([(key, event("d", lsn)), (key, None)])
        elif key in table and other not in table:
            table[other] = table.pop(key) | changed
            log.append([(key, event("d", lsn), NEW_KEY), (key, None), (other, event("c", lsn, **sent))])
        else:
            log.append([(key, event("u" if key in table else "c", lsn, **sent))])
            table[key] = table.get(key, {}) | changed
    return log, table


@pytest.mark.parametrize("shards", [1, 8])
def test_a_key_change_gets_the_values_of_an_old_key_that_was_overtaken(delta, shard, shards):
    shard(shards)
    for partition, records in (
        (0, [("a", event("c", 1, body="first")), ("b", event("c", 2, body="second"))]),
        (1, [("a", event("c", 4, body="third")), ("x", event("c", 3, body=OMITTED))]),
        (1, [("b", event("d", 6), NEW_KEY), ("y", event("c", 6, body=OMITTED))]),
        (0, [("a", event("d", 3), NEW_KEY), ("b", event("u", 5, body="late"))]),
    ):
        delta.send(*records, partition=partition)
        delta.run(**OPTIONS)
    assert dict(delta.rows("_key, body")) == {b"a": "third", b"x": "first", b"y": "late"}


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=pytest.mark.long) for n in range(2, scaled(10, 200)))])
def test_partitions_may_lag_while_the_connector_repeats_events_and_keys_move(delta, shard, seed):
    if seed % 3:
        shard(2 + seed % 5)
    dice = random.Random(seed)
    (log, expected), queues, at, salt = database_log(dice, 40), ([], []), 0, 0
    while at < len(log):
        for record in log[at]:
            queues[random.Random(f"{record[0]} {salt}").randrange(2)].append(record)
        at = max(0, at - dice.randrange(12)) if dice.random() < 0.05 else at + 1
        salt += seed % 2 and dice.random() < 0.05
    delta.run(schema="a string, b string, n bigint", updates=UPDATES[(seed + 1) // 2 % 2], **OPTIONS)
    start = enable_feed(delta.table)
    while any(queues):
        partition, count = dice.choice([n for n in (0, 1) if queues[n]]), dice.randrange(1, 12)
        delta.send(*queues[partition][:count], partition=partition)
        del queues[partition][:count]
        if dice.random() < 0.7 or not any(queues):
            delta.run(schema="a string, b string, n bigint", **OPTIONS)
    assert dict(rows(delta.table, "decode(_key), {'a': a, 'b': b, 'n': n}")) == expected
    columns = "_key", "_partition", "_offset", "a", "b"
    assert replayed(feed(delta.table, start, *columns)) == set(delta.rows(", ".join(columns)))


ID, DAY = {"type": "int32"}, {"type": "int32", "name": "io.debezium.time.Date"}
AVRO_KEY = {
    "type": "record",
    "name": "Key",
    "fields": [{"name": "id", "type": "long"}, {"name": "day", "type": {"type": "int", "logicalType": "date"}}],
}


def test_a_primary_key_has_one_row_in_every_encoding(pipeline):
    keys = [
        wrapped(id=(ID, 1), day=(DAY, 2)),
        '{"id":1,"day":2}',
        '{ "day": 2, "id": 1 }',
        '{"schema": null, "payload": {"id": 1, "day": 2}}',
        b"\0\0\0\0\1\2\4",
        b'\0\0\0\0\2{"id":1,"day":2}',
    ]
    with SchemaRegistry() as registry:
        registry.schemas += {"schema": json.dumps(AVRO_KEY)}, {"schema": "{}", "schemaType": "JSON"}
        for n, key in enumerate(keys):
            pipeline.send((key, event("u", n, n=n)))
            assert not pipeline.run(registry=registry.url, **OPTIONS).key_warnings
            assert pipeline.rows("n") == [(n,)]
        pipeline.send((keys[1], event("d", 9)))
        pipeline.run(registry=registry.url, **OPTIONS)
    assert not pipeline.rows()


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (wrapped(id=(ID, 1)), "Struct{id=1}"),
        ("1", '{"id":1}'),
        (wrapped(id=(ID, 1)), '{"schema": {"type": "int32"}, "payload": 1}'),
        (wrapped(id=({"type": "int64", "name": "io.debezium.time.Timestamp"}, 1)), '{"id":1}'),
        ('{"id":1}', wrapped(id=({"type": "int32", "name": "io.debezium.time.Time"}, 1))),
        (b"\0\0\0\0\1\2", '{"id":1}'),
        ('{"id":1}', b"\0\0\0\0\1\2"),
    ],
    ids=range(7),
)
def test_an_encoding_that_cannot_be_compared_stops_the_job(delta, old, new, together):
    delta.send((old, event("c", 1, n=1)), (new, event("u", 2, n=2)))
    with pytest.raises(JobError, match=r"the key's encoding has changed between .* start a new table"):
        delta.run(maxRecordsPerTrigger=1 + together, **OPTIONS)
    assert len(delta.rows()) == 1 - together


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("row", [{"id": 1, "code": 2}, {"code": 2}], ids=["kept", "dropped"])
def test_a_primary_key_that_moves_to_another_column_stops_the_job(delta, row, together):
    delta.send(('{"id":1}', event("c", 1, id=1, code=2)), ('{"id":2}', event("c", 2, id=2, code=7)))
    delta.send(('{"code":2}', event("u", 3, **row)))
    with pytest.raises(JobError, match=r"the primary key has changed between \((id|code)\) and \((id|code)\)"):
        delta.run(maxRecordsPerTrigger=2 + together, **OPTIONS)


def test_a_renamed_key_column_may_still_arrive_under_its_old_name(delta):
    for n, name in enumerate(["id", "code", "id", "code"]):
        delta.send((f'{{"{name}":1}}', event("u", n, **{name: 1}, n=n)))
        delta.run(accept=["added", "dropped"], **OPTIONS)
    assert delta.rows("n") == [(3,)]
