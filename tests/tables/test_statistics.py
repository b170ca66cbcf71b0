"""Statistics never make a reader skip or delete the wrong rows."""

import itertools
import math
import operator
import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, QueryBuilder
from pyiceberg import expressions
from pyiceberg.table import StaticTable

from bookkeeper.tables import tasks
from tests.support.scale import scaled
from tests.support.tables import query, rows

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
COLUMNS = {
    "text string": ["", "Order", "Payment", "größe", "\ud7ff" * 20, "\U0010ffff" * 20, "A" * 5000, "z" * 5000],
    "message string": ["Order", "Payment", "Query", "Refund", "A" * 5000, "Trace" * 1000],
    "n bigint": [-(1 << 62), -1, 0, 128, 1 << 62],
    "ratio double": [-1e300, -0.5, 0.0, 2.5],
    "price decimal(9,2)": [Decimal(each) for each in ("-1.29", "-1.28", "0.00", "1.28")],
    "total decimal(30,2)": [Decimal(each) for each in ("-12345678901234567890.12", "-0.01", "327.68")],
    "due date": [date(1, 1, 1), date(1969, 12, 31), date(9999, 12, 31)],
    "sold timestamp": [NOON + timedelta(microseconds=each) for each in (-1, 0, 1, 999, 1500)],
    "paid boolean": [False, True],
}
OPERATORS = {
    "=": (operator.eq, expressions.EqualTo),
    "<": (operator.lt, expressions.LessThan),
    ">": (operator.gt, expressions.GreaterThan),
}


def filtered(pipeline, column, sign, value):
    """Return the ids that DuckDB finds, and those that the format's Python library finds."""
    name, kind = column.split()
    where = f"where {name} {sign} cast('{value}' as {kind.replace('timestamp', 'timestamptz')})"
    where = f"where {name} is null" if value is None else where
    if pipeline.format == "delta":
        found = QueryBuilder().register("t", DeltaTable(pipeline.table)).execute(f"select id from t {where}").read_all()
    else:
        condition = expressions.IsNull(name) if value is None else OPERATORS[sign][1](name, value)
        found = StaticTable.from_metadata(str(pipeline.table)).scan(condition, ("id",)).to_arrow()
    return [sorted(pa.table(each)["id"].to_pylist()) for each in (query(pipeline.table, "id", where), found)]


@pytest.mark.parametrize("seed", [3, *(pytest.param(n, marks=pytest.mark.long) for n in range(4, scaled(7, 40)))])
def test_filters_find_the_rows_of_a_full_scan(pipeline, monkeypatch, seed):
    monkeypatch.setattr(tasks, "ROW_GROUP_ROWS", 2)
    dice = random.Random(seed)
    for first in range(0, 24, 6):
        choices = {column.split()[0]: dice.sample([None, *values], 3) for column, values in COLUMNS.items()}
        for n in range(first, first + 6):
            row = {name: dice.choice(values) for name, values in choices.items()}
            texts = {name: str(each) for name, each in row.items() if isinstance(each, date | Decimal)}
            pipeline.send((str(n), {"id": n} | row | texts))
        pipeline.send((str(dice.randrange(first + 1)), None))
        pipeline.run(schema=", ".join(COLUMNS), mode="latest", updates="merge-on-read")
    assert max(pq.read_metadata(each).num_row_groups for each in pipeline.table.glob("data/*.parquet")) > 1
    every = query(pipeline.table, "*", "order by id").to_pylist()
    for column, values in COLUMNS.items():
        stored = {row["id"]: row[column.split()[0]] for row in every}
        for value in None, *values:
            sign = dice.choice("==<>")
            expected = [
                n
                for n, each in stored.items()
                if (each is value if None in (each, value) else OPERATORS[sign][0](each, value))
            ]
            assert filtered(pipeline, column, sign, value) == [expected] * 2, f"{column} {sign} {value!s:.40}"


