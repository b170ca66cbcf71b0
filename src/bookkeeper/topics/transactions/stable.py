"""Tracks a partition's last stable offset for its leader (spec broker §10.4).

The leader knows the transactions of the batches that its current writer has appended. For earlier records it reads
the extent lists of their segments, as any reader does.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress

from ...streams.formats.transactions import OFFSET_BITS, Transaction, TransactionKey, stamp
from ...streams.reading.decisions import Decisions
from ..partition_log import PartitionLog
from .aborts import Span, hide_records
from .following import NoticeFollower

POLL_SECONDS = 1.0

CHECKPOINT_SECONDS = 10.0
CHECKPOINT_RECORDS = 10_000
"""The checkpoint follows after either, which bounds both the writes to the store and the searches of readers."""


class StableOffset:
    """The offset below which a partition has no undecided record. Calls `on_change` when a decision raises it."""

    def __init__(
        self, log: PartitionLog, notices: NoticeFollower, now: Callable[[], float], on_change: Callable[[], None]
    ) -> None:
        self._log, self._notices, self._now, self._on_change = log, notices, now, on_change
        self.in_use = False
        """Whether the stream may have transactions. Until then, this costs nothing."""
        self.is_known = True
        self.committed_from = 0
        """No stable record from this offset on was aborted, so cached batches need no filter."""
        self._searched = 0
        self._blocker: TransactionKey | None = None
        """The undecided transaction that the search has found at `_searched`."""
        self._written: range | None = None
        """The acknowledged offsets of the current writer."""
        self._own: dict[TransactionKey, range] = {}
        """The extent of each undecided transaction in that writer's batches, in ascending order."""
        self._listening: set[int] = set()
        self._checkpoint, self._checkpoint_at, self._pruned = 0, -math.inf, 0
        self._wanted, self._busy, self._updating = asyncio.Event(), asyncio.Event(), asyncio.Lock()

    @property
    def offset(self) -> int:
        if not self.in_use:
            return self._log.end
        stable = self._searched
        if self._written is not None and stable >= self._written.start:
            first = next(iter(self._own.values()), None)
            stable = max(stable, self._written.stop if first is None else min(first.start, self._written.stop))
        return min(max(stable, self._log.start), self._log.end)

    @property
    def _decisions(self) -> Decisions:
        return self._log.stream.history.decisions

    @property
    def _unsearched_end(self) -> int:
        return self._log.end if self._written is None else self._written.start

    def enable(self, *, had_transactions: bool) -> None:
        """Start tracking. `maintain` must run from now on."""
        self.in_use, self.is_known = True, not had_transactions
        self._searched = 0 if had_transactions else self._log.end
        self.log_changed()

    def log_changed(self) -> None:
        if self._written is None and self._searched >= self._log.native_from:
            self._searched = self._log.end
        if not self.is_known or (self._searched < self._unsearched_end and self._blocker is None):
            self._wanted.set()
        self._busy.set()

    def set_writing(self, writing: bool) -> None:
        """Note that a writer has opened at the end of the log, or has stopped."""
        self._searched = self.offset
        self._written, self._own = range(self._log.end, self._log.end) if writing else None, {}
        self._listen()

    def appended(self, key: TransactionKey, start: int, stop: int) -> None:
        known = self._own.get(key)
        self._own[key] = range(start if known is None else known.start, stop)
        if known is None:
            self._listen()

    def acknowledged(self, start: int, stop: int) -> None:
        if self._written is not None and self._written.stop == start:
            self._written = range(self._written.start, stop)

    def is_decided(self, key: TransactionKey, stop: int) -> bool:
        """Return whether a transaction's records below the stamp `stop` are known to be acknowledged and decided."""
        end = stop % (1 << OFFSET_BITS)
        return end <= self.offset or (end <= self._log.end and self._decisions.outcomes.is_decided(key))

    def close(self) -> None:
        self._own, self._blocker, self._written = {}, None, None
        self._listen()

    def _listen(self) -> None:
        wanted = {key.producer_id for key in (*self._own, self._blocker) if key is not None}
        for producer_id in sorted(wanted ^ self._listening):
            (self._notices.listen if producer_id in wanted else self._notices.ignore)(producer_id, self._learn)
        self._listening = wanted

    def _learn(self, notice: Transaction) -> None:
        self._decisions.outcomes.learn(notice)
        self._drop_decided()

    def _drop_decided(self) -> None:
        outcomes = self._decisions.outcomes
        if self._blocker is not None and outcomes.is_decided(self._blocker):
            self._wanted.set()
        if decided := [*filter(outcomes.is_decided, self._own)]:
            for key in decided:
                extent = self._own.pop(key)
                if not outcomes.is_committed(key):
                    self.committed_from = max(self.committed_from, extent.stop)
            self._listen()
            self._on_change()

    async def update(self) -> None:
        """Take in the decisions that were published before this call."""
        if not self.in_use:
            return
        async with self._updating:
            await self._notices.completing(self._update)

    async def _update(self) -> None:
        end, before = self._unsearched_end, (self.is_known, self._searched)
        if self._written is None and self._log.has_open_broker_segment:
            return  # it is about to be recovered
        if self._searched < end:
            found = await self._decisions.first_undecided(completed_only=True)
            self._blocker = found.key if found is not None and found.offset < end else None
            self._searched = max(self._searched, end if found is None else min(found.offset, end))
            self.committed_from = max(self.committed_from, self._searched)
        else:
            self._blocker = None
        self.is_known = True
        self._listen()
        if before != (True, self._searched):
            self._on_change()
        await self._decisions.outcomes.refresh([*self._own])
        self._drop_decided()

    async def maintain(self) -> None:
        """Wait for work, and then update the offset, the stored checkpoint and the index."""
        await self._busy.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await self._wanted.wait()
        self._wanted.clear()
        await self.update()
        index, stable, now = self._decisions.index, self.offset, self._now()
        is_due = now - self._checkpoint_at >= CHECKPOINT_SECONDS or stable - self._checkpoint >= CHECKPOINT_RECORDS
        if stable > self._checkpoint and is_due:
            if stable > self._log.start:
                await index.store_checkpoint(await self._log.stamp_at(stable - 1) + 1)
            self._checkpoint, self._checkpoint_at = stable, now
        for oldest in self._log.segments[:1]:
            if oldest.sequence_id > self._pruned:
                await index.prune(stamp(oldest, oldest.sequence_id))
                self._pruned = oldest.sequence_id
        if self._checkpoint == self._log.end and self.is_known and not self._own:
            self._busy.clear()

    async def hide(self, key: TransactionKey, written: Iterable[range]) -> Span:
        """Add an aborted transaction to the index. The current writer must have stored all that it has admitted, under
        the stamps `written`."""
        assert self._written is not None
        return await hide_records(self._log.stream, key, range(self._searched, self._written.start), written)

    async def open_transactions(self) -> dict[int, int]:
        """Return the first offset of each undecided transaction, by producer id."""
        await self.update()
        found: dict[TransactionKey, int] = {}
        if self._blocker is not None:
            for base, each in await self._decisions.extents(range(self._searched, self._unsearched_end)):
                found.setdefault(each.key, base % (1 << OFFSET_BITS) + each.bounds[0])
            await self._decisions.outcomes.refresh(found)
        found = {key: extent.start for key, extent in self._own.items()} | found
        return {key.producer_id: at for key, at in found.items() if not self._decisions.outcomes.is_decided(key)}
