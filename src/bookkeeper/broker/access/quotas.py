"""A broker's copy of the client quotas in the metadata store."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from ... import Namespace
from ...topics.quotas import QuotaList, Quotas


class StoredQuotas:
    def __init__(self, namespace: Namespace) -> None:
        self.store = QuotaList(namespace)
        self.current = Quotas({})
        """A new object after each change. While the record cannot be read, the last quotas stay in effect."""
        self._tree = namespace.context.tree
        self._refreshing = asyncio.Lock()

    async def follow(self) -> None:
        """Apply each change of the stored quotas, until cancelled."""
        async with aclosing(self._tree.watch(self.store.path)) as changes:
            async for _ in changes:
                await self.refresh()

    async def refresh(self) -> Quotas:
        """Reload and return the quotas. Reads take turns, so that an older result never replaces a newer one."""
        async with self._refreshing:
            limits = await self.store.read()
            has_changed = limits is not self.current.limits  # `read` returns the same object until they change
            if has_changed:
                self.current = Quotas(limits)
            return self.current
