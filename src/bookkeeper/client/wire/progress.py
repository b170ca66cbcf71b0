"""Extends request timeouts while a connection is slow but still making progress.

On a slow link a healthy bookie can take any time to reach a request. Timeouts are checked periodically, and a request's
timeout restarts if, since the previous check:

- bytes of this request, or bytes queued ahead of it, have left this process;
- the bookie responded to a request that is at least as old. Responses to newer ones do not count, so a single stuck
  request still expires;
- part of a message arrived, which may be its response.
"""

from __future__ import annotations

import math
from collections import deque


class Progress:
    """Tracks a connection's recent traffic, so that requests on a slow but working link do not time out."""

    __slots__ = ("_gone", "_left", "_marks", "_oldest_answered", "received_bytes", "received_message")

    def __init__(self) -> None:
        self.received_bytes = False
        """Whether any bytes arrived."""
        self.received_message = False
        """Whether a complete message arrived."""
        self._gone = 0  # bytes that had left this process at the previous tick
        self._left = -1  # the last tick whose bytes had all left by then
        self._marks: deque[tuple[int, int]] = deque()  # (tick, total bytes queued by its end) for later ticks
        self._oldest_answered = math.inf  # the send tick of the oldest request that got a response

    def answered(self, sent: float) -> None:
        """Count a response as progress. `sent` is the tick (timeout check) in which its request was sent."""
        if sent < self._oldest_answered:
            self._oldest_answered = sent

    def on_tick(self, tick: int, written: int, unsent: int) -> float:
        """Decide which requests get more time because data has moved since the previous timeout check. `tick` numbers
        the checks. `written` counts all bytes ever queued, and `unsent` those still queued.

        Returns a tick: requests sent then or later restart their timeout. Infinity means that none does.
        """
        gone = written - unsent
        since = self._oldest_answered
        if gone > self._gone:
            since = min(since, self._left + 1)
        if self.received_bytes and not self.received_message:
            since = -1
        marks = self._marks
        if marks and marks[-1][1] == written:
            marks[-1] = (tick, written)
        else:
            marks.append((tick, written))
        while marks and marks[0][1] <= gone:
            self._left = marks.popleft()[0]
        self._gone = gone
        self._oldest_answered = math.inf
        self.received_bytes = self.received_message = False
        return since
