"""Remembers when each local ledger is due for eviction, and when to read its metadata again. No I/O.

The schedule only proposes: `eviction` checks everything again. So an outdated item delays an eviction at worst.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from ...metadata.cluster_state.tier_config import Tuning
from ...metadata.cluster_state.tier_record import is_tiered, local_retention, tier_record
from ...metadata.ledger_metadata import LedgerMetadata

READS_PER_ROUND = 2000
"""With rounds of 5 s, the metadata store gets at most 400 reads per second from a bookie."""
WAITING_DIVISOR = 4
"""A closed ledger without an upload is read again after this part of the time for which it has been known. An open
one is read after all of that time, because most stay open for hours."""
WAITING_ROUNDS = 60
"""The longest pause between those reads: 5 minutes by default."""
UPLOADED_ROUNDS = 720
"""The pause between reads of an uploaded ledger: an hour by default. A shortened retention also requests a scan."""
RETRY_ROUNDS = 2

ENTRY_OVERHEAD = 40
"""The bytes that a stored entry needs besides its payload."""


@dataclass(slots=True)
class _Item:
    known_since: float
    read_at: float
    """When to read the metadata next, by the monotonic clock."""
    uploaded_ms: int | None = None
    due_ms: int | None = None
    """None unless the ledger is tiered, and this bookie has entries of it."""
    size: int = 0
    """An estimate of the local bytes of an uploaded ledger."""
    postponed_until: float = float("-inf")
    is_damaged: bool = False


def due_ms(metadata: LedgerMetadata, tuning: Tuning) -> int | None:
    """Return the time from which bookies evict a ledger without pressure, or None if they must keep it."""
    record = tier_record(metadata)
    if record is None or not is_tiered(metadata):
        return None
    chosen = local_retention(metadata).evict_ms
    return record.time_ms + int(tuning.local_seconds * 1000) if chosen is None else chosen


def local_size(metadata: LedgerMetadata) -> int:
    """Estimate the bytes of a closed ledger on one of its bookies."""
    size = max(metadata.length, 0) + ENTRY_OVERHEAD * (metadata.last_entry_id + 1)
    return size * metadata.write_quorum // metadata.ensemble_size


class EvictionSchedule:
    """One item for each ledger that has a record in the storage."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._items: dict[int, _Item] = {}
        self.cached_bytes = 0
        """An estimate of the local bytes of uploaded ledgers."""

    def follow(self, local: Collection[int]) -> None:
        """Add the new local ledgers, and forget those that are gone."""
        now = self._now()
        for ledger_id in self._items.keys() - local:
            self.forget(ledger_id)
        self._items |= {each: _Item(now, now) for each in sorted(set(local) - self._items.keys())}

    def forget(self, ledger_id: int) -> None:
        if (item := self._items.pop(ledger_id, None)) is not None:
            self.cached_bytes -= item.size

    def read_all_again(self) -> None:
        now = self._now()
        for item in self._items.values():
            item.read_at = min(item.read_at, now)

    def to_read(self, tuning: Tuning, *, is_short: bool) -> list[int]:
        """Return the ledgers whose metadata to read. If space is short, those that await an upload are always due."""
        now = self._now()
        due = ((item.read_at, each) for each, item in self._items.items() if item.read_at <= now)
        chosen = [each for _, each in heapq.nsmallest(READS_PER_ROUND, due)]
        if is_short:
            waiting = (
                (item.read_at, each)
                for each, item in self._items.items()
                if item.uploaded_ms is None and now < item.read_at <= now + WAITING_ROUNDS * tuning.round_seconds
            )
            chosen += [each for _, each in heapq.nsmallest(READS_PER_ROUND - len(chosen), waiting)]
        return chosen

    def note(self, ledger_id: int, metadata: LedgerMetadata | None, tuning: Tuning, *, has_entries: bool) -> None:
        """Record a ledger's metadata, or None if that is deleted or unreadable."""
        if (item := self._items.get(ledger_id)) is None:
            return
        now = self._now()
        record = None if metadata is None else tier_record(metadata)
        self.cached_bytes -= item.size
        item.uploaded_ms = None if record is None else record.time_ms
        item.due_ms = None
        item.size = 0
        if metadata is not None and record is not None and has_entries:
            item.due_ms = due_ms(metadata, tuning)
            item.size = local_size(metadata)
        self.cached_bytes += item.size

        is_open = metadata is not None and not metadata.closed
        pause = (now - item.known_since) / (1 if is_open else WAITING_DIVISOR)
        pause = min(pause, WAITING_ROUNDS * tuning.round_seconds)
        is_only_fence = metadata is not None and metadata.closed and not has_entries
        if item.due_ms is not None or (is_only_fence and pause >= WAITING_ROUNDS * tuning.round_seconds):
            pause = UPLOADED_ROUNDS * tuning.round_seconds
        item.read_at = now + pause

    def note_damage(self, ledger_id: int) -> None:
        """Make a ledger due as soon as it is tiered, because its local copy is damaged."""
        now = self._now()
        item = self._items.setdefault(ledger_id, _Item(now, now))
        if not item.is_damaged:
            item.is_damaged = True
            item.read_at = now

    def is_damaged(self, ledger_id: int) -> bool:
        return ledger_id in self._items and self._items[ledger_id].is_damaged

    def postpone(self, ledger_ids: Iterable[int], tuning: Tuning) -> None:
        """Let other ledgers go first, because these could not be evicted."""
        until = self._now() + RETRY_ROUNDS * tuning.round_seconds
        for ledger_id in ledger_ids:
            if (item := self._items.get(ledger_id)) is not None:
                item.postponed_until = until

    def due(self, wall_ms: int) -> list[int]:
        """Return the ledgers whose local retention has ended."""
        return [each for each, item, due in self._evictable() if due <= wall_ms or item.is_damaged]

    def oldest(self, excess: Mapping[int, int], devices_of: Callable[[int], Collection[int]]) -> list[int]:
        """Return the oldest uploads that free `excess` bytes on each device, as far as there are any."""
        left = dict(excess)
        chosen = []
        for _, ledger_id, size in sorted((item.uploaded_ms, each, item.size) for each, item, _ in self._evictable()):
            if max(left.values(), default=0) <= 0:
                break
            devices = devices_of(ledger_id)
            if any(left.get(device, 0) > 0 for device in devices):
                chosen.append(ledger_id)
                for device in left.keys() & devices:
                    left[device] -= size // len(devices)
        return chosen

    def _evictable(self) -> Iterable[tuple[int, _Item, int]]:
        now = self._now()
        for ledger_id, item in self._items.items():
            if item.due_ms is not None and item.postponed_until <= now:
                yield ledger_id, item, item.due_ms
