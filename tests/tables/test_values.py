"""Decoding of JSON, of Confluent's framing and of Debezium's events, and the records that are set aside."""

import json
import re
import uuid
from contextlib import ExitStack
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2

from bookkeeper.errors import BookKeeperError
from bookkeeper.spark.errors import JobError, OptionError
from bookkeeper.tables.columns import Columns, column_type
from bookkeeper.tables.serde.conversions import Targets
from bookkeeper.tables.serde.decoding import Decoding, RecordDecoder
from bookkeeper.tables.serde.groups import SMALLEST_GROUP
from bookkeeper.tables.serde.json_values import JsonReader
from tests.support.apicurio import apicurio
from tests.support.certificates import Pki
from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import rows

CONTEXT = SerializationContext("orders", MessageField.VALUE)
SOLD = datetime(2024, 1, 2, 3, 4, 5, tzinfo=UTC)


def decode(*values, known=(), units=(), **options):
    """Return the value columns of the decoded rows, and the cause of each dead letter by offset."""
    count = len(values)
    records = {
        "stream": ["t/0"] * count,
        "sequence_id": range(count),
        "txid": [0] * count,
        "timestamp": pa.array([0] * count, pa.timestamp("us", "UTC")),
        "key": [b"k"] * count,
        "payload": pa.array(values, pa.binary()),
    }
    row = column_type(pa.struct(known))
    decoder = RecordDecoder(Decoding(Columns(row), Targets(row, epoch_units=dict(units)), dead_letters=True, **options))
    decoder.add(pa.record_batch(records))
    found = sorted((row for batch in decoder.rows for row in batch.to_pylist()), key=lambda row: row["_offset"])
    letters = {row["_offset"]: row["cause"] for batch in decoder.dead_letters for row in batch.to_pylist()}
    return [without_nulls(row["value"]) for row in found], letters


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return list(map(without_nulls, value)) if isinstance(value, list) else value


@pytest.mark.parametrize(
    "bad",
    [
        b"", b" ", b"null", b"5", b'"text"', b"[]", b'{"n": 1', b'{"n": 1}{"n": 2}', b'{"n": 1}}\n{"v": {"n": 2}',
        b'{"n": 1}, "w": {}', b'{"n": 1, "n": 2}', b'{"n": "text"}', b'{"n": {"a": 1}}', b'{"N": 1}', b'{"": 1}',
        b'{"s": "\xff"}', b'{"\xff": 1}', b'{"s": [1, "a"]}', b'{"big": 18446744073709551617}', b"\0\0\0\0\1{}", b"\0",
        b'{"s": [0.5, 9007199254740993]}', b'{"a":' * 40 + b"1" + b"}" * 40, b'{"a":' + b"[" * 200_000,
        b'{"a":' + b"[" * 200_000 + b"]" * 200_000 + b"}",
        json.dumps({f"c{n}": n for n in range(2001)}).encode(),
    ],
    ids=lambda value: repr(value[:30]),
)  # fmt: skip
@pytest.mark.parametrize("known", [[], [("n", pa.int64())]], ids=["new", "known"])
def test_a_bad_value_does_not_affect_its_neighbours(bad, known):
    found, letters = decode(b'{"n": 1}', bad, b'{\n "n": 2\n}\n', known=known)
    assert (found, list(letters)) == ([{"n": 1}, {"n": 2}], [1])


def test_a_syntax_error_is_called_one():
    _, letters = decode(b'{"n": 1}', b"not json {")
    assert letters[1].startswith("the value is not valid JSON: Expecting value: line 1 column 1")


def test_json_keeps_text_and_integers_exact():
    value = {"day": "2024-01-02", "at": ["2024-01-02 03:04:05"], "id": (1 << 62) + 1, "far": 1e300, "_key": "k"}
    (found,), letters = decode(json.dumps(value).encode(), b'{"id": 0.5}')
    assert found == {"value_key" if name == "_key" else name: each for name, each in value.items()}
    assert "the column id would hold both fractions and integers beyond 2^53" in letters[1]


