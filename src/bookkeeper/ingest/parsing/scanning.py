"""Reads source files into Arrow batches, without Spark.

Besides the data, each batch has the `ORIGIN` columns: each row's file, line number, source text and any parse error. An
error that makes the rest of a file unreadable raises `JobError`.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, tzinfo
from itertools import groupby, starmap, tee
from typing import Any

import google_crc32c
import numpy as np
import pyarrow as pa

from ...spark.errors import JobError
from ...spark.files import open_files
from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s
from ...streams.formats.text import (
    MAX_ROW_BYTES,
    NOT_UTF8,
    InputError,
    blocks,
    compression_of,
    decoded,
    is_utf8,
    lines,
    peek,
    take,
    utf8_offset,
)
from ..files.listing import SourceFile, is_number
from ..reader_options import ReaderOptions
from . import parquet_rows, spellings
from .casting import Problems, convert
from .columns import Columns, Types
from .conversion import Converter, convert_object, converter, is_numeric
from .csv_rows import CsvBatch, CsvLayout, CsvReader
from .inference import ValueSummary
from .json_rows import JsonLayout, JsonRow, Number, json_layout, json_rows, json_text
from .matching import positional_names
from .summary_rows import with_totals_row, with_units_row
from .survey import CUT_BYTES, LineSurvey, Mark, Part, Probes, Survey, whole_content

FILE, LINE, TEXT, PROBLEM = "__ingest_file", "__ingest_line", "__ingest_text", "__ingest_problem"
ORIGIN = pa.schema({FILE: pa.string(), LINE: pa.int64(), TEXT: pa.binary(), PROBLEM: pa.string()})
CHUNK_BYTES = 1 << 20
BATCH_ROWS, BATCH_BYTES, BATCH_CELLS = 4096, 1 << 20, 1 << 20
HADOOP_CODECS = (".deflate", ".lz4", ".snappy", ".zst", ".zstd")
_ARROW_CODECS = {b"\x28\xb5\x2f\xfd": "zstd", b"\x04\x22\x4d\x18": "lz4"}
DELIMITER_FILES = 20
CHANGED = "changed during the ingest; run it again when the file is complete"

Warn = Callable[[str], None]
_Arrays = dict[str, Any]
_TIME_KINDS = {"date": "dateFormat", "time": "timestampFormat", "local time": "timestampNTZFormat"}
_STRAY_POINT = (
    "{}: {!r} is not a number with decimalSeparator=','; correct it, or name the column as string in the schema"
)
_SPARK_PART = re.compile(r".*/part-\d{5,}-[0-9a-f-]{36}[-.]c\d+\.csv(\.\w+)?")


@contextmanager
def file_errors(name: str) -> Iterator[None]:
    """Turn the errors of reading a file into a `JobError` that names it."""
    try:
        yield
    except FileNotFoundError:
        raise JobError(f"{name} {CHANGED}") from None
    except (InputError, pa.ArrowException, OSError, ValueError, RecursionError) as error:
        raise JobError(_describe(error, name)) from None


def _describe(error: Exception, name: str) -> str:
    return error.describe(name) if isinstance(error, InputError) else f"{name}: {' '.join(str(error).split())}"


@contextmanager
def opened(file: SourceFile) -> Iterator[pa.NativeFile]:
    files, path = open_files(file.address)
    with file_errors(file.name), files.open_input_file(path) as stream:
        yield stream


def chunks_of(stream: pa.NativeFile, start: int, end: int) -> Iterator[bytes]:
    stream.seek(min(start, stream.size()))
    while start < end and (chunk := bytes(stream.read(min(CHUNK_BYTES, end - start)))):
        start += len(chunk)
        yield chunk


def needs_hadoop_codec(file: SourceFile) -> bool:
    """Return whether a file is compressed in a way that only Spark's own reader supports."""
    if not file.name.endswith(HADOOP_CODECS):
        return False
    with opened(file) as stream:
        return _arrow_codec(stream) is None


def _arrow_codec(stream: pa.NativeFile) -> str | None:
    return _ARROW_CODECS.get(b"".join(chunks_of(stream, 0, 4)))


