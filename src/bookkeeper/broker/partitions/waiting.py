"""The batches of a partition that cannot be passed to a writer yet (spec broker §7.1).

They hold memory that all producers share. A short wait, such as for a writer to open, only slows the producers down.
After a longer one the partition is *blocked*. All blocked partitions share one budget, and refuse the batches that
exceed it, so the rest of the memory serves the partitions that can be written.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from ...runtime import Runtime, TimerHandle
from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError
from ..memory import Pool
from .appender import Outcome

BLOCKED_SECONDS = 0.5
"""A partition is blocked once its batches have waited this long. Opening a writer normally takes a tenth of that."""

BLOCKED_SHARE = 0.5
"""The budget of the blocked partitions, as a share of the memory for batches."""


class WaitingBatch(NamedTuple):
    batch: ProducedBatch
    done: Outcome


class WaitingBatches:
    """A partition's queue of batches, in the order of their arrival."""

    def __init__(self, runtime: Runtime, stream: str, blocked_budget: Pool) -> None:
        self.queue: deque[WaitingBatch] = deque()
        self._runtime = runtime
        self._stream = stream
        self._budget = blocked_budget
        self._size = 0
        self._is_blocked = False
        """If so, the queue's size is charged to the budget."""
        self._timer: TimerHandle | None = None

    def add(self, batch: ProducedBatch, done: Outcome) -> bool:
        """Queue a batch. If the partition is blocked and the budget is used up, refuse it and return False."""
        if self._is_blocked:
            if batch.size > self._budget.free:
                done(self._refusal())
                return False
            self._budget.take(batch.size)
        elif self._timer is None:  # the wait starts with this batch
            self._timer = self._runtime.call_later(BLOCKED_SECONDS, self._block)
        self.queue.append(WaitingBatch(batch, done))
        self._size += batch.size
        return True

    def batches(self) -> list[ProducedBatch]:
        return [waiting.batch for waiting in self.queue]

    def take_oldest(self) -> WaitingBatch:
        oldest = self.queue.popleft()
        self._size -= oldest.batch.size
        if self._is_blocked:
            self._budget.release(oldest.batch.size)
        return oldest

    def refuse_all(self, error: KafkaError) -> None:
        """Fail every waiting batch, including any that a connection adds in response."""
        while self.queue:
            self.take_oldest().done(error)
        self._cancel_timer()

    def note_progress(self) -> None:
        """Unblock the partition, because its writer takes batches again.

        Any batches that are still queued get another `BLOCKED_SECONDS` before they block it.
        """
        if self._is_blocked:
            self._is_blocked = False
            self._budget.release(self._size)
        self._cancel_timer()
        if self.queue:
            self._timer = self._runtime.call_later(BLOCKED_SECONDS, self._block)

    def _block(self) -> None:
        """Charge the queue to the budget of the blocked partitions, and refuse the newest batches that exceed it."""
        self._timer = None
        excess: deque[WaitingBatch] = deque()
        while self._size > self._budget.free:
            newest = self.queue.pop()
            self._size -= newest.batch.size
            excess.appendleft(newest)
        self._is_blocked = True
        self._budget.take(self._size)
        for refused in excess:  # last, because a connection may add further batches in response
            refused.done(self._refusal())

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _refusal(self) -> KafkaError:
        message = f"too many batches are waiting for the lock or the metadata of {self._stream}"
        return KafkaError(Code.NOT_ENOUGH_REPLICAS, message)
