"""Cuts responses out of a downloaded block, which is framed like the body of a batch read response. No I/O."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from functools import cached_property
from itertools import accumulate

from ...protocol.checked_entries import split_entries
from ...protocol.stripe import Stripe

SIZE_BYTES = 4


class FramedEntries:
    """The entries from `first` to before `end`, each after its size."""

    def __init__(self, first: int, count: int, body: bytes) -> None:
        self.first = first
        self.end = first + count
        self._body = body

    @cached_property
    def _offsets(self) -> array[int]:
        """Where each entry's size is, and then the end of the body. No Python code runs per entry."""
        entries = split_entries(self._body, self.end - self.first)
        offsets = array("I", accumulate(map(SIZE_BYTES.__add__, map(len, entries)), initial=0))
        assert (len(entries), offsets[-1]) == (self.end - self.first, len(self._body)), "the block has a checksum"
        return offsets

    def entry(self, entry_id: int) -> bytes:
        assert self.first <= entry_id < self.end
        row = entry_id - self.first
        offsets = self._offsets
        return self._body[offsets[row] + SIZE_BYTES : offsets[row + 1]]

    def run(self, first: int, max_count: int, max_bytes: int, stripe: Stripe) -> tuple[bytes, int]:
        """Return a stripe's framed entries from `first` on, and their number. Only the first may exceed `max_bytes`."""
        assert self.first <= first < self.end
        count = min(max_count, stripe.count(first, self.end))
        if count == self.end - self.first and len(self._body) <= max_bytes:
            return self._body, count

        offsets = self._offsets
        if len(stripe.remainders) == stripe.period:
            row = first - self.first
            fitting = bisect_right(offsets, offsets[row] + max_bytes) - 1 - row
            count = max(1, min(count, fitting))
            return self._body[offsets[row] : offsets[row + count]], count

        pieces: list[bytes] = []
        size = 0
        for entry_id in stripe.ids(first, count):
            row = entry_id - self.first
            size += offsets[row + 1] - offsets[row]
            if pieces and size > max_bytes:
                break
            pieces.append(self._body[offsets[row] : offsets[row + 1]])
        return b"".join(pieces), len(pieces)
