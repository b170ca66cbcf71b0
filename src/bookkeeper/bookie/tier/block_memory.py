"""Keeps downloaded blocks within a limit, without making concurrent readers evict each other's blocks. No I/O.

A block is *spent* once a reader has taken its last entry, and is then the first to go. Any other block stays for
`HOLD_SECONDS` after its last use. So if readers need more than there is, they take turns instead of downloading each
block many times.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from ...bucket.keys import Upload
from .framed import FramedEntries

HOLD_SECONDS = 1.0
"""It exceeds the pause between the requests of a reader that replays, and is well below a read's deadline."""

BlockKey = tuple[Upload, int]
"""An upload, and the number of one of its blocks."""


class _Held(NamedTuple):
    entries: FramedEntries
    size: int
    used_at: float


class BlockMemory:
    """Counts the bytes of cached blocks and of downloads in flight."""

    def __init__(self, now: Callable[[], float], limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._now = now
        self._spent: OrderedDict[BlockKey, _Held] = OrderedDict()  # least recently used first, as is the next
        self._unspent: OrderedDict[BlockKey, _Held] = OrderedDict()

    def __contains__(self, key: BlockKey) -> bool:
        return key in self._unspent or key in self._spent

    def use(self, key: BlockKey) -> FramedEntries | None:
        """Return a block if it is in memory, and hold it for its reader."""
        held = self._unspent.pop(key, None) or self._spent.pop(key, None)
        if held is None:
            return None
        self._unspent[key] = _Held(held.entries, held.size, self._now())
        return held.entries

    def spend(self, key: BlockKey) -> None:
        if (held := self._unspent.pop(key, None)) is not None:
            self._spent[key] = held

    def reserve(self, size: int, idle_seconds: float) -> bool:
        """Take `size` bytes if spent blocks, and those unused for `idle_seconds`, leave enough.

        A block that exceeds the limit gets the memory when nothing else has any.
        """
        while self.used and self.used + size > self.limit:
            if not (self._drop_oldest(self._spent, 0.0) or self._drop_oldest(self._unspent, idle_seconds)):
                return False
        self.used += size
        return True

    def release(self, size: int) -> None:
        self.used -= size
        assert self.used >= 0

    def add(self, key: BlockKey, entries: FramedEntries, size: int) -> None:
        """Keep a block in `size` bytes that were reserved for it."""
        assert key not in self
        self._unspent[key] = _Held(entries, size, self._now())

    def drop_idle(self, idle_seconds: float) -> None:
        for blocks in (self._spent, self._unspent):
            while self._drop_oldest(blocks, idle_seconds):
                pass

    def _drop_oldest(self, blocks: OrderedDict[BlockKey, _Held], idle_seconds: float) -> bool:
        oldest = next(iter(blocks.values()), None)
        if oldest is None or self._now() - oldest.used_at < idle_seconds:
            return False
        blocks.popitem(last=False)
        self.release(oldest.size)
        return True
