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
from bookkeeper.streams.rows import arrow
from bookkeeper.streams.rows.arrow import decode_rows, encode_rows
from bookkeeper.streams.rows.schema import StreamSchema, header_of
from bookkeeper.streams.rows.types import DataType, array_of, map_of
from bookkeeper.streams.rows.values import to_json
from tests.support.scale import scaled
from tests.support.typed_rows import exact, random_struct, random_value, row_type, to_batch

PRICE = DataType("decimal", (), 5, 2)


@pytest.fixture(params=["vectorised", "fastavro"])
def decoder(request, monkeypatch):
    """Forces one of the two decoders."""
    vectorised = request.param == "vectorised"
    monkeypatch.setattr(arrow, "BYTES_PER_STEP", 0.01 if vectorised else math.inf)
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
        (row_type(id="bigint"), "id is stored as int, not bigint"),
        (row_type(item=row_type(price=DataType("decimal", (), 5, 3))), r"item.price is stored as decimal\(5,2\)"),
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
    monkeypatch.setattr(arrow, "BYTES_PER_STEP", 0.01)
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


@pytest.mark.parametrize("change", [{"v": 2}, {"avro": []}, {"avro": [{"type": "enum"}]}])
def test_unknown_stored_schemas_are_refused(change):
    with pytest.raises(StreamMetadataError, match="newer release"):
        StreamSchema.from_json(StreamSchema((row_type(id="int"),)).to_json() | change)


def test_json_is_exact():
    values = [Decimal("1E-10"), b"\xff", datetime(2024, 3, 4, 5, 6, 7, 8, UTC), timedelta(0, -1, 5), -math.inf]
    assert to_json(values) == ["0.0000000001", "/w==", "2024-03-04T05:06:07.000008+00:00", "PT-0.999995S", "-Infinity"]
