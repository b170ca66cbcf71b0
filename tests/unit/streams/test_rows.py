"""The encoding of typed rows and the evolution of schemas."""

import json
import math
import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

from bookkeeper.errors import StreamMetadataError
from bookkeeper.streams.errors import SchemaError
from bookkeeper.streams.rows import arrow, vectors
from bookkeeper.streams.rows.arrow import decode_rows, encode_rows
from bookkeeper.streams.rows.ddl import parse_columns, parse_type
from bookkeeper.streams.rows.schema import StreamSchema, header_of
from bookkeeper.streams.rows.types import DataType, array_of, map_of
from bookkeeper.streams.rows.values import to_json
from tests.support.scale import scaled
from tests.support.typed_rows import exact, random_struct, random_type, random_value, row_type, to_batch

PRICE = DataType("decimal", (), 5, 2)


@pytest.fixture(params=["vectorised", "fastavro"])
def decoder(request, monkeypatch):
    """Forces one of the two decoders."""
    vectorised = request.param == "vectorised"
    monkeypatch.setattr(vectors, "BYTES_PER_STEP", 0.01 if vectorised else math.inf)
    if vectorised:
        monkeypatch.delattr(arrow, "_by_rows")


def test_random_schemas_and_rows_round_trip(decoder):
    for seed in range(scaled(80, 2000)):
        rng = random.Random(seed)
        kind, nulls = random_struct(rng), rng.choice([0, 0.2, 0.7])
        schema = StreamSchema.from_json(json.loads(json.dumps(StreamSchema((kind,)).to_json())))
        assert schema.row == kind, seed
        rows = [random_value(rng, kind, nulls) for _ in range(rng.choice([4, 20]))]
        batch, rows = to_batch(kind, rows)[2:], rows[2:]
        values = encode_rows(batch, kind)
        assert values.to_pylist() == list(map(schema.encode, rows)), seed
        assert exact(list(map(schema.decode, values.to_pylist()))) == exact(rows), seed
        decoded = decode_rows(values[1:], schema)
        decoded.validate(full=True)
        assert decoded.schema == batch.schema, seed
        assert exact(decoded) == exact(batch[1:]), seed
        for name, child in kind.fields:
            picked = decode_rows(values, schema, DataType("struct", ((name, child),)), partial=True)
            assert exact(picked) == exact(batch.select([name])), seed
        json.dumps(to_json(rows), allow_nan=False)


def test_values_that_python_cannot_hold_survive(decoder):
    kind = row_type(at="timestamp", pairs=map_of(array_of(DataType("int")), DataType("int")), empty=row_type())
    batch = to_batch(kind, [{"at": (1 << 63) - 1, "pairs": [([1], 1), ([1], 2)], "empty": {}}])
    schema, values = StreamSchema((kind,)), encode_rows(batch, kind)
    assert decode_rows(values, schema) == batch
    assert schema.decode(values[0].as_py()) == {"at": (1 << 63) - 1, "pairs": [([1], 1), ([1], 2)], "empty": {}}


def test_versions_and_tombstones_mix_in_one_batch(decoder):
    old = StreamSchema((row_type(id="int", items=array_of(row_type(a="int")), later="void"),))
    new = old.evolve(row_type(note="string", later="int", items=array_of(row_type(b="string", a="int")), id="int"))
    assert list(new.columns) == ["id", "items", "later", "note"]
    first, second = {"id": 1, "items": [{"a": 2}]}, {"id": 3, "items": [{"a": 4, "b": "x"}], "later": 5, "note": "y"}
    values = pa.array([new.encode(second), old.encode(first), None, new.encode(second)])
    assert decode_rows(values, new) == to_batch(new.row, [second, first, {}, second])
    narrow = {"id": 3, "items": [{"a": 4}]}
    assert decode_rows(values, new, old.row) == to_batch(old.row, [narrow, first, {}, narrow])
    assert new.evolve(old.row) == new


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (row_type(id="string"), "id is stored as int, not string"),
        (row_type(id="date"), "id is stored as int, not date"),
        (row_type(item=row_type(price="double")), r"item.price is stored as decimal\(5,2\)"),
        (row_type(item=row_type(price=DataType("decimal", (), 38, 0))), r"item.price is stored as decimal\(5,2\)"),
        (row_type(item=row_type(price=DataType("decimal", (), 5, 3))), "another writer has just added"),
        (row_type(item=row_type(cost=PRICE)), "add the column item.cost and lack item.price"),
        (row_type(id="int", article="string"), "add the column article and lack item"),
        (row_type(ID="int", item=row_type(price=PRICE)), "cannot be renamed"),
    ],
)
def test_incompatible_changes_are_refused(kind, message):
    with pytest.raises(SchemaError, match=message):
        StreamSchema((row_type(id="int", item=row_type(price=PRICE)),)).evolve(kind)


