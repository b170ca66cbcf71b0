"""The connection to one etcd member at a time: fail-over, TLS, authentication and the translation of errors.

grpclib runs entirely on the event loop. It has no threads or global state, so forked processes and processes with
several loops can each open a connection. It interrupts a call by cancelling the calling task, so every call has a task
of its own.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from grpclib.client import Channel, Stream
from grpclib.const import Cardinality, Status
from grpclib.exceptions import GRPCError

from ....errors import ConfigurationError, MetadataError, RecordTooLarge, ServiceUnavailable, SessionLost
from ....runtime import Runtime, TaskScope
from ....security.access import REFUSAL_PREFIX, Holder
from ...uri import GATEWAY_OFFSET, gateway_port, split_address
from ..records.store import RoleRefused, StoreRefused
from .messages import AUTHENTICATE, Fields, Method

if TYPE_CHECKING:
    from ....security.tls import TlsContext

log = logging.getLogger(__name__)

T = TypeVar("T")

MAX_METRICS_BYTES = 4 << 20
_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "revision in header is old")
_DENIED = ("permission denied", "authentication failed", "user name is empty")


class AccessDenied(StoreRefused):
    """etcd rejected the credentials, or they do not cover the scope."""


class QuotaExceeded(StoreRefused):
    """etcd's database is full. The write that filled it may have been applied."""


class AbortingChannel(Channel):
    """A channel that closes its socket at once. A TLS shutdown waits for the member, and can outlast the event loop."""

    @property
    def is_lost(self) -> bool:
        return self._protocol is not None and not self._connected

    def close(self) -> None:
        if self._protocol is not None and (transport := getattr(self._protocol.connection, "_transport", None)):
            transport.abort()
        super().close()


