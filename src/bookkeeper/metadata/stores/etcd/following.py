"""Keeps a connection's addresses equal to etcd's voters, if nodes run that etcd.

Members of any other etcd are not followed: the addresses that they advertise need not be reachable or trusted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from ....errors import MetadataError
from ....runtime import Runtime
from ..records.store import StoreRefused
from .connection import Connection
from .messages import MEMBER_LIST

NAME_PREFIX = "bookkeeper-node-"
"""Starts the name of each member that a node runs."""

REFRESH_SECONDS = 15.0
RETRY_SECONDS = 1.0

FALLBACK_SECONDS = 30.0
"""After this long without a voter, the URI's addresses are tried too. Dead ones would slow an ordinary fail-over."""


@lru_cache(maxsize=64)
def known_voters(_hosts: tuple[str, ...], _authority: str | None) -> list[str]:
    """Return the list in which this process keeps a URI's voters, so that its later connections also find them."""
    return []


class Follower:
    """Follows the members for one connection. `known` is from `known_voters`."""

    def __init__(self, runtime: Runtime, connection: Connection, given: Sequence[str], known: list[str]) -> None:
        self._runtime = runtime
        self._connection = connection
        self._given = given
        self._known = known
        self._is_foreign = connection.tls is None
        self._confirmed_at = runtime.now()
        self._moved = asyncio.Event()
        if known:
            connection.use([*known])  # selects one of them for the first attempt
            connection.use([*dict.fromkeys([*known, *given])])

    @property
    def is_following(self) -> bool:
        return bool(self._known) and not self._is_foreign

    def note_disconnect(self) -> None:
        self._moved.set()

    async def run(self) -> None:
        while await self._refresh():
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_SECONDS):
                    await self._moved.wait()
            await asyncio.sleep(RETRY_SECONDS)
            self._moved.clear()

    async def voters(self) -> Sequence[str]:
        """Return the voters' addresses, or those of the URI if the members are not followed."""
        return [*self._known] if await self._refresh() and self._known else self._given

    async def _refresh(self) -> bool:
        """Read the member list, and return whether it may be one to follow."""
        if self._is_foreign:
            return False
        try:
            members = (await self._connection.call(MEMBER_LIST, {})).members
        except StoreRefused:
            return False
        except MetadataError:
            if self._runtime.now() - self._confirmed_at > FALLBACK_SECONDS:
                self._connection.use([*dict.fromkeys([*self._known, *self._given])])
            return True
        voters = [each for each in members if each.client_urls and not each.is_learner]
        self._is_foreign = not all(each.name.startswith(NAME_PREFIX) for each in voters)
        if voters and not self._is_foreign:
            self._known[:] = sorted(each.client_urls[0].removeprefix("https://") for each in voters)
            self._confirmed_at = self._runtime.now()
            self._connection.use([*self._known])
        return not self._is_foreign
