"""A task filters typed rows of several schema versions by any of their columns."""

import pyarrow as pa
import pytest

pytest.importorskip("pyspark")

from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.streaming.typed_rows import default_schema, read_options, typed_batches
from bookkeeper.streams.rows.ddl import parse_columns
from bookkeeper.streams.rows.schema import StreamSchema

OLD = StreamSchema.of(parse_columns("name string, note string, tags array<int>, id int"))
NEW = OLD.with_columns(parse_columns("id bigint, late double"))


def options(where, schema, **more):
    given, schemas = {"uri": "x", "stream": "s", "where": where, **more}, {"s": schema}
    return read_options(given, default_schema(given, schemas), schemas, streaming=False)


@pytest.mark.parametrize("strict", [True, False])
@pytest.mark.parametrize(
    ("where", "ids"),
    [
        ("id between 498 and 501", [498, 499, 500, 501]),
        ("name in ('n7', 'n8') and note is null", [8]),
        ("late < 502", [500, 501]),
        ("name >= 'n998' and late > 0", [998, 999]),
        ("name is null", []),
        ("id < 0", []),
    ],
)
def test_only_matching_rows_are_returned(where, ids, strict):
    rows = [{"name": f"n{n}", "note": "x" * n if n % 2 else None, "tags": [n], "id": n} for n in range(1000)]
    values = [*map(OLD.encode, rows[:500]), None, *(NEW.encode(row | {"late": 1.0 * row["id"]}) for row in rows[500:])]
    batch = pa.record_batch({"payload": values, "stream": ["s"] * len(values)})
    typed = options(where, NEW, columns="id", tombstones="skip").typed
    found = typed_batches([batch[:700], batch[700:]], typed, {"s": NEW}, strict=strict)
    assert [row for each in found for row in each.to_pylist()] == [{"id": n} for n in ids]


def test_without_a_session_zone_a_time_is_in_that_of_the_driver(monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    (condition,) = options("at = '1970-01-01 01:00'", StreamSchema.of(parse_columns("at timestamp"))).typed.conditions
    monkeypatch.setenv("TZ", "UTC")
    rows = pa.record_batch({"at": pa.array([0, 3_600_000_000], pa.timestamp("us", "UTC"))})
    assert condition.holds(rows, None).to_pylist() == [True, False]


def test_untyped_records_have_no_stored_columns():
    with pytest.raises(OptionError, match="columns of typed rows"):
        options("id = 1", None)
