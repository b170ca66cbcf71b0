"""Keeps a connection at the etcd member on its own machine, which saves a round trip per request.

The connection leaves that member like any other, when a call fails. It returns only after linearizable reads have
succeeded there twice in a row, which they cannot at a member that is cut off. A move makes all watches read again, so
the checks become rarer while the member keeps failing after a return.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from ....errors import MetadataError
from ....runtime import Runtime
from ...uri import split_address
from .connection import Connection
from .messages import RANGE

CHECK_SECONDS = 15.0
LONGEST_CHECK_SECONDS = 900.0
RESOLVE_SECONDS = 0.25

MOVE_ATTEMPTS = 200
MOVE_PAUSE_SECONDS = 0.01


class Locality:
    """Chooses the member of `connection`. `connect` makes a connection for a check, and `key` names the instance id."""

    def __init__(
        self, runtime: Runtime, connection: Connection, connect: Callable[[Sequence[str]], Connection], key: bytes
    ) -> None:
        self._network = runtime.network
        self._connection = connection
        self._connect = connect
        self._key = key
        self._is_local: dict[str, bool] = {}

    async def choose(self, hosts: Sequence[str]) -> None:
        """Make the first call go to the local one of these members, if there is one."""
        if (host := await self._better_member(hosts)) is not None:
            self._connection.move_to(host)

    async def run(self) -> None:
        """Return to the local member after each fail-over, until cancelled."""
        pause, was_healthy = CHECK_SECONDS, False
        while True:
            await asyncio.sleep(pause)
            if (host := await self._better_member(self._connection.hosts)) is None:
                pause, was_healthy = max(pause * 0.9, CHECK_SECONDS), False
            elif (is_healthy := await self._serves(host)) and was_healthy and await self._move(host):
                pause, was_healthy = min(pause * 2, LONGEST_CHECK_SECONDS), False
            else:
                was_healthy = is_healthy

    async def _better_member(self, hosts: Sequence[str]) -> str | None:
        if len(hosts) < 2:
            return None
        self._is_local = {host: is_local for host, is_local in self._is_local.items() if host in hosts}
        await asyncio.gather(*(self._locate(host) for host in hosts if host not in self._is_local))
        local = [host for host in hosts if self._is_local.get(host)]
        return local[0] if local and self._connection.host not in local else None

    async def _locate(self, host: str) -> None:
        with suppress(OSError, ValueError):  # the next check tries again
            async with asyncio.timeout(RESOLVE_SECONDS):
                self._is_local[host] = await self._network.is_local(split_address(host)[0])

    async def _serves(self, host: str) -> bool:
        """Return whether a member has a quorum, and holds the same cluster as the current one."""
        probe = self._connect([host])
        try:
            there, here = [await each.call(RANGE, {"key": self._key}) for each in (probe, self._connection)]
        except MetadataError:
            return False
        finally:
            await probe.close()
        return [*there.kvs] == [*here.kvs]

    async def _move(self, host: str) -> bool:
        for _ in range(MOVE_ATTEMPTS):
            if self._connection.move_to(host):
                return True
            await asyncio.sleep(MOVE_PAUSE_SECONDS)
        return False