@pytest.mark.parametrize(
    "row",
    [{"n": 128}, {"n": 1.5}, {"n": True}, {"price": Decimal("0.001")}, {"price": 1000}, {"at": datetime.min}, {"x": 1}],
)
def test_values_are_never_rounded_or_dropped(row):
    with pytest.raises(SchemaError, match=f"column {next(iter(row))}"):
        StreamSchema((row_type(n="tinyint", price=PRICE, at="timestamp"),)).encode(row)


def test_invalid_utf8_is_refused():
    with pytest.raises(SchemaError, match="column text"):
        encode_rows(pa.record_batch({"text": pa.array([b"\xff"]).view(pa.string())}), row_type(text="string"))


def test_damaged_rows_do_not_affect_their_neighbours(monkeypatch):
    monkeypatch.setattr(vectors, "BYTES_PER_STEP", 0.01)
    schema = StreamSchema((row_type(text="string", n=array_of(DataType("bigint")), x="double"),))
    row = {"text": "abc", "n": [1 << 40, None], "x": 0.5}
    good = schema.encode(row)
    for bad in [*(good[:size] for size in range(len(good))), good + b"\0", good.replace(b"abc", b"a\xffc")]:
        values = pa.array([good, bad, good])
        with pytest.raises(SchemaError):
            decode_rows(values, schema)
        assert decode_rows(values, schema, strict=False) == to_batch(schema.row, [row, {}, row])


@pytest.mark.parametrize("blocks", ["02 0202 02 0204 00", "03 08 0202 0204 00"])
def test_block_layouts_of_other_avro_writers_are_read(blocks):
    kind = row_type(n=array_of(DataType("int")))
    values = pa.array([header_of(kind) + b"\2" + bytes.fromhex(blocks)] * 200)
    assert decode_rows(values, StreamSchema((kind,))).to_pylist() == [{"n": [1, 2]}] * 200


@pytest.mark.parametrize("change", [{"v": 2}, {"v": 3}, {"avro": []}, {"avro": [{"type": "enum"}]}])
def test_unknown_stored_schemas_are_refused(change):
    with pytest.raises(StreamMetadataError, match="newer release"):
        StreamSchema.from_json(StreamSchema((row_type(id="int"),)).to_json() | change)


def test_json_is_exact():
    values = [Decimal("1E-10"), b"\xff", datetime(2024, 3, 4, 5, 6, 7, 8, UTC), timedelta(0, -1, 5), -math.inf]
    assert to_json(values) == ["0.0000000001", "/w==", "2024-03-04T05:06:07.000008+00:00", "PT-0.999995S", "-Infinity"]


WIDENINGS = [
    ["tinyint", "smallint", "int", "bigint", "decimal(21,2)", "decimal(30,5)"],
    ["smallint", "float", "double"],
    ["int", "double"],
    ["decimal(5,2)", "decimal(9,2)", "decimal(10,3)", "decimal(19,3)", "decimal(38,3)"],
]


