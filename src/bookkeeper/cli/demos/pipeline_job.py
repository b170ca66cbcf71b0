"""The Spark job of `spark demo-pipeline`, with its input and expected output.

Numbered lines in JSON files pass exactly once through two typed streams:

    files --ingest--> stream `lines` --windowed aggregation--> stream `counts` --to_table--> Delta table

Spark's file sink also copies `counts` to Parquet. Without the extra `delta`, the pipeline ends there.

A line's number is its event time in milliseconds, so the expected windows are known and reveal any duplicate, late or
lost record. Files are ingested in order, and the watermark delay exceeds the span of a batch, so no line is late. A
final record advances the watermark past the last window. A restarted driver resumes from its checkpoints.
"""

from __future__ import annotations

import importlib.util
import json
import re
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import bookkeeper.spark

from ...spark.launch import spark_session

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

PARTS = 30
"""The number of input files, and of aggregation windows."""
PARTS_AT_ONCE = 3
"""The number of files per ingest batch."""
LATE_PARTS = 2 * PARTS_AT_ONCE
"""The watermark delay, in windows."""
BATCHES = 12
"""Minimum micro-batches of the aggregation, to leave time for the kills."""
MAX_LINES = 400_000
"""Input lines beyond this number are ignored."""
KINDS = ("def", "class", "import", "from", "return", "if", "for")
"""The leading keywords by which lines are grouped."""
OTHER = "other"

POLL_SECONDS = 1
"""The interval at which the driver checks whether a query has terminated."""

LINES, COUNTS = "lines", "counts"
"""The names of the two streams."""

LINE_COLUMNS = "number bigint, text string"
COUNT_COLUMNS = "kind string, start bigint, lines bigint, bytes bigint"

Line = tuple[int, str]
WindowCount = tuple[str, int, int, int]
"""A row of the aggregation: keyword, window start, line count and byte count."""


