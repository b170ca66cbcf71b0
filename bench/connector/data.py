"""Rows that are written and read, and what they add up to."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession

FILLER = b"the quick brown fox jumps over the lazy dog; "
STEP = 50_000
"""Rows that are made at a time."""

TOTALS = ("count(*)", "sum(length(value))", "sum(crc32(cast(value as binary)))")
"""What a counting sink computes: it has to look at every byte."""

TYPED = {
    "id bigint": "id",
    "at timestamp": "timestamp_millis(1700000000000 + id)",  # to_json would lose microseconds
    "price decimal(12,2)": "cast(id % 100000 / 100 as decimal(12,2))",
    "score double": "id / 7",
    "coupon string": "if(id % 3 = 0, concat('C', id % 1000), null)",
    "sizes array<int>": "array(int(id % 50), int(id % 7))",
    "note string": "cast(substring(value, 51) as string)",
}
"""Typed columns with about as much data as the value they are computed from."""
TYPED_SCHEMA = ", ".join(TYPED)
TYPED_TOTALS = ("count(*)", "sum(octet_length(note))", "sum(hash(*))")

Totals = tuple[int, int, int]


def values(first: int, last: int, size: int) -> list[bytes]:
    """Rows `first` up to `last`, without the latter: all different, and text, so that JSON can hold them."""
    filler = FILLER * (size // len(FILLER) + 1)
    return [(b"%010d " % number + filler)[:size] for number in range(first, last)]


def totals(frame: DataFrame) -> Totals:
    """What some rows add up to; one pass over all of them."""
    count, size, checksum = frame.selectExpr(*(TOTALS if "value" in frame.columns else TYPED_TOTALS)).first() or (
        0,
        0,
        0,
    )
    return count, size or 0, checksum or 0


def added(one: Totals, other: Totals) -> Totals:
    """The totals of both."""
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]


@dataclass(frozen=True)
class Input:
    """Rows of one size, in Parquet files: one for each task that will write them."""

    path: Path
    size: int
    totals: Totals

    @property
    def count(self) -> int:
        return self.totals[0]

    @classmethod
    def make(cls, path: Path, count: int, size: int, files: int) -> Input:
        """Write the files."""
        path.mkdir(parents=True)
        checksum = 0
        schema = pa.schema([pa.field("value", pa.binary())])
        for number in range(files):
            first, last = count * number // files, count * (number + 1) // files
            with pq.ParquetWriter(path / f"{number:03}.parquet", schema, compression="lz4") as out:
                for start in range(first, last, STEP):
                    rows = values(start, min(start + STEP, last), size)
                    checksum += sum(map(zlib.crc32, rows))
                    out.write_table(pa.table([rows], schema=schema))
        return cls(path, size, (count, count * size, checksum))

    def frame(self, spark: SparkSession) -> DataFrame:
        """The rows, a partition for each file."""
        return spark.read.parquet(str(self.path))

    def typed(self, spark: SparkSession) -> DataFrame:
        """The rows with the columns `TYPED`."""
        numbered = self.frame(spark).selectExpr("value", "bigint(string(substring(value, 1, 10))) as id")
        return numbered.selectExpr(*(f"{value} as `{column.split()[0]}`" for column, value in TYPED.items()))
