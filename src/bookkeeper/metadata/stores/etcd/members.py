"""Checks the members of an etcd cluster.

Only the URI's addresses are contacted, unless the driver follows the member list (`following`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from ....errors import MetadataError
from ...members import Members
from ...space import Space
from .connection import Connection
from .messages import MEMBER_LIST, RANGE
from .space import read_space

PROBE_SECONDS = 5.0
"""Independent of `zkTimeout`, so that a member that hangs cannot make the console's poll time out."""


class MemberProbe:
    """Keeps a connection to each address once it is used, so that repeated checks do not log in again."""

    def __init__(
        self, hosts: Callable[[], Awaitable[Sequence[str]]], connect: Callable[[Sequence[str]], Connection], key: bytes
    ) -> None:
        self._hosts = hosts
        self._connect = connect
        self._key = key
        self._connections: dict[str, Connection] = {}

    @property
    def addresses(self) -> list[str]:
        """The addresses of the last check."""
        return sorted(self._connections)

    async def _open(self) -> dict[str, Connection]:
        hosts = await self._hosts()
        former = self._connections
        current = self._connections = {host: former.get(host) or self._connect([host]) for host in hosts}
        for host in former.keys() - current.keys():
            await former[host].close()
        return current

    async def space(self) -> list[Space]:
        """Return the space of each address that responds in time."""

        async def read(connection: Connection) -> Space | None:
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_SECONDS):
                    return await read_space(connection, self._key)
            return None

        await self._open()
        return [*filter(None, await asyncio.gather(*map(read, self._connections.values())))]

    async def check(self, instance_id: str | None) -> Members:
        """Read the instance id at each address, and list the members at one that has `instance_id`."""
        await self._open()
        errors = await asyncio.gather(*(self._read_error(host, instance_id) for host in self._connections))
        failures = {host: error for host, error in zip(self._connections, errors, strict=True) if error}
        serving = {host: each for host, each in self._connections.items() if host not in failures}
        times = await asyncio.gather(*map(_certificate_expiry, serving.values()))
        expiries = {host: expiry for host, expiry in zip(serving, times, strict=True) if expiry is not None}
        for connection in serving.values():
            try:
                listed = await connection.call(MEMBER_LIST, {})
            except MetadataError:  # etcd 3.5.28 lists members only for its root user
                continue
            voters = [member for member in listed.members if not member.is_learner]
            unstarted = sorted(",".join(member.peer_urls) for member in voters if not member.name)
            plain = sorted(url for member in listed.members for url in member.peer_urls if url.startswith("http:"))
            return Members(len(voters), failures, tuple(unstarted), tuple(plain) if connection.tls else (), expiries)
        return Members(None, failures, expiries=expiries)

    async def _read_error(self, host: str, instance_id: str | None) -> str:
        """Return why a read fails, if it does. It is linearizable, so it fails at a member that is cut off or lags."""
        try:
            response = await self._connections[host].call(RANGE, {"key": self._key})
        except MetadataError as error:
            return str(error)
        if instance_id is not None and [each.value for each in response.kvs] != [instance_id.encode()]:
            return f"etcd at {host} is empty or holds another cluster"
        return ""

    async def close(self) -> None:
        for connection in self._connections.values():
            await connection.close()


async def _certificate_expiry(connection: Connection) -> int | None:
    """Return when a member's certificate expires. This takes a new handshake, because it may have been renewed."""
    if connection.tls is None:
        return None
    from ....security.tls import presented_expiry

    url = urlsplit(connection.url)
    return await presented_expiry(connection.tls, url.hostname or "", url.port or 0, PROBE_SECONDS / 2)