def test_json_takes_the_types_of_the_table():
    known = {
        "price": pa.decimal128(20, 2),
        "sold": pa.timestamp("us", "UTC"),
        "days": pa.list_(pa.date32()),
        "counts": pa.map_(pa.string(), pa.int64()),
    }
    found, letters = decode(
        b'{"price": 123456789012345678.91, "sold": "2024-01-02T04:04:05+01:00", "days": ["2024-02-29"]}',
        b'{"price": "0.10", "sold": "2024-01-02 03:04:05", "counts": {"a": 1, "b": 2}}',
        b'{"price": 0.001}',
        b'{"sold": "yesterday"}',
        b'{"counts": [1]}',
        b'{"counts": {}}',
        known=known.items(),
    )
    assert found == [
        {"price": Decimal("123456789012345678.91"), "sold": SOLD, "days": [date(2024, 2, 29)]},
        {"price": Decimal("0.10"), "sold": SOLD, "counts": [("a", 1), ("b", 2)]},
        {"counts": []},
    ]
    assert list(letters) == [2, 3, 4]


@pytest.mark.parametrize("debezium", [False, True])
def test_a_large_batch_is_decoded_like_single_values(debezium):
    values = [{"n": n, "day": "2024-01-02", "to": {"tags": ["a"]}} for n in range(6000)]
    values[3000]["n"], values[4000]["new"], values[5000]["n"], values[5999]["n"] = 0.5, True, "bad", (1 << 53) + 1
    texts = [json.dumps(event("c", None, value) if debezium else value).encode() for value in values]
    found, letters = decode(*texts, debezium=debezium)
    assert (found, list(letters)) == (values[:5000] + values[5001:5999], [5000, 5999])


def test_a_declared_string_takes_any_value_as_it_was_written():
    texts = ["12345678901", "0.50", "1e400", "true", '{"a":[1,null],"b":null}']
    known = {"s": pa.string(), "m": pa.map_(pa.string(), pa.string())}
    found, _ = decode(*(f'{{"s": {each}, "m": {{"k": {each}}}}}'.encode() for each in texts), known=known.items())
    assert found == [{"s": each, "m": [("k", each)]} for each in texts]


def test_a_declared_time_takes_nanoseconds_and_numbers_of_a_stated_unit():
    known = dict.fromkeys("abc", pa.timestamp("us", "UTC")).items()
    good = b'{"a": 1704164645.000001, "b": 1704164645000001999, "c": "2024-01-02T03:04:05.000001999Z"}'
    found, letters = decode(good, b'{"c": 1}', b'{"a": 1704164645000}', known=known, units={"a": "s", "b": "ns"})
    assert found == [dict.fromkeys("abc", SOLD.replace(microsecond=1))]
    assert ("--epoch-unit c=" in letters[1], "--epoch-unit a=" in letters[2]) == (True, True)


def test_only_a_declared_double_rounds():
    values = b'{"x": 0.30000000000000004}', b'{"x": 0.10000000000000000001}', b'{"x": 1e-400}', b'{"x": 1e400}'
    assert list(decode(*values)[1]) == [1, 2, 3]
    assert list(decode(*values, known=[("x", pa.float64())])[1]) == [3]


LITERALS = [
    "null", "true", "0", "-0", "-0.0", "7", "01", "1.", "1.50", "-12.345", "1e2", "1E-7", "2147483648", "NaN",
    "9007199254740992", "0.30000000000000004", "123456.123456789012345", '""', '"7"', '"1.5"', r'"\u00e9\n"', '"é"',
    r'"\ud800"', '"2024-02-29"', '"2023-02-29"', '"2024-01-02T03:04:05"', '"2024-01-02 03:04:05.123456789-01:30"',
    '"1969-12-31T23:59:59.9999999Z"', "[]", "[null,1]", "[1,]", "[1 2]", "{}", '{"a":null}', '{"a":[{"b":1}]}',
]  # fmt: skip


