"""Splits a block of regular CSV into columns with Arrow.

Arrow's parser accepts malformed quoting and reports no lines. So the quotes are checked and the rows located here,
and a block with anything unusual is left to the `csv` module.
"""

from __future__ import annotations

import codecs
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from pyarrow import csv

from ...streams.formats import buffers
from .csv_dialect import Dialect

_LF, _CR = b"\n\r"


class Split(NamedTuple):
    """The complete, non-empty rows of a CSV block: their positions, and their fields as columns."""

    size: int
    """The bytes that the complete rows take. The rest of the block starts a row with a quoted line break."""
    line_count: int
    lines: buffers.Int64s
    """The first line of each row within the block, counted from 0."""
    starts: buffers.Int64s
    ends: buffers.Int64s
    columns: list[pa.Array]


def regular_quotes(block: bytes, dialect: Dialect, *, inside: bool = False) -> buffers.Int64s | None:
    """Return the offsets of the quote characters in a block of CSV lines, or None unless they alternately open and
    close fields. Set `inside` if the block starts within a quoted field."""
    quote, delimiter = dialect.quote.encode(), dialect.delimiter.encode()
    if not quote or quote not in block:
        return np.zeros(0, np.int64)
    if len(quote) > 1 or len(delimiter) > 1 or _has_comment(block, dialect):
        return None
    if dialect.backslash:
        block = block.replace(b"\\\\", b"__").replace(b"\\" + quote, b"__")
    data = np.frombuffer(b"\n" + block + b"\n", np.uint8)
    quotes = np.flatnonzero(data == quote[0])
    borders = np.zeros(256, np.bool_)
    borders[[_LF, _CR, quote[0], delimiter[0]]] = True
    opening, closing = quotes[int(inside) :: 2], quotes[int(not inside) :: 2]
    return quotes - 1 if borders[data[opening - 1]].all() and borders[data[closing + 1]].all() else None


def split(block: bytes, dialect: Dialect, width: int) -> Split | None:
    """Parse a block of CSV lines into columns. Return None unless it is UTF-8 and all its rows have `width` fields."""
    if not width or not _is_plain(block, dialect) or (quotes := regular_quotes(block, dialect)) is None:
        return None
    data = np.frombuffer(block, np.uint8)
    breaks = np.flatnonzero(data == _LF)
    if not block.endswith(b"\n"):
        breaks = np.append(breaks, len(block))
    last_lines = np.flatnonzero(np.searchsorted(quotes, breaks) % 2 == 0)
    if not len(last_lines):
        return None
    ends = breaks[last_lines]
    size, starts, lines = int(ends[-1]) + 1, np.append(0, ends[:-1] + 1), np.append(0, last_lines[:-1] + 1)
    ends -= (ends > starts) & (data[ends - 1] == _CR)
    filled = ends > starts
    columns = _parsed(block[:size], dialect, width)
    if columns is None or len(columns[0]) != filled.sum():
        return None
    return Split(size, int(last_lines[-1]) + 1, lines[filled], starts[filled], ends[filled], columns)


def _is_plain(block: bytes, dialect: Dialect) -> bool:
    return not (
        dialect.skip_spaces
        or not (dialect.delimiter + dialect.quote).isascii()
        or (dialect.backslash and b"\\" in block)
        or (b"\r" in block and block.count(b"\r") != block.count(b"\r\n"))
        or b"\0" in block  # Arrow's vectorised search for delimiters can stop at it
        or (not block.isascii() and codecs.BOM_UTF8 in block)
        or _has_comment(block, dialect)
    )


def _has_comment(block: bytes, dialect: Dialect) -> bool:
    mark = (dialect.comment or "").encode()
    return bool(mark) and (block.startswith(mark) or b"\n" + mark in block or b"\r" + mark in block)


def _parsed(block: bytes, dialect: Dialect, width: int) -> list[pa.Array] | None:
    names = list(map(str, range(width)))
    try:
        table = csv.read_csv(
            pa.BufferReader(block),
            csv.ReadOptions(use_threads=False, block_size=len(block) + 1, column_names=names),
            csv.ParseOptions(delimiter=dialect.delimiter, quote_char=dialect.quote or False, newlines_in_values=True),
            csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()), null_values=[""], strings_can_be_null=True
            ),
        )
    except pa.ArrowInvalid:
        return None
    return [column.chunk(0) if column.num_chunks == 1 else column.combine_chunks() for column in table.columns]
