"""Reads source files into Arrow batches, without Spark.

Each batch has the data columns and the `ORIGIN` columns. A bad row has a problem and no data. A fault that hides the
rest of a file raises `JobError`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from typing import Any

import numpy as np
import pyarrow as pa

from ...errors import JobError
from ...files import open_files
from .columns import Columns, Types
from .conversion import Converter, convert_object, converter
from .csv_rows import CsvFile
from .inference import Observed
from .json_rows import Number, json_rows, json_text
from .listing import SourceFile, is_number, modified_ms
from .parquet_rows import cast, needs_spark, parquet_batches, parquet_columns
from .reader_options import ReaderOptions
from .text import CHUNK_BYTES, MAX_ROW_BYTES, NOT_UTF8, InputError, decoded, is_utf8, lines, peek

FILE, LINE, TEXT, PROBLEM = "__ingest_file", "__ingest_line", "__ingest_text", "__ingest_problem"
ORIGIN = pa.schema({FILE: pa.string(), LINE: pa.int64(), TEXT: pa.binary(), PROBLEM: pa.string()})
BATCH_ROWS, BATCH_BYTES = 4096, 1 << 20
HADOOP_CODECS = (".deflate", ".lz4", ".snappy", ".zst", ".zstd")

Warn = Callable[[str], None]
_Row = tuple[int, str | bytes, Any, str | None]
_Arrays = dict[str, Any]


@contextmanager
def opened(file: SourceFile) -> Iterator[pa.NativeFile]:
    """Open a file. Errors in the block, and a change of the file, raise a `JobError` that names it."""
    files, path = open_files(file.address)
    try:
        with files.open_input_file(path) as stream:
            yield stream
        now = files.get_file_info(path)
    except InputError as error:
        raise JobError(error.describe(file.name)) from None
    except (pa.ArrowException, OSError, ValueError, RecursionError) as error:
        raise JobError(f"{file.name}: {' '.join(str(error).split())}") from error
    # Object stores may report whole seconds for one file and milliseconds in a listing.
    if now.size != file.size or modified_ms(now) not in (file.modified, file.modified // 1000 * 1000):
        raise JobError(f"{file.name} changed during the ingest; run it again when the file is complete")


def chunks_of(stream: pa.NativeFile) -> Iterator[bytes]:
    return iter(lambda: bytes(stream.read(CHUNK_BYTES)), b"")


@dataclass(frozen=True)
class Scanner:
    """How to read the files of one run."""

    options: ReaderOptions
    declared: Types = field(default_factory=dict)
    zone: tzinfo = UTC
    parse_json: bool = False
    """Whether JSON is needed as columns."""
    require_utf8: bool = False
    """Whether a line of the text format is bad unless it is UTF-8."""

    def inspect(self, files: Iterable[SourceFile]) -> Columns:
        """Find the columns. Files are read in full only to infer types."""
        found, format = Columns(), self.options.format
        for file in files:
            if format != "parquet" and file.name.endswith(HADOOP_CODECS):
                found.needs_spark = file.name
            elif format in ("csv", "parquet") or (format == "json" and self.parse_json):
                with opened(file) as stream:
                    self._inspect(file, stream, found)
            for name, value in file.partition:
                found.observed[name].add_text(value, (file.name, 1))
        return found

    def batches(self, file: SourceFile, schema: pa.Schema, warn: Warn) -> Iterator[pa.RecordBatch]:
        """Yield the rows in file order."""
        read = {"text": self._text, "csv": self._csv, "json": self._json, "parquet": self._parquet}[self.options.format]
        whole = pa.schema([*schema, *ORIGIN])
        with opened(file) as stream:
            constants = {FILE: file.name}
            for name, value in file.partition:
                for column in _columns(schema, [name]):
                    constants[column.name] = self._converter(column)(value)
            for arrays in read(file, stream, schema, lambda message: warn(f"{file.name}: {message}")):
                for each in whole:
                    if each.name not in arrays:
                        arrays[each.name] = pa.repeat(pa.scalar(constants.get(each.name), each.type), len(arrays[LINE]))
                yield pa.RecordBatch.from_pydict(arrays, whole)

    def _inspect(self, file: SourceFile, stream: pa.NativeFile, found: Columns) -> None:
        if self.options.format == "json":
            root = Observed()
            root.fields = found.observed
            for line, _, value, _ in json_rows(self._decoded(stream), self.options, values=True):
                if isinstance(value, dict):
                    root.add_json(value, (file.name, line))
        elif self.options.format == "csv":
            table = CsvFile(self._decoded(stream), self.options, lambda _: None, list(self.declared))
            columns = [found.observed[name] for name in table.columns]
            for line, _, values, _ in table.rows() if self.options.flag("inferSchema") else ():
                for column, text in zip(columns, values or (), strict=False):
                    column.add_text(text, (file.name, line))
        elif needs_spark(stream):
            found.needs_spark = file.name
        else:
            for name, kind in parquet_columns(
                stream, lambda text: found.warnings.append(f"{file.name}: {text}")
            ).items():
                found.observed.setdefault(name, Observed())
                found.typed.setdefault((name, kind), file.name)

    def _decoded(self, stream: pa.NativeFile) -> Iterator[bytes]:
        return decoded(chunks_of(stream), self.options.encoding)

    def _converter(self, column: pa.Field) -> Converter:
        return converter(column.type, self.zone, rounding=column.name.lower() in map(str.lower, self.declared))

    def _text(self, _file: SourceFile, stream: pa.NativeFile, _schema: pa.Schema, warn: Warn) -> Iterator[_Arrays]:
        text, line, warned = self._decoded(stream), 1, False
        parts: Iterable[list[bytes]] = lines(text, self.options.line_separator)
        if self.options.flag("wholetext"):
            whole, _ = peek(text, MAX_ROW_BYTES + 1)
            if len(whole) > MAX_ROW_BYTES:
                raise InputError(f"the file is larger than {MAX_ROW_BYTES:,} bytes; ingest it without wholetext")
            parts = [[whole]]
        for some in parts:
            arrays: _Arrays = {LINE: np.arange(line, line + len(some)), TEXT: some}
            if not warned and not is_utf8(b"\n".join(some)):
                problems = [None if is_utf8(each) else NOT_UTF8 for each in some]
                if self.require_utf8 or self.options.encoding:
                    arrays[PROBLEM] = problems
                else:
                    first, warned = line + problems.index(NOT_UTF8), True
                    warn(f"line {first} is not UTF-8, and its bytes are kept; the option encoding converts such text")
            line += len(some)
            yield arrays

    def _csv(self, _file: SourceFile, stream: pa.NativeFile, schema: pa.Schema, warn: Warn) -> Iterator[_Arrays]:
        table = CsvFile(self._decoded(stream), self.options, warn, list(self.declared))
        columns = _columns(schema, table.columns)
        if len(columns) != len(table.columns):
            raise InputError("the header changed during the ingest; run it again")
        converters = [(at, self._converter(each)) for at, each in enumerate(columns) if each.type != pa.string()]
        nulls = [None] * len(columns)

        def convert(values: list[Any]) -> list[Any]:
            for at, function in converters:
                try:
                    values[at] = function(values[at])
                except ValueError as error:
                    raise ValueError(f"{columns[at].name}: {error}") from None
            return values

        for arrays, rows in _batched(table.rows(), convert if converters else None):
            transposed = zip(*(row or nulls for row in rows), strict=True)
            yield arrays | {column.name: values for column, values in zip(columns, transposed, strict=True)}

    def _json(self, file: SourceFile, stream: pa.NativeFile, schema: pa.Schema, _warn: Warn) -> Iterator[_Arrays]:
        rows: Iterable[_Row] = json_rows(self._decoded(stream), self.options, values=self.parse_json)
        if file.partition:
            rows = (_with_partition(row, file) for row in rows)
        if not self.parse_json:
            yield from (arrays for arrays, _ in _batched(rows, None))
            return
        converters = {column.name: self._converter(column) for column in schema}
        for arrays, objects in _batched(rows, lambda value: convert_object(converters, value)):
            yield arrays | dict(zip(schema.names, pa.array(objects, pa.struct(schema)).flatten(), strict=True))

    def _parquet(self, _file: SourceFile, stream: pa.NativeFile, schema: pa.Schema, _warn: Warn) -> Iterator[_Arrays]:
        row = 1
        for batch in parquet_batches(stream):
            arrays: _Arrays = {LINE: np.arange(row, row + batch.num_rows)}
            for column, values in zip(_columns(schema, batch.schema.names), batch.columns, strict=True):
                if column.name in arrays:
                    raise InputError(f"two columns are named {column.name}, ignoring case; rename one of them")
                try:
                    arrays[column.name] = cast(values, column.type)
                except pa.ArrowException as error:
                    raise InputError(f"the column {column.name} does not fit {column.type}: {error}") from None
            row += batch.num_rows
            yield arrays


def _columns(schema: pa.Schema, names: Iterable[str]) -> list[pa.Field]:
    """The fields with these names, ignoring case."""
    fields = {each.name.lower(): each for each in schema}
    return [fields[name.lower()] for name in names if name.lower() in fields]


def _batched(rows: Iterable[_Row], convert: Converter | None) -> Iterator[tuple[_Arrays, Sequence[Any]]]:
    """Yield the origin columns and the converted values of each batch."""
    source = iter(rows)
    while True:
        batch, size = [], 0
        for row in source:
            line, text, value, problem = row
            try:
                batch.append(row if convert is None or problem else (line, text, convert(value), None))
            except ValueError as error:
                batch.append((line, text, None, str(error)))
            size += len(text)
            if size >= BATCH_BYTES or len(batch) >= BATCH_ROWS:
                break
        if not batch:
            return
        numbers, texts, values, problems = zip(*batch, strict=True)
        raw = [each.encode(errors="surrogateescape") if isinstance(each, str) else each for each in texts]
        yield {LINE: numbers, TEXT: raw, PROBLEM: problems}, values


def _with_partition(row: _Row, file: SourceFile) -> _Row:
    """Append the directory's values to an object that lacks them: Spark removes them from the files that it writes."""
    line, text, value, problem = row
    assert isinstance(text, bytes)
    for name, given in file.partition if isinstance(value, dict) else ():
        if name not in value and given is not None:
            comma, value[name] = "," if value else "", Number(given) if is_number(given) else given
            text = text.rstrip()[:-1] + f"{comma}{json_text(name)}:{json_text(value[name])}}}".encode()
    return line, text, value, problem