class Connection:
    """A gRPC connection to one member of an etcd cluster.

    Calls raise `MetadataError`. A failed call moves the connection to the next member, and the caller retries.
    """

    def __init__(self, hosts: Sequence[str], runtime: Runtime, conf: Mapping[str, Any], timeout: float) -> None:
        self._runtime = runtime
        self._hosts = hosts
        self._index = runtime.random("etcd-endpoint").randrange(len(hosts))
        self._timeout = timeout
        self._tasks = TaskScope(runtime, "etcd-calls", on_error=lambda _name, _error: None)  # callers get the errors
        self.tls = _tls(conf)
        self._conf = conf
        self._credentials = _credentials(conf)
        self._token: str | None = None
        self._login = asyncio.Lock()
        self._channel: Channel | None = None
        self._calls: dict[asyncio.Task[Any], Callable[[], bool]] = {}
        """Whether each running call has been sent. Closing the channel does not interrupt one that is connecting."""
        self._in_flight = 0
        self.on_disconnect: Callable[[str], None] = lambda _reason: None

    async def close(self) -> None:
        await self._tasks.close()
        if self._channel is not None:
            self._channel.close()

    async def call(self, method: Method, request: Fields, *, write: bool = False, timeout: float | None = None) -> Any:
        """Send one message and return the response. With `write`, errors say whether it may have been applied."""
        message = method.request(**request)

        async def exchange(stream: Stream[Any, Any]) -> Any:
            await stream.send_message(message, end=True)
            response = await stream.recv_message()
            await stream.recv_trailing_metadata()
            if response is None:
                raise ConnectionError("the response is empty")
            return response

        self._in_flight += 1
        try:
            with suppress(_StaleToken):  # a JWT expires however much it is used; the request was not executed
                return await self.stream(method, exchange, write=write, timeout=timeout or self._timeout)
            return await self.stream(method, exchange, write=write, timeout=timeout or self._timeout)
        finally:
            self._in_flight -= 1

    async def stream(
        self,
        method: Method,
        use: Callable[[Stream[Any, Any]], Awaitable[T]],
        *,
        write: bool = False,
        timeout: float | None = None,
    ) -> T:
        """Open a gRPC stream, run `use` on it, and translate its errors to `MetadataError`."""
        headers = {"hasleader": "true"}  # a member without a leader fails the call instead of waiting
        if method is not AUTHENTICATE and (token := await self._authenticate()):
            headers["token"] = token
        channel, host, sent = self._current(), self._hosts[self._index], False

        async def run() -> T:
            nonlocal sent
            try:
                async with channel.request(
                    method.path, Cardinality.STREAM_STREAM, method.request, method.response, metadata=headers
                ) as stream:
                    await stream.send_request()
                    sent = True
                    return await use(stream)
            finally:
                if channel is not self._channel:
                    channel.close()  # it may have connected after the fail-over

        task = self._tasks.spawn(run(), name=method.path)
        self._calls[task] = lambda: sent
        try:
            await asyncio.wait([task], timeout=timeout)
        finally:
            del self._calls[task]
            task.cancel()
        error = task.exception() if task.done() and not task.cancelled() else TimeoutError("no response")
        if error is None:
            return task.result()
        if isinstance(error, MetadataError):
            raise error
        if isinstance(error, GRPCError) and (refusal := self._refusal(error, host, write)):
            raise refusal
        reason = f"{self._name(host)}: {self._describe(error)}"
        self._fail_over(channel, reason)
        if self._holder and (expiry := self._holder.expiry(self._runtime.wall_ms())):  # grpclib drops the TLS alert
            raise AccessDenied(expiry, maybe_applied=write and sent)
        raise ServiceUnavailable(reason, maybe_applied=write and sent)

    @property
    def url(self) -> str:
        """The current member's address, as `etcdctl` takes it."""
        host, port = self._address()
        return f"{'https' if self.tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"

    async def metrics(self) -> str:
        """Return the complete lines of the current member's metrics."""
        return (await self.page("/metrics")).rpartition("\n")[0]

    async def page(self, path: str) -> str:
        """Return the current member's response to an HTTP `GET`, or as much of it as arrives."""
        page = bytearray()
        with suppress(OSError, ConfigurationError):
            tls = _tls(self._conf)  # the context of `self.tls` selects HTTP/2
            async with asyncio.timeout(self._timeout / 2):  # leaves the caller time to do without
                reader, writer = await asyncio.open_connection(*self._address(), ssl=tls.current() if tls else None)
                try:
                    writer.write(f"GET {path} HTTP/1.0\r\nHost: {self._hosts[self._index]}\r\n\r\n".encode())
                    while len(page) < MAX_METRICS_BYTES and (data := await reader.read(1 << 16)):
                        page += data
                finally:
                    writer.transport.abort()
        return page.decode(errors="replace")

    def use(self, hosts: Sequence[str]) -> None:
        """Fail over among these addresses from now on. An open channel to another one stays until it fails."""
        current = self._hosts[self._index]
        self._hosts = hosts if current in hosts or self._channel is None else [*hosts, current]
        self._index = self._hosts.index(current) if current in self._hosts else self._index % len(hosts)

    @property
    def hosts(self) -> Sequence[str]:
        return self._hosts

    @property
    def host(self) -> str:
        return self._hosts[self._index]

    def move_to(self, host: str) -> bool:
        """Switch to one of `hosts`, which ends the watch stream. Return False instead while a call is in flight."""
        if self._in_flight or host not in self._hosts:
            return False
        self._switch(self._hosts.index(host))
        return True

    @property
    def _holder(self) -> Holder | None:
        return self.tls.holder() if self.tls else None

    def _address(self) -> tuple[str, int]:
        host, port = split_address(self.host)
        return host, port + GATEWAY_OFFSET if self._holder else port

    def _current(self) -> Channel:
        if self._tasks.closed:
            raise ServiceUnavailable("the metadata driver is closed")
        if self.tls and isinstance(self._channel, AbortingChannel) and self._channel.is_lost and not self._calls:
            self._switch(self._index)  # it would reconnect by itself, with a certificate that may have been replaced
        if self._channel is None:
            self._channel = self._new_channel()
        return self._channel

    def _new_channel(self) -> Channel:
        context = self.tls.current() if self.tls else None
        if context is not None:
            context.set_alpn_protocols(["h2"])
        return AbortingChannel(*self._address(), ssl=context)

    def _fail_over(self, channel: Channel, reason: str) -> None:
        if channel is self._channel and not self._tasks.closed:
            self._switch((self._index + 1) % len(self._hosts))
            self.on_disconnect(reason)

    def _switch(self, index: int) -> None:
        channel, self._channel, self._index = self._channel, None, index
        if channel is not None:
            channel.close()
        for task, is_sent in self._calls.items():
            if not is_sent():
                task.cancel()

    def forget_token(self) -> None:
        """Authenticate again before the next call."""
        self._token = None

    async def _authenticate(self) -> str | None:
        if self._credentials is not None and self._token is None:
            async with self._login:
                if self._token is None:
                    try:
                        self._credentials |= _credentials(self._conf) or {}  # the password file may have changed
                    except ConfigurationError as error:
                        log.warning("keeping the previous etcd password: %s", error)
                    try:
                        self._token = (await self.call(AUTHENTICATE, self._credentials)).token
                    except _AuthenticationOff:
                        self._token = ""  # lets an operator distribute passwords before `etcdctl auth enable`
        return self._token

    def _refusal(self, error: GRPCError, host: str, write: bool) -> MetadataError | None:
        """Translate an error that every etcd member would return, or return None if fail-over may help.

        etcd's API identifies errors only by their text.
        """
        if (reason := error.message or "").startswith(REFUSAL_PREFIX):
            return RoleRefused(reason) if error.status is Status.PERMISSION_DENIED else AccessDenied(reason)
        text = f"etcd at {host}: {error.message}"
        if "database space exceeded" in text:
            remedy = "compact and defragment etcd, or raise --quota-backend-bytes, then run `etcdctl alarm disarm`"
            return QuotaExceeded(f"{text}; {remedy}. `bookkeeper doctor` prints the commands", maybe_applied=write)
        if "requested lease not found" in text:
            return SessionLost(f"{text}; the session has expired")
        if any(part in text for part in ("request is too large", "too many operations", "message larger than max")):
            return RecordTooLarge(f"{text}; --max-request-bytes and --max-txn-ops must be at least etcd's defaults")
        if "authentication is not enabled" in text:
            return _AuthenticationOff(text)
        denied = any(part in text for part in _DENIED)
        if any(part in text for part in _STALE_TOKEN) or (denied and self._token == ""):
            self.forget_token()
            return _StaleToken(text)
        if denied:
            return AccessDenied(f"{text}; check etcdUser and its password, and grant it readwrite on the scope prefix")
        if error.status is Status.OUT_OF_RANGE or "too many requests" in text:  # a compacted snapshot, or overload
            return ServiceUnavailable(text)
        return None

    def _name(self, host: str) -> str:
        return f"etcd at {host}" + (f", through the gateway on port {gateway_port(host)}" if self._holder else "")

    def _describe(self, error: BaseException) -> str:
        if isinstance(error, GRPCError):
            if "no leader" in (text := error.message or error.status.name):
                return f"{text}; check that more than half of etcd's members run and reach each other"
            return text
        text = str(error) or type(error).__name__
        if isinstance(error, ConnectionRefusedError | TimeoutError):
            if self._holder:
                return f"{text}; check that the node is running, and its port {self._address()[1]} reachable from here"
            return f"{text}; check that etcd is running and reachable from here"
        hint = "check etcdCaFile, etcdCertFile and etcdKeyFile" if self.tls else "check whether etcd requires TLS"
        if self.tls and self.tls.options.key_store and self.tls.options.key_store == self.tls.options.trust_store:
            hint = "check the node and who has its port; after a replacement of the cluster's CA, ask for a new profile"
        return f"{text} (if this persists, {hint})"


class _StaleToken(ServiceUnavailable):
    """The authentication token has expired. The next call logs in again."""


class _AuthenticationOff(ServiceUnavailable):
    """The etcd server has authentication disabled."""


def _tls(conf: Mapping[str, Any]) -> TlsContext | None:
    authority, certificate, key = (conf.get(name) or None for name in ("etcdCaFile", "etcdCertFile", "etcdKeyFile"))
    if not (conf.get("etcdTls") or authority or certificate or key):
        return None
    if bool(certificate) != bool(key):
        raise ConfigurationError("etcdCertFile and etcdKeyFile must be set together")
    from ....security.tls import TlsContext, TlsOptions

    options = TlsOptions(key_store=key, certificate=certificate, trust_store=authority, refresh_seconds=1)
    return TlsContext(options, server=False)


def _credentials(conf: Mapping[str, Any]) -> Fields | None:
    user, password, path = (conf.get(name) or None for name in ("etcdUser", "etcdPassword", "etcdPasswordPath"))
    if bool(user) != bool(password or path):
        raise ConfigurationError("set etcdUser together with etcdPassword or etcdPasswordPath")
    if not user:
        return None
    from ....security.secret_files import secret

    return {"name": user, "password": secret(password, path)}
