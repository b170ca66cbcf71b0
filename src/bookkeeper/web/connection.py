"""Serves one HTTP connection, one request at a time, using `h11` for the protocol.

Reading pauses while a request is served. A request that is malformed, too large or too slow gets an error response,
and ends the connection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, cast

import h11

from ..errors import BookKeeperError
from ..security.access import holder_of
from .messages import BadBodyError, Handler, Reply, request_of, text

log = logging.getLogger(__name__)

MOST_HEADER_BYTES = 64 << 10
"""The size limit of a request's line and headers."""
MOST_BODY_BYTES = 1 << 20
MOST_BODY_CHUNKS = 4096
"""Each chunk costs time on the bookie's event loop, however small it is."""

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


class TooLargeError(BookKeeperError):
    """A request exceeds a size limit."""


class AdminConnection(asyncio.Protocol):
    """The server side of an HTTP connection."""

    def __init__(self, answer: Handler, spawn: Spawn, ended: Callable[[AdminConnection], None]) -> None:
        self._answer = answer
        self._spawn = spawn
        self._ended = ended
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=MOST_HEADER_BYTES)
        self._transport: asyncio.Transport | None = None
        self._request: h11.Request | None = None
        self._body = bytearray()
        self._chunks = 0
        self._peer = ""
        self._writable = asyncio.Event()
        self._writable.set()
        self.serving: asyncio.Task[None] | None = None
        """The task that is handling the current request, if any."""
        self.quiet_ticks = 0
        """The number of the server's idle checks since the last response."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._peer = str((transport.get_extra_info("peername") or ("",))[0])

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._transport = None
        self._writable.set()
        if self.serving is not None:
            self.serving.cancel()
        self._ended(self)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        self._parse(data)

    def eof_received(self) -> bool:
        self._parse(b"")
        return self.serving is not None

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    def expire(self) -> None:
        """Close a connection that has not delivered a complete request in time."""
        if self._http.their_state is h11.SEND_BODY or self._http.trailing_data[0]:
            self._refuse(text("the request was not completed in time", 408))
        else:
            self.close()

    def _parse(self, data: bytes | None = None) -> None:
        """Parse the received data until a request is complete."""
        try:
            if data is not None:
                self._http.receive_data(data)
            while self.serving is None and self._transport is not None:
                event = self._http.next_event()
                if event is h11.NEED_DATA or event is h11.PAUSED:
                    return
                if isinstance(event, h11.ConnectionClosed):
                    self.close()
                    return
                self._take(event)
        except h11.RemoteProtocolError as error:
            self._refuse(text(f"{error}", error.error_status_hint))
        except TooLargeError as error:
            self._refuse(text(f"{error}", 413))

    def _take(self, event: object) -> None:
        if isinstance(event, h11.Request):
            self._request, self._body, self._chunks = event, bytearray(), 0
            # h11 limits only a head that arrives in several reads.
            if len(event.target) + sum(len(name) + len(value) for name, value in event.headers) > MOST_HEADER_BYTES:
                raise h11.RemoteProtocolError(f"the headers exceed {MOST_HEADER_BYTES:,} bytes", 431)
            if self._http.they_are_waiting_for_100_continue:
                self._write(self._http.send(h11.InformationalResponse(status_code=100, headers=[])))
        elif isinstance(event, h11.Data):
            self._body += event.data
            self._chunks += event.chunk_start
            if len(self._body) > MOST_BODY_BYTES or self._chunks > MOST_BODY_CHUNKS:
                raise TooLargeError(f"the body exceeds {MOST_BODY_BYTES:,} bytes or {MOST_BODY_CHUNKS:,} chunks")
        elif isinstance(event, h11.EndOfMessage):
            assert self._transport is not None
            self._transport.pause_reading()
            self.serving = self._spawn(self._serve())

    async def _serve(self) -> None:
        """Handle a complete request, and send the response."""
        got, body = self._request, bytes(self._body)
        assert got is not None
        headers = {name.decode("ascii"): value.decode("latin-1") for name, value in got.headers}
        method, target = got.method.decode("ascii"), got.target.decode("latin-1")
        try:
            request = request_of(method, target, headers.get("content-type", ""), body)
        except BadBodyError as error:
            reply = text(str(error), 400)
        else:
            certificate = self._transport.get_extra_info("peercert") if self._transport is not None else None
            request = replace(request, has_certificate=bool(certificate), holder=holder_of(certificate))
            reply = await self._answer(replace(request, headers=headers, peer=self._peer))
        self._send(reply, with_body=method != "HEAD")
        await self._writable.wait()
        self.serving = None
        self.quiet_ticks = 0
        if self._transport is None:
            return
        if self._http.our_state is h11.MUST_CLOSE or self._http.their_state is h11.MUST_CLOSE:
            self.close()
            return
        self._http.start_next_cycle()
        self._transport.resume_reading()
        self._parse()

    def _refuse(self, reply: Reply) -> None:
        if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            head = self._http.our_state is h11.SEND_RESPONSE and self._request and self._request.method == b"HEAD"
            self._send(reply, with_body=not head)
        self.close()

    def _send(self, reply: Reply, *, with_body: bool = True) -> None:
        headers = [("content-length", str(len(reply.body))), ("x-content-type-options", "nosniff"), *reply.headers]
        if reply.content_type is not None:
            headers.append(("content-type", reply.content_type))
        if reply.allow is not None:
            headers.append(("allow", reply.allow))
        self._write(self._http.send(h11.Response(status_code=reply.status, headers=headers)))
        if with_body and reply.body:
            self._write(self._http.send(h11.Data(data=reply.body)))
        self._write(self._http.send(h11.EndOfMessage()))

    def _write(self, data: bytes | None) -> None:
        if data and self._transport is not None:
            self._transport.write(data)
