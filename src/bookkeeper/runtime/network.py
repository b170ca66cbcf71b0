"""TCP through the running event loop (see `api.Network`)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from .api import (
    DEFAULT_OPTIONS,
    Network,
    PauseAfter,
    Piece,
    Pinned,
    ServiceListener,
    SocketOptions,
    no_pause,
)
from .disk.pipes import PipedPages

log = logging.getLogger(__name__)

EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""`errno` of a failure to accept that the next connection would meet too."""

ACCEPT_PAUSE_SECONDS = 1.0
"""After such a failure no connection is accepted for so long."""

NO_IPV6 = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL)

PORT_ATTEMPTS = 10
"""Tries to find an ephemeral port that is free for both IPv4 and IPv6."""

_SIOCGIFADDR = 0x8915
_NO_LINGER = struct.pack("ii", 1, 0)


class Listener(ServiceListener):
    """Accepts connections, one per loop iteration, so that open ones do not wait for a thousand new ones.
    The rest stay in the backlog of the socket."""

    def __init__(
        self, sock: socket.socket, protocol_factory: Callable[[], asyncio.Protocol], pause_after: PauseAfter
    ) -> None:
        self._sock = sock
        self._protocol_factory = protocol_factory
        self._pause_after = pause_after
        self._loop = asyncio.get_running_loop()
        self._beginning: set[asyncio.Task[Any]] = set()
        self._pause: asyncio.TimerHandle | None = None
        self.host, self.port = sock.getsockname()[:2]
        self._loop.add_reader(sock, self._accept_one)

    def _accept_one(self) -> None:
        try:
            connection, address = self._sock.accept()
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno in EXHAUSTED:
                log.warning("no connections are accepted for %g s: %s", ACCEPT_PAUSE_SECONDS, error.strerror or error)
                self._rest(ACCEPT_PAUSE_SECONDS)
            else:  # this one only: its peer has gone, or its network has failed
                log.debug("a connection ended before it was accepted: %s", error)
            return
        connection.setblocking(False)
        begin = self._loop.create_task(self._begin(connection), name="accepted connection")
        self._beginning.add(begin)
        begin.add_done_callback(self._beginning.discard)
        if (seconds := self._pause_after(address[0])) > 0:
            self._rest(seconds)

    def _rest(self, seconds: float) -> None:
        self._loop.remove_reader(self._sock)
        self._pause = self._loop.call_later(seconds, self._go_on)

    def _go_on(self) -> None:
        self._pause = None
        self._loop.add_reader(self._sock, self._accept_one)

    async def _begin(self, connection: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._protocol_factory, connection)
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError):  # the peer is gone already
                log.debug("a connection ended before it began: %s", error)
            elif isinstance(error, Exception):
                log.exception("cannot set up an accepted connection")
            else:
                raise

    async def close(self) -> None:
        if self._sock.fileno() < 0:
            return
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._sock)
        self._sock.close()
        if self._beginning:
            await asyncio.wait(self._beginning)


class _Listeners(ServiceListener):
    """One listener per address family, on the same port."""

    def __init__(self, listeners: list[Listener]) -> None:
        self._listeners = listeners
        self.host, self.port = listeners[0].host, listeners[0].port

    async def close(self) -> None:
        await asyncio.gather(*(listener.close() for listener in self._listeners))


def _wildcards(port: int, backlog: int, options: SocketOptions, attempts: int = PORT_ATTEMPTS) -> list[socket.socket]:
    """Listen on all IPv4 addresses, and on all IPv6 addresses if the machine has IPv6.

    One dual-stack socket would report IPv4 peers as `::ffff:a.b.c.d`.
    """
    first = _listening("0.0.0.0", port, backlog, options)
    try:
        return [first, _listening("::", first.getsockname()[1], backlog, options, ipv6_only=True)]
    except OSError as error:
        if error.errno in NO_IPV6:
            return [first]
        first.close()
        if port == 0 and error.errno == errno.EADDRINUSE and attempts > 1:
            return _wildcards(port, backlog, options, attempts - 1)
        raise


def _listening(host: str, port: int, backlog: int, options: SocketOptions, *, ipv6_only: bool = False) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if ipv6_only:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        _apply(sock, options)  # accepted connections inherit them
        sock.bind((host, port))
        sock.setblocking(False)
        sock.listen(backlog)
    except BaseException:
        sock.close()
        raise
    return sock


