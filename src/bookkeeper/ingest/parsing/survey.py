"""One pass over a file's content, which fingerprints it and finds where tasks can start. No I/O of its own.

Offsets count the decompressed UTF-8 text, so a log keeps its fingerprint when it is compressed.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import google_crc32c
import numpy as np

from ...streams.formats.buffers import Int64s
from ...streams.formats.text import MAX_ROW_BYTES, count_lines, long_row
from ..files.listing import SourceFile
from .csv_blocks import regular_quotes
from .csv_rows import CsvLayout
from .json_rows import JsonLayout

CUT_BYTES = 8 << 20
TAIL_BYTES = 1 << 16
"""The least size of a CSV file's last part, so that empty lines at the end do not separate it from the last row."""
BANNER_LINES, HEAD_DIGITS, ENDING_LINES = 20, 4, 4

AFTER_HOLE = -1
"""The key in `Probes` for files that start with zero bytes."""

Layout = CsvLayout | JsonLayout | None
Probes = Mapping[int, Collection[int]]
"""The lengths of already ingested files, by the checksum of their first line."""


class Mark(NamedTuple):
    """A position in a source file. In a Parquet file, `offset` counts row groups and `line` counts rows."""

    offset: int = 0
    line: int = 1
    crc: int = 0
    """The checksum of the file up to this position, so that a task can verify the bytes between two positions."""


class Prefix(NamedTuple):
    end: Mark = Mark()
    digest: str = ""
    lines: Sequence[int] | None = None
    """Checksums of the first data line and the last `ENDING_LINES`. None if rows are not lines."""
    head: str = ""
    """The first hex digits of the checksum of each of a file's first `BANNER_LINES` terminated data lines, joined."""


class Resume(NamedTuple):
    """The position at which to resume reading a file whose first `length` bytes are already ingested."""

    length: int
    start: Mark
    """Where reading resumes: before `length` if the ingested bytes ended within a line, which is read again."""
    terminated: bool
    """Whether the ingested bytes ended with a line end."""


@dataclass(frozen=True)
class Part:
    """A range of a file's rows that a task can read independently, like Hadoop's input split."""

    file: SourceFile
    layout: Layout
    start: Mark
    end: Mark
    size: int
    """The bytes that these rows take in the file; an estimate unless it is plain text."""
    seek: int | None
    last: bool
    only: Int64s | None = None
    """The ascending indexes of the rows to read, counted from `start`. None reads all."""


@dataclass
class Survey:
    """The layout, fingerprint and split points of a file, found in one pass before its rows are read."""

    file: SourceFile
    layout: Layout = None
    whole: Prefix = field(default_factory=Prefix)
    complete: Prefix | None = None
    """The content up to the last line end that ends a row. None if the file can only be read as a whole."""
    start: Mark = field(default_factory=Mark)
    """The first data row."""
    cuts: list[Mark] = field(default_factory=list)
    """The row starts at which the file can be split between tasks."""
    resumes: dict[str, Resume] = field(default_factory=dict)
    """Where to resume after each prefix that may already be ingested, by the prefix's digest, in ascending length."""
    seek: int | None = None
    """The file offset of the text, if it is stored as plain UTF-8."""
    error: str | None = None
    """Why the rows cannot be read."""
    active: bool = False
    """The file has changed since it was listed."""
    hole: int = 0
    """The number of zero bytes before the text, which offsets and digests leave out."""
    former: dict[str, tuple[str, int]] = field(default_factory=dict)
    """The digest and length of a prefix, by the digest that checkpoint formats 2 and 3 have for it if that differs.
    They hashed leading zeros, and the compressed bytes of Zstandard files."""

    def undivided(self) -> Part:
        """Return all rows as one part."""
        return Part(self.file, self.layout, self.start, self.whole.end, self.file.size, self.seek, True)

    def parts(self, start: Mark, end: Mark) -> list[Part]:
        marks = [start, *(cut for cut in self.cuts if start.offset < cut.offset < end.offset), end]
        scale = self.file.size / max(1, self.whole.end.offset)
        return [
            Part(self.file, self.layout, one, other, int(scale * (other.offset - one.offset)), self.seek, other is end)
            for one, other in pairwise(marks)
        ]


class Fingerprint:
    """Hashes a file as it is read, so that its content can be recognised later. Also counts the bytes and lines."""

    def __init__(self, file: SourceFile, separator: bytes | None) -> None:
        # Equal files in different partitions hold different rows.
        values = [(name, value and value.lstrip("0")) for name, value in file.partition]
        self._hash, self._separator, self.mark = hashlib.sha256(repr(values).encode()), separator, Mark()

    def add(self, data: bytes) -> None:
        self._hash.update(data)
        self.mark = self.after(data)

    def after(self, data: bytes) -> Mark:
        offset, line, crc = self.mark
        return Mark(offset + len(data), line + count_lines(data, self._separator), google_crc32c.extend(crc, data))

    def digest(self, more: bytes = b"") -> str:
        copy = self._hash.copy()
        copy.update(more)
        return copy.hexdigest()[:32]


def whole_content(file: SourceFile, chunks: Iterable[bytes]) -> Prefix:
    """Return the length and content hash of a file that is not read line by line, such as Parquet or ORC."""
    content = Fingerprint(file, b"\n")
    for chunk in chunks:
        content.add(chunk)
    return Prefix(content.mark, content.digest())


def line_checksums(block: bytes, separator: bytes | None, some: slice = slice(None)) -> list[int]:
    lines = block.split(separator) if separator else block.splitlines()
    return list(map(google_crc32c.value, list(filter(bytes.strip, lines))[some]))


