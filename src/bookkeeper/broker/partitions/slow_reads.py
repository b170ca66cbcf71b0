"""Continues a partition's slow reads in the background, so that no fetch waits for them (spec broker §3.7).

While a bucket is down, the bookies respond late for evicted segments, or say that they are busy. A fetch then leaves
its read here, and goes on as if the partition had no records. The read is retried for as long as fetches ask for it,
and the next one gets its result. These reads have their own memory, so they take none from other consumers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from functools import partial

from ...errors import BookKeeperError, TooManyRequestsError
from ...runtime import TaskScope, TimerHandle
from ...runtime.waiting.backoff import Backoff, Pauses
from ..clients.accounts import Account
from .batch_reader import Batches
from .shared import Shared

SLOW_SHARE = 0.25
"""The memory for slow reads, relative to that for responses."""

KEEP_SECONDS = 30.0
"""A read or its result is dropped if no fetch has asked for it for this long."""

MAX_SLOW_READS = 64
"""For one partition. A further one replaces the oldest."""

RETRY = Backoff(first=0.05, longest=2.0)

Read = Callable[[], Awaitable[Batches]]
_Attempt = asyncio.Task[Batches | BookKeeperError]


@dataclass(slots=True)
class _SlowRead:
    """A read that no fetch waits for. Once it has a `result`, that holds `result_bytes` of the memory."""

    task: asyncio.Task[None] | None = None
    expiry: TimerHandle | None = None
    result: Batches | None = None
    result_bytes: int = 0
    error: BookKeeperError | None = None
    """The failure of an attempt, until a fetch has reported it."""


class SlowReads:
    """Runs the reads of one partition. Calls `on_change` when a fetch should ask for a slow one again.

    Reads with equal keys must be interchangeable.
    """

    def __init__(self, shared: Shared, name: str, on_change: Callable[[], None]) -> None:
        self._runtime = shared.runtime
        self._scheduler = shared.scheduler
        self._pool = shared.slow_reads
        self._on_change = on_change
        self._tasks = TaskScope(shared.runtime, f"reads of {name}")
        self._slow: dict[Hashable, _SlowRead] = {}

    async def close(self) -> None:
        await self._tasks.close()
        for key in list(self._slow):
            self._drop(key)

    def result_bytes(self, key: Hashable) -> int:
        """Return the size of the result that `read` would return at once, or 0."""
        slow = self._slow.get(key)
        return 0 if slow is None else slow.result_bytes

    async def read(self, key: Hashable, read: Read, *, max_bytes: int, patience: float) -> Batches | None:
        """Return the result of `read`, or None if it takes over `patience` seconds or is known to be slow.

        Raises its errors, except for those that say that the bookies are busy.
        """
        if key in self._slow:
            return self._collect(key)
        if self._tasks.closed:
            return None
        account = self._scheduler.current
        attempt = None
        if patience > 0:
            attempt = self._start(read, account)
            if not await self._await_attempt(attempt, patience):
                return None
            outcome = attempt.result() if attempt.done() else None
            if isinstance(outcome, Batches):
                return outcome
            if outcome is not None and not isinstance(outcome, TooManyRequestsError):
                raise outcome
        self._keep(key, partial(self._start, read, account), attempt, max_bytes)
        return None

    async def _await_attempt(self, attempt: _Attempt, seconds: float) -> bool:
        """Wait for an attempt for so long at most. Return False if the partition was closed meanwhile."""
        try:
            await asyncio.wait([attempt], timeout=seconds)
        except asyncio.CancelledError:
            attempt.cancel()
            raise
        return not self._tasks.closed

    def _start(self, read: Read, account: Account | None) -> _Attempt:
        async def attempt() -> Batches | BookKeeperError:
            try:
                return await read()
            except BookKeeperError as error:
                return error

        work = attempt() if account is None else self._scheduler.run(account, attempt)
        return self._tasks.spawn(work, name="attempt")

    def _keep(self, key: Hashable, start: Callable[[], _Attempt], attempt: _Attempt | None, max_bytes: int) -> None:
        """Continue a read in the background. Without memory for it, its attempt ends, and it waits for its turn."""
        is_kept = key in self._slow  # another fetch has left the same read meanwhile
        if attempt is not None and (is_kept or not self._pool.free):
            attempt.cancel()
            attempt = None
        if is_kept:
            return
        if len(self._slow) >= MAX_SLOW_READS:
            self._drop(next(iter(self._slow)))

        def ended(_task: asyncio.Task[None]) -> None:
            if attempt is not None:
                attempt.cancel()  # a task that is cancelled before its first step has not awaited it
            if slow.result is None and self._slow.get(key) is slow:
                self._expire(key)

        slow = self._slow[key] = _SlowRead()
        slow.task = self._tasks.spawn(self._retry(slow, start, attempt, max_bytes), name="slow")
        slow.task.add_done_callback(ended)
        self._renew(key)

    async def _retry(
        self, slow: _SlowRead, start: Callable[[], _Attempt], attempt: _Attempt | None, max_bytes: int
    ) -> None:
        """Make attempts until one succeeds, or the read is dropped."""
        pauses = Pauses(RETRY)
        while True:
            if attempt is None:
                await self._pool.until_free()
                attempt = start()
            self._pool.take(max_bytes)
            try:
                outcome = await attempt
            finally:
                self._pool.release(max_bytes)
            if isinstance(outcome, Batches):
                break
            if not isinstance(outcome, TooManyRequestsError):
                slow.error = outcome
                self._on_change()
            attempt = None
            await asyncio.sleep(pauses.next())
        slow.result = outcome
        slow.result_bytes = sum(map(len, outcome.batches))
        self._pool.take(slow.result_bytes)
        self._on_change()

    def _collect(self, key: Hashable) -> Batches | None:
        slow = self._slow[key]
        if slow.result is not None:
            self._drop(key)
            return slow.result
        self._renew(key)
        error = slow.error
        slow.error = None
        if error is not None:
            raise error
        return None

    def _renew(self, key: Hashable) -> None:
        slow = self._slow[key]
        if slow.expiry is not None:
            slow.expiry.cancel()
        slow.expiry = self._runtime.call_later(KEEP_SECONDS, self._expire, key)

    def _expire(self, key: Hashable) -> None:
        self._drop(key)
        self._on_change()  # a fetch with a long wait may still want it

    def _drop(self, key: Hashable) -> None:
        slow = self._slow.pop(key)
        assert slow.task is not None
        assert slow.expiry is not None
        slow.task.cancel()
        slow.expiry.cancel()
        self._pool.release(slow.result_bytes)