@pytest.mark.parametrize(
    "kind",
    [
        pa.null(), pa.bool_(), pa.int32(), pa.int64(), pa.float32(), pa.float64(), pa.decimal128(4, 2), pa.string(),
        pa.date32(), pa.timestamp("us"), pa.timestamp("us", "UTC"), pa.list_(pa.int64()), pa.struct([]),
    ],
    ids=str,
)  # fmt: skip
def test_the_scanner_reads_a_value_only_as_the_single_conversion_does(kind, monkeypatch):
    values, known = [f'{{"é.x": {each}}}'.encode() for each in LITERALS], [("é.x", kind)]
    batches = [[b"?", *[each] * SMALLEST_GROUP] for each in values]
    fast = [decode(*each, known=known) for each in batches]
    monkeypatch.setattr(RecordDecoder, "_add_in_bulk", lambda _, records, __: records)
    assert list(map(repr, fast)) == [repr(decode(*each, known=known)) for each in batches]


def test_bad_records_do_not_take_their_neighbours_off_the_fast_path(monkeypatch):
    singly, convert = [], JsonReader.convert
    monkeypatch.setattr(JsonReader, "convert", lambda *arguments: singly.append(1) or convert(*arguments))
    bad = [b'{"n": "n/a"}', b'{"n": 1', b'{"n": 1,}', b'{"n": 1 "s": ""}', b'{"s": "\xff"}']
    values = [bad[n // 100 % 5] if n % 100 == 50 else b'{"n": %d, "s": "a"}' % n for n in range(5000)]
    assert len(decode(*values)[1]) == 50
    assert len(singly) < 100


def test_the_option_that_a_type_conflict_names_resolves_it(pipeline):
    pipeline.send_values({"repo": [{"made at": 1}], "size": {"kb": 2}, "name": "a"})
    pipeline.run()
    for value in {"repo": [{"made at": "today"}]}, {"size": 3}, {"name": 4}:
        pipeline.send_values(value)
        with pytest.raises(JobError, match="would hold both") as raised:
            pipeline.run()
        pipeline.run(schema=re.search("--schema '(.*)'", str(raised.value))[1])
    pipeline.send_values({"size": [5], "name": False})
    pipeline.run()
    assert pipeline.rows('repo[1]."made at", size, name') == [
        ("1", '{"kb":2}', "a"), ("today", None, None), (None, "3", None), (None, None, "4"), (None, "[5]", "false"),
    ]  # fmt: skip


def test_empty_values_stay_distinct_from_null(pipeline):
    pipeline.send_values({"tags": [], "seen": {}}, {"tags": [None]}, {"tags": [{"n": 1}], "seen": {"n": 1}}, {})
    pipeline.run(maxRecordsPerTrigger=1)
    assert pipeline.rows("tags, seen is null") == [([], False), ([None], True), ([{"n": 1}], False), (None, True)]


def test_a_dotted_name_does_not_block_an_iceberg_table(pipeline):
    pipeline.send(("a", {"log.level": "info"}), ("b", {"log": {"level": "warn"}}), ("c", {"n": 1}), ("c", None))
    report = pipeline.run(mode="latest", dead_letters=pipeline.letters, maxRecordsPerTrigger=3)
    assert (report.dead_letters, pipeline.rows('"log.level"')[0]) == (pipeline.format == "iceberg", ("info",))


def test_a_map_takes_any_number_of_keys():
    values = [json.dumps({"seen": {f"user {n}": n}}).encode() for n in range(2100)]
    found, _ = decode(*values, known=[("seen", pa.map_(pa.string(), pa.int64()))])
    assert found == [{"seen": [(f"user {n}", n)]} for n in range(2100)]


def test_a_bad_record_stops_the_job_until_it_has_a_dead_letter_table(pipeline):
    pipeline.send(("a", {"n": 1}), ("b", b"{"), (None, {"n": 2}))
    with pytest.raises(JobError, match=f"stream {pipeline.topic}/0, offset 1: .*dead-letter table"):
        pipeline.run()
    assert pipeline.run(mode="latest", dead_letters=pipeline.letters).dead_letters == 2
    assert pipeline.rows("n") == [(1,)]
    found = rows(pipeline.letters, "_partition, _offset, _key, value, cause like '%no key%'")
    assert found == [(0, 1, b"b", b"{", False), (0, 2, None, b'{"n": 2}', True)]


def test_tasks_that_disagree_on_a_new_column_settle_on_one_type(delta):
    delta.send_values({"x": 1, "id": 1 << 60})
    delta.send_values({"x": "text"}, {"y": 2}, partition=1)
    delta.run(dead_letters=delta.letters, maxRecordsPerPartition=1)
    delta.send_values({"id": 0.5})
    delta.run(dead_letters=delta.letters)
    assert delta.rows("x, y, id") == [(1, None, 1 << 60), (None, 2, None)]
    assert rows(delta.letters, "value") == [(b'{"x": "text"}',), (b'{"id": 0.5}',)]


def event(op, before, after):
    return {"before": before, "after": after, "source": {"table": "orders"}, "op": op, "ts_ms": 1}


@pytest.mark.parametrize("wrapped", [False, True])
def test_debezium_events_update_and_delete(delta, wrapped):
    schema = {"type": "struct", "fields": [{"field": "payload", "default": 0}, {"default": "false"}]}
    events = [
        ("1", event("r", None, {"id": 1, "n": 1})),
        ("2", event("c", None, {"id": 2, "n": 2})),
        ("1", event("u", {"id": 1, "n": 1}, {"id": 1, "n": 3})),
        ("2", event("d", {"id": 2}, None)),
        ("3", event("m", None, None)),
        ("3", event("u", None, None)),
        ("3", {"id": 3}),
    ]
    delta.send(*((key, {"schema": schema, "payload": each} if wrapped else each) for key, each in events))
    delta.run(mode="latest", debezium=True, dead_letters=delta.letters)
    assert delta.rows("id, n") == [(1, 3)]
    assert [offset for offset, _ in delta.causes()] == [4, 5, 6]
    delta.table = delta.table.with_name("history")
    delta.run(debezium=True, dead_letters=delta.table.with_name("more letters"))
    assert delta.rows("id, n, _deleted") == [(1, 1, False), (2, 2, False), (1, 3, False), (2, None, True)]


@pytest.fixture(scope="module", params=["stand-in", pytest.param("apicurio", marks=pytest.mark.long)])
def registry(request, tmp_path_factory):
    with ExitStack() as stack:
        if request.param == "apicurio":
            url = stack.enter_context(apicurio(tmp_path_factory.mktemp("apicurio")))
        else:
            url = stack.enter_context(SchemaRegistry()).url
        yield SimpleNamespace(url=url, client=stack.enter_context(SchemaRegistryClient({"url": url})))


def record(name="Order", **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def avro(client, schema, value, references=()):
    return AvroSerializer(client, Schema(json.dumps(schema), "AVRO", list(references)))(value, CONTEXT)


def test_a_topic_mixes_avro_versions_with_json(pipeline, registry):
    client, token = registry.client, uuid.uuid4()
    client.register_schema("address", Schema(json.dumps(record("Address", city="string")), "AVRO"))
    second = record(
        n="long",
        to=["null", "Address"],
        price={"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2},
        sold={"type": "long", "logicalType": "timestamp-millis"},
        tokens={"type": "map", "values": {"type": "array", "items": {"type": "string", "logicalType": "uuid"}}},
        state={"type": "enum", "name": "State", "symbols": ["NEW"]},
        either=["int", "string"],
        parent=["null", "Order"],
    )
    value = {"n": 1 << 40, "to": {"city": "Oslo"}, "price": Decimal("1.50"), "sold": SOLD, "tokens": {"a": [token]}}
    value |= {"state": "NEW", "either": "x", "parent": None}
    first = avro(client, record(n="int"), {"n": 1})
    pipeline.send_values(first)
    pipeline.run(registry=registry.url)
    json_id = client.register_schema("json", Schema('{"$schema": "http://json-schema.org/draft-07/schema#"}', "JSON"))
    pipeline.send_values(
        avro(client, second, value, [SchemaReference("Address", "address", 1)]),
        first,
        b"\0" + json_id.to_bytes(4) + b'{"n": 3, "price": 2.25}',
        {"n": 4},
        b"\0\0\0\0\x63unknown",
        first + b"!",
        first[:-1],
    )
    pipeline.run(registry=registry.url, dead_letters=pipeline.letters)
    assert pipeline.rows("n") == [(1,), (1 << 40,), (1,), (3,), (4,)]
    found = pipeline.rows('"to".city, price, sold, tokens, state, either, parent')[1]
    assert found == ("Oslo", Decimal("1.50"), SOLD, [("a", [str(token)])], "NEW", '"x"', None)
    causes = dict(pipeline.causes())
    assert (list(causes), causes[5]) == ([5, 6, 7], "schema 99: the registry does not have it")


def test_avro_keeps_union_branches_and_empty_records(delta, registry):
    entry = [record("Credit", amount="int"), record("Debit", amount="int"), "bytes", "string"]
    schema = record("Entry", entry=entry, placed=["null", record("Placed")]) | {"namespace": "bank"}
    values = [(("bank.Credit", {"amount": 5}), {}), (("bank.Debit", {"amount": 5}), None), (b"x", None), ("x", None)]
    delta.send_values(*(avro(registry.client, schema, {"entry": each, "placed": mark}) for each, mark in values))
    delta.run(registry=registry.url)
    texts = ['{"Credit": {"amount": 5}}', '{"Debit": {"amount": 5}}', '{"bytes": "x"}', '"x"']
    assert delta.rows("entry, placed is not null") == [(text, "Credit" in text) for text in texts]


def test_framed_keys_are_compared_decoded_and_others_as_bytes(delta, registry):
    schemas = record("Key", id="int"), record("Other", id="int"), record("Key", shard=["null", "int"], id="long")
    keys = [avro(registry.client, schema, {"id": 1, "shard": None}) for schema in schemas]
    keys += [b'{"id":1}', b'{"id": 1}', (1).to_bytes(8), (2).to_bytes(8)]
    delta.send(*((key, {"n": n}) for n, key in enumerate(keys)))
    delta.run(mode="latest", registry=registry.url, maxRecordsPerTrigger=2, accept="mixed-keys")
    assert delta.rows("_key") == [(key,) for key in keys[1:]]


def test_debezium_events_in_avro(delta, registry):
    schema = record("Envelope", before=["null", record("Value", id="int")], after=["null", "Value"], op="string")
    events = [("1", "c", None, {"id": 1}), ("2", "c", None, {"id": 2}), ("1", "d", {"id": 1}, None)]
    delta.send(*((key, avro(registry.client, schema, event(*rest))) for key, *rest in events), ("1", None))
    delta.run(mode="latest", debezium=True, registry=registry.url)
    assert delta.rows("id") == [(2,)]


PROTO_FILES = (
    """name: "address.proto" package: "shop" syntax: "proto3"
    message_type { name: "Address" field { name: "city" number: 1 type: TYPE_STRING } }""",
    """name: "order.proto" package: "shop" syntax: "proto3"
    dependency: ["address.proto", "google/protobuf/timestamp.proto"]
    enum_type { name: "State" value { name: "NEW" number: 0 } value { name: "PAID" number: 1 } }
    message_type { name: "Ping" field { name: "n" number: 1 type: TYPE_INT32 } }
    message_type {
        name: "Order"
        field { name: "n" number: 1 type: TYPE_INT64 }
        field { name: "address" number: 2 type: TYPE_MESSAGE type_name: ".shop.Address" }
        field { name: "sold" number: 3 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        field { name: "state" number: 4 type: TYPE_ENUM type_name: ".shop.State" }
        field { name: "sizes" number: 5 type: TYPE_UINT64 label: LABEL_REPEATED }
        field { name: "parent" number: 6 type: TYPE_MESSAGE type_name: ".shop.Order" }
        field { name: "tags" number: 7 type: TYPE_MESSAGE type_name: ".shop.Order.TagsEntry" label: LABEL_REPEATED }
        nested_type {
            name: "TagsEntry" options { map_entry: true }
            field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_BYTES }
        }
    }""",
)


def test_protobuf_messages_of_several_types(pipeline, registry):
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    for text in PROTO_FILES:
        pool.AddSerializedFile(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()).SerializeToString())
    Ping, Order = (message_factory.GetMessageClass(pool.FindMessageTypeByName(f"shop.{n}")) for n in ("Ping", "Order"))
    order = Order(n=2, address={"city": "Oslo"}, state=1, sizes=[2**64 - 1], parent={"n": 7}, tags={"a": b"\xff"})
    order.sold.FromDatetime(SOLD)
    values = [ProtobufSerializer(type(each), registry.client)(each, CONTEXT) for each in (Ping(n=1), order, Order())]
    pipeline.send_values(*values, values[1][:-1], values[0][:5] + b"\x02\x12")
    pipeline.run(registry=registry.url, dead_letters=pipeline.letters)
    assert pipeline.rows("n, address.city, sold, state, sizes, parent, tags") == [
        (1, None, None, None, None, None, None),
        (2, "Oslo", SOLD, "PAID", [2**64 - 1], '{"n": "7"}', [("a", b"\xff")]),
        (0, None, None, "NEW", [], None, []),
    ]
    assert [offset for offset, _ in pipeline.causes()] == [3, 4]


def test_a_registry_outage_is_retried_and_makes_no_dead_letter(delta):
    with SchemaRegistry() as registry, SchemaRegistryClient({"url": registry.url}) as client:
        delta.send_values(avro(client, {"type": "string"}, "text"))
        options = {"registry": registry.url, "dead_letters": delta.letters}
        registry.failures = 3
        with pytest.raises(BookKeeperError, match="status 503"):
            delta.run(**options)
        assert delta.run(retry_timeout=600, **options).records == 1
        delta.send_values(avro(client, {"type": "string"}, "more"))
    with pytest.raises(BookKeeperError, match="the schema registry is unreachable"):
        delta.run(**options)
    assert (delta.rows("value"), delta.causes()) == ([("text",)], [])


def test_a_registry_with_tls_and_a_password(delta, tmp_path):
    pki = Pki(tmp_path / "pki")
    with SchemaRegistry(login="ann:secret", identity=pki.issue("registry")) as registry:
        settings = {"url": registry.url, "ssl.ca.location": pki.ca, "basic.auth.user.info": "ann:secret"}
        with SchemaRegistryClient(settings) as client:
            delta.send_values(avro(client, record(n="int"), {"n": 1}))
        for wrong, message in (
            ({"basic.auth.user.info": "ann:guess"}, "status 401; check basic.auth.user.info"),
            ({"ssl.ca.location": Pki(tmp_path / "other").ca}, "is not trusted"),
            ({"url": f"{registry.url}/elsewhere"}, "status 404; check its URL"),
        ):
            with pytest.raises(OptionError, match=message):
                delta.run(registry=settings | wrong, dead_letters=delta.letters, retry_timeout=600)
        delta.run(registry=settings, dead_letters=delta.letters)
    assert (delta.rows("n"), delta.causes()) == ([(1,)], [])
