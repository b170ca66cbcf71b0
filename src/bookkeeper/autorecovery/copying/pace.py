"""Throttles re-replication, for all ledgers of a process together.

By default nothing is throttled. Copies go in bounded batches, or *pieces*, and wait for their acknowledgements, so
repair slows down by itself when clients keep the bookies busy. `replicationRateByBytes` limits the bytes per second.
Without it, a `replicationTimeShare` below 1 uses small pieces and pauses after each, in proportion to its duration.
"""

from __future__ import annotations

from ...runtime import Runtime
from ...runtime.waiting.rate_limit import RateLimit

SMALL_PIECE = 1 << 16
LARGE_PIECE = 1 << 20
PIECES_A_SECOND = 16
"""With a byte rate, pieces are small enough for this many per second, so that none is a burst."""

INITIAL_PIECE_SECONDS = 0.01
"""The initial estimate of a piece's duration, in seconds."""
SMOOTHING = 0.1
"""The weight of the latest piece in the moving average of durations."""
MAX_PIECE_SECONDS = 0.5
"""The cap on a piece's duration, in seconds. A longer one waited for a dead bookie or a paused process, which must not
stall repair for minutes."""


class Pace:
    """Limits the byte rate of a process's copies, or the share of time that they take."""

    def __init__(self, runtime: Runtime, bytes_per_second: int, time_share: float = 1.0) -> None:
        """Create a throttle. `time_share` (1.0 for no limit) applies only if `bytes_per_second` is not positive."""
        self._bytes = RateLimit(runtime, 0)
        self._pieces = RateLimit(runtime, 0)
        self.set_limits(bytes_per_second, time_share)

    def set_limits(self, bytes_per_second: int, time_share: float) -> None:
        """Change the byte rate and the time share. Running copies follow the new limits."""
        self._bytes.rate, self._pieces.rate = bytes_per_second, 0
        self._share = time_share if bytes_per_second <= 0 else 1.0
        self._average = INITIAL_PIECE_SECONDS
        self.took(INITIAL_PIECE_SECONDS)

    @property
    def piece(self) -> int:
        """The approximate number of bytes to copy in one batch."""
        if self._share < 1:
            return SMALL_PIECE
        if self._bytes.rate <= 0:
            return LARGE_PIECE
        return int(min(LARGE_PIECE, max(SMALL_PIECE, self._bytes.rate / PIECES_A_SECOND)))

    async def spend(self, size: int) -> None:
        """Wait until the limits allow copying a batch of `size` bytes."""
        await self._bytes.take(size)
        await self._pieces.take(1)

    def took(self, seconds: float) -> None:
        """Record how long a batch took to read and write, and adjust the pauses to keep the time share."""
        if self._share < 1:
            self._average += SMOOTHING * (min(seconds, MAX_PIECE_SECONDS) - self._average)
            self._pieces.rate = self._share / max(self._average, 1e-6)
