"""Decoding many records at a time gives what the rules give for each: rows, dead letters and what they show."""

import json
import random
import re
from contextlib import closing

import pyarrow as pa
import pytest

from bookkeeper import KeyedRecord
from bookkeeper.streams.formats.columns import HEADERS
from bookkeeper.streams.rows.types import struct_of
from bookkeeper.tables.columns import RECORD_COLUMNS, Columns, column_type, conformed, schema_of
from bookkeeper.tables.naming import Naming
from bookkeeper.tables.plan import RegistryAccess
from bookkeeper.tables.serde import avro_columns, keys
from bookkeeper.tables.serde.conversions import Targets
from bookkeeper.tables.serde.debezium import NEW_KEY_HEADER, OLD_KEY_HEADER
from bookkeeper.tables.serde.decoding import CHANGE, EVENT, VALUE, Decoding, RecordDecoder
from bookkeeper.tables.serde.key_kinds import Comparison
from bookkeeper.tables.serde.omission import Omission
from bookkeeper.tables.serde.registry import Registry
from tests.support.scale import scaled
from tests.support.schema_registry import SchemaRegistry

from .outside.shop import captured
from .random_values import PROTOBUF_KEY, SCALARS, Table, avro_encoder, protobuf_key, protobuf_schema

RECORDS = 100
DECLARED = pa.struct({
    "text": pa.string(), "at": pa.timestamp("us", "UTC"), "price": pa.decimal128(6, 2),
    "counts": pa.map_(pa.string(), pa.int32()),
})  # fmt: skip


@pytest.fixture(autouse=True)
def avro_in_bulk_for_few_values(monkeypatch):
    monkeypatch.setattr(avro_columns, "BYTES_PER_STEP", 2)


@pytest.fixture(scope="module")
def server():
    with SchemaRegistry() as running:
        yield running


@pytest.fixture(scope="module")
def registry(server):
    with closing(Registry(RegistryAccess({"url": server.url}, "t"))) as connected:
        yield connected


def framed(server, schema):
    server.schemas.append(schema)
    return len(server.schemas).to_bytes(5)


def encoder(encoding, form, table, server):
    """Return the bytes with which each value starts, and what encodes a value."""
    connect, avro = table.schemas(form)
    if encoding == "avro":
        return framed(server, {"schema": json.dumps(avro)}), avro_encoder(avro)
    if encoding == "json":
        return b"", table.json
    if encoding == "json schema":
        return framed(server, {"schemaType": "JSON", "schema": "{}"}), table.json
    prefix = b'{"schema":%b,"payload":' % json.dumps(connect if encoding == "connect" else None).encode()
    return prefix, lambda value: table.json(value) + b"}"


def batch_of(values, record_keys, headers):
    count = len(values)
    return pa.record_batch({
        "stream": ["t/0"] * count, "sequence_id": range(count), "txid": range(count),
        "timestamp": pa.array(range(count), pa.timestamp("us", "UTC")), "key": pa.array(record_keys, pa.binary()),
        "payload": pa.array(values, pa.binary()), "headers": pa.array(headers, HEADERS),
    })  # fmt: skip


def outcome(records, decoding, registry, *, in_bulk):
    """Return all that a task reports of its records, and the number of those that it decoded singly."""
    decoder, counts = RecordDecoder(decoding, registry), []
    add_singly = decoder._add_singly
    decoder._add_singly = lambda some, schema: (counts.append(len(some)), add_singly(some, schema))
    if not in_bulk:
        decoder._add_in_bulk = lambda some, _: some
    decoder.add(records[:70])
    decoder.add(records[70:])
    own = schema_of(struct_of([(VALUE, decoder.columns.row), *RECORD_COLUMNS.items()]))
    schema = pa.unify_schemas([own, CHANGE, EVENT])
    rows = [row for batch in decoder.rows for row in as_text(conformed(batch, schema))]
    letters = [row for batch in decoder.dead_letters for row in batch.select(["_offset", "cause", "value"]).to_pylist()]
    for letter in letters:
        letter["cause"] = re.sub(" at 0x[0-9a-f]+", "", letter["cause"])  # fastavro names its buffer
    sightings, long_values = decoder.sightings, decoder.long_values
    found = {
        "rows": sorted(rows),
        "letters": sorted(letters, key=lambda row: row["_offset"]),
        "columns": decoder.columns,
        "sightings": (set(sightings.rows), sightings.truncations, sightings.own_topics),
        "long values": (long_values.fields, long_values._nulls),
        "others": (decoder.notices, decoder.seen),
    }
    assert len(rows) + len(letters) + len(sightings.truncations) == len(records)
    return found, sum(counts)