@pytest.mark.long
def test_spark_deletes_only_the_rows_that_match(pipeline, sql, monkeypatch):
    monkeypatch.setattr(tasks, "ROW_GROUP_ROWS", 2)
    for name, values in ("message", ["Payment", "Trace" * 1000, "Order", "Order"]), ("ratio", [0.5, math.nan]):
        pipeline.send_values(*({name: each} for each in values))
        pipeline.run(portable_names=True)
    for condition in "message < 'P'", "ratio < 1":
        sql(f"delete from {sql.name(pipeline.table)} where {condition}")
    assert pipeline.rows("_offset") == [(0,), (1,), (5,)]


NAN_FILTERS = {
    "ratio > 9": [1],
    "ratio >= 0.5": [0, 1, 3],
    "ratio != 0.5": [1],
    "ratio = 'NaN'": [1],
    "ratio < 9": [0, 3],
    "ratio is null": [2],
    "ratio is not null": [0, 1, 3],
    "box.size > 9": [3],
}


def write_nans(pipeline, files=(4,)):
    """Write four rows. `files` has the number of rows in each file."""
    pairs = iter([(0.5, 1.5), (math.nan, 1.5), (None, None), (0.5, math.nan)])
    for count in files:
        some = itertools.islice(pairs, count)
        pipeline.send_values(*({"ratio": ratio, "box": {"size": size}, "tags": [1.5]} for ratio, size in some))
        pipeline.run(portable_names=True)


def test_iceberg_does_not_skip_a_file_that_has_only_nan(iceberg):
    write_nans(iceberg, (1, 1, 2))
    [task] = StaticTable.from_metadata(str(iceberg.table)).scan("ratio > 9.0").plan_files()
    assert task.file.record_count == 1


@pytest.mark.parametrize("size", [1, 4])
def test_no_row_group_has_bounds_that_leave_out_a_nan(pipeline, monkeypatch, size):
    def groups(batches):
        return (pa.table(each.slice(start, size)) for each in batches for start in range(0, len(each), size))

    monkeypatch.setattr(tasks, "row_groups", groups)
    write_nans(pipeline)
    omitted = []
    for path in pipeline.table.glob("data/*.parquet"):
        footer = pq.read_metadata(path)
        chunks = map(footer.row_group(0).column, range(footer.num_columns))
        leaves = [each.path_in_schema for each in chunks if not each.is_stats_set]
        omitted.append(sorted(name for name in leaves if ".list." not in name))
    assert sorted(omitted, key=len) == [[], ["ratio"], ["box.size", "ratio"]][0 if size == 1 else 2 :]
    for condition, expected in NAN_FILTERS.items():
        assert sorted(n for (n,) in rows(pipeline.table, "_offset", f"where {condition}")) == expected, condition


@pytest.mark.long
@pytest.mark.parametrize("files", [(4,), (1, 2, 1), (1, 1, 1, 1)], ids=["together", "beside-null", "alone"])
def test_sparks_filters_find_nan(pipeline, sql, files):
    write_nans(pipeline, files)
    for condition, expected in NAN_FILTERS.items():
        found = sql(f"select _offset from {sql.name(pipeline.table)} where {condition} order by 1")
        assert found["_offset"].to_pylist() == expected, condition


@pytest.mark.long
def test_isnan_finds_the_rows_that_the_footers_of_earlier_releases_hide(pipeline, sql, monkeypatch):
    monkeypatch.setattr(tasks, "footer_columns", lambda *_: True)
    write_nans(pipeline)
    select = f"select _offset from {sql.name(pipeline.table)} where ratio > 9"
    assert [sql(each)["_offset"].to_pylist() for each in (select, f"{select} or isnan(ratio)")] == [[], [1]]


@pytest.mark.parametrize("column", ["größe", "1st user-agent"])
def test_a_partition_field_gets_a_valid_avro_name(iceberg, column):
    iceberg.send_values({"n": 1, column: "XL"}, {"n": 2, column: "S"})
    iceberg.run(partition_by=column)
    (field,) = StaticTable.from_metadata(str(iceberg.table)).spec().fields
    assert field.name.isascii()
    assert field.name.isidentifier()
    assert rows(iceberg.table, "n", f"""where "{column}" = 'S'""") == [(2,)]


def test_a_partition_value_may_have_a_rare_character(pipeline):
    pipeline.send_values({"name": "𠮷田"})
    pipeline.run(partition_by="name")
    assert rows(pipeline.table, "name", "where name = '𠮷田'") == [("𠮷田",)]
