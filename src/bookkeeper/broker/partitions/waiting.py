"""The batches of a partition that cannot be passed to a writer yet (spec broker §6.3)."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError
from .appender import Outcome

MAX_WAITING_BYTES = 32 << 20
"""The limit on batches queued for a partition without a writer, so that it cannot block the other partitions."""


class WaitingBatch(NamedTuple):
    batch: ProducedBatch
    done: Outcome


class WaitingBatches:
    """A partition's queue of batches, in the order of their arrival."""

    def __init__(self, stream: str) -> None:
        self.queue: deque[WaitingBatch] = deque()
        self._stream = stream
        self._size = 0

    def add(self, batch: ProducedBatch, done: Outcome) -> None:
        """Queue a batch, or refuse it with a retriable error if too many are waiting."""
        if self.queue and self._size + batch.size > MAX_WAITING_BYTES:
            done(KafkaError(Code.NOT_ENOUGH_REPLICAS, f"too many batches are waiting for the lock of {self._stream}"))
            return
        self.queue.append(WaitingBatch(batch, done))
        self._size += batch.size

    def take_oldest(self) -> WaitingBatch:
        oldest = self.queue.popleft()
        self._size -= oldest.batch.size
        return oldest

    def refuse_all(self, error: KafkaError) -> None:
        """Fail every waiting batch, including any that a connection adds in response."""
        while self.queue:
            self.take_oldest().done(error)
