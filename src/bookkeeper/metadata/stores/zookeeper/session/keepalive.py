"""Tracks the last time at which the ZooKeeper server certainly received a request from this client.

The server expires a session one timeout after the last request that it received, but kazoo needs up to two thirds of
the timeout to miss a heartbeat. A lock must be given up by the server's earlier clock. So what counts is when the last
request with a response was *sent*, not when the failure was noticed.

kazoo waits for the network only in its handler's `select`, which therefore observes the traffic:

- A writable socket means that a request is sent. The time of the first one since the last response is remembered.
- A readable socket confirms the remembered request. Data that is already buffered confirms nothing new.
- The timeout of a write is the granted session timeout divided by the number of servers.

A watch event that arrives before a heartbeat's response counts as the response. The error is at most that heartbeat's
time in flight, which is below the tolerance between two clocks.

The handler also saves system calls: it reads ahead (`BufferedSocket`), waits with one `poll`, and runs callbacks
directly on the connection thread.

A starting server may accept a connection and never respond, and kazoo would wait until the session has expired. So a
new connection is abandoned after `connect_timeout`. It counts as new until kazoo also waits for queued requests.
"""

from __future__ import annotations

import contextlib
import math
import select
import socket
from collections.abc import Callable, Sequence
from typing import Any

from kazoo.handlers.threading import AsyncResult, SequentialThreadingHandler

from .....runtime import guarded
from .....security.tls import TlsContext
from .pipelining import Waker

READ_AT_ONCE = 64 << 10
"""The bytes to read from the socket in one system call."""

_READABLE = select.POLLIN | select.POLLHUP | select.POLLERR | select.POLLNVAL
_WRITABLE = select.POLLOUT | select.POLLHUP | select.POLLERR | select.POLLNVAL


class BufferedSocket:
    """Wraps the socket to a ZooKeeper server with a read buffer, so that kazoo's small reads need no system calls."""

    def __init__(self, sock: Any) -> None:
        self._socket = sock
        self._read = b""
        self._at = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def shutdown(self, how: int) -> None:
        """Shut down the socket. Bypasses `SSLSocket.shutdown`, after which a concurrent write would be plaintext."""
        socket.socket.shutdown(self._socket, how)

    def pending(self) -> int:
        """Return the number of bytes that can be read without blocking. kazoo does not poll while there are any."""
        here = len(self._read) - self._at
        return here or (self._socket.pending() if hasattr(self._socket, "pending") else 0)

    def recv(self, size: int) -> bytes:
        if self._at >= len(self._read):
            self._read, self._at = self._socket.recv(max(size, READ_AT_ONCE)), 0
        data: bytes = self._read[self._at : self._at + size]
        self._at += len(data)
        return data


class _Result(AsyncResult):  # type: ignore[misc]  # kazoo has no types
    """A request's result, whose callbacks run directly on kazoo's connection thread. They must not block."""

    def _do_callbacks(self) -> None:
        for callback in self._callbacks:
            with guarded("a result of ZooKeeper"):  # an error would end kazoo's thread
                callback(self)


class KeepAliveHandler(SequentialThreadingHandler):  # type: ignore[misc]  # kazoo has no types
    """kazoo's thread handler, extended with TLS and with the time of the last confirmed contact with the server.

    kazoo's connection thread writes its attributes, and the event loop reads them.
    """

    def __init__(self, clock: Callable[[], float], connect_timeout: float, tls: TlsContext | None = None) -> None:
        """Create a handler that abandons a new connection after `connect_timeout` seconds without a response."""
        super().__init__()
        self._clock = clock
        self._tls = tls
        self._connect_timeout = connect_timeout
        self._wake_sockets: tuple[Any, ...] = ()
        self._socket: BufferedSocket | None = None
        self._in_service = False  # the connection is not new any more
        self._aborted = False
        self._sent: float | None = None
        """When the oldest request without a response was sent."""
        self.last_contact = clock()
        """The server received a request at this time or later, in seconds on the runtime's clock."""
        self.write_limit: float | None = None
        """kazoo's time limit of its last write, in seconds."""

    def dispatch_callback(self, callback: Any) -> None:
        """Deliver a watch event on the connection thread, like results, so that no later result overtakes it."""
        with guarded("a watch event of ZooKeeper"):
            callback.func(*callback.args)

    def create_connection(self, *args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
        """Open a buffered socket to a ZooKeeper server, with TLS if it is configured."""
        if self._aborted:
            raise ConnectionAbortedError("closing")
        self._in_service = False
        timeout = self._connect_timeout if timeout is None else min(timeout, self._connect_timeout)
        connection = super().create_connection(*args, timeout=timeout, **kwargs)
        if self._tls is not None:
            with connection:  # wrapping detaches it, so this closes it only after a failure
                connection = self._tls.current().wrap_socket(connection, server_hostname=kwargs["hostname"])
        self._socket = BufferedSocket(connection)
        return self._socket

    def async_result(self) -> Any:
        return _Result(self)

    def abort(self) -> None:
        """Break the connection and refuse new ones, so that kazoo stops waiting for the server. Thread-safe."""
        self._aborted = True
        if self._socket is not None:
            with contextlib.suppress(OSError):  # it is broken or closed already
                self._socket.shutdown(socket.SHUT_RDWR)

    def create_socket_pair(self) -> tuple[Any, Any]:
        """Create the socket pair that wakes kazoo's thread, and remember it so that it does not count as traffic."""
        pair: tuple[Any, Any] = super().create_socket_pair()
        self._wake_sockets = pair
        return pair[0], Waker(pair[1])

    def select(self, rlist: Any, wlist: Any, xlist: Any, timeout: float | None = None) -> Any:  # noqa: ARG002
        ahead = [sock for sock in rlist if isinstance(sock, BufferedSocket) and sock.pending()]
        if rlist and not self._in_service:
            self._in_service = any(sock in self._wake_sockets for sock in rlist)
            if not self._in_service:
                timeout = self._connect_timeout if timeout is None else min(timeout, self._connect_timeout)
        readable, writable = _poll(rlist, wlist, 0.0 if ahead else timeout)
        if wlist:
            self.write_limit = timeout
            if writable and self._sent is None:
                self._sent = self._clock()
        elif self._sent is not None and any(sock not in self._wake_sockets for sock in readable):
            self.last_contact = self._sent
            self._sent = None
        return [*readable, *(sock for sock in ahead if sock not in readable)], writable, []


def _poll(rlist: Sequence[Any], wlist: Sequence[Any], timeout: float | None) -> tuple[list[Any], list[Any]]:
    """Wait up to `timeout` seconds, and return the readable and the writable sockets.

    Raises `ValueError` for a closed socket, and for a negative timeout, which `poll` would treat as infinite.
    """
    if timeout is not None and timeout < 0:
        raise ValueError(f"a wait of {timeout} seconds")
    events: dict[int, int] = {}
    for socks, wanted in ((rlist, select.POLLIN), (wlist, select.POLLOUT)):
        for sock in socks:
            fd = sock.fileno()
            if fd < 0:
                raise ValueError("a closed socket cannot be waited for")
            events[fd] = events.get(fd, 0) | wanted
    poll = select.poll()
    for fd, wanted in events.items():
        poll.register(fd, wanted)
    found = dict(poll.poll(None if timeout is None else math.ceil(timeout * 1000)))
    return (
        [sock for sock in rlist if found.get(sock.fileno(), 0) & _READABLE],
        [sock for sock in wlist if found.get(sock.fileno(), 0) & _WRITABLE],
    )
