"""TLS on top of an established asyncio transport.

`loop.start_tls` cannot take bytes that were already received, drops the alert that tells a peer why it was rejected,
and keeps buffers of its own. This class encrypts and decrypts immediately, so flow control and buffer sizes remain
those of the underlying transport.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from typing import Any, cast

RECORD_BYTES = 16 << 10
CHUNK_BYTES = 128 << 10
"""Bytes encrypted at once. A memory BIO never shrinks, so this bounds what an idle connection retains."""
MAX_HANDSHAKE_BYTES = 256 << 10


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of `raw`, and the transport of `protocol`. It is a client if `server_hostname` is given.

    `protocol.connection_made` is called when the handshake succeeds. `connection_lost` is called in any case, with the
    `ssl.SSLError` if there was one. The caller limits the time.
    """

    def __init__(
        self,
        raw: asyncio.Transport,
        context: ssl.SSLContext,
        protocol: asyncio.Protocol,
        server_hostname: str | None = None,
    ) -> None:
        super().__init__()
        self._raw = raw
        self._protocol = protocol
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname is None, server_hostname)
        self._established = False
        self._closing = False
        self._handshake_bytes = 0
        self._error: Exception | None = None
        raw.set_protocol(self)
        if server_hostname is not None:
            self.data_received(b"")

    # --- protocol of the underlying transport ---

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        self._incoming.write(data)
        if not self._established and not self._handshake(len(data)):
            return
        incoming, read = self._incoming, self._tls.read
        records = []
        ended = False
        try:
            while incoming.pending and not ended:
                records.append(read(RECORD_BYTES))
                ended = not records[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._flush()
        if plaintext := b"".join(records):
            self._protocol.data_received(plaintext)
        if ended:
            self._protocol.eof_received()
            self.close()

    def _handshake(self, received: int) -> bool:
        """Advance the handshake; return whether application data may follow."""
        self._handshake_bytes += received
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            if self._handshake_bytes > MAX_HANDSHAKE_BYTES:
                self._fail(ssl.SSLError(0, "the TLS handshake is too large"))
            return False
        except ssl.SSLError as error:
            self._fail(error)
            return False
        self._established = True
        self._flush()
        self._protocol.connection_made(self)
        return not self._closing

    def _flush(self) -> None:
        if self._outgoing.pending and not self._raw.is_closing():
            self._raw.write(self._outgoing.read())

    def _fail(self, error: ssl.SSLError) -> None:
        self._error = error.with_traceback(None)
        self._flush()  # the alert
        self._closing = True
        if self._established:
            self._raw.abort()
        else:
            self._raw.close()

    def eof_received(self) -> None:
        if self._established:
            self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # no cycle keeps OpenSSL's buffers alive
        protocol.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    # --- transport of the application ---

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        assert self._established, "write before the TLS handshake completed"
        view = memoryview(data)
        chunks = []
        try:
            while view:
                view = view[self._tls.write(view[:CHUNK_BYTES]) :]
                chunks.append(self._outgoing.read())
        except ssl.SSLError as error:
            self._fail(error)
            return
        if len(chunks) == 1:
            self._raw.write(chunks[0])
        elif chunks:
            self._raw.writelines(chunks)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if self._established and not self._closing:
            with contextlib.suppress(ssl.SSLError):  # sends close_notify without waiting for the peer's
                self._tls.unwrap()
            self._flush()
        self._closing = True
        self._raw.close()

    def abort(self) -> None:
        self._closing = True
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._closing or self._raw.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        if name == "peercert":
            return self._tls.getpeercert() if self._established else default
        return self._raw.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def is_reading(self) -> bool:
        return self._raw.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()