@dataclass
class PipelineInput:
    """The expected contents of the pipeline demo's streams: `lines` (its input) and `counts` (its aggregates)."""

    records: Counter[Line] = field(default_factory=Counter)
    windows: Counter[WindowCount] = field(default_factory=Counter)
    count: int = 0
    part: int = 1
    """The number of lines per file and per window."""

    @classmethod
    def of(cls, lines: Iterable[bytes], directory: Path) -> PipelineInput:
        """Write the demo's input files and job parameters under `directory`, and return the results to expect."""
        numbered = [
            (n, line.rstrip(b"\n").decode(errors="backslashreplace")) for n, line in enumerate(islice(lines, MAX_LINES))
        ]
        made = cls(count=len(numbered), part=-(-len(numbered) // PARTS) or 1)
        last = made.count + (LATE_PARTS + 2) * made.part, "the end"
        made.records.update(numbered)
        made.records[last] += 1
        made.windows = _windows(numbered, made.part)
        _write_files(directory / "input", _parts(numbered, made.part))
        _write_files(directory / "end", [[last]])
        (directory / "plan.json").write_text(json.dumps({"count": made.count, "part": made.part}))
        return made


def _windows(numbered: Iterable[Line], part: int) -> Counter[WindowCount]:
    lines: Counter[tuple[str, int]] = Counter()
    sizes: Counter[tuple[str, int]] = Counter()
    for number, line in numbered:
        key = kind_of(line), number // part * part
        lines[key] += 1
        sizes[key] += len(line.encode())
    return Counter((kind, start, count, sizes[kind, start]) for (kind, start), count in lines.items())


def kind_of(line: str) -> str:
    """Return a line's grouping key: its first word if that is one of the counted Python keywords, else `other`."""
    word = re.match(r"[ \t]*([A-Za-z_0-9]*)", line)
    assert word is not None
    found = word[1]
    return found if found in KINDS else OTHER


def _parts(numbered: list[Line], part: int) -> Iterator[list[Line]]:
    for start in range(0, len(numbered), part):
        yield numbered[start : start + part]


def _write_files(directory: Path, parts: Iterable[list[Line]]) -> None:
    directory.mkdir(parents=True)
    for number, lines in enumerate(parts):
        rows = (json.dumps({"number": at, "text": text}) + "\n" for at, text in lines)
        (directory / f"{number}.jsonl").write_text("".join(rows))


# --- the driver ---


def drive(uri: str, directory: Path) -> None:
    """Run the demo's Spark streaming queries on the namespace at `uri` until this process is killed."""
    plan = json.loads((directory / "plan.json").read_text())
    settings = {
        "spark.sql.shuffle.partitions": "2",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.streaming.stopTimeout": "60s",
    }
    with spark_session("bookkeeper demo-pipeline", "local[2,8]", settings) as spark:
        counting = _aggregate(spark, uri, directory, plan["count"], plan["part"])
        counting.processAllAvailable()  # each starts processes of its own, one after the other; raises if it has failed
        keeping = _archive(spark, uri, directory)
        keeping.processAllAvailable()
        table = threading.Thread(target=_keep_table, args=(spark, uri, directory), daemon=True)
        if has_delta():
            table.start()
        for name in ("input", "end"):
            bookkeeper.spark.ingest(
                spark,
                uri,
                LINES,
                str(directory / name),
                checkpoint=str(directory / "checkpoints" / name),
                sink_id=name,
                format="json",
                typed=True,
                schema=LINE_COLUMNS,
                reading={"fileKind": "deliveries", "maxFilesPerTrigger": str(PARTS_AT_ONCE)},
                commitTimeout="60",
            )
        while not any(query.awaitTermination(POLL_SECONDS) for query in (counting, keeping)):
            if has_delta() and not table.is_alive():
                return  # the first query or job that fails ends this process


def has_delta() -> bool:
    """Return whether the extra `delta` is installed."""
    return importlib.util.find_spec("deltalake") is not None


def _keep_table(spark: SparkSession, uri: str, directory: Path) -> None:
    bookkeeper.spark.to_table(spark, uri, COUNTS, str(directory / "table"), follow=True, interval=POLL_SECONDS)


def _followed(spark: SparkSession, uri: str, stream: str, columns: str, **options: Any) -> DataFrame:
    return (
        spark.readStream.format("bookkeeper")
        .schema(columns)
        .options(uri=uri, stream=stream, rowMode="typed", startingOffsets="earliest", **options)
        .load()
    )


def _aggregate(spark: SparkSession, uri: str, directory: Path, count: int, part: int) -> Any:
    """Start the query that counts lines and bytes by keyword and window, from `lines` into `counts`."""
    from pyspark.sql import functions as F  # noqa: N812

    known = ", ".join(f"'{kind}'" for kind in KINDS)
    lines = (
        _followed(spark, uri, LINES, LINE_COLUMNS, maxRecordsPerTrigger=max(1, count // BATCHES))
        .selectExpr(
            "timestamp_millis(number) as at",
            r"regexp_extract(text, r'^[ \t]*([A-Za-z_0-9]*)', 1) as word",
            "octet_length(text) as size",
        )
        .selectExpr("at", "size", f"if(word in ({known}), word, '{OTHER}') as kind")
    )
    windows = (
        lines.withWatermark("at", f"{LATE_PARTS * part} milliseconds")
        .groupBy("kind", F.window("at", f"{part} milliseconds"))
        .agg(F.count(F.lit(1)).alias("lines"), F.sum("size").alias("bytes"))
    )
    return (
        windows.selectExpr("kind", "unix_millis(window.start) as start", "lines", "bytes")
        .writeStream.format("bookkeeper")
        .options(uri=uri, stream=COUNTS, sinkId=COUNTS, commitTimeout="60")
        .option("checkpointLocation", str(directory / "checkpoints" / COUNTS))
        .start()
    )


def _archive(spark: SparkSession, uri: str, directory: Path) -> Any:
    """Start the query that copies the existing stream `counts` to Parquet."""
    return (
        _followed(spark, uri, COUNTS, COUNT_COLUMNS)
        .coalesce(1)
        .writeStream.format("parquet")
        .option("path", str(directory / "parquet"))
        .option("checkpointLocation", str(directory / "checkpoints" / "parquet"))
        .start()
    )


# --- results ---


def archived(directory: Path) -> Counter[WindowCount]:
    """Read the Parquet files that Spark's file sink has committed, ignoring those of failed tasks."""
    import pyarrow.parquet as pq

    names = set()
    for log in (directory / "parquet" / "_spark_metadata").glob("[0-9]*"):
        for line in log.read_text().splitlines()[1:]:
            names.add(json.loads(line)["path"].removeprefix("file://"))
    rows: Counter[WindowCount] = Counter()
    for name in names:
        table = pq.read_table(name, partitioning=None)
        rows.update(map(window_count, table.to_pylist()))
    return rows


def in_table(directory: Path) -> Counter[WindowCount]:
    """Read the Delta table, which may not exist yet."""
    from deltalake import DeltaTable

    if not DeltaTable.is_deltatable(str(directory / "table")):
        return Counter()
    rows = DeltaTable(directory / "table").to_pyarrow_table(engine="datafusion")
    return Counter(map(window_count, rows.to_pylist()))


def window_count(row: dict[str, Any]) -> WindowCount:
    """Convert a row of the demo's aggregation to a tuple of keyword, window start, line count and byte count."""
    return row["kind"], row["start"], row["lines"], row["bytes"]
