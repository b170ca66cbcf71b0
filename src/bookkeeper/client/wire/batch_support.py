"""Tracks which bookies support batch reads (spec client §9.7).

Bookies before 4.17 close the connection on a batch read. To the client that looks like a restart, or like a response
above the frame limit. So support is learned from experience:

- A bookie is *confirmed* once it has responded to a batch read, until it next disconnects during one. Other bookies get
  batch reads on an isolated connection, so that a disconnect fails no other request.
- A bookie that has never responded becomes *suspect* after one disconnect, and any other after `DISCONNECT_LIMIT` in a
  row. A suspect bookie is tried last. The suspicion expires after `SUSPICION_SECONDS`.

Java's bookies and earlier releases ignore a request's stripe, which their response shows. They get no striped request
for `STRIPE_RETRY_SECONDS`, after which they may have been upgraded.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...types import BookieId

DISCONNECT_LIMIT = 3
SUSPICION_SECONDS = 60.0
STRIPE_RETRY_SECONDS = 60.0


class BatchSupport:
    """One client's record of which bookies support batch reads. `now` arguments are `Runtime.now()` values."""

    def __init__(self) -> None:
        self._disconnects_left: dict[BookieId, int] = {}  # only for bookies that have responded
        self._suspects: dict[BookieId, float] = {}  # until when
        self._without_stripes: dict[BookieId, float] = {}  # until when

    def record_response(self, bookie: BookieId) -> None:
        """Record that the bookie supports batch reads, because it responded to one (even with an error)."""
        self._disconnects_left[bookie] = DISCONNECT_LIMIT
        self._suspects.pop(bookie, None)

    def record_disconnect(self, bookie: BookieId, now: float) -> None:
        """Record a disconnect during a batch read, which suggests that the bookie does not support batch reads."""
        left = self._disconnects_left.pop(bookie, 1) - 1
        if left > 0:
            self._disconnects_left[bookie] = left
        elif not self.is_suspect(bookie, now):  # requests that fail together count once
            self._suspects[bookie] = now + SUSPICION_SECONDS

    def record_ignored_stripe(self, bookie: BookieId, now: float) -> None:
        self._without_stripes[bookie] = now + STRIPE_RETRY_SECONDS

    def may_serve_stripes(self, bookie: BookieId, now: float) -> bool:
        return self._without_stripes.get(bookie, now) <= now and not self.is_suspect(bookie, now)

    def is_confirmed(self, bookie: BookieId) -> bool:
        return self._disconnects_left.get(bookie) == DISCONNECT_LIMIT

    def is_suspect(self, bookie: BookieId, now: float) -> bool:
        return self._suspects.get(bookie, now) > now

    def any_usable(self, bookies: Iterable[BookieId], now: float) -> bool:
        return not self._suspects or not all(self.is_suspect(bookie, now) for bookie in bookies)
