"""The private link between a supervisor and one child: a pair of datagram sockets, of which the child inherits one.

The child sends heartbeats. The supervisor opens a connection by sending one end of a new socket pair. Since the link
has no address, it needs no credentials, port or disk space. Neither side ever blocks on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import Callable, Iterator

VARIABLE = "BOOKKEEPER_SUPERVISOR_FD"


class ChildLink:
    """The supervisor's side. Raises `OSError`."""

    def __init__(self) -> None:
        self._socket, self.inherited = socket.socketpair(type=socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def had_heartbeat(self) -> bool:
        """Return whether a heartbeat has arrived since the last call."""
        arrived = False
        with contextlib.suppress(OSError):
            while self._socket.recv(1):
                arrived = True
        return arrived

    async def connect(self, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Open a connection to the child, which closes it if it serves nothing."""
        own, other = socket.socketpair()
        try:
            with other:
                socket.send_fds(self._socket, [b"."], [other.fileno()])
        except OSError:
            own.close()
            raise
        transport, _ = await asyncio.get_running_loop().create_unix_connection(lambda: protocol, sock=own)
        return transport

    def close(self) -> None:
        self._socket.close()
        self.inherited.close()


class SupervisorLink:
    """The child's side."""

    def __init__(self, inherited: socket.socket) -> None:
        self._socket = inherited
        self._socket.setblocking(False)
        self._socket.set_inheritable(False)
        self._new_protocol: Callable[[], asyncio.Protocol] | None = None
        self._accepting: set[asyncio.Task[None]] = set()

    @contextlib.contextmanager
    def serving(self, new_protocol: Callable[[], asyncio.Protocol]) -> Iterator[None]:
        """Serve the supervisor's connections during the block."""
        self._new_protocol = new_protocol
        try:
            yield
        finally:
            self._new_protocol = None

    def fileno(self) -> int:
        return self._socket.fileno()

    def send_heartbeat(self) -> None:
        with contextlib.suppress(OSError):  # the supervisor is paused or gone
            self._socket.send(b".")

    def accept(self) -> None:
        """Receive a connection. Call this when the link is readable."""
        with contextlib.suppress(OSError):
            for descriptor in socket.recv_fds(self._socket, 1, 1)[1]:
                os.set_inheritable(descriptor, False)
                task = asyncio.create_task(self._serve(socket.socket(fileno=descriptor)))
                self._accepting.add(task)
                task.add_done_callback(self._accepting.discard)

    async def _serve(self, connection: socket.socket) -> None:
        if self._new_protocol is not None:
            with contextlib.suppress(OSError):
                await asyncio.get_running_loop().connect_accepted_socket(self._new_protocol, connection)
                return
        connection.close()


@functools.cache
def supervisor_link() -> SupervisorLink | None:
    """Return this process's link, if a supervisor has started it."""
    descriptor = os.environ.pop(VARIABLE, "")
    return SupervisorLink(socket.socket(fileno=int(descriptor))) if descriptor else None
