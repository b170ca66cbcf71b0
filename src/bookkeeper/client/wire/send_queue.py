"""Batches outgoing frames: one callback per loop iteration, and one write per connection.

Each connection has a `SendQueue`, which all writers and readers share. The client's `SendScheduler` flushes the queues
that have frames, so an idle writer costs nothing. An error of one connection is logged and does not affect the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import final

log = logging.getLogger(__name__)


@final
class SendQueue:
    """Buffers one connection's outgoing frames until they are written to the socket together."""

    __slots__ = ("_frames", "_indexed", "_positions", "_scheduler", "size", "write")

    def __init__(self, scheduler: SendScheduler, write: Callable[[bytes], None]) -> None:
        self._scheduler = scheduler
        self.write = write
        self.size = 0
        """Bytes queued."""
        self._frames: list[bytes] = []
        self._positions: dict[int, int] = {}  # by identity, for `_frames[:_indexed]`; only `cancel` needs it
        self._indexed = 0

    def put(self, frames: bytes) -> None:
        """Queue one or more complete frames."""
        if not self._frames:
            self._scheduler.flush_soon(self)
        self._frames.append(frames)
        self.size += len(frames)

    def cancel(self, frame: bytes) -> bool:
        """Remove `frame`, matched by identity, and return whether it was queued. Takes amortised constant time."""
        while self._indexed < len(self._frames):
            self._positions[id(self._frames[self._indexed])] = self._indexed
            self._indexed += 1
        position = self._positions.pop(id(frame), None)
        if position is None:
            return False
        assert self._frames[position] is frame
        self._frames[position] = b""
        self.size -= len(frame)
        return True

    def take(self) -> list[bytes]:
        """Remove and return all queued frames."""
        frames, self._frames = self._frames, []
        self.size = self._indexed = 0
        self._positions.clear()
        return frames


@final
class SendScheduler:
    """Flushes all of a client's `SendQueue`s in the next event loop iteration, so that frames share socket writes."""

    __slots__ = ("_producers", "_queues", "blocked", "due")

    def __init__(self) -> None:
        self._producers: list[Callable[[], None]] = []
        self._queues: list[SendQueue] = []
        self.due = False
        """Whether a flush is scheduled."""
        self.blocked: set[object] = set()
        """Connections with a buffer above its high-water mark."""

    def before_flush(self, produce: Callable[[], None]) -> None:
        """Call `produce` once, just before the send queues are next flushed, so that it can still add frames."""
        self._producers.append(produce)
        self._schedule()

    def flush_soon(self, queue: SendQueue) -> None:
        """Include a queue in the next flush."""
        self._queues.append(queue)
        self._schedule()

    def _schedule(self) -> None:
        if not self.due:
            asyncio.get_running_loop().call_soon(self._flush)
            self.due = True

    def _flush(self) -> None:
        producers, self._producers = self._producers, []
        for produce in producers:
            try:
                produce()
            except Exception:
                log.exception("cannot send batched requests: unexpected error")
        queues, self._queues = self._queues, []
        self.due = False
        if self._producers:
            self._schedule()
        joined: list[bytes] = []
        data = b""
        for queue in queues:
            frames = queue.take()
            if frames != joined:  # the bookies of one ensemble share a buffer
                joined, data = frames, b"".join(frames)
            try:
                if data:
                    queue.write(data)
            except Exception:
                log.exception("a connection to a bookie cannot send: unexpected error")
