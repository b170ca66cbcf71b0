"""`where` on stored columns, compared with Spark's own evaluation."""

from zoneinfo import ZoneInfo

import pytest

from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.streaming.conditions import Conditions
from bookkeeper.spark.streaming.row_filter import RowCondition
from bookkeeper.spark.typed import stored_type
from bookkeeper.spark.zones import SETTING
from bookkeeper.streams.rows.ddl import parse_columns

from .test_streams import Streams

ZONE = "Europe/Berlin"
FLOATS = ["0", "0.1", "'-0.0'", "'NaN'", "'Infinity'", "-1e3", "16777217"]
TIMES = ["'2024-03-31 02:30:00'", "'2024-03-31 03:30'", "'2024-10-27T02:30:00.000001'", "'1965-01-01'"]
VALUES = {
    "tinyint": ["-128", "127", "1", "1.5", "-0.5", "300", "-300"],
    # Spark folds a comparison with a number beyond bigint to a constant, even for null.
    "bigint": ["9007199254740993", "9007199254740992", "9223372036854775807", "-9223372036854775808"],
    "decimal(5,2)": ["1.10", "1.105", "-1.105", "999.99", "1000", "-1000", "0"],
    "decimal(38,18)": ["12345678901234567890.123456789012345678", "12345678901234567890.123456789012345679"],
    "float": FLOATS,
    "double": FLOATS,
    "boolean": ["true", "FALSE"],
    "string": ["''", "'a and b, c'", r"'it\'s'", r"'\\'", "'Z'", "'é'", "'null'"],
    "binary": ["x''", "X'00ff'", "x'80'"],
    "date": ["'2024-02-29'", "date '1500-01-01'"],
    "timestamp": [*TIMES, "timestamp '2024-10-27 02:30:00+01:00'", "'2024-03-31T01:30:00Z'"],
    "timestamp_ntz": TIMES,
}


@pytest.fixture
def berlin(spark):
    spark.conf.set(SETTING, ZONE)
    yield spark
    spark.conf.unset(SETTING)


def bound(text, row):
    return RowCondition.bind(*Conditions.parse(text, typed=True).stored, row)


@pytest.mark.parametrize("kind", VALUES)
def test_conditions_have_sparks_results(berlin, kind):
    values = [*VALUES[kind], "null"]
    texts = [f"c {operator} {value}" for value in values for operator in ("=", "<>", "<", "<=", ">", ">=")]
    for no in "", "not":
        texts += [f"C is {no} null", *(f"c {no} between {values[0]} and {value}" for value in values)]
        texts += [f"c {no} in ({values[0]}, {value})" for value in values]
    rows = berlin.sql(f"select * from values {', '.join(f'(try_cast({each} as {kind}))' for each in values)} t(c)")
    (batch,) = rows.selectExpr("c", f"array({', '.join(texts)}) r").toArrow().combine_chunks().to_batches()
    for text, expected in zip(texts, zip(*batch["r"].to_pylist(), strict=True), strict=True):
        assert bound(text, stored_type(rows.schema)).holds(batch, ZoneInfo(ZONE)).to_pylist() == list(expected), text


@pytest.mark.parametrize("text", ["m = 1", "n.x = 1", "n = 'x'", "s = 1", "d = '2024-02-30'", "a = 1", "txid != 1"])
def test_a_condition_that_does_not_fit_is_refused(text):
    with pytest.raises(OptionError, match="where"):
        bound(text, parse_columns("n int, s string, d date, a array<int>"))


@pytest.mark.long
def test_reads_filter_by_columns_that_they_do_not_return(berlin, cluster, tmp_path):
    given = {"uri": Streams(cluster, "/filtered").where, "stream": "s"}
    columns = "id", "-id as sequence_id", "if(id = 7, null, struct(timestamp_seconds(3600 * id) as `a.t`)) as o"
    berlin.range(3, 4).write.format("bookkeeper").mode("append").save(**given)
    berlin.range(1, 20).selectExpr(*columns).write.format("bookkeeper").mode("append").save(**given)
    given |= {"columns": "id", "where": "sequence_id < 10 and `sequence_id` != -8 and o.`a.t` >= '1970-01-01 06:00'"}
    assert sorted(berlin.read.format("bookkeeper").load(**given).collect()) == [(5,), (6,), (9,)]
    rows = berlin.readStream.format("bookkeeper").load(**given, startingOffsets="earliest")
    sink = rows.writeStream.format("memory").queryName("filtered").trigger(availableNow=True)
    sink.start(checkpointLocation=str(tmp_path)).awaitTermination()
    assert sorted(berlin.table("filtered").collect()) == [(5,), (6,), (9,)]
