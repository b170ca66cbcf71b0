"""Turns a client's use of a quota into the time for which it must pause (spec broker §7.4). No I/O."""

from __future__ import annotations

import math

BURST_SECONDS = 1.0
"""After a pause, a client may use this much of its quota at once."""


class RateLimiter:
    """A token bucket that may go into debt. The clients that share a quota share its limiter."""

    def __init__(self, rate: float, max_debt_seconds: float = math.inf) -> None:
        self.rate = rate
        """The allowed amount per second."""
        self._max_debt_seconds = max_debt_seconds
        self._paid_at = -math.inf
        """The time at which the rate will have covered all that was used."""

    def use(self, amount: float, now: float) -> float:
        """Record an amount, and return the seconds until the clients are within their quota again."""
        start = max(self._paid_at, now - BURST_SECONDS)  # idle time earns at most `BURST_SECONDS` of credit
        paid_at = start + amount / self.rate
        self._paid_at = min(paid_at, now + self._max_debt_seconds)  # any further debt is forgiven
        return max(self._paid_at - now, 0.0)
