"""Leads etcd's connections for a peer's former address to its present one (spec cluster §10).

etcd keeps its peers' addresses in its replicated state, and changes them only with a quorum. Members that have all
moved regain their quorum through this HTTP proxy on loopback, each on its own log, so nothing committed can be lost.
TLS stays between the members.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, suppress

from ...runtime import Runtime, TaskScope
from ...runtime.ports import HOST

CONNECT_SECONDS = 5.0
MAX_TUNNELS = 256
CHUNK_BYTES = 1 << 16


class Relay:
    """Connects only to `peer_port`, at the address that `routes` gives for the requested one."""

    def __init__(self, runtime: Runtime, peer_port: int, routes: Callable[[], Mapping[str, str]]) -> None:
        self._port = peer_port
        self._routes = routes
        self._tasks = TaskScope(runtime, "etcd-relay")
        self._server: asyncio.Server | None = None
        self._tunnels: dict[asyncio.StreamWriter, str] = {}

    async def variables(self, direct: Iterable[str]) -> dict[str, str]:
        """Start, and return the environment with which etcd uses the relay except for `direct`. Raises `OSError`."""
        self._server = self._server or await asyncio.start_server(self._accept, HOST, 0)
        proxy = f"http://{HOST}:{self._server.sockets[0].getsockname()[1]}"
        return {"HTTPS_PROXY": proxy, "NO_PROXY": ",".join(direct)}

    def retain(self, addresses: Collection[str]) -> None:
        """End the tunnels for all other addresses. etcd keeps a working connection when its peer's URL changes."""
        for writer, address in self._tunnels.items():
            if address and address not in addresses:
                writer.transport.abort()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        await self._tasks.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._tunnels) >= MAX_TUNNELS or self._tasks.closed:
            writer.close()
        else:
            self._tunnels[writer] = ""
            self._tasks.spawn(self._serve(reader, writer), name="tunnel")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.LimitOverrunError), ExitStack() as stack:
            stack.callback(self._tunnels.pop, writer)
            stack.callback(writer.close)
            async with asyncio.timeout(CONNECT_SECONDS):
                request = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                found = re.match(rf"CONNECT (\S+):{self._port} ", request)
                if not (found and (target := self._routes().get(found[1]))):
                    writer.write(b"HTTP/1.1 403 Not a machine of this cluster\r\n\r\n")
                    return
                from_peer, to_peer = await asyncio.open_connection(target, self._port)
                stack.callback(to_peer.transport.abort)
            self._tunnels[writer] = found[1]
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await asyncio.gather(_copy(reader, to_peer), _copy(from_peer, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
    writer.close()
