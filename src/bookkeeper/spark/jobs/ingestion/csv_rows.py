"""The rows of a CSV file. They are split here, because Spark's parser cannot name the line of a malformed row."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from .csv_dialect import Row, Table, detect, has_only_names, looks_like_data, looks_like_header
from .reader_options import ReaderOptions
from .text import NOT_UTF8, InputError, lines

SAMPLE_LINES, SAMPLE_CHARACTERS = 200, 4 << 20
_UNDECODED = re.compile("[\udc80-\udcff]")


class CsvFile:
    """Reads the head of a file at once and its rows on demand. Raises `InputError`.

    `names` are the column names for a file without a header.
    """

    def __init__(
        self, text: Iterable[bytes], options: ReaderOptions, warn: Callable[[str], None], names: Sequence[str] = ()
    ) -> None:
        self._options, self._warn, self._header = options, warn, options.flag("header")
        decoded = (line.decode(errors="surrogateescape") for some in lines(text, keep_ends=True) for line in some)
        rest = islice(decoded, options.skip_rows, None)
        sample, first = _sample(rest), 1 + (options.skip_rows or 0)
        declared = re.fullmatch(r'"?sep=([^"\r\n])"?[,;\t]*\s*', sample[0], re.IGNORECASE) if sample else None
        if declared:
            sample, first = sample[1:], first + 1
        if sample and sample[0].startswith("```"):
            raise InputError("the file starts with a Markdown code fence; remove the fences", first)
        table = detect(sample, first, options, declared[1] if declared else None)
        self.dialect, self.has_preamble = table.dialect, first > 1 or bool(table.titles)
        self.columns = self._columns(table, names)
        self._first = table.rows[0] if table.rows else Row(first, "", [])
        self._rows = islice(table.dialect.rows(chain(sample, rest), first), len(table.titles), None)
        self._check_head(table)

    @property
    def all_columns(self) -> list[str]:
        """Also the empty columns that trailing delimiters leave."""
        return [*self.columns, *(f"_c{at}" for at in range(len(self.columns), len(self._first.fields)))]

    def rows(self) -> Iterator[tuple[int, str, list[str | None] | None, str | None]]:
        """Yield each row's line, its text, and either its values or its problem."""
        width, null = len(self.columns), self._options.get("nullValue")
        left, right = self._options.flag("ignoreLeadingWhiteSpace"), self._options.flag("ignoreTrailingWhiteSpace")
        header = self._first.fields if self._header and width > 1 else None
        row = None
        for row in islice(self._rows, int(self._header), None):
            line, text, fields, _ = row
            if (len(fields) != width or not text.isascii() or fields == header) and (problem := self._problem(row)):
                yield line, text, None, problem
                continue
            if len(fields) != width:
                fields = (fields + [""] * width)[:width]
            if left:
                fields = [value.lstrip(" \t") for value in fields]
            if right:
                fields = [value.rstrip(" \t") for value in fields]
            yield line, text, [value if value and value != null else None for value in fields], None
        if row is not None and re.match(r"\W*(grand )?(totals?|sum)\b", row.text, re.IGNORECASE):
            self._warn(f"line {row.line} looks like a totals row, and is treated as data")

    def _problem(self, row: Row) -> str | None:
        if row.error:
            cause = f"malformed quoting ({row.error}); correct the row, or set the option quote or escape"
            if "\n" in row.text or "\r" in row.text:
                raise InputError(cause, row.line)  # the following rows cannot be told apart
            return cause
        if _UNDECODED.search(row.text):
            return NOT_UTF8
        width = len(self.columns)
        if self._header and width > 1 and row.fields == self._first.fields:
            return "the header is repeated; split the file there or remove the line"
        if len(row.fields) != width and (row.width > width or len(row.fields) < self._first.width):
            return (
                f"expected {width} fields as in line {self._first.line}, found {len(row.fields)} with the delimiter "
                f"{self.dialect.delimiter!r}; correct the row, or set the option sep or skipRows"
            )
        return None

    def _columns(self, table: Table, given: Sequence[str]) -> list[str]:
        """Unnamed and repeated columns are named as Spark names them."""
        if not table.rows:
            return []
        first = table.rows[0]
        if first.error:
            raise InputError(f"malformed quoting ({first.error}); set the option sep, quote or escape", first.line)
        if not self._header:
            return [given[at] if at < len(given) else f"_c{at}" for at in range(len(first.fields))]
        if _UNDECODED.search(first.text):
            raise InputError(NOT_UTF8, first.line)
        names = [name.strip() for name in first.fields[: max(row.width for row in table.rows)]]
        counts = Counter(map(str.lower, names))
        names = [name if name and counts[name.lower()] == 1 else f"{name or '_c'}{at}" for at, name in enumerate(names)]
        if len(set(map(str.lower, names))) < len(names):
            raise InputError("the header repeats a column name; rename the column", first.line)
        return names

    def _check_head(self, table: Table) -> None:
        rows = table.rows
        if table.titles:
            title = table.titles[0].text[:40]
            self._warn(f"skipped the title above line {rows[0].line} ({title!r}); skipRows overrides this")
        if rows and self._options.get("header") is None and has_only_names(rows[0]):
            self._warn(f"line {rows[0].line} looks like a header, but is treated as data; set header=true or false")
        if self._header and len(self.columns) == 1 and len(rows) > 1 and rows[1].line > rows[0].line + 1:
            self._warn(f"line {rows[0].line} is treated as the header; if it is a title, set skipRows")
        if self._header and rows and looks_like_data(rows[0]):
            self._warn(f"line {rows[0].line} looks like data, but is treated as the header")
        if self._header and looks_like_header(rows[1:]):
            self._warn(f"line {rows[1].line} looks like a second header or a row of units, and is treated as data")


def _sample(source: Iterator[str]) -> list[str]:
    """Leading lines. Empty ones and comments do not count, so that the sample reaches the first row."""
    sample, count, size = [], 0, 0
    for line in source:
        sample.append(line)
        count += bool(line.strip(",;|\t \r\n")) and not line.startswith("#")
        size += len(line)
        if count >= SAMPLE_LINES or size >= SAMPLE_CHARACTERS:
            break
    return sample
