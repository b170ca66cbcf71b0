"""Passes requests and responses between the event loop and kazoo's thread in groups.

kazoo makes five system calls to send one request, and each hands the GIL to the other thread. Here the loop wakes
kazoo's thread once per iteration, and that thread writes all queued requests together. Their order, the heartbeats and
the handling of a lost connection remain kazoo's. A blocking kazoo call on the event loop's thread would deadlock.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Any

from kazoo.protocol.connection import CLOSE_RESPONSE, ConnectionHandler

WRITE_BYTES = 64 << 10
"""No further request is added to a write of this size."""

MAX_RESPONSES = 128
"""The responses handled in a row before kazoo may send again."""

MAX_XID = 2**31 - 1

_HEADER = struct.Struct(">iii")
"""A request's length after this field, its id (xid) and its type."""


class Waker:
    """Wraps the socket that wakes kazoo's thread, and merges the wake-ups of one loop iteration."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._scheduled = False

    def send(self, _data: bytes) -> None:
        loop = asyncio._get_running_loop()
        if loop is None:
            self.wake()
        elif not self._scheduled:
            self._scheduled = True
            loop.call_soon(self.wake)

    def wake(self) -> None:
        self._scheduled = False
        with suppress(OSError):  # closed: kazoo has stopped, and failed its requests; full: it wakes anyway
            self._socket.send(b"\0", socket.MSG_DONTWAIT)

    def close(self) -> None:
        self._socket.close()


class PipelinedConnection(ConnectionHandler):  # type: ignore[misc]  # kazoo has no types
    """kazoo's connection handler, sending and receiving several messages per system call. It needs a `Waker`."""

    _xid: int

    def _send_request(self, _read_timeout: float, connect_timeout: float) -> None:
        self._read_sock.recv(4096)  # first, so that a request queued from now on causes another wake-up
        queue, frames = self.client._queue, bytearray()
        while queue and len(frames) < WRITE_BYTES:
            request, result = queue.popleft()
            self._xid = self._xid % MAX_XID + 1
            self.client._pending.append((request, result, self._xid))  # kazoo fails these if the write does
            body = request.serialize()
            frames += _HEADER.pack(_HEADER.size - 4 + len(body), self._xid, request.type) + body
        if queue:
            self._write_sock.wake()
        self._write(frames, connect_timeout)

    def _read_socket(self, read_timeout: float) -> Any:
        for _ in range(MAX_RESPONSES):
            response = super()._read_socket(read_timeout)
            if response == CLOSE_RESPONSE or not self._socket.pending():
                break
        return response