def _apply(sock: socket.socket, options: SocketOptions) -> None:
    choices = [
        (socket.IPPROTO_TCP, socket.TCP_NODELAY, int(options.nodelay)),
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, int(options.keepalive)),
        (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPIDLE", None), options.keep_idle),
        (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPINTVL", None), options.keep_interval),
        (socket.IPPROTO_TCP, getattr(socket, "TCP_KEEPCNT", None), options.keep_count),
        (socket.SOL_SOCKET, socket.SO_SNDBUF, options.send_buffer),
        (socket.SOL_SOCKET, socket.SO_RCVBUF, options.receive_buffer),
        (socket.IPPROTO_TCP, getattr(socket, "TCP_USER_TIMEOUT", None), options.user_timeout_ms),
    ]
    for level, name, value in choices:
        if name is not None and value is not None and value >= 0:
            sock.setsockopt(level, name, value)


def _plain_socket(transport: asyncio.Transport) -> int | None:
    """The file descriptor of an open transport without TLS."""
    if transport.is_closing() or transport.get_extra_info("ssl_object") is not None:
        return None
    return int(transport.get_extra_info("socket").fileno())


def _send(sock: int, pieces: deque[Piece]) -> None:
    """Send and remove pieces until the socket is full. Raises `OSError`."""
    while pieces:
        if isinstance(piece := pieces[0], PipedPages):
            piece.send(sock)
        else:
            pieces[0] = data = piece.read() if isinstance(piece, Pinned) else piece
            if (sent := os.write(sock, data)) < len(data):
                pieces[0] = data[sent:]
                return
        pieces.popleft()


class RealNetwork(Network):
    """TCP through the running event loop."""

    async def connect(
        self,
        host: str,
        port: int,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        timeout: float | None,
        options: SocketOptions = DEFAULT_OPTIONS,
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(timeout):
            transport, protocol = await loop.create_connection(protocol_factory, host, port)
        sock = transport.get_extra_info("socket")
        if sock is not None:
            _apply(sock, options)
        return transport, protocol

    async def listen(
        self,
        host: str | None,
        port: int,
        protocol_factory: Callable[[], asyncio.Protocol],
        *,
        backlog: int = 1024,
        options: SocketOptions = DEFAULT_OPTIONS,
        pause_after: PauseAfter = no_pause,
    ) -> ServiceListener:
        if host:
            return Listener(_listening(host, port, backlog, options), protocol_factory, pause_after)
        return _Listeners(
            [Listener(sock, protocol_factory, pause_after) for sock in _wildcards(port, backlog, options)]
        )

    def write(self, transport: asyncio.Transport, pieces: Sequence[Piece]) -> None:
        left = deque(pieces)
        if not transport.get_write_buffer_size() and (sock := _plain_socket(transport)) is not None:
            with contextlib.suppress(OSError):  # the transport waits for a full socket, and reports a broken one
                _send(sock, left)
        if left:
            super().write(transport, left)

    def receive_into(self, transport: asyncio.Transport, buffer: memoryview) -> int:
        if (sock := _plain_socket(transport)) is not None:
            with contextlib.suppress(OSError):  # the transport finds a broken socket closed
                return os.readv(sock, [buffer])
        return 0

    def reset(self, transport: asyncio.Transport) -> None:
        if not transport.is_closing():
            with contextlib.suppress(OSError):  # the connection is broken already
                transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        transport.abort()

    async def resolve(self, host: str) -> str:
        return (await self.resolve_all(host))[0]

    async def resolve_all(self, host: str) -> list[str]:
        infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return [str(info[4][0]) for info in infos]

    async def is_local(self, host: str) -> bool:
        for address in await self.resolve_all(host):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((address, 0))
                probe.connect((address, 1))  # fails for a foreign address that `ip_nonlocal_bind` lets it bind
                return True
        return False

    async def host_name(self, address: str) -> str:
        name, _ = await asyncio.get_running_loop().getnameinfo((address, 0))
        return name

    def interface_address(self, name: str) -> str:
        if name in ("lo", "lo0"):  # the loopback interface of Linux and of macOS, where the ioctl differs
            return "127.0.0.1"
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            answer = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
        return socket.inet_ntoa(answer[20:24])