def as_text(rows):
    """Return the exact values of each row, including the times that Python's types cannot hold."""

    def countable(kind):
        if pa.types.is_temporal(kind):
            return pa.int32() if kind == pa.date32() else pa.int64()
        if pa.types.is_struct(kind):
            return pa.struct([each.with_type(countable(each.type)) for each in kind])
        if pa.types.is_map(kind):
            return pa.map_(kind.key_type, countable(kind.item_type))
        return pa.list_(countable(kind.value_type)) if pa.types.is_list(kind) else kind

    values = rows.to_struct_array()
    values.validate(full=True)
    return [(row["_offset"], repr(row)) for row in values.view(countable(values.type)).to_pylist()]


def compare(records, decoding, registry):
    """Return the number of records that were decoded in bulk."""
    expected, _ = outcome(records, decoding, registry, in_bulk=False)
    found, singly = outcome(records, decoding, registry, in_bulk=True)
    for name, value in expected.items():
        assert found[name] == value, name
    return len(records) - singly


@pytest.mark.parametrize(
    ("encoding", "form"),
    [
        *((encoding, form) for encoding in ("json", "connect", "avro") for form in ("row", "event")),
        ("json schema", "row"), ("null schema", "event"), ("connect", "flattened"), ("avro", "flattened"),
    ],
)  # fmt: skip
def test_random_records_are_decoded_as_they_are_singly(server, registry, encoding, form):
    in_bulk = 0
    for seed in range(scaled(3, 300)):
        rng = random.Random(f"{encoding} {form} {seed}")
        table = Table(rng, rng.choice([0.003, 0.03]))
        prefix, encode = encoder(encoding, form, table, server)
        values = [table.damaged(prefix + encode(getattr(table, form)()), len(prefix)) for _ in range(RECORDS)]
        own_keys = [table.choose([b"k"], [None]) for _ in values]
        headers = [
            table.choose([None, [("trace", b"1")]], [[(OLD_KEY_HEADER, b"")], [(NEW_KEY_HEADER, b"")]]) for _ in values
        ]
        decoding = Decoding(
            Columns(),
            debezium=form == "event",
            latest=rng.random() < 0.6,
            dead_letters=True,
            omission=Omission(rng.choice([[], [], ["c1"]])),
            carried=frozenset(rng.choice([[], [], ["c2"]])),
        )
        try:
            in_bulk += compare(batch_of(values, own_keys, headers), decoding, registry)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert in_bulk > RECORDS / 10 * scaled(3, 300)


@pytest.mark.parametrize("debezium", [False, True])
def test_json_for_declared_columns_is_decoded_as_it_is_singly(debezium):
    row, in_bulk = column_type(DECLARED), 0
    for seed in range(scaled(3, 200)):
        table, values = Table(random.Random(seed), 0.03), []
        for _ in range(RECORDS):
            after = {
                "text": table.choose(["a", 1.5, 7, False, None], [[1], "1" * 1200]),
                "at": table.choose(
                    ["2024-01-02 03:04:05", "2024-01-02T03:04:05.123456789+01:00"], [5, "2024-02-30T00:00:00"]
                ),
                "price": table.choose([12.5, "-0.25", 0], [0.125, "1e2", 10_000, True]),
                "counts": table.choose([{}, {"a": 1, "é": None, "c": -2}], [{"a": 1 << 31}, {"a": "1"}, []]),
            }
            text = table.json(table.event() | {"before": None, "after": after} if debezium else after)
            values.append(table.damaged(table.choose([text], [text.replace(b'"c"', b'"a"')]), 0))
        naming = Naming(table.rng.choice([{}, {("price",): None, ("text",): None}, {("text",): "title"}]))
        decoding = Decoding(
            Columns(row), Targets(row), naming, debezium=debezium, latest=bool(seed % 2), dead_letters=True
        )
        in_bulk += compare(batch_of(values, [b"k"] * RECORDS, [None] * RECORDS), decoding, None)
    assert in_bulk > RECORDS / 10 * scaled(3, 200)


