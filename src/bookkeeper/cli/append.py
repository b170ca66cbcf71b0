"""Reads lines from files or standard input, and appends them to a ledger.

Input is read on a worker thread, because a pipe or terminal may block indefinitely while the event loop must handle
acknowledgements and keep the session alive. Each line is sent as soon as it is complete.

Pending appends are awaited before the ledger is closed, also after an oversized line, Ctrl-C or SIGTERM, so it holds
every accepted line. A second Ctrl-C does not wait. If the writer fails, the ledger keeps the acknowledged entries.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..client.writer import LedgerWriter
from ..errors import BookKeeperError, IncorrectParameterError
from ..runtime import Runtime
from ..streams.formats.text import HAS_NUL, InputError, compression_of, decoded, encoding_of, is_utf8, lines
from .output import EXIT_ERROR, fail, print_error, print_notice, progress_bar, text_of
from .session import Stop

APPEND_WINDOW = 10_000
"""Maximum appends in flight: enough to keep the connections busy, with bounded memory."""

CHUNK_BYTES = 256 * 1024
"""Maximum size of one read from the input."""


class BadInput(BookKeeperError):
    """An input line or file cannot be stored as a ledger entry. All earlier input has been stored."""


@dataclass(frozen=True)
class LineSource:
    """An input file, or standard input if `path` is None."""

    path: Path | None = None

    def __str__(self) -> str:
        return "standard input" if self.path is None else str(self.path)

    def size(self) -> int | None:
        """Return the input's size in bytes, or None unless it is a regular file."""
        try:
            found = os.fstat(0) if self.path is None else self.path.stat()
        except OSError:
            return None
        return found.st_size if stat.S_ISREG(found.st_mode) else None

    def open(self) -> int:
        """Open the input and return its file descriptor."""
        return os.dup(0) if self.path is None else os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)


def line_sources(files: list[Path] | None) -> list[LineSource]:
    """Return the inputs to read: the given files, or else standard input. Exits if a path is not a file."""
    for path in files or []:
        if not path.is_file():
            fail(f"{path} is not a file")
    return [LineSource(path) for path in files] if files else [LineSource()]


class Input:
    """Splits a file or stdin into ledger entries. Refuses an unfinished line above `limit` bytes. Not thread-safe."""

    def __init__(
        self, source: LineSource, *, raw: bool, limit: int, hint: str = "convert it first, or use --raw"
    ) -> None:
        """Prepare to read `source`. `hint` is the remedy shown for input whose lines do not end at newline bytes."""
        self._hint = hint
        self._source = source
        self._raw = raw
        self._limit = limit
        self._fd = -1
        self._ended = False
        self._pieces: list[bytes] = []  # the unfinished line
        self._pending = 0
        self._lines = 0

    def read(self) -> list[bytes]:
        """Return the input's next complete entries, or [] at its end. Blocks. Raises `BadInput`, `OSError`."""
        if self._fd < 0:
            self._fd = self._source.open()
        while not self._ended:
            data = os.read(self._fd, CHUNK_BYTES)
            if not data:
                self._ended = True
                os.close(self._fd)
                return self._rest()
            if not (self._raw or self._lines or self._pieces):
                self._require_lines(data)
            entries = self._keep(data) if self._raw or b"\n" not in data else self._split(data)
            if entries:
                self._lines += len(entries)
                return entries
        return []

    def _require_lines(self, head: bytes) -> None:
        """Refuse input whose signature or byte order mark says that newline bytes do not separate its lines."""
        kind = compression_of(head) or encoding_of(head)
        if kind != "utf-8":
            raise BadInput(f"{self._source} is {kind} data, which cannot be split at newline bytes; {self._hint}")

    def _keep(self, data: bytes) -> list[bytes]:
        self._pieces.append(data)
        self._pending += len(data)
        if self._pending > self._limit:
            what = "" if self._raw else f", line {self._lines + 1}"
            raise BadInput(f"{self._source}{what}: more than {self._limit:,} bytes do not fit into an entry")
        return []

    def _split(self, data: bytes) -> list[bytes]:
        self._pieces.append(data)
        *entries, rest = b"".join(self._pieces).split(b"\n")
        self._pieces = [rest] if rest else []
        self._pending = len(rest)
        return entries

    def _rest(self) -> list[bytes]:
        """Return the entry left at the end of the input: an unterminated line, or the whole input with `--raw`."""
        return [b"".join(self._pieces)] if self._pieces or self._raw else []


