"""Decompresses and decodes text, and splits it into lines, in bounded memory and without waiting for further input."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, TypeVar

T = TypeVar("T")

CHUNK_BYTES = 256 << 10
MAX_ROW_BYTES = 64 << 20
"""Bounds memory. It exceeds the record limit because an expression may select a part of a row."""

NOT_UTF8 = "the text is not UTF-8; convert the file, or name the encoding of all new files, as encoding=windows-1252"
HAS_NUL = (
    "the text contains NUL, as UTF-16 without a byte order mark does; name its encoding, as encoding=utf-16-le, or as "
    "encoding=utf-8 to keep the NULs"
)

_COMPRESSIONS: dict[str, tuple[bytes, Callable[..., Any]]] = {
    "gzip": (rb"\x1f\x8b\x08", gzip.open),
    "bzip2": (rb"BZh[1-9](1AY&SY|\x17rE8P)", bz2.open),
    "xz": (rb"\xfd7zXZ\x00", lzma.open),
}
_BINARY = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet",
    b"\xd0\xcf\x11\xe0": "an Office document",
    b"PAR1\x15": "a Parquet file",
    b"\x28\xb5\x2f\xfd": "Zstandard data",
}
_HOLE = bytes(4)
"""The start of a log that was truncated while its writer kept its offset. UTF-32 text starts with fewer zeros."""
_TAR = re.compile(rb".{257}ustar(\x0000|  \x00)", re.DOTALL)
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # before that of UTF-16, with which it starts
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


class InputError(Exception):
    """An input file cannot be read without losing or altering data. The caller adds the file's name."""

    def __init__(self, cause: str, line: int | None = None) -> None:
        super().__init__(cause, line)
        self.cause, self.line = cause, line

    def describe(self, file: str) -> str:
        return f"{file}{'' if self.line is None else f', line {self.line}'}: {self.cause}"


def long_row(line: int) -> InputError:
    return InputError(f"the row is longer than {MAX_ROW_BYTES:,} bytes; check for a quote that is never closed", line)


def compression_of(head: bytes) -> str | None:
    """Name the compression of data that starts with `head`."""
    return next((name for name, (magic, _) in _COMPRESSIONS.items() if re.match(magic, head)), None)


def encoding_of(head: bytes, named: str | None = None) -> str:
    """Return the encoding of text that starts with `head`: that of its byte order mark, else `named`, else UTF-8."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    return codecs.lookup(named or "utf-8").name


def is_encoding(name: str) -> bool:
    """Return whether Python has a text encoding of this name."""
    try:
        "a".encode(name)
    except (LookupError, ValueError):
        return False
    return True


def is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def peek(chunks: Iterable[bytes], size: int, *, or_line: bool = False) -> tuple[bytes, Iterator[bytes]]:
    """Look at the start of the input without consuming it. Return its first `size` or more bytes, if it has that many,
    and an iterator over the whole input."""
    rest, head = iter(chunks), b""
    for chunk in rest:
        head += chunk
        if len(head) >= size or (or_line and b"\n" in chunk):
            break
    return head, chain([head] if head else [], rest)


def take(items: Iterator[T], count: int, size: int, size_of: Callable[[T], int]) -> list[T]:
    """Take items from an iterator until there are `count` of them or their total size reaches `size`."""
    taken = []
    for item in islice(items, count):
        taken.append(item)
        if (size := size - size_of(item)) <= 0:
            break
    return taken


def decoded(
    chunks: Iterable[bytes],
    encoding: str | None = None,
    *,
    allow_nul: bool = False,
    on_hole: Callable[[int], None] | None = None,
) -> Iterator[bytes]:
    """Decompress a text file's chunks if necessary, and yield them as UTF-8 without a BOM. Raises `InputError`.

    UTF-8 is passed on as it is, so that the caller can refuse single lines. NUL is refused unless `encoding` or
    `allow_nul` is given. If `on_hole` is given, a run of zero bytes at the start is skipped, and its length is passed
    to that function.
    """
    head, chunks = peek(chunks, 265, or_line=True)
    if compression := compression_of(head):
        head, chunks = peek(_decompressed(chunks, compression), 265, or_line=True)
    if on_hole is not None and head.startswith(_HOLE):
        head, chunks = peek(_after_zeros(chunks, on_hole), 265, or_line=True)
    for magic, kind in _BINARY.items():
        if head.startswith(magic):
            raise InputError(f"this is {kind}, not text; unpack or convert it, or choose another format")
    if _TAR.match(head):
        raise InputError("this is a tar archive, not text; unpack it")
    name = encoding_of(head, encoding)
    if name != "utf-8":
        chunks = _transcoded(chunks, name)
    if encoding is None and not allow_nul:
        chunks = _without_nul(chunks)
    yield next(chunks, b"").removeprefix(codecs.BOM_UTF8)
    yield from chunks


def utf8_offset(head: bytes, encoding: str | None) -> int | None:
    """Return the offset of a file's text after any BOM, or None if it must be decompressed or converted to UTF-8."""
    if compression_of(head) or encoding_of(head, encoding) != "utf-8":
        return None
    return len(codecs.BOM_UTF8) if head.startswith(codecs.BOM_UTF8) else 0


