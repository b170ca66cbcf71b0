"""Tracks a writer's ownership of its stream, and notifies the application of its loss (spec streams §6).

Ownership is *certain* while the lock's session is alive by this process's clock, *in doubt* from then until the lock is
reacquired on an unchanged stream, and *ended* when the writer has stopped for any reason. The end is final.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ...errors import LockError
from ...runtime.tasks import call_guarded, first_completed
from ..catalog.locks import LogLock

LossCallback = Callable[[Exception], object]


class Ownership:
    """Tracks whether a writer's ownership of its stream is certain, in doubt or ended, based on the stream's lock."""

    def __init__(self, lock: LogLock | None) -> None:
        self._lock = lock
        self._ended: Exception | None = None
        self._voluntary = False
        self._changed = asyncio.Event()
        self._doubts = 0
        self._callbacks: list[tuple[LossCallback, bool]] = []

    @property
    def in_doubt(self) -> bool:
        return self._lock is not None and not self._lock.is_certain

    @property
    def is_certain(self) -> bool:
        return self._ended is None and (self._lock is None or self._lock.is_certain)

    async def confirm(self) -> None:
        if self._ended is None and self._lock is not None:
            try:
                await self._lock.guard()
            except LockError:
                if self._ended is None:
                    raise
        if self._ended is not None:
            raise self._ended.with_traceback(None)

    async def lost(self, in_doubt: bool) -> Exception:
        doubts = self._doubts
        while self._ended is None:
            if in_doubt and (self.in_doubt or self._doubts != doubts):
                return _doubt()
            await self._changed.wait()
        return self._ended

    async def requested(self) -> None:
        waits = [self.lost(False), *([] if self._lock is None else [self._lock.contended()])]
        await first_completed(waits)

    def add_callback(self, callback: LossCallback, in_doubt: bool) -> None:
        self._callbacks.append((callback, in_doubt))
        asyncio.get_running_loop().call_soon(self._notify)

    def lock_changed(self) -> None:
        self._doubts += self.in_doubt
        self._notify()

    def end(self, reason: Exception, *, voluntary: bool) -> None:
        """Record why the writer stopped owning the stream, and run the callbacks unless it stopped voluntarily. Only
        the first call has an effect."""
        if self._ended is None:
            self._ended, self._voluntary = reason, voluntary
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()
        if self._voluntary:
            self._callbacks.clear()
        for entry in list(self._callbacks):
            callback, in_doubt = entry
            if self._ended is not None or (in_doubt and self.in_doubt):
                self._callbacks.remove(entry)
                call = partial(callback, self._ended or _doubt())
                asyncio.get_running_loop().call_soon(call_guarded, "the callback for lost ownership", call)


def _doubt() -> LockError:
    return LockError("the metadata session has timed out, so another writer may have taken over the stream")
