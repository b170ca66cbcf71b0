"""Finds the delimiter, the title rows and the columns of a CSV file from its first lines.

The `csv` module parses the sample with each candidate delimiter, and the one that yields a regular table wins.
`csv.Sniffer` counts characters instead, so title rows and decimal commas mislead it, and it never reports a tie.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import dropwhile
from typing import NamedTuple

from ...streams.formats.text import MAX_ROW_BYTES, InputError, long_row
from ..reader_options import ReaderOptions

DELIMITERS = ",\t;|"
MAX_TITLE_ROWS = 30
MAX_COLUMNS, MAX_ROW_LINES = 20_480, 1 << 20
"""The most fields and lines in one CSV row. They bound memory, because each field and line is a Python object."""
_TOO_WIDE = f"the row has more than {MAX_COLUMNS:,} fields; check the line ends, or ingest the file as text"
_MALFORMED = "malformed quoting ({}); correct the row, or set the option sep, quote or escape"
_BACKSLASHES = (
    "the two backslashes in {} may stand for one or two; set escape='\\' for one, as Spark writes it, or escape='{}' "
    "for two"
)
_NUMERIC = re.compile(r"\s*[-+$€£]?\d[\d\s.,:/TZeE+%-]*")
"""A number, date or time."""


class Row(NamedTuple):
    line: int
    text: str
    fields: list[str]
    error: str | None = None

    @property
    def width(self) -> int:
        """The number of fields up to the last non-empty one."""
        return next((at for at in range(len(self.fields), 0, -1) if self.fields[at - 1].strip()), 0)


@dataclass(frozen=True)
class Dialect:
    delimiter: str = ","
    quote: str = '"'
    backslash: bool = False
    """Whether a backslash escapes a quote inside quotes, as in files that Spark writes."""
    skip_spaces: bool = False
    comment: str | None = None

    def rows(self, lines: Iterable[str], first_line: int, more: Callable[[], Iterable[str]] = tuple) -> Iterator[Row]:
        """Parse CSV lines, and yield the non-blank rows. Raises `InputError` for a row that is too long.

        If `lines` ends inside a quoted field, the callback `more` is called to get further lines.
        """
        csv.field_size_limit(max(csv.field_size_limit(), MAX_ROW_BYTES))
        feed = _Feed(self, lines, first_line, more)
        reader = csv.reader(
            iter(feed.next_line, None),
            delimiter=self.delimiter,
            quotechar=self.quote or None,
            quoting=csv.QUOTE_MINIMAL if self.quote else csv.QUOTE_NONE,
            skipinitialspace=self.skip_spaces,
            strict=True,
        )
        while True:
            try:
                fields, error = next(reader), None
            except StopIteration:
                return
            except csv.Error as failure:
                fields, error = [], _TOO_WIDE if _TOO_WIDE in failure.args else _MALFORMED.format(failure)
            if len(fields) > MAX_COLUMNS:
                fields, error = [], _TOO_WIDE
            line, text = feed.take()
            if error or "".join(fields).strip():
                yield Row(line, text, fields, error)

    def without_double_backslashes(self, blocks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield blocks of CSV text unchanged. Raises `InputError` at two backslashes in a quoted field, which are one
        backslash if Spark wrote the file."""
        for block in blocks:
            fields = re.findall(_quoted(self.quote).encode(), block) if b"\\" in block else ()
            if doubled := next((field for field in fields if b"\\\\" in field), None):
                raise InputError(_BACKSLASHES.format(doubled[:60].decode(errors="replace"), self.quote))
            yield block

    def unescaped(self, line: str) -> str:
        """Rewrite a CSV line's backslash-escaped quotes and backslashes in standard CSV form. The `csv` module's
        `escapechar` is not used, because it would also drop backslashes that escape nothing."""
        quote, delimiter = re.escape(self.quote), re.escape(self.delimiter)
        quoted = rf"(?:^|(?<={delimiter})){' *' * self.skip_spaces}{quote}(?:[^{quote}\\]|\\.|{quote}{quote})*{quote}?"

        def standard(field: re.Match[str]) -> str:
            return re.sub(rf"\\([\\{quote}])", lambda escape: escape[1].replace(self.quote, 2 * self.quote), field[0])

        return re.sub(quoted, standard, line)