def blocks(chunks: Iterable[bytes], separator: bytes | None = None, limit: int = MAX_ROW_BYTES) -> Iterator[bytes]:
    """Yield whole lines in blocks. An unterminated last line is a block of its own. Raises `InputError`.

    Without a `separator`, LF, CRLF and CR end a line.
    """
    rest, size, count = list[bytes](), 0, 0
    for chunk in chunks:
        rest.append(chunk)
        size += len(chunk)
        if separator or b"\n" in chunk or b"\r" in chunk or (len(rest) > 1 and rest[-2].endswith(b"\r")):
            data = b"".join(rest)
            if separator:
                end = len(data) - len(data.split(separator)[-1])
            else:
                end = data.rfind(b"\n") + 1
                end = data.rfind(b"\r", end, -1) + 1 or end  # a final CR may be half of a CRLF
            rest, size = [data[end:]] if end < len(data) else [], len(data) - end
            if end:
                count += count_lines(block := data[:end], separator)
                yield block
        if size > limit:
            raise InputError(f"the line is longer than {limit:,} bytes", count + 1)
    if size:
        yield b"".join(rest)


def lines(
    chunks: Iterable[bytes], separator: bytes | None = None, *, limit: int = MAX_ROW_BYTES
) -> Iterator[list[bytes]]:
    """Split text into lines without their line ends, and yield them in lists. Raises `InputError`."""
    for block in blocks(chunks, separator, limit):
        some = block.split(separator) if separator else block.splitlines()
        yield some[:-1] if separator and not some[-1] else some


def count_lines(data: bytes, separator: bytes | None = None) -> int:
    """Count the line ends."""
    if separator or b"\r" not in data:
        return data.count(separator or b"\n")
    return data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")


def _after_zeros(chunks: Iterator[bytes], on_hole: Callable[[int], None]) -> Iterator[bytes]:
    zeros, text = 0, b""
    while not text and (chunk := next(chunks, None)) is not None:
        text = chunk.lstrip(b"\0")
        zeros += len(chunk) - len(text)
    on_hole(zeros)
    return chain([text] if text else [], chunks)


def _without_nul(chunks: Iterable[bytes]) -> Iterator[bytes]:
    line = 1
    for chunk in chunks:
        if (at := chunk.find(b"\0")) >= 0:
            raise InputError(HAS_NUL, line + chunk.count(b"\n", 0, at))
        line += chunk.count(b"\n")
        yield chunk


def _transcoded(chunks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    line = 1
    try:
        for text in codecs.iterdecode(chunks, encoding):
            line += text.count("\n")
            yield text.encode()
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            line += error.object[: error.start].decode(encoding, "replace").count("\n")
        reason = getattr(error, "reason", error)
        remedy = "check the encoding"
        if encoding in ("utf-16", "utf-32"):  # these names remain only for text without a byte order mark
            remedy = f"name the byte order too, as in {encoding}-le"
        raise InputError(f"the text is not valid {encoding} ({reason}); {remedy}", line) from None


def _decompressed(chunks: Iterator[bytes], compression: str) -> Iterator[bytes]:
    try:
        with _COMPRESSIONS[compression][1](io.BufferedReader(_ChunkFile(chunks))) as stream:
            yield from iter(lambda: stream.read(CHUNK_BYTES), b"")
    except (EOFError, OSError, zlib.error, lzma.LZMAError) as error:
        raise InputError(f"the {compression} data is truncated or damaged: {error}") from None


class _ChunkFile(io.RawIOBase):
    """A readable file object over an iterator of non-empty chunks."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(data))
        buffer[:size], self._rest = data[:size], data[size:]
        return size
