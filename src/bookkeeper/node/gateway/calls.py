"""Serves etcd's gRPC API to profiles with the roles `read` and `write`, and gives a refused profile the reason.

A request reaches etcd only after it was decoded, stripped of all fields that `messages` does not declare, and checked.
That excludes comparing and sorting by value, which would reveal a secret without returning it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError
from grpclib import client
from grpclib.const import Cardinality, Handler, Status
from grpclib.encoding.proto import ProtoCodec
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError
from grpclib.server import Server, Stream
from h2.exceptions import H2Error

from ...metadata.stores.etcd import messages
from ...metadata.stores.etcd.messages import Method
from ...runtime import Runtime
from ...security.access import Holder
from .writer_rules import LEASE_BITS, PRIVATE, SECRET, WriterRules

METHODS = [each for each in vars(messages).values() if isinstance(each, Method)]
"""grpclib responds to any other method with UNIMPLEMENTED."""

SESSION = 1
"""The id of every reader's session. etcd has no such lease, because a reader owns no record."""

MAX_KEYS = 1000
"""The most keys in the response for one range. It says if there are more."""

MAX_PENDING_BYTES = 8 << 20
"""The most input that may be undecoded, because grpclib buffers a message of any size."""

FRAMING_BYTES = 1024

NEEDS_FULL = ": use a profile with the role full, or run this on one of the cluster's machines"

Call = Stream[Any, Any]


class Calls:
    """The gRPC service of one connection. This base class fails each call with `status` and `reason`."""

    def __init__(self, status: Status, reason: str) -> None:
        self._refusal = status, reason
        self._pending = 0

    def __mapping__(self) -> dict[str, Handler]:
        kind = Cardinality.STREAM_STREAM
        return {each.path: Handler(partial(self._serve, each), kind, each.request, each.response) for each in METHODS}

    def protocol(self) -> asyncio.Protocol:
        return Server([self], codec=ProtoCodec())._protocol_factory()  # it has no public way to adopt a connection

    def accepts(self, size: int) -> bool:
        """Count received bytes, and return whether they are within the limit."""
        self._pending += size
        return self._pending <= MAX_PENDING_BYTES

    def close(self) -> None:
        """Release what the service holds."""

    async def _receive(self, call: Call) -> Any:
        try:
            request = await call.recv_message()
        except (DecodeError, NotImplementedError, AssertionError):  # also a compressed or truncated message
            raise GRPCError(Status.INVALID_ARGUMENT, "the request cannot be decoded") from None
        if request is not None:
            self._pending = max(0, self._pending - request.ByteSize() - FRAMING_BYTES)
            request.DiscardUnknownFields()
        return request

    async def _serve(self, _method: Method, call: Call, /) -> None:
        await self._receive(call)  # a client that is still sending would see a reset instead of the reason
        raise GRPCError(*self._refusal)


