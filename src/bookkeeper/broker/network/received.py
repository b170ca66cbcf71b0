"""The bytes that a connection has received and not yet decoded. No I/O. Compiled."""

from __future__ import annotations

SMALL_REQUEST = 64 << 10
"""Requests up to this size need no memory from the pool. It is also the limit before authentication."""


class ReceivedBytes:
    """Keeps the chunks as the socket delivered them, and joins them only when a request spans several."""

    __slots__ = ("_chunks", "size", "start")

    def __init__(self) -> None:
        self._chunks: list[bytes] = []
        self.start = 0
        """The index of the next byte in the buffer that `peek` returns."""
        self.size = 0
        """The number of bytes that were received and not yet consumed."""

    def add(self, chunk: bytes) -> None:
        self._chunks.append(chunk)
        self.size += len(chunk)

    def peek(self, size: int) -> bytes:
        """Return a buffer in which the next `size` bytes begin at index `self.start`.

        `size` must not exceed `self.size`. Read `self.start` after the call, because joining chunks changes it.
        """
        first = self._chunks[0]
        if len(first) - self.start >= size:
            return first
        joined = b"".join([memoryview(first)[self.start :], *self._chunks[1:]])
        self._chunks = [joined]
        self.start = 0
        return joined

    def consume(self, size: int) -> None:
        """Drop the next `size` bytes. Call `peek(size)` first, which puts them all into the first chunk."""
        self.start += size
        self.size -= size
        if self.start == len(self._chunks[0]):
            del self._chunks[0]
            self.start = 0
        elif size > SMALL_REQUEST:  # copy the rest, so that it does not keep the large request in memory
            self._chunks[0] = self._chunks[0][self.start :]
            self.start = 0

    def clear(self) -> None:
        self._chunks = []
        self.start = 0
        self.size = 0
