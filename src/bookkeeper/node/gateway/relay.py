"""Passes the bytes of a profile with the role `full` to etcd and back, without parsing them."""

from __future__ import annotations

import asyncio
from typing import cast


class RelayEnd(asyncio.Protocol):
    """One of two joined connections. It reads only while the other can write, and ends with it."""

    def __init__(self, other: RelayEnd | None = None) -> None:
        self.other: RelayEnd = other or RelayEnd(self)
        self._transport: asyncio.Transport | None = None
        self._early = b""
        """The rest of the read that completed the handshake."""
        self._is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport, other = cast(asyncio.Transport, transport), self.other
        if other._is_lost:
            self._transport.abort()
        elif other._transport is None:
            self._transport.pause_reading()
        else:
            self.resume_writing()
            self._transport.write(other._early)
            other._early = b""

    def data_received(self, data: bytes) -> None:
        if self.other._transport is None:
            self._early += data
        else:
            self.other._transport.write(data)

    def pause_writing(self) -> None:
        if (source := self.other._transport) is not None and not source.is_closing():
            source.pause_reading()

    def resume_writing(self) -> None:
        if (source := self.other._transport) is not None and not source.is_closing():
            source.resume_reading()

    def connection_lost(self, _exc: Exception | None) -> None:
        self._is_lost = True
        if self.other._transport is not None:
            self.other._transport.abort()