class ReaderCalls(Calls):
    """Passes the calls that only read to etcd."""

    _hidden, _hidden_name = SECRET, "the credentials of users"

    def __init__(self, runtime: Runtime, holder: Holder, etcd: client.Channel) -> None:
        super().__init__(Status.PERMISSION_DENIED, holder.cannot("change the cluster's metadata"))
        self._runtime = runtime
        self._holder = holder
        self._etcd = etcd
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._etcd.close()

    async def _serve(self, method: Method, call: Call, /) -> None:
        if method is messages.WATCH:
            await self._watch(call)
        elif (request := await self._receive(call)) is not None:
            await call.send_message(await self._respond(method, request))

    async def _respond(self, method: Method, request: Any) -> Any:
        match method:
            case messages.RANGE:
                self._check_range(request)
                _limit(request)
                self._check_secrets(response := await self._forward(method, request))
                return response
            case messages.TXN if _only_reads(request):
                for each in request.success:
                    self._check_range(each.range)
                    _limit(each.range)
                for each in (response := await self._forward(method, request)).responses:
                    self._check_secrets(each.range)
                return response
            case messages.MEMBER_LIST | messages.STATUS:
                return await self._forward(method, request)
            case messages.ALARM if not request.action:
                return await self._forward(method, request)
            case messages.GRANT:
                return method.response(id=SESSION, ttl=request.ttl)
            case messages.KEEP_ALIVE:  # fails like a real renewal, so that the client leaves a member without a quorum
                await self._forward(messages.RANGE, messages.RANGE.request(key=b"/"))
                return method.response(id=request.id, ttl=int(request.id == SESSION))
            case messages.REVOKE if request.id == SESSION:
                return method.response()
        raise GRPCError(*self._refusal)

    def _check_range(self, _span: Any, /) -> None:
        """Raise `GRPCError` unless the profile may read or watch a key or a range."""

    def _check_secrets(self, found: Any) -> None:
        """Fail instead of omitting a value, or a reader's backup would silently lack the users."""
        if any(each.value and self._hidden.search(each.key) for each in found.kvs):
            raise GRPCError(Status.PERMISSION_DENIED, self._holder.cannot(f"read {self._hidden_name}"))

    @asynccontextmanager
    async def _open(self, method: Method) -> AsyncIterator[client.Stream[Any, Any]]:
        try:
            async with self._etcd.request(
                method.path, Cardinality.STREAM_STREAM, method.request, method.response, metadata={"hasleader": "true"}
            ) as stream:
                await stream.send_request()
                yield stream
        except (OSError, StreamTerminatedError, ProtocolError, H2Error):
            if self._is_closed:  # grpclib has turned the cancellation of this call into that error
                raise asyncio.CancelledError from None
            raise GRPCError(Status.UNAVAILABLE, "this machine's member does not respond") from None

    async def _forward(self, method: Method, request: Any) -> Any:
        async with self._open(method) as stream:
            await stream.send_message(request, end=True)
            response = await stream.recv_message()
            await stream.recv_trailing_metadata()
        return response

    async def _watch(self, call: Call) -> None:
        """Pass events on without their values. The driver reads again after each event.

        A request that is refused ends the call with its error, and so all of the call's watches.
        """

        async def pass_requests(stream: client.Stream[Any, Any]) -> None:
            while (request := await self._receive(call)) is not None:
                if request.HasField("create"):
                    self._check_range(request.create)
                await stream.send_message(request)

        async def pass_events(stream: client.Stream[Any, Any]) -> None:
            while (response := await stream.recv_message()) is not None:
                response.DiscardUnknownFields()
                for event in response.events:
                    event.kv.ClearField("value")
                await call.send_message(response)
            raise ConnectionError("the watch stream has ended")

        async with self._open(messages.WATCH) as stream:
            requests = self._runtime.spawn(pass_requests(stream), name="watch requests")
            events = self._runtime.spawn(pass_events(stream), name="watch events")
            try:
                await asyncio.gather(requests, events)
            finally:
                requests.cancel()
                events.cancel()


class WriterCalls(ReaderCalls):
    """Also passes the changes and leases that `WriterRules` allows."""

    _hidden, _hidden_name = PRIVATE, f"or change credentials, ACLs or profiles{NEEDS_FULL}"

    def __init__(self, runtime: Runtime, holder: Holder, etcd: client.Channel, scope: bytes) -> None:
        super().__init__(runtime, holder, etcd)
        self._refusal = Status.PERMISSION_DENIED, holder.cannot(f"administer the cluster{NEEDS_FULL}")
        self._rules = WriterRules(scope, holder.name)

    def _check_range(self, span: Any, /) -> None:
        if not self._rules.covers(span):
            raise GRPCError(*self._refusal)

    async def _respond(self, method: Method, request: Any) -> Any:
        match method:
            case messages.TXN if not _only_reads(request):
                if (key := self._rules.refused_key(request)) is not None:
                    action = f"create namespaces or change the cluster's settings ({repr(key[:200])[1:]}){NEEDS_FULL}"
                    raise GRPCError(Status.PERMISSION_DENIED, self._holder.cannot(action))
            case messages.GRANT:
                request.id = self._rules.lease(secrets.randbits(LEASE_BITS))
            case messages.KEEP_ALIVE | messages.REVOKE:
                if not self._rules.owns(request.id):
                    return self._without_lease(method, request)
            case _:
                return await super()._respond(method, request)
        return await self._forward(method, request)

    def _without_lease(self, method: Method, request: Any) -> Any:
        """Let a client whose profile was replaced by one of another role or name start a new session."""
        if method is messages.REVOKE:
            raise GRPCError(*self._refusal)
        return method.response(id=request.id, ttl=0)


def _only_reads(transaction: Any) -> bool:
    kinds = ([field.name for field, _ in each.ListFields()] for each in transaction.success)
    return not (transaction.compare or transaction.failure) and all(each == ["range"] for each in kinds)


def _limit(request: Any) -> None:
    if not 0 < request.limit <= MAX_KEYS:
        request.limit = MAX_KEYS
