"""What the handshakes of bookie and client share: the byte stream before the handover, and the providers' threads."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, TypeVar, cast

from ..errors import ProtocolError
from ..runtime import Runtime, Workers
from .providers import Peer
from .tls import describe
from .transport import TlsTransport

LENGTH_SIZE = 4
MAX_FRAME_BYTES = 64 << 10
MAX_ROUNDS = 20
PROVIDER_THREADS = 2

T = TypeVar("T")


class HandshakeStream(asyncio.Protocol):
    """Owns a transport until `hand_over`. Waiting for input raises `OSError` once the connection is lost."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._buffer = bytearray()  # at most one frame and one socket read
        self._changed = asyncio.Event()
        self._paused = False
        self._lost: str | None = None
        self.encrypted = False
        self.tls_failed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.encrypted = isinstance(transport, TlsTransport)
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) >= LENGTH_SIZE + MAX_FRAME_BYTES and not self._paused:
            self._paused = True
            self.transport.pause_reading()
        self._changed.set()

    def pause_writing(self) -> None:
        self.transport.abort()  # a peer that reads its responses never causes this

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost = describe(exc) if exc else "the peer closed the connection"
        self.tls_failed = isinstance(exc, ssl.SSLError)
        self._changed.set()

    def _resume(self) -> None:
        if self._paused and not self.transport.is_closing():
            self._paused = False
            self.transport.resume_reading()

    async def _wait(self) -> None:
        if self._lost is not None:
            raise ConnectionError(self._lost)
        self._resume()
        self._changed.clear()
        await self._changed.wait()

    async def peek(self, size: int) -> bytes:
        """The next `size` bytes, without consuming them."""
        assert size <= LENGTH_SIZE + MAX_FRAME_BYTES
        while len(self._buffer) < size:
            await self._wait()
        return bytes(self._buffer[:size])

    async def next_size(self) -> int:
        """The size of the next frame's body."""
        return int.from_bytes(await self.peek(LENGTH_SIZE))

    async def read_frame(self) -> bytes:
        """Consume a frame and return its body. Cancellation consumes nothing. Raises `ProtocolError`."""
        size = await self.next_size()
        if size > MAX_FRAME_BYTES:
            raise ProtocolError(f"a frame of {size} bytes is too large for a handshake")
        frame = await self.peek(LENGTH_SIZE + size)
        del self._buffer[: len(frame)]
        return frame[LENGTH_SIZE:]

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def _release(self) -> bytes:
        """Prepare the transport for another protocol, and return the bytes that belong to it."""
        if self._lost is not None or self.transport.is_closing():
            raise ConnectionError(self._lost or "the connection is closing")
        self._resume()
        unread, self._buffer = bytes(self._buffer), bytearray()
        return unread

    async def start_tls(self, context: ssl.SSLContext, server_hostname: str | None = None) -> None:
        """Upgrade. Unread bytes go to the TLS layer, so no plaintext can pass as decrypted data."""
        unread = self._release()
        self.transport = tls = TlsTransport(self.transport, context, self, server_hostname)
        if unread:
            tls.data_received(unread)
        while not self.encrypted:
            await self._wait()

    def peer(self, host: str) -> Peer:
        return Peer(host, self.encrypted, self.transport.get_extra_info("peercert") if self.encrypted else None)

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Give the transport and the unread bytes to `protocol`."""
        unread = self._release()
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        if unread and not self.transport.is_closing():
            protocol.data_received(unread)

    async def close(self) -> None:
        """Send what was written, and wait until the connection is closed."""
        self.transport.close()
        while self._lost is None:
            await self._wait()


class ProviderThreads:
    """Runs providers' blocking calls. Callers queue here, so that a cancelled handshake leaves no queued work."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._workers: Workers | None = None
        self._free = asyncio.Semaphore(PROVIDER_THREADS)

    async def run(self, call: Callable[..., T], *args: Any) -> T:
        if self._workers is None:
            self._workers = self._runtime.workers("authentication", PROVIDER_THREADS)
        await self._free.acquire()
        future = self._workers.submit(call, *args)
        future.add_done_callback(self._finished)
        await asyncio.wait([future])
        return future.result()

    def _finished(self, future: asyncio.Future[Any]) -> None:
        self._free.release()
        future.exception()  # the caller may be gone

    async def close(self) -> None:
        if self._workers is not None:
            await self._workers.close()


def printable(text: str) -> str:
    """Text from a peer, shortened and with control characters escaped (SEC-46)."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[:500])
