"""Buffers outgoing frames while a connection to a bookie is being established."""

from __future__ import annotations

import asyncio


class Attempt:
    """A connection attempt in progress: its task, its deadline, and the frames to send once it succeeds."""

    __slots__ = ("_deadline", "_frames", "_task", "waiting")

    def __init__(self, task: asyncio.Task[None], deadline: float) -> None:
        """Track `task`, which connects to a bookie. `deadline` is in ticks, the periodic timeout checks."""
        self._task = task
        self._deadline = deadline
        self._frames: list[bytes] = []
        self.waiting = 0
        """The number of buffered bytes."""

    def overdue(self, tick: int) -> bool:
        return tick >= self._deadline

    def hold(self, frames: bytes) -> None:
        """Buffer frames until the connection is established."""
        self._frames.append(frames)
        self.waiting += len(frames)

    def take(self) -> bytes:
        """Remove and return all buffered frames."""
        frames = b"".join(self._frames)
        self._frames.clear()
        self.waiting = 0
        return frames

    def give_up(self) -> None:
        """Cancel the connection attempt and drop the frames that were waiting to be sent."""
        self._task.cancel()
        self._frames.clear()
        self.waiting = 0