def _unpacked(stream: pa.NativeFile, size: int) -> Iterator[bytes]:
    """Yield a file's bytes, decompressed if it has one of the compressions that Python's standard library lacks."""
    if (codec := _arrow_codec(stream)) is None:
        yield from chunks_of(stream, 0, size)
        return
    try:
        with pa.CompressedInputStream(_Borrowed(stream), codec) as text:
            yield from iter(lambda: bytes(text.read(CHUNK_BYTES)), b"")
    except OSError as error:
        raise InputError(f"the {codec} data is truncated or damaged: {error}") from None


class _Borrowed(io.RawIOBase):
    """Reads a file from its start, and leaves it open when it is closed."""

    def __init__(self, stream: pa.NativeFile) -> None:
        self._stream = stream
        stream.seek(0)

    def read(self, size: int = -1) -> bytes:
        return bytes(self._stream.read(size))

    def readable(self) -> bool:
        return True


@dataclass(frozen=True)
class Scanner:
    """Fingerprints source files, finds their columns and reads them, with the options and dialect of one ingest run."""

    options: ReaderOptions
    declared: Types = field(default_factory=dict)
    zone: tzinfo = UTC
    parse_json: bool = False
    """Whether JSON rows are parsed into columns, and not only validated."""
    require_utf8: bool = False
    """Whether a line of the text format is bad unless it is UTF-8."""
    keep_text: bool = True
    """Whether to keep the original text of each CSV row, which dead letters need."""
    declared_before: Collection[str] = ()
    """The lower-case names of the columns whose types earlier runs declared."""
    inferred: Collection[str] = ()
    """The lower-case names of the columns that may widen, because no run declared their types."""
    names: Sequence[str] = ()
    """The column names for CSV files without a header, from earlier runs or the stream's schema."""
    escape: str | None = None
    """The escape character that other CSV files of the source have proved."""
    array_lines: bool = False
    """Whether other JSON files of the source have an array on each line."""
    delimiter: str | None = None
    """The source's delimiter, which decides for a CSV file that several delimiters fit."""

    @property
    def has_spark_dialect(self) -> bool:
        """Whether the options set a CSV delimiter, quote or line separator that only Spark's own reader supports."""
        return bool({"sep", "delimiter", "quote", "linesep"} & set(self.options.spark_only()))

    def with_delimiter(self, files: Sequence[SourceFile]) -> Scanner:
        """Return a scanner whose CSV delimiter, if not yet set, is detected from the first multi-column file."""
        for file in () if self.delimiter or self.has_spark_dialect else files[:DELIMITER_FILES]:
            with suppress(JobError):  # the survey reports errors
                if not needs_hadoop_codec(file) and (layout := self.csv_layout(file)).used > 1:
                    return replace(self, delimiter=layout.dialect.delimiter)
        return self

    def csv_layout(self, file: SourceFile) -> CsvLayout:
        with opened(file) as stream:
            return CsvLayout.read(self._decode(stream, file), self.options, self.delimiter)

    def survey(self, file: SourceFile, probes: Probes | None = None, lengths: Collection[int] = ()) -> Survey:
        """Fingerprint a file up to its listed size and detect its layout. A parse error is noted in the result."""
        found = Survey(file)
        with opened(file) as stream:
            try:
                if self.options.format in ("text", "json", "csv") and not needs_hadoop_codec(file):
                    self._survey_text(stream, found, probes or {}, lengths)
                else:
                    found.whole = whole_content(file, chunks_of(stream, 0, file.size))
                if self.options.format == "parquet" and not self.options.spark_only():
                    *found.cuts, end = starmap(Mark, parquet_rows.row_group_starts(stream, CUT_BYTES))
                    found.whole = found.whole._replace(end=end)
            except (InputError, pa.ArrowInvalid) as error:
                whole = whole_content(file, chunks_of(stream, 0, file.size))
                found = Survey(file, whole=whole, error=_describe(error, file.name))
        found.active = file.has_changed()
        return found

    def with_dialect(self, surveys: Sequence[Survey]) -> Scanner:
        """Return a copy of this scanner that uses the CSV escape character and JSON layout detected in these files.
        Also marks the JSON files that are not parsed line by line as unsplittable."""
        escapes = {each.layout.escape for each in surveys if isinstance(each.layout, CsvLayout)} | {self.escape}
        proved = escapes - {None}
        arrays = self.array_lines or any(each.layout is JsonLayout.ARRAY_LINES for each in surveys)
        decided = replace(self, escape=proved.pop() if len(proved) == 1 else None, array_lines=arrays)
        for each in surveys:
            if decided.is_document(each.layout):
                each.whole, each.complete, each.resumes = each.whole._replace(lines=None), None, {}
        return decided

    def has_rows(self, survey: Survey) -> bool:
        """Return False if a file is known to have no rows, such as a header alone or an empty JSON array."""
        if survey.whole.lines is not None:
            return bool(survey.whole.lines)
        if isinstance(survey.layout, JsonLayout):
            return any(texts for _, texts in self.row_texts(survey.undivided()))
        return self.options.format != "parquet" or survey.whole.end.line > 1 or bool(self.options.spark_only())

    def row_texts(self, part: Part) -> Iterator[tuple[Sequence[int] | Int64s, list[bytes]]]:
        """Yield the line numbers and texts of the rows in a part of a file, in batches, as `scan` will count them."""
        with opened(part.file) as stream:
            if self.options.format == "parquet":
                for batch in parquet_rows.parquet_batches(stream):
                    yield [0] * len(batch), parquet_rows.row_texts(batch)
            elif self.options.format == "csv":
                for rows in self._csv_batches(part, stream, lambda _: None):
                    yield rows.lines, rows.texts().to_pylist()
            else:
                read = replace(self, parse_json=False)._json if self.options.format == "json" else self._lines
                for arrays in read(part, stream, pa.schema([]), lambda _: None):
                    yield arrays[LINE].to_pylist(), arrays[TEXT].to_pylist()

    def starts_with(self, file: SourceFile, other: SourceFile) -> bool:
        """Return whether a file's text starts with all of another's. Stops reading at the first difference."""
        with closing(self._decoded(file)) as text, closing(self._decoded(other)) as beginning:
            ahead = b""
            for chunk in beginning:
                while len(ahead) < len(chunk) and (more := next(text, None)) is not None:
                    ahead += more
                if not ahead.startswith(chunk):
                    return False
                ahead = ahead[len(chunk) :]
        return True

    def _decoded(self, file: SourceFile) -> Generator[bytes, None, None]:
        with opened(file) as stream:
            yield from self._decode(stream, file)

    def _decode(
        self, stream: pa.NativeFile, file: SourceFile, on_hole: Callable[[int], None] = lambda _: None
    ) -> Iterator[bytes]:
        """Yield a file's text as UTF-8, without leading zero bytes unless the options make them data."""
        options, chunks = self.options, _unpacked(stream, file.size)
        if options.flag("wholetext") or b"\0" in (options.line_separator or b""):
            return decoded(chunks, options.encoding, allow_nul=True)
        return decoded(chunks, options.encoding, on_hole=on_hole)

    def must_read(self, part: Part) -> bool:
        """Return whether finding the columns of a part of a file requires reading its rows."""
        if isinstance(part.layout, CsvLayout):
            return self.options.flag("inferSchema") or part.layout.used < len(part.layout.names)
        return self.options.format == "parquet" or (self.options.format == "json" and self.parse_json)

    def inspect(self, parts: Iterable[Part]) -> Columns:
        """Find the column names in parts of files, and summarise their values for type inference."""
        found = Columns()
        for part in parts:
            if isinstance(part.layout, CsvLayout):
                self._inspect_csv(part, part.layout, found)
            elif self.options.format == "parquet":
                self._inspect_parquet(part, found)
            elif self.must_read(part):
                self._inspect_json(part, found)
            for name, value in part.file.partition:
                found.observed[name].add_text(value, (part.file.name, 1))
        return found

    def scan(self, parts: Iterable[Part], schema: pa.Schema, warn: Warn) -> Iterator[pa.RecordBatch]:
        """Read the given parts of input files in order, and yield their rows as Arrow batches cast to `schema`."""
        raw = (batch for part in parts for batch in self._read(part, schema, warn))
        nested = [each for each in schema if pa.types.is_nested(each.type)]
        for batch in _gathered(raw):
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            for each in (each for each in nested if batch[each.name].type == pa.string()):
                texts = np.flatnonzero(buffers.validity(batch[each.name]))  # CSV fields, which are never JSON
                problems = dict.fromkeys(texts.tolist(), f"{each.name}: text is not a {each.type}")
                columns |= {each.name: pa.nulls(len(batch)), PROBLEM: _with_problems(columns[PROBLEM], problems)}
            with file_errors(batch[FILE][0].as_py()):
                columns = self.convert(columns, schema)
            yield pa.RecordBatch.from_pydict(columns, pa.schema([*schema, *ORIGIN]))

    def convert(self, columns: _Arrays, fields: Iterable[pa.Field]) -> _Arrays:
        """Convert columns to the types of `fields`; a refused value marks its row as bad. Raises `InputError`."""
        problems = Problems()
        for name, kind in ((each.name, each.type) for each in fields):
            given = columns[name]
            try:
                columns[name], found = convert(given, kind, self.zone, declared=self.is_declared(name))
            except (pa.ArrowException, ValueError) as error:
                raise InputError(f"the column {name} does not fit {kind}: {error}") from None
            if found and self.options.format == "csv" and is_numeric(kind) and not self.options.decimal_separator:
                found = {row: problem + spellings.number_remedy(given[row].as_py()) for row, problem in found.items()}
            problems = {row: f"{name}: {problem}" for row, problem in found.items()} | problems
        return columns | {PROBLEM: _with_problems(columns[PROBLEM], problems)}

    def column_names(self, layout: CsvLayout) -> list[str]:
        if self.options.flag("header"):
            return layout.names
        given = positional_names(list(self.declared), self.names, len(layout.names))
        names = [*given[: len(layout.names)], *layout.names[len(given) :]]
        if len(set(map(str.lower, names))) < len(names):
            raise JobError(f"two fields would have one name among {', '.join(names)}; name all fields in the schema")
        return names

    def escape_of(self, layout: CsvLayout, file: SourceFile) -> str:
        """Return a CSV file's escape character. If none was detected, assume a backslash for a file named like Spark's
        output (`part-...`), and the quote character for any other file."""
        return layout.escape or self.escape or ("\\" if _SPARK_PART.fullmatch(file.name) else layout.dialect.quote)

    def is_document(self, layout: object) -> bool:
        """Return whether a JSON file is parsed as a document instead of line by line."""
        one_array = layout in (JsonLayout.OBJECT_ARRAY, JsonLayout.VALUE_ARRAY)
        return layout is JsonLayout.DOCUMENT or (one_array and not self.array_lines)

    def is_declared(self, name: str) -> bool:
        return name.lower() in self.declared_before or name.lower() in map(str.lower, self.declared)

    def _survey_text(self, stream: pa.NativeFile, found: Survey, probes: Probes, lengths: Collection[int]) -> None:
        options, file = self.options, found.file
        codec = _arrow_codec(stream)
        packed = codec or compression_of(b"".join(chunks_of(stream, 0, 16)))
        sample, text = tee(self._decode(stream, file, lambda zeros: setattr(found, "hole", zeros)))
        custom = self.has_spark_dialect
        if options.format == "csv" and not custom:
            found.layout = CsvLayout.read(sample, options, self.delimiter)
        elif options.format == "json":
            found.layout = json_layout(sample, options, file.name)
        del sample  # or it would keep every chunk
        if custom or found.layout is JsonLayout.DOCUMENT or (options.format == "text" and options.flag("wholetext")):
            found.whole = whole_content(file, text)
        else:
            LineSurvey(found, options.line_separator, probes, lengths).read(blocks(text, options.line_separator))
        if not packed:
            head = b"".join(chunks_of(stream, found.hole, min(file.size, found.hole + 4096)))
            offset = utf8_offset(head, options.encoding)
            found.seek = None if offset is None else found.hole + offset
        if found.seek is None:
            found.cuts = []
        if codec:
            digest = whole_content(file, chunks_of(stream, 0, file.size)).digest
            found.former[digest] = found.whole.digest, found.whole.end.offset

    def _text(self, part: Part, stream: pa.NativeFile) -> Iterator[bytes]:
        """Yield the text of a range of a file. Raises `JobError` if the text changed after the ingest was planned."""
        start, end, at, crc = part.start.offset, part.end.offset, 0, part.start.crc
        if part.seek is None:
            chunks = self._decode(stream, part.file)
        else:
            at, chunks = start, chunks_of(stream, part.seek + start, part.seek + end)
        for chunk in chunks:
            if wanted := chunk[max(0, start - at) : max(0, end - at)]:
                crc = google_crc32c.extend(crc, wanted)
                yield wanted
            at += len(chunk)
        if at < end or crc != part.end.crc:
            raise JobError(f"{part.file.name} {CHANGED}")

    def _inspect_csv(self, part: Part, layout: CsvLayout, found: Columns) -> None:
        names, used, origin = self.column_names(layout), layout.used, (part.file.name, part.start.line)
        observed = [found.observed[name] for name in names[:used]] + [ValueSummary() for _ in names[used:]]
        patterns = {kind: self.options.get(option) for kind, option in _TIME_KINDS.items()}
        shapes = {kind: spellings.time_shape(pattern) for kind, pattern in patterns.items() if pattern}
        if self.must_read(part):
            with opened(part.file) as stream:
                for batch in self._csv_batches(part, stream, lambda _: None):
                    used = max(
                        [used, *(at for at, each in enumerate(batch.columns, 1) if at > used and _has_text(each))]
                    )
                    for summary, column in zip(observed, batch.columns, strict=True):
                        if self.options.flag("inferSchema"):
                            summary.add_texts(self._plain_numbers(column), origin, batch.lines, shapes)
        for at in range(layout.used, used):
            found.observed[names[at]].merge(observed[at])
        found.files[part.file.name].add(names[:used])

    def _inspect_json(self, part: Part, found: Columns) -> None:
        root, columns = ValueSummary(), found.files[part.file.name]
        root.fields, keys = found.observed, dict[str, Any]().keys()
        with opened(part.file) as stream:
            for line, _, value, _ in self._json_rows(part, stream):
                if isinstance(value, dict):
                    root.add_json(value, (part.file.name, line))
                    if (columns.always is None or value.keys() != keys) and not found.has_too_many_keys:
                        columns.add(keys := value.keys(), always=keys)

    def _inspect_parquet(self, part: Part, found: Columns) -> None:
        name = part.file.name
        if part.start.offset:
            return  # the first part stands for the file
        with opened(part.file) as stream:
            if parquet_rows.needs_spark(stream):
                found.needs_spark = name
                return
            types = parquet_rows.parquet_columns(stream, lambda text: found.warnings.append(f"{name}: {text}"))
        found.files[name].add(types)
        for column, kind in types.items():
            found.observed.setdefault(column, ValueSummary())
            found.typed.setdefault((column, kind), name)

    def _read(self, part: Part, schema: pa.Schema, warn: Warn) -> Iterator[pa.RecordBatch]:
        """Yield a file part's rows with all columns of `schema`. CSV fields and partition values are still text."""
        readers = {"text": self._lines, "csv": self._csv, "json": self._json, "parquet": self._parquet}
        read, file, fields = readers[self.options.format], part.file, [*schema, *ORIGIN]
        constants = {FILE: file.name} | {
            column.name: value for name, value in file.partition for column in _columns(schema, [name])
        }
        textual = self.options.format == "csv"
        with opened(file) as stream:
            batches = read(part, stream, schema, lambda message: warn(f"{file.name}: {message}"))
            for arrays in batches if part.only is None else _selected(batches, part.only):
                count, step = len(arrays[LINE]), BATCH_CELLS // len(fields) + 1
                for at in range(0, count, step):
                    columns, size = [], min(step, count - at)
                    for each in fields:
                        if each.name in arrays:
                            columns.append(arrays[each.name][at : at + size])
                        elif (constant := constants.get(each.name)) is not None:
                            columns.append(buffers.equal_parts(constant.encode() * size, size).view(pa.string()))
                        else:
                            columns.append(pa.nulls(size, pa.string() if textual and each.name != TEXT else each.type))
                    yield pa.RecordBatch.from_arrays(columns, [each.name for each in fields])

    def _lines(self, part: Part, stream: pa.NativeFile, _schema: pa.Schema, warn: Warn) -> Iterator[_Arrays]:
        text, line, warned = self._text(part, stream), part.start.line, False
        groups: Iterable[list[bytes]] = lines(text, self.options.line_separator)
        if self.options.flag("wholetext"):
            whole, _ = peek(text, MAX_ROW_BYTES + 1)
            if len(whole) > MAX_ROW_BYTES:
                raise InputError(f"the file is larger than {MAX_ROW_BYTES:,} bytes; ingest it without wholetext")
            groups = [[whole]]
        for some in groups:
            arrays = {LINE: buffers.wrap(np.arange(line, line + len(some))), TEXT: pa.array(some, pa.binary())}
            if not warned and not is_utf8(b"\n".join(some)):
                problems = [None if is_utf8(each) else NOT_UTF8 for each in some]
                if self.require_utf8 or self.options.encoding:
                    arrays[PROBLEM] = pa.array(problems, pa.string())
                else:
                    first, warned = line + problems.index(NOT_UTF8), True
                    warn(f"line {first} is not UTF-8, and its bytes are kept; the option encoding converts such text")
            line += len(some)
            yield arrays

    def _csv_batches(self, part: Part, stream: pa.NativeFile, warn: Warn) -> Iterator[CsvBatch]:
        layout, text = part.layout, blocks(self._text(part, stream))
        assert isinstance(layout, CsvLayout)
        if layout.escape is None:
            backslash = self.escape_of(layout, part.file) == "\\"
            layout = replace(layout, dialect=replace(layout.dialect, backslash=backslash))
            text = text if self.escape else layout.dialect.without_double_backslashes(text)
        if layout.doubt is not None and part.start.offset == layout.offset:
            raise layout.doubt
        batches = CsvReader(text, layout, self.options, part.start.line).batches()
        if layout.units_line is not None:
            batches = with_units_row(batches, layout.units_line, self.options.units_row)
        if part.last:
            batches = with_totals_row(batches, layout.dialect, self.options.totals_row, warn)
        return (batch for batch in batches if len(batch.lines))

    def _plain_numbers(self, texts: pa.Array) -> pa.Array:
        separator = self.options.decimal_separator
        return texts if separator is None else spellings.plain_numbers(texts, separator)

    def _csv(self, part: Part, stream: pa.NativeFile, schema: pa.Schema, warn: Warn) -> Iterator[_Arrays]:
        assert isinstance(part.layout, CsvLayout)
        for warning in part.layout.warnings if part.start.offset == part.layout.offset else ():
            warn(warning)
        spelled = {name.lower(): name for name in schema.names}
        names = [spelled.get(name.lower()) for name in self.column_names(part.layout)]
        assert all(names[: part.layout.used])
        numeric = [name for name in names if name is not None and is_numeric(schema.field(name).type)]
        separator, points = self.options.decimal_separator, spellings.PointCheck()
        for batch in self._csv_batches(part, stream, warn):
            arrays = {name: column for name, column in zip(names, batch.columns, strict=True) if name is not None}
            problems = dict(batch.problems)
            if separator is None and part.layout.dialect.delimiter == ";":
                points.add((arrays[name] for name in numeric), batch.lines)
            for name in numeric if separator else ():
                for row in spellings.stray_points(arrays[name]) if separator == "," else ():
                    problems.setdefault(row, _STRAY_POINT.format(name, arrays[name][row].as_py()[:60]))
                arrays[name] = self._plain_numbers(arrays[name])
            arrays[LINE] = buffers.wrap(batch.lines)
            arrays[PROBLEM] = _with_problems(pa.nulls(len(batch.lines), pa.string()), problems)
            yield arrays | ({TEXT: batch.texts()} if self.keep_text else {})
        points.finish()

    def _json_rows(self, part: Part, stream: pa.NativeFile) -> Iterator[JsonRow]:
        text, document = self._text(part, stream), self.is_document(part.layout)
        return json_rows(text, self.options, part.start.line, document=document, values=self.parse_json)

    def _json(self, part: Part, stream: pa.NativeFile, schema: pa.Schema, warn: Warn) -> Iterator[_Arrays]:
        if part.layout is JsonLayout.VALUE_ARRAY and not self.array_lines:
            warn("its one line is an array, and each element is stored as a row; multiLine=false stores the line")
        rows = self._json_rows(part, stream)
        if part.file.partition:
            rows = (_with_partition(row, part.file) for row in rows)
        if self.parse_json:
            fields = {
                each.name: converter(each.type, self.zone, declared=self.is_declared(each.name)) for each in schema
            }
            rows = (_converted(row, fields) for row in rows)
        while batch := take(rows, BATCH_ROWS, BATCH_BYTES, lambda row: len(row[1])):
            numbers, texts, values, problems = zip(*batch, strict=True)
            origin = {LINE: numbers, TEXT: texts, PROBLEM: problems}
            arrays = {name: pa.array(column, ORIGIN.field(name).type) for name, column in origin.items()}
            if self.parse_json:
                arrays.update(zip(schema.names, pa.array(values, pa.struct(schema)).flatten(), strict=True))
            yield arrays

    def _parquet(self, part: Part, stream: pa.NativeFile, schema: pa.Schema, _warn: Warn) -> Iterator[_Arrays]:
        row, own = part.start.line, parquet_rows.spark_types(stream)
        for batch in parquet_rows.parquet_batches(stream, groups=range(part.start.offset, part.end.offset)):
            fields, count = _columns(schema, batch.schema.names), batch.num_rows
            arrays = {LINE: buffers.wrap(np.arange(row, row + count)), PROBLEM: pa.nulls(count, pa.string())}
            for column, name in zip(fields, batch.schema.names, strict=True):
                if column.name in arrays:
                    raise InputError(f"two columns are named {column.name}, ignoring case; rename one of them")
                try:
                    arrays[column.name] = parquet_rows.in_spark_type(batch[name], own[name], column.type)
                except pa.ArrowException as error:
                    raise InputError(f"the column {column.name} does not fit {column.type}: {error}") from None
            row += count
            yield self.convert(arrays, fields)
        if part.file.has_changed():
            raise JobError(f"{part.file.name} {CHANGED}")


