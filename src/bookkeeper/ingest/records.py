"""Converts ingested rows to the sink's input. An invalid row fails the write, or goes to the dead-letter stream."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame, Observation
from pyspark.sql import functions as F  # noqa: N812
from pyspark.sql.types import BinaryType, NumericType, StringType

from ..spark.errors import JobError, OptionError
from ..spark.streaming.record_columns import LATEST_MS
from ..streams.formats.records import LARGEST_PAYLOAD
from .parsing.scanning import FILE, LINE, ORIGIN, PROBLEM, TEXT

PAYLOAD, KEY, TIME, STREAM = "__ingest_payload", "__ingest_key", "__ingest_time", "__ingest_stream"
DEAD_LETTER_BYTES = 100_000
"""The most text that is kept of a bad row. Even if every byte is escaped, the dead letter fits into a record."""

MISSING_TIME = "the event time is missing; give a default with coalesce(column, ...)"
TIME_RANGE = "the event time is outside the years 1970 to 9999, which a record can hold; choose another event time"
TOO_LARGE = f"a record has at most {LARGEST_PAYLOAD:,} bytes; this one has"

_JSON_OPTIONS = {
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}
_STAR = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`|([(,]\s*\*)(\s*except\s*\()?""", re.IGNORECASE)


def column(name: str) -> Column:
    """Return the column with exactly this name, which may hold dots."""
    return F.col("`" + name.replace("`", "``") + "`")


def data_columns(rows: DataFrame) -> list[str]:
    return [name for name in rows.columns if not name.startswith("__ingest_")]


def as_json(rows: DataFrame) -> Column:
    """Return an expression that renders a row as JSON, without ingest's internal columns. Times keep microseconds."""
    return F.to_json(F.struct(*map(column, data_columns(rows))), _JSON_OPTIONS)


def mark_bad(rows: DataFrame, condition: Column, cause: str, value: Column | None = None) -> DataFrame:
    """Mark the rows that meet a condition as invalid, with the error message `cause` unless they already have one."""
    text = F.lit(cause) if value is None else F.concat(F.lit(f"{cause}: "), F.substring(value.cast("string"), 1, 60))
    return rows.withColumn(PROBLEM, F.coalesce(F.col(PROBLEM), F.when(condition, text)))


def with_parsed_time(rows: DataFrame, name: str, kind: str, option: str, pattern: str) -> DataFrame:
    """Parse a column of text with one of Spark's date patterns."""
    given, parsing = column(name), {option: pattern, "enableDateTimeParsingFallback": "false"}
    value, in_utc, elsewhere = (
        F.from_json(F.to_json(F.struct(given.alias("v"))), f"v {kind}", parsing | zone)["v"]
        for zone in ({}, {"timeZone": "UTC"}, {"timeZone": "+01:00"})
    )
    rows = mark_bad(rows, given.isNotNull() & value.isNull(), f"{name} does not match {pattern}", given)
    if kind == "timestamp":  # Spark moves a skipped local time. Text with an offset is the same instant in every zone.
        moved = (F.from_utc_timestamp(value, F.current_timezone()) != in_utc) & (in_utc != elsewhere)
        rows = mark_bad(rows, moved, f"{name} does not exist in spark.sql.session.timeZone; correct the zone", given)
    return rows.withColumn(name, value)


