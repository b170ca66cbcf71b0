"""A key finds its row in every encoding, or the job stops."""

import base64
from datetime import date
from decimal import Decimal

import pytest

from bookkeeper.spark.errors import JobError
from tests.support.schema_registry import SchemaRegistry

from .registry_keys import avro_key, protobuf_key
from .test_change_events import DAY, ID, OPTIONS, event, wrapped

TEXT = {"type": "string"}
CONNECT_DECIMAL = {"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": {"scale": "2"}}
AVRO_DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}
BINARY = b"\xf0" * 16
VALUES = {
    "zero": ((ID, 0), ("int", 0), ("int32", 0)),
    "empty": ((TEXT, ""), ("string", ""), ("string", "")),
    "false": (({"type": "boolean"}, False), ("boolean", False), ("bool", False)),
    "large": (({"type": "int64"}, 1 << 60), ("long", 1 << 60), ("int64", 1 << 60)),
    "bytes": (({"type": "bytes"}, base64.b64encode(BINARY).decode()), ("bytes", BINARY), ("bytes", BINARY)),
    "decimal": (
        (CONNECT_DECIMAL, "BOI="),
        (AVRO_DECIMAL, Decimal("12.50")),
        ("decimal", {"value": b"\x04\xe2", "scale": 2}),
    ),
    "date": (
        (DAY, 2),
        ({"type": "int", "logicalType": "date"}, date(1970, 1, 3)),
        ("date", {"year": 1970, "month": 1, "day": 3}),
    ),
}
"""A column's type and value in Connect's JSON, in Avro and in Protobuf."""


@pytest.fixture
def registry():
    with SchemaRegistry() as running:
        yield running


def store(pipeline, key, n, *, debezium, **options):
    pipeline.send((key, event("u", n, n=n) if debezium else {"n": n}))
    return pipeline.run(mode="latest", debezium=debezium, **options)


@pytest.mark.parametrize("debezium", [True, False])
def test_a_key_has_one_row_in_json_avro_and_protobuf(delta, registry, debezium):
    in_json, in_avro, in_protobuf = ({name: each[index] for name, each in VALUES.items()} for index in range(3))
    keys = [avro_key(registry, **in_avro), protobuf_key(registry, **in_protobuf), wrapped(**in_json)]
    for n, key in enumerate(keys):
        store(delta, key, n, debezium=debezium, registry=registry.url)
        assert delta.rows("n") == [(n,)]
    delta.send((keys[1], None))
    delta.run(mode="latest", debezium=debezium, registry=registry.url)
    assert not delta.rows()


def test_a_binary_key_has_one_row_in_json_with_and_without_a_schema(delta):
    for n, key in enumerate([wrapped(id=({"type": "bytes"}, "AQ==")), '{"id":"AQ=="}']):
        store(delta, key, n, debezium=True)
    assert delta.rows("n") == [(1,)]


def test_a_registry_can_be_added_for_keys_that_were_stored_without_it(delta, registry):
    key = avro_key(registry, id=("int", 1))
    store(delta, key, 1, debezium=False)
    store(delta, key, 2, debezium=False, registry=registry.url)
    assert delta.rows("n") == [(2,)]


def test_a_default_value_does_not_change_the_columns_of_a_protobuf_key(delta, registry):
    for n, line in enumerate([1, 0, 0]):
        delta.send((protobuf_key(registry, order=("int32", 7), line=("int32", line)), event("u", n, n=n)))
    delta.run(registry=registry.url, **OPTIONS)
    assert delta.rows("n") == [(0,), (2,)]


def test_a_key_with_a_time_stops_the_job_when_it_changes_to_protobuf(delta, registry):
    milliseconds = {"type": "int64", "name": "io.debezium.time.Timestamp"}
    store(delta, wrapped(at=(milliseconds, 5)), 1, debezium=True)
    with pytest.raises(JobError, match=r"the key's encoding has changed between .* with times and Protobuf"):
        store(delta, protobuf_key(registry, at=("int64", 5)), 2, debezium=True, registry=registry.url)
    assert delta.rows("n") == [(1,)]


@pytest.mark.parametrize("batch", [2, 100])
def test_plain_rows_keep_their_keys_when_the_converter_drops_its_schemas(pipeline, batch):
    pipeline.send(*((wrapped(id=(ID, n)), {"n": n}) for n in (1, 2, 3)))
    pipeline.send(('{"id": 1}', {"n": 10}), ('{"id":2}', None))
    assert not pipeline.run(mode="latest", maxRecordsPerTrigger=batch).key_warnings
    assert pipeline.rows("n") == [(3,), (10,)]


def test_keys_that_cannot_be_compared_are_kept_apart_only_on_request(delta):
    store(delta, wrapped(id=(ID, 1)), 1, debezium=False)
    with pytest.raises(JobError, match=r"cannot be compared.* --accept mixed-keys"):
        store(delta, "Struct{id=1}", 2, debezium=False)
    assert delta.rows("n") == [(1,)]
    delta.run(mode="latest", accept="mixed-keys")
    store(delta, '{"id":1}', 3, debezium=False)
    assert delta.rows("n") == [(1,), (2,), (3,)]


@pytest.mark.parametrize(("case", "expected"), [("renamed-key", [(2,)]), ("mixed-keys", [(1,), (2,)])])
def test_only_the_user_knows_whether_a_keys_schema_was_renamed(delta, registry, case, expected):
    store(delta, avro_key(registry, "Order", id=("int", 1)), 1, debezium=False, registry=registry.url)
    with pytest.raises(JobError, match=f"--accept {case}"):
        store(delta, avro_key(registry, "Sale", id=("int", 1)), 2, debezium=False, registry=registry.url)
    delta.run(mode="latest", registry=registry.url, accept=case)
    assert delta.rows("n") == expected


def test_a_new_encoding_stops_the_job_if_stored_keys_would_become_equal(delta):
    delta.send(('{"id":1}', {"n": 1}), ('{"id": 1}', {"n": 2}))
    delta.run(mode="latest")
    with pytest.raises(JobError, match=r"1 stored keys would then have several rows.* --accept duplicates"):
        store(delta, wrapped(id=(ID, 1)), 3, debezium=False)
    assert delta.rows("n") == [(1,), (2,)]
    delta.run(mode="latest", accept="duplicates")
    assert delta.rows("n") == [(3,)]
    assert not delta.run(mode="latest").key_warnings
