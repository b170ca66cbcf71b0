"""Writes ingested rows to the stream from the task that parses their files, for a batch that needs no SQL.

A DataFrame would pass each row from Python to the JVM and back, which costs more than parsing it. The sink's writer,
and so its exactly-once commit, is the same in both cases.
"""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

from ..errors import BookKeeperError
from ..spark.errors import JobError
from ..spark.jobs.running import map_tasks
from ..spark.streaming.record_columns import LATEST_MS
from ..spark.writing.sink_options import SinkOptions
from ..spark.writing.writers import RecordWriter, plan
from ..spark.zones import INSTANT
from ..streams.formats import buffers
from ..streams.formats.records import LARGEST_PAYLOAD
from ..streams.formats.text import is_utf8
from .parsing.scanning import FILE, LINE, ORIGIN, PROBLEM, TEXT, Scanner
from .parsing.survey import Part
from .records import DEAD_LETTER_BYTES, MISSING_TIME, PAYLOAD, STREAM, TIME_RANGE, TOO_LARGE, RecordShape

_KEY_TYPES = (pa.string(), pa.int8(), pa.int16(), pa.int32(), pa.int64())
"""The key types that the sink and Spark turn into the same text."""


def supports(format: str, schema: pa.Schema, shape: RecordShape) -> bool:
    """Return whether an ingest can write rows directly to the stream, because Spark SQL has nothing to compute."""
    if shape.payload or (shape.dead_letters and format == "parquet"):  # SQL renders the rows that have no text
        return False
    if not shape.typed:
        return format in ("text", "json") and not shape.expressions
    types = dict(zip(schema.names, schema.types, strict=True))
    roles = (shape.key, _KEY_TYPES), (shape.event_time, (INSTANT,))
    return format != "text" and all(not name or (name in types and types[name] in kinds) for name, kinds in roles)


def write(
    spark: SparkSession,
    tasks: list[list[Part]],
    scanner: Scanner,
    columns: pa.Schema,
    shape: RecordShape,
    given: Mapping[str, str],
) -> tuple[int, int, set[str]]:
    """Parse source files in Spark tasks, and write their rows to the stream in one commit. Return the total number of
    rows, the number of invalid rows, and the warnings."""
    roles = {"rowMode": "typed", "keyColumn": shape.key, "timestampColumn": shape.event_time} if shape.typed else {}
    schema = columns if shape.typed else pa.schema({"payload": pa.binary()})
    if shape.dead_letters:
        roles |= {"rawColumn": PAYLOAD, "streamColumn": STREAM} if shape.typed else {}
        added = {PAYLOAD: pa.binary(), STREAM: pa.string()} if shape.typed else {"stream": pa.string()}
        schema = pa.schema([*schema, *pa.schema(added)])
    options = SinkOptions.parse({**given, **{key: name for key, name in roles.items() if name}}, streaming=False)
    writer = RecordWriter(options, plan(options, from_arrow_schema(schema, prefer_timestamp_ntz=True)))

    def task(parts: Sequence[Part]) -> tuple[Any, Counter[str], set[str]]:
        counts, warned = Counter[str](), set[str]()
        batches = scanner.scan(parts, columns, warned.add)
        return writer.write(_records(batches, schema, shape, scanner.options.row_unit, counts)), counts, warned

    messages: list[Any] = []
    try:
        results = map_tasks(spark, tasks, task)
        messages = [message for message, *_ in results]
        writer.commit(messages)
    except BaseException as error:
        writer.abort(messages)
        if isinstance(error, BookKeeperError):
            raise JobError(str(error)) from error  # as when Spark reports it
        raise
    total = sum((counts for _, counts, _ in results), Counter[str]())
    return total["rows"], total["bad"], {each for *_, warned in results for each in warned}


def _records(
    batches: Iterable[pa.RecordBatch], schema: pa.Schema, shape: RecordShape, unit: str, counts: Counter[str]
) -> Iterator[pa.RecordBatch]:
    """Convert parsed rows to sink input. Invalid rows go to the dead-letter stream, if any, or raise `JobError`."""
    for batch in batches:
        columns = batch.columns[: -len(ORIGIN)] if shape.typed else [batch[TEXT]]
        bad, letters = np.zeros(batch.num_rows, np.bool_), []
        for row, cause in _bad_rows(batch, columns, shape):
            file, line, text = (batch[name][row].as_py() for name in (FILE, LINE, TEXT))
            if not shape.dead_letters:
                raise JobError(f"{file}, {unit} {line}: {cause}")
            bad[row] = True
            letters.append(_dead_letter(file, line, cause, text))
        if shape.dead_letters:
            raw = buffers.spread(pa.array(letters, pa.binary()), bad)
            stream = buffers.spread(pa.array([shape.dead_letters] * len(letters), pa.string()), bad)
            columns = [*columns, raw, stream] if shape.typed else [raw.fill_null(batch[TEXT]), stream]
        counts.update(rows=batch.num_rows, bad=len(letters))
        yield pa.RecordBatch.from_arrays(columns, schema=schema)


def _bad_rows(batch: pa.RecordBatch, stored: list[pa.Array], shape: RecordShape) -> Iterator[tuple[int, str]]:
    sizes = np.zeros(batch.num_rows, np.int64)
    for column in [*stored, batch[shape.key]] if shape.key else stored:
        if column.type in (pa.string(), pa.binary()):
            sizes += np.diff(buffers.bounds_of(column))
    missing = outside = np.zeros(batch.num_rows, np.bool_)
    if shape.event_time:
        millis = buffers.unwrap(batch[shape.event_time], np.int64) // 1000
        missing, outside = ~buffers.validity(batch[shape.event_time]), (millis < 0) | (millis > LATEST_MS)
    bad = buffers.validity(batch[PROBLEM]) | missing | outside | (sizes > LARGEST_PAYLOAD)
    for row in np.flatnonzero(bad).tolist():
        cause = MISSING_TIME if missing[row] else TIME_RANGE if outside[row] else f"{TOO_LARGE}: {sizes[row]}"
        yield row, batch[PROBLEM][row].as_py() or cause


def _dead_letter(file: str, line: int, cause: str, text: bytes) -> bytes:
    kept, letter = text[:DEAD_LETTER_BYTES], {"file": file, "line": line, "cause": cause}
    letter |= {"text": kept.decode()} if is_utf8(kept) else {"base64": base64.b64encode(kept).decode()}
    letter |= {"truncated": True} if kept != text else {}
    return json.dumps(letter, ensure_ascii=False, separators=(",", ":")).encode()
