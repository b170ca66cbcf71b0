"""Bounds the load that an open console puts on the servers.

Each kind of work pauses for a multiple of its duration, so a larger cluster is read less often instead of at a higher
cost. The factors divide a budget of 0.05 cores, as measured by `tests/long/test_console_cost.py` on a secure node with
1,000 topics, whose servers spend about as much CPU time on a request as the console waits for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from ..runtime import Runtime

DEFAULT_INTERVAL = 5.0
"""A console with a shorter interval also shortens its pauses."""
RUNS_COMPARED = 3
"""The quickest of the latest runs counts, because one that waited for a failed server says nothing about the cost."""


class Share(NamedTuple):
    """The pause after a kind of work, in multiples of its duration."""

    factor: float
    longest_seconds: float = math.inf
    least_factor: float = 0.0
    """Applies even if the pause then exceeds `longest_seconds`."""

    def pause(self, duration: float, interval: float) -> float:
        pause = max(min(duration * self.factor, self.longest_seconds), duration * self.least_factor)
        return pause * min(interval / DEFAULT_INTERVAL, 1)


STATUS = Share(120, longest_seconds=30)
"""The states of bookies and of autorecovery."""
SCAN = Share(200, longest_seconds=1800, least_factor=20)
"""The inspections of all ledgers, and of all streams."""
ROUND = Share(60)
"""The check of all streams for new records, and of the consumer groups."""
NAMES = Share(300)
"""The listing of all streams."""
PAGE = Share(200, longest_seconds=30)
"""The request with which a browser refreshes its page."""


class Pace:
    """Decides when repeated work is due: after its pause, or as soon as the `condition` of the cluster has changed."""

    def __init__(self, runtime: Runtime, interval: float, share: Share) -> None:
        self._now = runtime.now
        self._interval = interval
        self._share = share
        self._durations = deque([0.0], maxlen=RUNS_COMPARED)
        self._due = -math.inf
        self._started = 0.0
        self._condition: Hashable = None

    def is_due(self, condition: Hashable = None) -> bool:
        return condition != self._condition or self._now() >= self._due

    @contextmanager
    def run(self, condition: Hashable = None) -> Iterator[None]:
        """Time one run. After a failed one, the work stays due."""
        self._started = self._now()
        self._due = -math.inf
        yield
        self._durations.append(self._now() - self._started)
        self._due = self._now() + self._share.pause(min(self._durations), self._interval)
        self._condition = condition

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """Leave out a part of the current run that is bounded in another way."""
        paused = self._now()
        yield
        self._started += self._now() - paused
