"""Ingest keeps every digit of a time, or refuses it."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from bookkeeper.ingest.parsing.conversion import converter
from bookkeeper.ingest.parsing.parquet_rows import in_spark_type, parquet_batches, parquet_columns

NANOS = pa.timestamp("ns")


def read_int96(**columns):
    sink, warnings = pa.BufferOutputStream(), []
    pq.write_table(pa.table(columns), sink, use_deprecated_int96_timestamps=True)
    stream = pa.BufferReader(sink.getvalue())
    types = parquet_columns(stream, warnings.append)
    (batch,) = parquet_batches(stream)
    return {name: in_spark_type(batch[name], kind, kind).to_pylist() for name, kind in types.items()}, warnings


def test_int96_keeps_nanoseconds_and_distant_years():
    far = [datetime(9999, 12, 31, 1, 2, 3, 456789, UTC), datetime(1500, 1, 1, tzinfo=UTC)]
    found, (warning,) = read_int96(fine=pa.array([123456007, None], NANOS), far=far, nested=[far, None])
    assert found == {"fine": ["1970-01-01 00:00:00.123456007", None], "far": far, "nested": [far, None]}
    assert "fine has nanoseconds" in warning


@pytest.mark.parametrize(
    ("value", "kind"),
    [([1], pa.list_(NANOS)), ({"a": 1}, pa.struct({"a": NANOS})), ([("a", 1)], pa.map_(pa.string(), NANOS))],
)
def test_nested_int96_nanoseconds_are_refused(value, kind):
    with pytest.raises(ValueError, match="at has nested times with nanoseconds"):
        read_int96(at=pa.array([value], kind))


def test_a_time_that_a_clock_change_skips_is_refused():
    convert = converter(pa.timestamp("us", "UTC"), ZoneInfo("Europe/Berlin"))
    assert convert("2024-03-31 03:30") == convert("2024-03-31 02:30+01")
    with pytest.raises(ValueError, match="does not exist in Europe/Berlin"):
        convert("2024-03-31 02:30")
