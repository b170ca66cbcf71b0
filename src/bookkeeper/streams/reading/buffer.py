"""A reader's position and the records prefetched after it.

Fetching never moves the position; only handing records out does, in one synchronous step. So a wait may be cancelled,
time out or run concurrently with others without losing or repeating a record. The lock lets the threads of a sync
reader take records directly.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from enum import Enum
from itertools import islice
from operator import length_hint

from ...runtime.loop_thread import new_lock
from ..dlsn import DLSN
from .records import Record, RecordBatch
from .starts import StartAt

PREFETCH_BATCHES = 32


class Pause(Enum):
    """A signal, yielded between record batches, that tells a reader's prefetch task to pause."""

    SEGMENT_END = "segment end"
    """Resumed when more records are wanted."""
    DRAIN = "drain"
    """Resumed only when the buffer is empty."""


Batches = AsyncGenerator[RecordBatch | Pause, None]


class Cursor:
    """A reader's position and buffered records, shared by `read`, `batches` and iteration."""

    def __init__(self, start: StartAt) -> None:
        self.at: StartAt | Record | RecordBatch = start
        """A record or a batch means the position after it."""
        self.min_txid = -1
        self.epoch = 0
        """Grows whenever the buffer is dropped. Results of an earlier epoch are ignored."""
        self._lock = new_lock()
        self._batches: deque[RecordBatch] = deque()
        self._queued = 0
        """Records in `_batches`."""
        self._current: RecordBatch | None = None
        self._records: Iterator[Record] = iter(())
        """What is left of `_current`."""

    @property
    def position(self) -> StartAt:
        at = self.at
        if isinstance(at, RecordBatch):
            return at.next_position
        return at.position.next() if isinstance(at, Record) else at

    @property
    def has_records(self) -> bool:
        if self._batches:
            return True
        with self._lock:
            return bool(self._batches or length_hint(self._records))

    @property
    def buffered(self) -> int:
        with self._lock:
            return self._queued + length_hint(self._records)

    def reset(self, start: StartAt | None = None) -> None:
        """Discard the prefetched records, and move the reader to `start` if given."""
        with self._lock:
            self._batches.clear()
            self._queued = 0
            deque(self._records, maxlen=0)
            if start is not None:
                self.at, self.min_txid = start, -1
            self.epoch += 1

    def resolved(self, start: StartAt, position: DLSN, min_txid: int) -> None:
        """Replace a symbolic start, such as a time or `LATEST`, with its position, unless the reader has moved."""
        with self._lock:
            if self.position == start:
                self.at, self.min_txid = position, min_txid

    def put(self, epoch: int, batch: RecordBatch) -> None:
        with self._lock:
            if epoch == self.epoch:
                self._batches.append(batch)
                self._queued += len(batch.stored.payloads)

    def _pop(self) -> RecordBatch:
        batch = self._batches.popleft()
        self._queued -= len(batch.stored.payloads)
        return batch

    def records(self) -> Iterator[Record]:
        """Return an iterator over the unread records of the oldest buffered entry. All callers share it, and must
        advance the reader's position by assigning each record that they take to `self.at`."""
        if not length_hint(self._records) and self._batches:
            self._current = self._pop()
            self._records = iter(list(self._current.records()))
        return self._records

    def take_one(self) -> Record | None:
        with self._lock:
            record = next(self._records, None) or next(self.records(), None)
            if record is not None:
                self.at = record
            return record

    def take(self, most: int) -> list[Record]:
        with self._lock:
            records = list(islice(self.records(), most))
            while len(records) < most and self._batches:
                records += islice(self.records(), most - len(records))
            if records:
                self.at = records[-1]
            return records

    def take_batch(self) -> RecordBatch | None:
        with self._lock:
            if left := length_hint(self._records):
                assert self._current is not None
                batch = self._current._replace(stored=self._current.stored[-left:])
                deque(self._records, maxlen=0)
            elif self._batches:
                batch = self._pop()
            else:
                return None
            self.at = batch
            return batch


class Prefetcher:
    """Fetches records ahead of a reader on demand, in a task that survives cancelled and timed-out reads."""

    def __init__(self, cursor: Cursor, scan: Callable[[int, Callable[[], None]], Batches]) -> None:
        """Prepare to fill `cursor` with the record batches that the generator function `scan` yields. `scan` receives
        the number of times the cursor was reset, and a callback to call before it waits for new records."""
        self.epoch = cursor.epoch
        self.ended = False
        self.error: Exception | None = None
        self.exhausted = False
        """No further record can be fetched without waiting for the writer or for an empty buffer."""
        self.fetched_bytes = 0
        """Counted only while `measuring`."""
        self.measuring = 0
        self._cursor = cursor
        self._batches = scan(self.epoch, self._on_wait)
        self._changed = asyncio.Event()
        self._task: asyncio.Future[None] | None = None

    def _on_wait(self) -> None:
        self.exhausted = True
        self._changed.set()

    async def more(self) -> None:
        """Start the prefetch task if it is idle, and wait until it makes progress. If `self.exhausted` is set, the
        caller must consume all buffered records before calling this."""
        if self._task is None or self._task.done():
            self._task = asyncio.ensure_future(self._fill())
        self._changed.clear()
        await self._changed.wait()

    async def _fill(self) -> None:
        try:
            for _ in range(PREFETCH_BATCHES):
                batch = await anext(self._batches)
                self.exhausted = batch is Pause.DRAIN
                if isinstance(batch, Pause):
                    return
                self._cursor.put(self.epoch, batch)
                if self.measuring:
                    self.fetched_bytes += sum(map(len, batch.stored.payloads))
                self._changed.set()
        except StopAsyncIteration:
            self.ended = True
        except Exception as error:
            self.ended, self.error = True, error
        finally:
            self._changed.set()

    async def close(self) -> None:
        self._changed.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._batches.aclose()
