"""The layout and the rows of a CSV file. Spark's parser is not used, because it cannot name the line of a bad row."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, islice
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.formats.text import NOT_UTF8, InputError, blocks, count_lines, take
from ..reader_options import ReaderOptions
from . import csv_blocks
from .csv_dialect import Dialect, Row, Table, detect, has_only_names, looks_like_data, looks_like_header
from .text_sample import NULL_TEXT

SAMPLE_LINES, SAMPLE_CHARACTERS = 200, 4 << 20
BATCH_CELLS = 1 << 19
_UNDECODED = re.compile("[\udc80-\udcff]")


@dataclass(frozen=True)
class CsvLayout:
    """The dialect, column names and first data row of a CSV file, detected from its first lines."""

    dialect: Dialect
    escape: str | None
    """The escape character, if an option names it or the file's first lines prove it."""
    first: Row
    """The header, or else the first row."""
    names: list[str]
    """The column names, one for each field of the first row. Unnamed and repeated columns are named as Spark does."""
    used: int
    """The number of columns, less trailing ones without a name or a value in the first lines (trailing delimiters)."""
    offset: int
    line: int
    """The byte offset and line number at which the data rows start."""
    has_preamble: bool
    warnings: list[str] = field(default_factory=list)
    doubt: InputError | None = None
    """Why the first row may be a header although it would be read as data, or the reverse."""
    units_line: int | None = None
    """The line of a row below the header that has only names where the other rows have numbers or dates."""

    @classmethod
    def read(cls, text: Iterable[bytes], options: ReaderOptions, delimiter: str | None = None) -> CsvLayout:
        """Detect a CSV file's layout, preferring `delimiter` if several delimiters fit. Raises `InputError`."""
        rest = (line for block in blocks(text) for line in block.splitlines(keepends=True))
        offset, first = sum(map(len, islice(rest, options.skip_rows or 0))), 1 + (options.skip_rows or 0)
        head = _sample(rest)
        sample = [line.decode(errors="surrogateescape") for line in head]
        declared = re.fullmatch(r'"?sep=([^"\r\n])"?[,;\t]*\s*', sample[0], re.IGNORECASE) if sample else None
        start = first + bool(declared)
        if "".join(sample[start - first :][:1]).startswith("```"):
            raise InputError("the file starts with a Markdown code fence; remove the fences", start)
        table = detect(sample[start - first :], start, options, declared[1] if declared else None, delimiter)
        row, header = table.rows[0] if table.rows else Row(first + len(head), "", []), options.flag("header")
        if row.error:
            raise InputError(row.error, row.line)
        names = _header_names(row) if header else [f"_c{at}" for at in range(len(row.fields))]
        trailing = header and row.width < len(names)
        used = min(len(names), max(each.width for each in table.rows)) if trailing else len(names)
        line = row.line + (count_lines(_raw(row.text)) + 1 if header and table.rows else 0)
        offset += sum(map(len, head[: line - first]))
        return cls(
            table.dialect,
            table.escape(options),
            row,
            names,
            used,
            offset,
            line,
            has_preamble=start > 1 or bool(table.titles),
            warnings=_title_warnings(table),
            doubt=_header_doubt(table.rows, options, used),
            units_line=_units_line(table.rows, options) if header else None,
        )


class CsvBatch(NamedTuple):
    lines: buffers.Int64s
    texts: Callable[[], pa.Array]
    """Returns the text of each row."""
    problems: dict[int, str]
    """The error of each bad row, by index. Such a row has only nulls."""
    columns: list[pa.Array]
    """The rows' fields as strings, one array for each column of the file."""

    def without(self, row: int) -> CsvBatch:
        kept = buffers.wrap(np.delete(np.arange(len(self.lines)), row))
        problems = {at - (at > row): problem for at, problem in self.problems.items() if at != row}
        columns = [column.take(kept) for column in self.columns]
        return CsvBatch(np.delete(self.lines, row), lambda: self.texts().take(kept), problems, columns)

    def refusing(self, row: int, cause: str) -> CsvBatch:
        indexes = np.arange(len(self.lines))
        others = buffers.wrap(indexes, valid=indexes != row)
        columns = [column.take(others) for column in self.columns]
        return self._replace(problems=self.problems | {row: cause}, columns=columns)


