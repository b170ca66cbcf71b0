"""Orders repairs so that the ledgers with the fewest surviving copies go first.

The auditor reads every ledger's metadata anyway, so it ranks the ledgers and publishes the urgent ones in one record.
Workers take those first, and then any marked ledger. The record is advisory: marks alone say what needs repair, and
Java's workers ignore it. A long audit publishes what it has found so far, so that urgent ledgers need not wait for its
end.

Format (ASCII): a line `1 <start of the audit in ms>`, where 1 is the version, then one line of space-separated ledger
ids for each number of surviving copies, ascending. An empty record means that no ledger is more urgent than another.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress

from ..errors import LockHeld
from ..metadata.api import LedgerLock, UnderreplicationStore
from ..runtime import Runtime
from ..runtime.waiting.rate_limit import RateLimit

log = logging.getLogger(__name__)

MAX_RANKED = 20_000
"""Ledgers in the record. With the longest ids it takes 400 KB, within ZooKeeper's limit."""

TIERED_RANK = 2**31
"""The number of copies that a tiered ledger counts as. Its repair protects no entry, so it comes last."""

REFRESH_SECONDS = 1.0

PUBLISH_SECONDS = 2.0
"""The shortest time between two records of an audit that has not ended."""


class Ranking:
    """The under-replicated ledgers that one audit found, grouped by their number of surviving copies."""

    def __init__(self) -> None:
        self._tiers: dict[int, list[int]] = {}

    def add(self, ledger_id: int, copies: int) -> None:
        """Rank a ledger by its surviving copies. One without any is skipped, because it cannot be copied."""
        if copies > 0 and len(tier := self._tiers.setdefault(copies, [])) < MAX_RANKED:
            tier.append(ledger_id)

    def encode(self, now_ms: int) -> bytes:
        """Encode the repair order for the metadata store. The least urgent group is left out."""
        lines, capacity = [], MAX_RANKED
        for copies in sorted(self._tiers)[:-1]:
            tier = self._tiers[copies][:capacity]
            capacity -= len(tier)
            lines.append(" ".join(map(str, tier)))
        return "\n".join([f"1 {now_ms}", *lines]).encode() if lines else b""


class OrderPublisher:
    """Stores the repair order of one audit. Its methods raise `MetadataError`."""

    def __init__(self, runtime: Runtime, marks: UnderreplicationStore) -> None:
        self._runtime = runtime
        self._marks = marks
        self._started_ms = runtime.wall_ms()
        self._stored = b""
        self._due = float("-inf")

    async def update(self, ranking: Ranking) -> None:
        """Store the order so far, unless that was done recently. An earlier audit's order stays until there is one."""
        if self._runtime.now() >= self._due and (record := ranking.encode(self._started_ms)):
            await self._store(record)
            self._due = self._runtime.now() + PUBLISH_SECONDS

    async def finish(self, ranking: Ranking) -> None:
        """Store the complete order, or clear an earlier one if no ledger is more urgent than another."""
        if record := ranking.encode(self._started_ms):
            await self._store(record)
        elif await self._marks.get_repair_order():
            await self._marks.set_repair_order(b"")

    async def _store(self, record: bytes) -> None:
        if record != self._stored:
            await self._marks.set_repair_order(record)
            self._stored = record


def decode_tiers(data: bytes) -> list[list[int]]:
    """Parse a stored repair order into groups of ledger ids, most urgent first. An unreadable one gives no groups."""
    header, *lines = data.split(b"\n")
    if header.startswith(b"1 ") and all(word.isdigit() and len(word) < 20 for word in data.split()):
        return [[*map(int, line.split())] for line in lines]
    if data:
        log.warning("ignoring a repair order of unknown format; ledgers are repaired in random order")
    return []


class RepairQueue:
    """Hands out locks on under-replicated ledgers, the most urgent first. Calls must not overlap."""

    def __init__(self, runtime: Runtime, marks: UnderreplicationStore, tasks_per_second: float) -> None:
        self._runtime = runtime
        self._marks = marks
        self._rate = RateLimit(runtime, tasks_per_second)
        self._random = runtime.random("repair order")
        self._record = b""
        self._read_at = float("-inf")
        self._urgent: list[int] = []  # the most urgent is last
        self._tried: set[int] = set()  # since the audit of `_record` began
        self._search: asyncio.Timeout | None = None  # while `take` waits for any marked ledger

    async def take(self, skipped: Collection[int] = ()) -> LedgerLock:
        """Wait for an under-replicated ledger that is not `skipped`, and lock it. Raises `MetadataError`."""
        while True:
            lock = await self._take_urgent(skipped)
            if lock is not None:
                return lock
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as self._search:
                        return await self._marks.get(skipped)
            finally:
                self._search = None

    def search_again(self) -> None:
        """Make a waiting `take` notice that it skips fewer ledgers, and rank the urgent ones among them first again."""
        self._record = b""
        self._read_at = float("-inf")
        if self._search is not None and not self._search.expired():
            self._search.reschedule(0)

    async def _take_urgent(self, skipped: Collection[int]) -> LedgerLock | None:
        await self._refresh()
        while self._urgent:
            ledger_id = self._urgent.pop()
            self._tried.add(ledger_id)
            if ledger_id in skipped or await self._marks.info(ledger_id) is None:
                continue
            await self._rate.take(1)
            await self._marks.wait_enabled()
            try:
                return await self._marks.acquire(ledger_id, with_mark=True)
            except LockHeld:
                continue
        return None

    async def _refresh(self) -> None:
        if self._runtime.now() - self._read_at < REFRESH_SECONDS:
            return
        record = await self._marks.get_repair_order()
        self._read_at = self._runtime.now()
        if record != self._record:
            if record.partition(b"\n")[0] != self._record.partition(b"\n")[0]:
                self._tried.clear()
            self._record, self._urgent = record, []
            for tier in reversed(decode_tiers(record)):
                self._random.shuffle(tier)  # so that workers seldom compete for a lock
                self._urgent += [ledger_id for ledger_id in tier if ledger_id not in self._tried]
