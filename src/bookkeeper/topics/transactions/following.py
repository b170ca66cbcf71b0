"""A broker's view of the notices: fresh reads to admit requests, and watches for outcomes (spec broker §10.2)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import TypeVar

from ...errors import BookKeeperError
from ...runtime import TaskScope
from ...runtime.tasks import first_completed
from ...streams.formats.transactions import Transaction
from ...streams.operations import Streams
from ...streams.transactions.notices import NoticesIncomplete
from .restoring import complete_notices

T = TypeVar("T")

LINGER_SECONDS = 30.0
"""How long a watch outlives its last listener, in case the producer begins another transaction."""

Listener = Callable[[Transaction], None]


@dataclass(slots=True)
class _Watch:
    used_at: float
    listeners: dict[Listener, None] = field(default_factory=dict)


class NoticeFollower:
    """Shared by a broker's partitions and coordinators."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace
        self._notices = namespace.context.notices
        self._now = namespace.context.runtime.now
        self._completing = asyncio.Lock()
        self._reads: dict[object, list[Transaction]] = {}
        """For each read in flight, the aborts that have begun meanwhile."""
        self._watches: dict[int, _Watch] = {}
        self._tasks = TaskScope(namespace.context.runtime, "notices")

    async def close(self) -> None:
        await self._tasks.close()

    async def completing(self, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `read`, after rebuilding the notices if it needs that."""
        with suppress(NoticesIncomplete):
            return await read()
        async with self._completing:
            await complete_notices(self._namespace)
        return await read()

    async def read(self, producer_ids: Iterable[int]) -> dict[int, Transaction | None]:
        """Return current notices. None shows a revoked transaction as open, as long as the caller does not await."""
        revoked, wanted = self._reads.setdefault(token := object(), []), [*producer_ids]
        try:
            found = await self.completing(lambda: self._notices.read(wanted))
        finally:
            del self._reads[token]
        return found | {
            each.producer_id: each for each in revoked if (old := found.get(each.producer_id)) and old.key == each.key
        }

    def revoke(self, aborted: Transaction) -> None:
        """Admit no more of a transaction, even by a read that was sent before its abort."""
        for revoked in self._reads.values():
            revoked.append(aborted)

    def listen(self, producer_id: int, listener: Listener) -> None:
        """Call `listener` with a producer's later notices. It may miss some, so it must also read them at times."""
        if producer_id not in self._watches and not self._tasks.closed:
            self._watches[producer_id] = _Watch(self._now())
            self._tasks.spawn(self._watch(producer_id), name="watch")
        if (watch := self._watches.get(producer_id)) is not None:
            watch.listeners[listener] = None

    def ignore(self, producer_id: int, listener: Listener) -> None:
        if (watch := self._watches.get(producer_id)) is not None:
            watch.listeners.pop(listener, None)
            watch.used_at = self._now()

    async def _watch(self, producer_id: int) -> None:
        watch = self._watches[producer_id]

        async def deliver() -> None:
            async with aclosing(self._notices.watch(producer_id)) as notices:
                async for notice in notices:
                    if notice is not None:
                        for listener in [*watch.listeners]:
                            listener(notice)

        async def until_unused() -> None:
            while watch.listeners or self._now() - watch.used_at < LINGER_SECONDS:  # noqa: ASYNC110
                await asyncio.sleep(LINGER_SECONDS)

        try:
            with suppress(BookKeeperError):
                await first_completed([deliver(), until_unused()])
        finally:
            del self._watches[producer_id]
