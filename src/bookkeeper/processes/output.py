"""Writes a server's stdout and stderr from a thread, so that a stalled reader or disk cannot block the server.

Lines wait in a bounded queue. Those that do not fit, or cannot be written, are dropped, and a warning later gives their
number. The descriptors stay blocking, because other processes share that flag.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import io
import logging
import os
import select
import sys
import threading
from queue import SimpleQueue

log = logging.getLogger(__name__)

QUEUE_BYTES = 4 << 20
"""The limit on the unwritten output of one stream."""

EXIT_SECONDS = 3.0
"""How long an exiting process waits for the reader of each stream."""

_Queue = SimpleQueue[tuple["QueuedOutput", bytes | threading.Event]]


class QueuedOutput(io.RawIOBase):
    """A file descriptor whose writes never block or fail. Any thread may write, also from a finalizer."""

    def __init__(self, descriptor: int, beside: QueuedOutput | None = None) -> None:
        """If `beside` writes to the same file, the two share a thread, which keeps their lines in order."""
        self._descriptor = self.name = descriptor
        self._lock = threading.RLock()
        self._queued_bytes = 0
        self._dropped_lines = 0
        if beside is not None and os.path.sameopenfile(descriptor, beside.fileno()):
            self._queue: _Queue = beside._queue
        else:
            self._queue = SimpleQueue()
            threading.Thread(target=self._run, name="output", daemon=True).start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:  # type: ignore[override]
        with self._lock:
            if self._queued_bytes >= QUEUE_BYTES:
                self._dropped_lines += data.count(b"\n")
            elif data:
                self._queued_bytes += len(data)
                self._queue.put((self, data))
        return len(data)

    def close(self) -> None:
        """Wait up to `EXIT_SECONDS` for the queued output. The stream stays usable for threads that still log."""
        if self._queued_bytes and not sys.is_finalizing():
            self._queue.put((self, written := threading.Event()))
            written.wait(EXIT_SECONDS)

    def _run(self) -> None:
        while True:
            stream, item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
            else:
                stream._deliver(item)

    def _deliver(self, data: bytes) -> None:
        left, dropped = data, 0
        with contextlib.suppress(OSError):  # the disk is full, or the reader has gone
            while left:
                left = left[self._write_some(left) :]
        with self._lock:
            self._queued_bytes -= len(data)
            self._dropped_lines += left.count(b"\n")
            if not left and self._queued_bytes < QUEUE_BYTES // 2:
                dropped, self._dropped_lines = self._dropped_lines, 0
        if dropped:
            log.warning("dropped %d lines of output: check the program or the disk that receives the log", dropped)

    def _write_some(self, data: bytes) -> int:
        try:
            return os.write(self._descriptor, data)
        except BlockingIOError:  # another process has made the descriptor non-blocking
            select.select([], [self._descriptor], [])
            return 0


def queue_output() -> None:
    """Replace `sys.stdout` and `sys.stderr` until the process exits, unless they are closed or redirected already."""
    raw = None
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            raw = QueuedOutput(stream.fileno(), beside=raw)
            queued = io.TextIOWrapper(raw, stream.encoding, "backslashreplace", write_through=True)
            setattr(sys, name, queued)
            atexit.register(queued.close)


@functools.cache
def stderr_pipe() -> int:
    """Return a non-blocking descriptor whose lines go to `sys.stderr`, for code that cannot use a Python stream."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def copy() -> None:
        with open(reader, errors="replace") as lines:
            for line in lines:
                sys.stderr.write(line)

    threading.Thread(target=copy, name="output pipe", daemon=True).start()
    return writer
