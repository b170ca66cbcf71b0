"""Removes what deleted topics, ACLs and users leave in a namespace's lists (spec broker §2.4, §2.7)."""

from __future__ import annotations

from contextlib import suppress

from ..metadata.stores.records.store import RoleRefused
from ..streams.operations import Streams
from .catalog import Topics
from .upgrade import lists_of


class ListSweeper:
    """Sweeps the lists of one namespace. It caches them, so an unchanged list is not read again."""

    def __init__(self, namespace: Streams) -> None:
        self._topics = Topics(namespace)
        self._lists = lists_of(namespace)

    async def sweep(self) -> None:
        """Delete the rows of deleted topics, and the parts without rows."""
        await self._topics._declare_factors({})
        await self._topics.growths.prune(self._topics.stored)
        for each in self._lists:
            with suppress(RoleRefused):  # the nodes sweep the lists that this client may not read
                await each.drop_empty_parts()
