"""Runs work under a ledger's replication lock, and cancels it when the lock is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ..errors import BookKeeperError
from ..metadata.api import LedgerLock
from ..runtime import Runtime, TaskScope

T = TypeVar("T")


class LockLostError(BookKeeperError):
    """The lock of a ledger was lost while it was being repaired."""


async def while_held(tasks: TaskScope, lock: LedgerLock, work: Coroutine[Any, Any, T]) -> T:
    """Run `work` and return its result. If the ledger's lock is lost first, cancel it and raise `LockLostError`."""
    working = tasks.spawn(work, name=f"ledger {lock.ledger_id}")
    lost = tasks.spawn(lock.lost.wait(), name="lock")
    try:
        await asyncio.wait([working, lost], return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise LockLostError(f"ledger {lock.ledger_id}: the repair lock was lost")
        return working.result()
    finally:
        for task in (working, lost):
            task.cancel()
        await asyncio.wait([working, lost])


async def use_lock(runtime: Runtime, lock: LedgerLock, work: Callable[[], Coroutine[Any, Any, bool]]) -> None:
    """Run `work` while a ledger's lock is held, then release the lock. If `work` returns True, also clear the ledger's
    under-replication mark. Raises `LockLostError`."""
    tasks = TaskScope(runtime, "ledger lock", lambda *_: None)  # `while_held` raises the error
    unmark = False
    try:
        unmark = await while_held(tasks, lock, work())
    finally:
        await (lock.mark_replicated() if unmark else lock.release())