def _with_problems(earlier: pa.Array, problems: Problems) -> pa.Array:
    """Record error messages for invalid rows in the error column. A row that already has a message keeps it."""
    if not problems:
        return earlier
    return pa.array([found or problems.get(row) for row, found in enumerate(earlier.to_pylist())], pa.string())


def _selected(batches: Iterable[_Arrays], rows: Int64s) -> Iterator[_Arrays]:
    """Keep only the rows with these ascending indexes, which count through all batches."""
    start = 0
    for arrays in batches:
        end = start + len(arrays[LINE])
        wanted = buffers.wrap(rows[np.searchsorted(rows, start) : np.searchsorted(rows, end)] - start)
        yield {name: column.take(wanted) for name, column in arrays.items()}
        start = end


def _has_text(column: pa.Array) -> bool:
    """Return whether any string in a column contains something other than spaces."""
    return column.null_count < len(column) and any(each.strip() for each in column.drop_null().unique().to_pylist())


def _columns(schema: pa.Schema, names: Iterable[str]) -> list[pa.Field]:
    """Return the schema's fields with these names, ignoring case."""
    fields = {each.name.lower(): each for each in schema}
    return [fields[name.lower()] for name in names if name.lower() in fields]


def _gathered(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Concatenate consecutive small Arrow batches that have the same schema."""
    for _, alike in groupby(batches, lambda batch: batch.schema):
        while some := take(alike, BATCH_ROWS, BATCH_BYTES, pa.RecordBatch.get_total_buffer_size):
            yield from some if len(some) == 1 else pa.Table.from_batches(some).combine_chunks().to_batches()


def _converted(row: JsonRow, converters: dict[str, Converter]) -> JsonRow:
    line, text, value, problem = row
    try:
        return row if problem else (line, text, convert_object(converters, value), None)
    except ValueError as error:
        return line, text, None, str(error)


def _with_partition(row: JsonRow, file: SourceFile) -> JsonRow:
    """Add a file's partition values to a JSON row that lacks them, as Spark omits them from the files it writes."""
    line, text, value, problem = row
    for name, given in file.partition if isinstance(value, dict) else ():
        if name not in value and given is not None:
            comma, value[name] = "," if value else "", Number(given) if is_number(given) else given
            text = text.rstrip()[:-1] + f"{comma}{json_text(name)}:{json_text(value[name])}}}".encode()
    return line, text, value, problem
