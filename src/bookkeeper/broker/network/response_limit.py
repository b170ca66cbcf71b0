"""Sizes a connection's Fetch responses by how fast its client receives them (spec broker §7.2). No I/O.

A response holds shared memory until it is sent. So a slow link gets small responses, which also arrive within the
client's request timeout.
"""

from __future__ import annotations

MIN_BYTES = 1 << 20
"""The first and lowest limit. A smaller response would have to cut a producer's batch of the default size."""

TARGET_SECONDS = 1.0
"""How long a response may take to leave the broker's memory."""


class ResponseLimit:
    """The size limit of one connection's next Fetch response."""

    def __init__(self, highest: int) -> None:
        self.max_bytes = MIN_BYTES
        self._highest = max(highest, MIN_BYTES)

    def note_sent(self, size: int, seconds: float) -> None:
        """Adjust the limit after the operating system took `seconds` to accept responses of `size` bytes.

        A slow transfer lowers it to what would have left in the target time. A fast and large one doubles it.
        """
        if seconds > TARGET_SECONDS:
            sent_in_target_time = int(size * TARGET_SECONDS / seconds)
            self.max_bytes = max(min(sent_in_target_time, self.max_bytes), MIN_BYTES)
            return
        was_near_limit = 2 * size >= self.max_bytes
        would_allow_twice_as_much = 2 * seconds <= TARGET_SECONDS
        if was_near_limit and would_allow_twice_as_much:
            self.max_bytes = min(2 * self.max_bytes, self._highest)