class CsvReader:
    """Parses blocks of whole CSV lines into string columns, starting at a data row. Raises `InputError`."""

    def __init__(self, blocks: Iterable[bytes], layout: CsvLayout, options: ReaderOptions, line: int) -> None:
        self._blocks, self._layout, self._options, self._line = iter(blocks), layout, options, line
        self._header = layout.first.fields if options.flag("header") and layout.used > 1 else None
        self._short_rows = options.flag("allowShortRows")

    def batches(self) -> Iterator[CsvBatch]:
        rest = b""
        while block := rest + next(self._blocks, b""):
            found = csv_blocks.split(block, self._layout.dialect, len(self._layout.names))
            if found is None or not self._has_only_data(found.columns):
                rest = b""
                yield from map(self._trimmed, self._by_rows(block))
                continue
            rest = block[found.size :]
            if len(found.lines):
                texts = partial(buffers.slices, np.frombuffer(block, np.uint8), found.starts, found.ends)
                yield self._trimmed(CsvBatch(self._line + found.lines, texts, {}, found.columns))
            self._line += found.line_count

    def _has_only_data(self, columns: list[pa.Array]) -> bool:
        """Return whether no row is blank or repeats the header."""
        spaces = map(pc.utf8_is_space, columns)
        blank = (each.fill_null(True) if each.null_count else each for each in spaces)
        named = zip(columns, self._header or (), strict=False)
        repeated = (pc.equal(each, buffers.scalar(name.encode())) if name else each.is_null() for each, name in named)
        return not (_in_one_row(blank) or (self._header and _in_one_row(repeated)))

    def _by_rows(self, block: bytes) -> Iterator[CsvBatch]:
        def decoded(data: bytes) -> Iterator[str]:
            self._line += count_lines(data)
            return (line.decode(errors="surrogateescape") for line in data.splitlines(keepends=True))

        width, first = len(self._layout.names), self._line
        rows = self._layout.dialect.rows(decoded(block), first, lambda: decoded(next(self._blocks, b"")))
        while some := take(rows, BATCH_CELLS // max(1, width) + 1, SAMPLE_CHARACTERS, lambda row: len(row.text)):
            problems = {at: problem for at, row in enumerate(some) if (problem := self._problem(row))}
            padding = [""] * width
            values = (padding if at in problems else (row.fields + padding)[:width] for at, row in enumerate(some))
            columns = [pa.array([each or None for each in column], pa.string()) for column in zip(*values, strict=True)]
            texts = pa.array([_raw(row.text) for row in some], pa.binary())
            yield CsvBatch(np.array([row.line for row in some], np.int64), texts.slice, problems, columns)

    def _problem(self, row: Row) -> str | None:
        if row.error:
            if "\n" in row.text or "\r" in row.text:
                raise InputError(row.error, row.line)  # the following rows cannot be told apart
            return row.error
        if not row.text.isascii() and _UNDECODED.search(row.text):
            return NOT_UTF8
        if row.fields == self._header:
            return "the header is repeated; split the file there or remove the line"
        first, short = self._layout.first, len(row.fields) < len(self._layout.names)
        if (len(row.fields) < first.width and not self._short_rows) if short else row.width > len(first.fields):
            return (
                f"expected {len(first.fields)} fields as in line {first.line}, found {len(row.fields)} with the "
                f"delimiter {self._layout.dialect.delimiter!r}; correct the row, or set the option "
                f"{'allowShortRows, ' if short else ''}sep or skipRows"
            )
        return None

    def _trimmed(self, batch: CsvBatch) -> CsvBatch:
        columns, null = batch.columns, self._options.get("nullValue")
        trims = {"ignoreLeadingWhiteSpace": pc.ascii_ltrim, "ignoreTrailingWhiteSpace": pc.ascii_rtrim}
        for trim in (trim for option, trim in trims.items() if self._options.flag(option)):
            columns = [trim(column, " \t") for column in columns]
        if columns is not batch.columns or null:
            nulls, none = pa.array(["", null or ""]), pa.scalar(None, pa.string())
            columns = [pc.if_else(pc.is_in(column, nulls), none, column) for column in columns]
        return batch._replace(columns=columns)


def _in_one_row(conditions: Iterable[pa.Array]) -> bool:
    """Return whether any row is true in all the boolean arrays. Used to detect blank rows and repeated headers."""
    return all(rows.true_count for rows in accumulate(conditions, pc.and_))


def _raw(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _header_names(first: Row) -> list[str]:
    if _UNDECODED.search(first.text):
        raise InputError(NOT_UTF8, first.line)
    names = [name.strip() for name in first.fields]
    counts = Counter(map(str.lower, names))
    names = [name if name and counts[name.lower()] == 1 else f"{name or '_c'}{at}" for at, name in enumerate(names)]
    if len(set(map(str.lower, names))) < len(names):
        raise InputError("the header repeats a column name; rename the column", first.line)
    return names


def _title_warnings(table: Table) -> list[str]:
    if not table.titles:
        return []
    return [
        f"skipped the title above line {table.rows[0].line} ({table.titles[0].text[:40]!r}); skipRows overrides this"
    ]


def _header_doubt(rows: Sequence[Row], options: ReaderOptions, columns: int) -> InputError | None:
    if not rows:
        return None
    line = rows[0].line
    if options.get("header") is None and has_only_names(rows[0]):
        return InputError("this looks like a header; set header=true, or header=false to store it as a row", line)
    if not options.flag("header") or options.skip_rows is not None:
        return None
    confirm = f"skipRows={line - 1} if it is the header"
    if looks_like_data(rows[0]):
        return InputError(f"this looks like data, not like a header; set header=false, or {confirm}", line)
    if columns == 1 and len(rows) > 1 and rows[1].line > line + 1:
        return InputError(f"this may be a title; set skipRows={rows[1].line - 1} if it is one, or {confirm}", line)
    return None


def _units_line(rows: Sequence[Row], options: ReaderOptions) -> int | None:
    if len(rows) < 3 or rows[1].fields == rows[0].fields:  # a repeated header is a bad row of its own kind
        return None
    null = options.get("nullValue")
    units = ["" if each == null or NULL_TEXT.fullmatch(each) else each for each in rows[1].fields]
    return rows[1].line if looks_like_header([rows[1]._replace(fields=units), *rows[2:]]) else None


def _sample(source: Iterator[bytes]) -> Sequence[bytes]:
    """Return the first lines for dialect detection. Empty lines and comments do not count towards the limit."""
    sample, count, size = [], 0, 0
    for line in source:
        sample.append(line)
        count += bool(line.strip(b",;|\t \r\n")) and not line.startswith(b"#")
        size += len(line)
        if count >= SAMPLE_LINES or size >= SAMPLE_CHARACTERS:
            break
    return sample