class TextInput:
    """Splits a file or standard input into lines, after decompressing and decoding it as `spark ingest` does."""

    def __init__(self, source: LineSource, encoding: str | None, *, limit: int) -> None:
        self._source = source
        self._batches = self._validated(lines(decoded(self._chunks(), encoding), limit=limit))

    def read(self) -> list[bytes]:
        """Return the next complete lines, or none at the end. Blocks. Raises `BadInput`, `OSError`."""
        try:
            return next(self._batches, [])
        except InputError as error:
            message = error.describe(str(self._source))
            raise BadInput(message.replace(HAS_NUL, HAS_NUL.replace("encoding=", "--encoding "))) from None

    def _chunks(self) -> Iterator[bytes]:
        with open(self._source.open(), "rb", buffering=0) as stream:
            yield from iter(lambda: os.read(stream.fileno(), CHUNK_BYTES), b"")

    @staticmethod
    def _validated(batches: Iterator[list[bytes]]) -> Iterator[list[bytes]]:
        line = 1
        for batch in batches:
            if not is_utf8(b"\n".join(batch)):
                line += list(map(is_utf8, batch)).index(False)
                raise InputError("the text is not UTF-8; name its encoding, as in --encoding windows-1252", line)
            line += len(batch)
            yield batch


async def append_all(
    runtime: Runtime, writer: LedgerWriter, sources: Sequence[LineSource], *, raw: bool, limit: int, stop: Stop
) -> None:
    """Append the inputs to a ledger until they end or a stop signal arrives, and await the acknowledgements.

    Raises the error of the first failed append, or else the input's `BadInput` or `OSError`.
    """
    window = _Window(writer)
    worker = runtime.workers("input")
    sizes = [source.size() for source in sources]
    total = None if None in sizes else sum(size or 0 for size in sizes)
    with progress_bar() as progress:
        task = progress.add_task("appending", total=total)
        try:
            for source in sources:
                number = 0
                lines = Input(source, raw=raw, limit=limit)
                while entries := await window.wait_for_input(worker.submit(lines.read), stop):
                    for entry in entries:
                        if stop.requested.is_set():
                            return
                        number += 1
                        where = str(source) if raw else f"{source}, line {number}"
                        await window.append(entry, where)
                    progress.update(task, completed=writer.length)
                if stop.requested.is_set():
                    return
            await worker.close()  # not after `stop`: a read may block forever, and does not delay the exit
        finally:
            await window.drain()


class _Window:
    """A bounded window of appends in flight."""

    def __init__(self, writer: LedgerWriter) -> None:
        self._writer = writer
        self._futures: deque[asyncio.Future[int]] = deque()

    async def append(self, entry: bytes, where: str) -> None:
        """Wait for room in the window of in-flight appends, then send an entry. Raises `BadInput` if it is invalid."""
        futures = self._futures
        if len(futures) >= APPEND_WINDOW:
            await asyncio.wait([futures[APPEND_WINDOW // 2]])
            while futures and futures[0].done():
                futures[0].result()
                futures.popleft()
        try:
            futures.append(await self._writer.append_soon(entry))
        except IncorrectParameterError as error:
            raise BadInput(f"{where}: {error}") from None

    async def wait_for_input(self, reading: asyncio.Future[list[bytes]], stop: Stop) -> list[bytes]:
        """Wait for the next entries from the input, or return [] on a stop signal. Raises if an append fails."""
        requested = asyncio.ensure_future(stop.requested.wait())
        try:
            while not reading.done() and not requested.done():
                waited: set[asyncio.Future[Any]]
                waited = {reading, requested}
                if self._futures and not self._futures[-1].done():
                    waited.add(self._futures[-1])
                await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
                if self._futures and self._futures[-1].done():
                    self._futures[-1].result()  # acknowledgements come in order: the last one stands for all
            return reading.result() if reading.done() else []
        finally:
            requested.cancel()
            reading.cancel()

    async def drain(self) -> None:
        """Wait for all appends. Raises the error of the first that failed."""
        for outcome in await asyncio.shield(asyncio.gather(*self._futures, return_exceptions=True)):
            if isinstance(outcome, BaseException):
                raise outcome


def report_end(stored: str, error: Exception | None, stop: Stop, summary: str | None) -> int:
    """Say how an append ended and what is `stored`, or print `summary` after a normal end. Return the exit code."""
    if error is not None:
        print_error(f"{text_of(error)}; stored{' before it' if isinstance(error, BadInput) else ''}: {stored}")
        return EXIT_ERROR
    if stop.signal is not None:
        print_notice(f"interrupted; stored: {stored}")
    elif summary is not None:
        print_notice(summary)
    return stop.exit_code