class _Feed:
    """Gives lines to the `csv` module, and keeps those of the current row."""

    def __init__(self, dialect: Dialect, lines: Iterable[str], line: int, more: Callable[[], Iterable[str]]) -> None:
        self._dialect, self._lines, self._line, self._more = dialect, iter(lines), line, more
        self._taken: list[str] = []
        self._size = self._fields = 0

    def next_line(self) -> str:
        dialect, in_quotes = self._dialect, bool(self._taken)
        line = next(self._lines, None)
        if line is None:
            self._lines = iter(self._more() if in_quotes else ())
            line = next(self._lines)
        self._taken.append(line)
        self._size += len(line)
        if self._size > MAX_ROW_BYTES or len(self._taken) > MAX_ROW_LINES:
            raise long_row(self._line)
        line = line if in_quotes else line.removeprefix("\ufeff")  # the BOM of a concatenated file
        if dialect.comment and not in_quotes and line.startswith(dialect.comment):
            return ""
        if dialect.backslash and dialect.quote and "\\" in line:
            line = dialect.unescaped(dialect.quote + line)[1:] if in_quotes else dialect.unescaped(line)
        if self._size > MAX_COLUMNS:
            self._count_fields(dialect.quote + line if in_quotes else line)
        return line

    def take(self) -> tuple[int, str]:
        """Return the line number and source text of the CSV row just parsed, and clear the row buffer."""
        row = self._line, "".join(self._taken).rstrip("\r\n")
        self._line += len(self._taken)
        self._taken, self._size, self._fields = [], 0, 0
        return row

    def _count_fields(self, line: str) -> None:
        quote, delimiter = re.escape(self._dialect.quote), re.escape(self._dialect.delimiter)
        quoted = rf"(?: *{quote}(?:[^{quote}]++|{quote}{quote})*+{quote}?)?+" if quote else ""
        field, at = re.compile(rf"{quoted}[^{delimiter}]*+{delimiter}"), 0
        while found := field.match(line, at):
            at, self._fields = found.end(), self._fields + 1
            if self._fields > MAX_COLUMNS:
                raise csv.Error(_TOO_WIDE)  # before the `csv` module allocates the fields


@dataclass(frozen=True)
class Table:
    """The first rows of a CSV file, parsed with one candidate dialect."""

    dialect: Dialect
    titles: Sequence[Row]
    rows: Sequence[Row]
    """The file's first rows below any title rows, including any header."""

    def escape(self, options: ReaderOptions) -> str | None:
        """Return the CSV escape character given by the options or evident from the first rows, or None if unknown."""
        quote = self.dialect.quote
        if options.get("escape") is not None or self.dialect.backslash or not quote:
            return "\\" if self.dialect.backslash else quote
        for row in (row for row in self.rows if (2 * quote in row.text or "\\" in row.text) and not row.error):
            for field in re.findall(_quoted(quote), row.text):
                if quote in field[1:-1] or "\\" in field.replace("\\\\", ""):  # Spark writes neither
                    return quote
        return None

    @cached_property
    def regularity(self) -> float:
        """The fraction of the sampled CSV rows that fit the first row's column count, or 0 if that count is 1."""
        width = len(self.rows[0].fields) if self.rows else 0
        if width < 2:
            return 0
        least = self.rows[0].width
        fitting = (len(row.fields) == width or (len(row.fields) >= least and row.width <= width) for row in self.rows)
        return sum(fitting) / len(self.rows)


def detect(
    sample: Sequence[str], first_line: int, options: ReaderOptions, declared: str | None, usual: str | None
) -> Table:
    """Detect a CSV file's dialect, and return its first lines parsed with that dialect. Raises `InputError`.

    `declared` is the delimiter in the file's `sep=` line. `usual` is the delimiter of the other files being ingested.
    """
    text, candidates = "".join(sample), options.delimiter or declared or DELIMITERS
    found = {each: _table(sample, first_line, options, each) for each in candidates if each in text}
    tables = list(found.values())
    if not any(table.regularity for table in tables):  # a single column, for which any delimiter will do
        tables = [found.get(each) or _table(sample, first_line, options, each) for each in candidates]
    too_wide = [table for table in tables if table.rows and table.rows[0].error == _TOO_WIDE]
    if too_wide and not any(table.regularity for table in tables):
        return too_wide[0]
    if options.skip_rows is None and not any(table.regularity and table.rows[0].width > 1 for table in tables):
        for table in tables:
            _refuse_possible_title(table, options.flag("header"))
    best, header = max(map(_rank, tables)), options.flag("header")
    tied = [table for table in tables if _rank(table) == best]
    if not tied[0].regularity:
        return tied[0]
    if len(tied) == 2 and tied[0].dialect.delimiter == ",":
        with_comma = (value for row in tied[1].rows for value in row.fields if "," in value)
        narrow, wide = sorted(tied, key=lambda table: len(table.rows[0].fields))
        if all(re.fullmatch(r"\s*-?[\d.\s]+,\d+\s*", value) for value in with_comma):  # decimal commas
            tied = tied[1:]
        elif header and len(wide.rows[0].fields) > 2 * len(narrow.rows[0].fields):  # names hold no lists
            tied = [wide]
    if (expected := found.get(usual or "")) in tied:
        return expected
    if expected and expected.regularity and not header:  # no names would reveal a wrong choice
        tied.append(expected)
    if len(tied) > 1:
        names = " or ".join(repr(table.dialect.delimiter) for table in tied)
        raise InputError(f"the delimiter could be {names}; set the option sep", tied[0].rows[0].line)
    return tied[0]


def _quoted(quote: str) -> str:
    quote = re.escape(quote)
    return f"{quote}(?:[^{quote}]++|{quote}{quote})*+{quote}"