@pytest.mark.parametrize("names", WIDENINGS)
def test_widened_columns_keep_their_old_values(decoder, names):
    rng, schema, values, rows = random.Random(0), None, [], []
    for name in names:
        given = parse_columns(f"n {name}, nested array<struct<m:map<string,{name}>>>")
        schema = StreamSchema.of(given) if schema is None else schema.with_columns(given)
        schema = StreamSchema.from_json(schema.to_json())
        assert schema.columns["n"] == name
        numbers = [n for n in (random_value(rng, given.children[0]) for _ in range(30)) if not math.isnan(n)]
        new = [{"n": n, "nested": [{"m": {"k": n}}]} for n in numbers]
        values += encode_rows(to_batch(given, new), schema.conform(given)).to_pylist()
        rows += new
        assert list(map(schema.decode, values)) == rows
        assert decode_rows(pa.array(values), schema) == to_batch(schema.row, rows)
    assert schema.to_json()["v"] == 2
    first = parse_columns(f"n {names[0]}")
    narrow = encode_rows(to_batch(first, [{"n": 7}]), schema.conform(first))
    assert schema.evolve(schema.conform(first)).decode(narrow[0].as_py()) == {"n": 7, "nested": None}


@pytest.mark.parametrize(
    ("old", "new", "fits", "altered"),
    [
        ("int", "bigint", 5, 1 << 40),
        ("float", "double", 0.5, 0.1),
        ("decimal(5,2)", "decimal(7,3)", Decimal("1.25"), Decimal("1.255")),
        ("bigint", "double", 10, 10.5),
        ("bigint", "string", "10115", "01067"),
    ],
)
def test_a_reader_of_the_old_type_never_alters_a_value(old, new, fits, altered):
    old = parse_columns({"n": old})
    schema = StreamSchema.of(old)
    new = parse_columns({"n": new})
    schema = schema.evolve(new, convert=True) if old.children[0].name == "bigint" else schema.with_columns(new)
    for count in 1, 2000:
        found = decode_rows(pa.array([schema.encode({"n": fits})] * count), schema, old)
        assert str(found["n"][0]) == str(fits)
        with pytest.raises(SchemaError, match="cannot hold"):
            decode_rows(pa.array([schema.encode({"n": altered})] * count), schema, old)


def test_a_bigint_is_never_rounded_to_a_double():
    old, large = StreamSchema.of(row_type(n="bigint")), {"n": (1 << 53) + 1}
    with pytest.raises(SchemaError, match="cast it to a decimal"):
        old.evolve(row_type(n="double"))
    new = old.evolve(row_type(n="double"), convert=True)
    assert exact([new.decode(old.encode({"n": 10}))]) == exact([{"n": 10.0}])
    for action in (
        lambda: new.decode(old.encode(large)),
        lambda: new.encode(large),
        lambda: decode_rows(pa.array([old.encode(large)] * 2000), new),
        lambda: encode_rows(to_batch(old.row, [large]), new.conform(old.row)),
    ):
        with pytest.raises(SchemaError, match="cannot hold"):
            action()


@pytest.mark.parametrize(
    "kind",
    [row_type(), map_of(DataType("void"), DataType("int")), array_of(parse_type("array<" * 30 + "int" + ">" * 30))],
)
def test_types_that_offload_cannot_store_are_refused(kind):
    with pytest.raises(SchemaError, match="the column c "):
        StreamSchema.of(row_type(c=kind))
    with pytest.raises(SchemaError, match="the column c "):
        StreamSchema.of(row_type(id="int")).with_columns(row_type(c=kind))


def test_types_are_parsed_as_they_are_printed():
    for seed in range(100):
        kind = random_type(random.Random(seed), 0)
        assert parse_type(f"MAP<long, array<{kind}>>") == map_of(DataType("bigint"), array_of(kind))
    assert parse_columns("`a, ``b` int, c struct<d: decimal(5, 2)>") == row_type(
        **{"a, `b": "int"}, c=row_type(d=PRICE)
    )
    for text in "", "id", "id number", "id int,", "id int x", "id decimal(39,0)", "id decimal(2,3)", "a int, A int":
        with pytest.raises(SchemaError):
            parse_columns(text)