class LineSurvey:
    """Scans a line-based file to hash its content, find split points, and find where earlier ingests of it stopped."""

    def __init__(self, found: Survey, separator: bytes | None, probes: Probes, lengths: Collection[int]) -> None:
        """Prepare to scan the lines of an input file, storing the results in `found`. `probes` and `lengths` give the
        sizes of the file prefixes to hash, which reveal whether the file starts with already ingested content."""
        self._found, self._separator, self._probes, self._lengths = found, separator, probes, set(lengths)
        self._content, self._first, self._last = Fingerprint(found.file, separator), list[int](), list[int]()
        self._csv = found.layout if isinstance(found.layout, CsvLayout) else None
        self._regular, self._inside = True, False
        self._open_row: Mark | None = None
        self._with_hole: Fingerprint | None = None

    def read(self, blocks: Iterable[bytes]) -> None:
        """Read a file's text, and store its fingerprint and split points in its `Survey`. Raises `InputError`."""
        found, content, lines, head = self._found, self._content, list[int](), ""
        found.complete = Prefix(lines=[])
        for block in self._data(blocks):
            terminated = block.endswith(self._separator or (b"\n", b"\r"))
            lines = self._outer_lines(block)
            if terminated:
                head = "".join(f"{each:08x}"[:HEAD_DIGITS] for each in self._first)
            at = content.mark.offset
            for length in sorted(each - at for each in self._lengths if at < each <= at + len(block)):
                found.resumes[content.digest(block[:length])] = self._resume(block, length)
            self._hash_with_hole(block)
            content.add(block)
            if self._ends_row(block) and terminated:
                found.complete = Prefix(content.mark, content.digest(), lines, head)
                cut = found.cuts[-1] if found.cuts else found.start
                if self._regular and content.mark.offset - cut.offset >= CUT_BYTES:
                    found.cuts.append(content.mark)
        found.whole = Prefix(content.mark, content.digest(), lines, head)
        if self._csv:
            found.cuts = [cut for cut in found.cuts if content.mark.offset - cut.offset >= TAIL_BYTES]

    def _data(self, blocks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield a file's blocks from its first data row on. A skipped CSV header still counts in the file's hash."""
        for block in blocks:
            head = block[: max(0, self._csv.offset - self._content.mark.offset)] if self._csv else b""
            if head:
                self._hash_with_hole(head)
                self._content.add(head)
                self._found.start = self._content.mark
            if len(head) < len(block):
                yield block[len(head) :]

    def _hash_with_hole(self, block: bytes) -> None:
        """Fill in `Survey.former` for the next block of a file that starts with zeros."""
        found, at = self._found, self._content.mark.offset
        if not 0 < found.hole <= MAX_ROW_BYTES:  # more zeros were refused
            return
        if self._with_hole is None:
            self._with_hole = Fingerprint(found.file, self._separator)
            self._with_hole.add(bytes(found.hole))
            self._lengths.update(self._probes.get(AFTER_HOLE, ()))
        for end in (each - found.hole - at for each in self._lengths):
            if 0 < end <= len(block):
                found.former[self._with_hole.digest(block[:end])] = self._content.digest(block[:end]), at + end
        self._with_hole.add(block)

    def _outer_lines(self, block: bytes) -> list[int]:
        if missing := BANNER_LINES - len(self._first):
            self._first += line_checksums(block, self._separator, slice(missing))
            self._lengths.update(self._probes.get(self._first[0], ()) if self._first else ())
        separator = self._separator or b"\n"
        tail = separator.join(block.rsplit(separator, BANNER_LINES)[-BANNER_LINES:])
        self._last = [*self._last, *line_checksums(tail, self._separator, slice(-ENDING_LINES, None))][-ENDING_LINES:]
        return list(dict.fromkeys([*self._first[:1], *self._last]))

    def _resume(self, block: bytes, length: int) -> Resume:
        ends = self._separator or (b"\n", b"\r")
        terminated = block.endswith(ends, 0, length)
        pattern = re.escape(self._separator) if self._separator else rb"\r\n|\n|\r"
        if terminated:
            start = length + (not self._separator and block[length - 1 : length + 1] == b"\r\n")
        elif following := re.compile(pattern + rb"|\Z").match(block, length):
            start = following.end()
        else:
            start = max((each.end() for each in re.finditer(pattern, block[:length])), default=0)
        return Resume(self._content.mark.offset + length, self._content.after(block[:start]), terminated)

    def _ends_row(self, block: bytes) -> bool:
        """Return whether a block ends outside a quoted CSV field. Always true once the file's quoting is ambiguous."""
        if self._csv is not None and self._regular:
            dialect = self._csv.dialect
            quotes = regular_quotes(block, dialect, inside=self._inside)
            undecided = self._csv.escape is None and b"\\" in block and b"\\" + dialect.quote.encode() in block
            self._regular = quotes is not None and not undecided
            self._inside = self._regular and quotes is not None and self._inside != bool(len(quotes) % 2)
            self._check_length(block, quotes)
        return not self._inside

    def _check_length(self, block: bytes, quotes: Int64s | None) -> None:
        """Raise `InputError` once an unclosed quote makes a CSV row too long, without reading the rest of the file."""
        if not self._inside or quotes is None:
            self._open_row = None
            return
        breaks = np.flatnonzero(np.frombuffer(block, np.uint8) == ord("\n"))
        outside = np.flatnonzero((len(quotes) - np.searchsorted(quotes, breaks)) % 2)
        mark = self._content.mark
        if len(outside) or self._open_row is None:
            following = len(breaks) - 1 - (int(outside[-1]) if len(outside) else -1)
            self._open_row = Mark(mark.offset, mark.line - following)
        if mark.offset - self._open_row.offset > MAX_ROW_BYTES:
            raise long_row(self._open_row.line)