def looks_like_header(rows: Sequence[Row]) -> bool:
    """Return whether the first row has only names, above a column that is mostly numbers or dates."""
    if len(rows) < 2 or not has_only_names(rows[0]):
        return False
    for at, name in enumerate(rows[0].fields):
        values = [row.fields[at] for row in rows[1:20] if at < len(row.fields) and row.fields[at].strip()]
        if name.strip() and 2 * sum(bool(_NUMERIC.fullmatch(value)) for value in values) > len(values):
            return True
    return False


def looks_like_data(row: Row) -> bool:
    """Return whether a CSV row looks like data rather than a header: it has a date, or a number other than a year."""
    return any(_NUMERIC.fullmatch(each) and not re.fullmatch(r"\s*(19|20)\d\d\s*", each) for each in row.fields)


def has_only_names(row: Row) -> bool:
    return not any(map(_NUMERIC.fullmatch, row.fields))


def _rank(table: Table) -> tuple[bool, float, bool]:
    """Return a sort key for a candidate CSV dialect, favouring consistent column counts and no skipped title rows."""
    plausible = table.regularity >= 0.9 and (not table.titles or looks_like_header(table.rows))
    return plausible, table.regularity, not table.titles


def _refuse_possible_title(table: Table, header: bool) -> None:
    """Raise `InputError` if the first row could be either a title or the header of a single column."""
    below = replace(table, rows=list(dropwhile(lambda row: row.width < 2, table.rows)))
    if header and len(below.rows) >= max(2, len(table.rows) / 2) and below.regularity >= 0.9:
        raise InputError(
            f"this is a title or the header of one column, and line {below.rows[0].line} has several fields with the "
            f"delimiter {table.dialect.delimiter!r}; set skipRows={below.rows[0].line - 1} for a title, or skipRows=0",
            table.rows[0].line,
        )


def _table(sample: Sequence[str], first_line: int, options: ReaderOptions, delimiter: str) -> Table:
    quote = options.given.get("quote", '"').strip("\0")
    escape, spaces = options.get("escape"), options.flag("ignoreLeadingWhiteSpace")
    dialect = Dialect(delimiter, quote, escape == "\\", spaces and delimiter != " ", options.get("comment"))
    rows = list(dialect.rows(sample, first_line))
    if escape is None and any(row.error and f"\\{quote}" in row.text for row in rows):
        escaped = list(replace(dialect, backslash=True).rows(sample, first_line))
        before, after = (sum(bool(row.error) for row in each) for each in (rows, escaped))
        if after < before and not any(row.error for row in escaped[:-1]):
            dialect, rows = replace(dialect, backslash=True), escaped
    if options.get("ignoreLeadingWhiteSpace") is None and _spaced(rows, delimiter):
        dialect = replace(dialect, skip_spaces=True)
        rows = list(dialect.rows(sample, first_line))
    plain = options.skip_rows is not None or not options.flag("header", True)
    titles = 0 if plain else _count_titles(rows, options.flag("header"), dialect.skip_spaces)
    return Table(dialect, rows[:titles], rows[titles:])


def _spaced(rows: Sequence[Row], delimiter: str) -> bool:
    """Return whether CSV rows consistently put a space after the delimiter, as in `a, b, c`."""
    followers = (each for row in rows for each in re.sub(r'"[^"]*"', '"', row.text).split(delimiter)[1:] if each)
    return next(followers, "").startswith(" ") and all(each.startswith((" ", '"')) for each in followers)


def _count_titles(rows: Sequence[Row], header: bool, spaced: bool) -> int:
    """Count the title rows to skip at the top of a CSV file: mostly empty rows above what looks like the header."""
    widths = Counter(width for row in reversed(rows) if (width := row.width) > 1)
    if not widths:
        return 0
    width = widths.most_common(1)[0][0]
    count = next((at for at, row in enumerate(rows[:MAX_TITLE_ROWS]) if not _is_sparse(row, width)), 0)
    if not count and rows[0].width < width and rows[1].line > rows[0].line + 1 and looks_like_header(rows[1:]):
        return int(not rows[0].error)  # a title that holds the delimiter, above an empty row
    titles, table = rows[:count], rows[count:]
    if not titles or (header and all(re.match("# *[^,;|\t]", row.text) and row.width < width for row in titles)):
        return count
    if looks_like_header(table):
        return count
    separated = table[0].line > titles[-1].line + 1 and titles[-1].width < width
    single = all(row.width == 1 for row in titles) and len(table) > 1 and not spaced and not table[0].error
    if header and single and (separated or (width > 2 and (" " in titles[0].text or len(titles[0].fields) > 1))):
        return 0 if _NUMERIC.fullmatch(table[0].fields[0]) else count  # later names may be numbers, such as years
    return count if header and has_only_names(table[0]) and separated else 0


def _is_sparse(row: Row, width: int) -> bool:
    filled = sum(bool(value.strip()) for value in row.fields)
    if row.error or (filled == width - 1 and not row.fields[0]):
        return False  # the latter is a header with an unnamed index column
    return 2 * filled <= width or bool(re.match(r"#? ?[\w ]+:(\W|$)", row.text) and filled < width)
