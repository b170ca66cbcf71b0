"""Chooses the end key of each page of a listing by ledger id. No I/O.

etcd visits every key of a requested range to count it, whatever the limit, and blocks writes meanwhile. Pages that all
end at the last possible id therefore make a listing quadratic. Instead a page asks for a *window* of ids that should
hold twice as many keys as it wants, and the next window is wider if it came back short. Windows are contiguous, so a
bad guess costs time but never a key.
"""

from __future__ import annotations

from collections.abc import Sequence

GROWTH = 16
NEAR_WINDOWS = 3
BUCKET = 1 << 56
"""Java's ids come in runs that begin this far apart. After `NEAR_WINDOWS` short windows, the next reaches a new run."""

ID_LIMIT = 1 << 63


class IdWindows:
    """Estimates the density of a table's ledger ids from earlier pages, to bound the key range of the next page."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._first = 0  # the lowest id, so that a listing need not search for it
        self._spacing: int | None = None  # ids per key; None while the topic seems to fit in a page

    def covers(self, start: bytes) -> bool:
        return start.startswith(self._prefix)

    def end(self, start: bytes, end: bytes, limit: int, short_windows: int) -> bytes:
        """Return the end key for a page that should find `limit` keys from `start`. It is at most `end`."""
        first = self._first if start == self._prefix else self._id(start)
        if self._spacing is None or first is None:
            return end
        width = 2 * limit * self._spacing * GROWTH ** min(short_windows, NEAR_WINDOWS)
        if short_windows >= NEAR_WINDOWS:
            width += BUCKET * GROWTH ** (short_windows - NEAR_WINDOWS)
        high, low = divmod(first + width, 1 << 48)
        return end if first + width >= ID_LIMIT else min(end, b"%s%04x-%012x" % (self._prefix, high, low))

    def note_page(self, keys: Sequence[bytes]) -> None:
        """Update the estimated spacing of ids from the keys of a full page."""
        low, high = self._id(keys[0]), self._id(keys[-1])
        if low is not None and high is not None:
            self._spacing = max(1, (high - low) // max(1, len(keys) - 1))

    def note_scan(self, start: bytes, first: bytes | None, *, complete: bool) -> None:
        """Remember the lowest id that a scan of the whole table found. If it was complete, stop bounding pages."""
        if start == self._prefix:
            self._first = (first and self._id(first)) or self._first
            self._spacing = None if complete else self._spacing

    def _id(self, key: bytes) -> int | None:
        try:
            return int(key[len(self._prefix) :].rstrip(b"\0").replace(b"-", b""), 16)
        except ValueError:  # a foreign key, which the caller reports
            return None