@dataclass(frozen=True)
class RecordShape:
    """The mapping from input rows to records. `payload`, `key` and `event_time` are columns or SQL expressions."""

    payload: str | None = None
    typed: bool = False
    key: str | None = None
    event_time: str | None = None
    dead_letters: str | None = None

    @property
    def expressions(self) -> list[str]:
        return [each for each in (self.payload, self.key, self.event_time) if each]

    def evaluate(self, rows: DataFrame, *, verbatim: bool, hidden: Sequence[str] = ()) -> DataFrame:
        """Add columns with each record's payload, key and event time to the rows read from the source.

        - `verbatim`: by default, use the row's original text as the payload instead of its JSON form.
        - `hidden`: columns that the SQL expressions may use, but that are dropped from the result.
        """
        added = {KEY: _bytes(rows, _expression(rows, self.key, hidden))} if self.key else {}
        if self.payload:
            added[PAYLOAD] = _bytes(rows, _expression(rows, self.payload, hidden))
        elif not self.typed:
            added[PAYLOAD] = F.col(TEXT) if verbatim else as_json(rows.drop(*hidden)).cast("binary")
        if self.event_time:
            added[TIME] = _expression(rows, self.event_time, hidden)
        values = (F.when(F.isnull(PROBLEM), value).alias(name) for name, value in added.items())
        return rows.select("*", *values).drop(*hidden)

    def checked(self, rows: DataFrame, unit: str) -> DataFrame:
        """Return the rows with an error message on each whose event time, payload or size is invalid. Without a
        dead-letter stream, evaluating an invalid row fails the Spark job."""
        if self.event_time:
            rows = _with_timestamps(rows)
        if not self.typed and not self.key:
            rows = mark_bad(rows, F.isnull(PAYLOAD), "the payload expression is null")
        size = self._size(rows)
        rows = mark_bad(rows, size > LARGEST_PAYLOAD, TOO_LARGE, size)
        if self.dead_letters:
            return rows
        where = F.concat_ws(f", {unit} ", FILE, F.col(LINE).cast("string"))
        message = F.concat(F.lit(f"{JobError.__module__}.JobError: "), where, F.lit(": "), F.col(PROBLEM))
        # A filter would be pushed down and evaluate the payload again.
        name = data_columns(rows)[0] if self.typed else PAYLOAD
        return rows.withColumn(name, F.when(F.isnull(PROBLEM), column(name)).otherwise(F.raise_error(message)))

    def for_sink(self, rows: DataFrame, stream: str, counts: Observation) -> tuple[DataFrame, dict[str, str]]:
        """Return the DataFrame and options for writing validated input rows to a stream. The Spark `Observation` in
        `counts` receives the numbers of all rows and of invalid rows."""
        rows = rows.observe(counts, F.count(F.lit(1)).alias("rows"), F.count(PROBLEM).alias("bad"))
        bad = F.isnotnull(PROBLEM)
        if self.dead_letters:
            payload = F.when(bad, _dead_letter(rows)).otherwise(None if self.typed else F.col(PAYLOAD))
            added = {PAYLOAD: payload, STREAM: F.when(bad, self.dead_letters).otherwise(stream)}
            rows = rows.withColumns(
                added | {name: F.when(~bad, F.col(name)) for name in (KEY, TIME) if name in rows.columns}
            )
        if self.event_time and not self.key:
            rows = rows.withColumn(KEY, F.lit(None).cast("binary"))  # only keyed streams store event times
        if not self.typed:
            names = {PAYLOAD: "payload", KEY: "key", TIME: "timestamp", STREAM: "stream"}
            return rows.select(*(F.col(old).alias(new) for old, new in names.items() if old in rows.columns)), {}
        roles = {"rawColumn": PAYLOAD, "keyColumn": KEY, "timestampColumn": TIME, "streamColumn": STREAM}
        options = {option: name for option, name in roles.items() if name in rows.columns}
        if omitted := [name for name in (KEY, TIME) if name in rows.columns]:
            options["omitColumns"] = ",".join(omitted)
        return rows.drop(*ORIGIN.names), {"rowMode": "typed", **options}

    def _size(self, rows: DataFrame) -> Column:
        """Return an expression for each record's size in bytes. It is a lower bound for typed or keyed records."""
        stored = {KEY, *(data_columns(rows) if self.typed else [PAYLOAD])}
        sized = (
            each for each in rows.schema if each.name in stored and isinstance(each.dataType, StringType | BinaryType)
        )
        sizes = [F.coalesce(F.octet_length(column(each.name)), F.lit(0)) for each in sized] or [F.lit(0)]
        while len(sizes) > 1:  # a balanced sum: a deep one overflows the planner's stack
            sizes = [*sizes[2:], sizes[0] + sizes[1]]
        return sizes[0]


def _expression(rows: DataFrame, text: str, more: Sequence[str]) -> Column:
    """Parse a column name or SQL expression. A `*` argument, as in `struct(*)`, covers only the data columns."""
    if text in rows.columns:
        return column(text)
    hidden = ", ".join([*ORIGIN.names, *more])
    return F.expr(_STAR.sub(lambda at: f"{at[1]} except ({hidden}{', ' if at[2] else ')'}" if at[1] else at[0], text))


def _bytes(rows: DataFrame, value: Column) -> Column:
    kind = rows.select(value).schema[0].dataType
    nested = kind.typeName() in ("struct", "array", "map")
    return (F.to_json(value, _JSON_OPTIONS) if nested else value.cast("string")).cast("binary")


def _with_timestamps(rows: DataFrame) -> DataFrame:
    if isinstance(rows.schema[TIME].dataType, NumericType):
        raise OptionError(
            "the event time is a number: name its unit with timestamp_seconds(...) or timestamp_millis(...)"
        )
    given = F.col(TIME)
    time = F.when(given.cast("string").rlike(r"^\s*\d{4}-\d\d?-\d"), given.try_cast("timestamp"))
    cause = "the event time is not like 2024-01-31T12:00:00; convert it with try_to_timestamp(column, format)"
    rows = mark_bad(rows, given.isNull(), MISSING_TIME)
    rows = mark_bad(rows, ~F.unix_millis(time).between(0, LATEST_MS), TIME_RANGE)
    return mark_bad(rows, time.isNull(), cause, given).withColumn(TIME, time)


def _dead_letter(rows: DataFrame) -> Column:
    whole = F.coalesce(F.col(TEXT), as_json(rows).cast("binary"))
    kept = F.substring(whole, 1, DEAD_LETTER_BYTES)
    readable = F.is_valid_utf8(kept.cast("string"))
    fields = {
        "file": F.col(FILE),
        "line": F.col(LINE),
        "cause": F.col(PROBLEM),
        "text": F.when(readable, kept.cast("string")),
        "base64": F.when(~readable, kept),
        "truncated": F.when(F.octet_length(whole) > DEAD_LETTER_BYTES, True),
    }
    return F.to_json(F.struct(*(value.alias(name) for name, value in fields.items()))).cast("binary")
