"""The lists that control Kafka clients' access. Each change has a receipt, so that no restore undoes a revocation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, ClassVar, TypeVar

from ..streams.formats.label import Action, Decision
from .lists import SharedList

T = TypeVar("T")


class AccessList(SharedList[T]):
    """A receipt has the keys of the changed rows and says which of them exist. Values may be secret, and stay out."""

    action: ClassVar[Action]

    async def update(self, change: Callable[[T], Awaitable[T]]) -> T:
        touched: set[Any] = set()

        async def describe(planned: T | None = None) -> Decision:
            node, stored = await self.load()
            rows = self._rows(stored.value if planned is None else planned)
            changed = [([*key], key in rows) for key in sorted(touched)]
            return Decision(self.action, rows=changed, stamp=node.write_id if node else 0)

        async def recorded(old: T) -> T:
            before, after, is_first = self._rows(old), self._rows(new := await change(old)), not touched
            touched.update(key for key in {*before, *after} if before.get(key) != after.get(key))
            if touched and is_first:
                await receipt.enter_async_context(
                    self._namespace.context.decisions.around(await describe(new), describe)
                )
            return new

        async with AsyncExitStack() as receipt:
            return await super().update(recorded)
