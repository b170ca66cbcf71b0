"""The locks of an exclusive reader or a subscriber (spec streams §6, §11)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ...runtime.shielding import shielded
from ..catalog.locks import LogLock
from ..catalog.subscribers import StoredSubscribers
from ..dlsn import DLSN


class ReaderLocks:
    """The locks that a stream reader holds until it closes. A lost lock is detected when the next batch is read."""

    def __init__(self, subscribers: StoredSubscribers, subscriber: str | None) -> None:
        self._locks: list[LogLock] = []
        self._subscribers = subscribers
        self._subscriber = subscriber
        self._committing = asyncio.Lock()

    @property
    def has_subscriber(self) -> bool:
        return self._subscriber is not None

    async def take(self, lock: LogLock, timeout: float | None) -> None:
        """Acquire a lock for the reader. Raises `NotOwnerError` on timeout, and `LockError` if the session ends."""
        await lock.create_and_acquire(timeout)
        self._locks.append(lock)

    def validate_with(self, validate: Callable[[], Awaitable[None]]) -> None:
        """Set a callback that must succeed before a lock that was reacquired after a lost session counts as held."""
        for lock in self._locks:
            lock.validate = validate

    def check(self) -> None:
        """Raise `NotOwnerError` if another reader has taken a lock, or `LockError` if the reader was closed."""
        for lock in self._locks:
            lock.check()

    async def commit(self, position: DLSN, *, forward_only: bool = False, min_txid: int = -1) -> None:
        """Store the position at which the subscriber resumes."""
        assert self._subscriber is not None
        async with self._committing:
            await self._subscribers.store(
                self._subscriber, position, forward_only=forward_only, lock=self._locks[-1], min_txid=min_txid
            )

    async def release(self) -> None:
        """Release all locks, even if the caller is cancelled. Idempotent."""
        await shielded(asyncio.gather(*(lock.release() for lock in self._locks)))