def test_protobuf_is_decoded_as_it_is_singly(server, registry):
    schema, value = protobuf_schema()
    frame, in_bulk = framed(server, schema), 0
    for seed in range(scaled(4, 200)):
        table = Table(random.Random(seed), 0.05)
        values = [table.damaged(frame + value(table.rng), len(frame)) for _ in range(RECORDS)]
        decoding = Decoding(Columns(), latest=bool(seed % 2), dead_letters=True)
        in_bulk += compare(batch_of(values, [b"k"] * RECORDS, [None] * RECORDS), decoding, registry)
    assert in_bulk > RECORDS / 4 * scaled(4, 200)


@pytest.mark.parametrize("latest", [False, True])
@pytest.mark.parametrize("encoding", ["json", "avro", "flattened"])
def test_what_debezium_has_sent_is_decoded_as_it_is_singly(encoding, latest):
    events = captured(encoding)
    payloads = [each for one_round in events["rounds"] for partition in one_round["partitions"] for each in partition]
    records = [KeyedRecord.decode(each.encode("latin-1")) for each in payloads] * 2
    batch = batch_of(*zip(*((each.value, each.key, each.headers) for each in records), strict=True))
    decoding = Decoding(Columns(), debezium=encoding != "flattened", latest=latest, dead_letters=True)
    with SchemaRegistry() as server, closing(Registry(RegistryAccess({"url": server.url}, "t"))) as registry:
        server.schemas += [{"schema": events["schemas"].get(str(number))} for number in range(1, 100)]
        assert compare(batch, decoding, registry) > len(records) / 10, "most of these have a placeholder"


@pytest.mark.parametrize("encoding", ["json", "json schema", "null schema", "connect", "avro", "protobuf"])
def test_keys_get_the_identities_that_they_get_singly(server, registry, encoding, monkeypatch):
    def identities(smallest_bulk):
        monkeypatch.setattr(keys, "SMALLEST_BULK", smallest_bulk)
        decoder, singly = keys.Keys(registry, comparison), []
        identity = decoder._identity
        decoder._identity = lambda key: (singly.append(key), identity(key))[1]
        return (decoder.identities(pa.array(values, pa.binary())).to_pylist(), decoder.kinds, decoder.columns), len(
            singly
        )

    in_bulk = 0
    for seed in range(scaled(4, 300)):
        table = Table(random.Random(seed), 0.05)
        plain = [each for each in SCALARS if each.avro in ("int", "long", "string")]
        table.kinds = dict(zip("ba", table.rng.sample(SCALARS if seed % 2 else plain, 2), strict=True))
        if encoding == "protobuf":
            prefix, encode = framed(server, PROTOBUF_KEY), lambda _: protobuf_key(table.rng)  # noqa: B023
        else:
            prefix, encode = encoder(encoding, "row", table, server)
        values = [table.damaged(prefix + encode(table.row()), len(prefix)) for _ in range(RECORDS)]
        for comparison in Comparison:  # noqa: B007
            (expected, count), (found, singly) = identities(RECORDS + 1), identities(2)
            assert found == expected, f"seed {seed}"
            in_bulk += count - singly
    assert in_bulk > RECORDS / 10 * scaled(4, 300)
