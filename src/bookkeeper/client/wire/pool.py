"""A client's connections to all bookies (spec client §12.4).

- Each bookie has `numChannelsPerBookie` connections per protocol version, opened on first use. A ledger always uses the
  same one, so a bookie receives its adds in order.
- A request uses v2 if v2 can express it, unless `protocol=v3`. A fencing read always uses v3: v2 responses have no
  transaction id, so a plain read's response could be mistaken for a fence (spec wire-protocol §2.7).
- Add responses are matched by ledger and entry id only. A second writer of the same ledger, such as a recovery,
  therefore gets its own connection.
- Requests have no timers of their own. One periodic check, driven by `AwakeClock`, fails all that are overdue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from ...config import ClientConfiguration
from ...errors import BKError, BookieUnavailableError, BookKeeperError, ClientClosedError, IllegalOpError, from_code
from ...metadata.api import BookieDirectory
from ...protocol.messages import (
    V2,
    V3,
    BatchReadRequest,
    Flags,
    ForceLedgerRequest,
    GetBookieInfoRequest,
    ReadRequest,
    Request,
    Response,
)
from ...runtime import Runtime, guarded
from ...types import BookieId, WriteFlag
from .add_channel import AddChannel, AddRoute, AddSink
from .calls import OnReply, ReadCall
from .connection import Connection
from .connection_v2 import V2Connection
from .connection_v3 import V3Connection
from .dialer import Dialer, OnFailure, ignore_failure
from .send_queue import SendScheduler

ISOLATED = -1
"""The connection number reserved for batch reads to bookies that may not support them. An old bookie disconnects on
such a read, which must not fail other requests. The connection is closed when idle."""

RECHECK_NAMES_SECONDS = 5.0
"""Interval between DNS lookups of connected bookies that did not state their id, to notice a change of address."""

CONGESTED = 2**31 - 1
"""The number of requests in flight that is reported for a bookie while a send buffer to it is full."""


class ConnectionPool:
    """Implements `context.BookieClient`, which documents the methods."""

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        discovery: BookieDirectory,
        *,
        on_failure: OnFailure = ignore_failure,
    ) -> None:
        """Create an empty pool. `on_failure` is called for each request that a bookie refuses or that times out."""
        self._config = config
        self._dialer = Dialer(runtime, config, discovery, on_failure)
        self._protocol = "v2" if config.useV2WireProtocol else config.protocol
        self._pool: dict[tuple[BookieId, int, int], Connection] = {}
        """The open connections, keyed by bookie, protocol version and ledger id modulo `numChannelsPerBookie`."""
        self._separate: list[Connection] = []
        """Connections outside the pool, each dedicated to one writer's adds to one bookie."""
        self._channels: dict[AddChannel, None] = {}
        self._closed = False
        self._recheck: asyncio.Task[None] | None = None
        self._recheck_at = 0.0
        self._clock = self._dialer.clock
        self._clock.on_tick = self._sweep
        base = config.readTimeout
        self.add_timeout = float(base if config.addEntryTimeoutSec is None else config.addEntryTimeoutSec)
        """The timeout of an add in seconds. Zero or less disables it."""
        self.read_timeout = float(base if config.readEntryTimeoutSec is None else config.readEntryTimeoutSec)

    @property
    def send_scheduler(self) -> SendScheduler:
        """Flushes the send queues of all connections."""
        return self._dialer.send_scheduler

    def start(self, instance_id: str | None = None) -> None:
        """Accept only bookies of the cluster `instance_id` from now on, and start renewing any Kerberos tickets."""
        self._dialer.instance_id = instance_id
        self._dialer.start()

    def watch_backlogs(self, on_backlog: Callable[[], None]) -> None:
        """Call `on_backlog` whenever a bookie may be falling behind with its adds."""
        self._dialer.on_backlog = on_backlog

    def handshake_failure(self, bookies: Iterable[BookieId]) -> str:
        failures = self._dialer.handshake_failures
        return next((f"bookie {bookie}: {failures[bookie]}" for bookie in bookies if bookie in failures), "")

    def failed_handshake_recently(self, bookie: BookieId) -> bool:
        """Whether a handshake with the bookie failed within `AVOID_SECONDS`, so that new ensembles should avoid it."""
        return self._dialer.failed_handshake_recently(bookie)

    # --- versions ---

    def add_version(self, write_flags: WriteFlag) -> int:
        if self._protocol == "v3":
            return V3
        if not write_flags:
            return V2
        if self._protocol == "v2":
            raise IllegalOpError("write flags do not exist in protocol v2")
        return V3

    @property
    def read_version(self) -> int:
        return V3 if self._protocol == "v3" else V2

    @property
    def v2_only(self) -> bool:
        return self._protocol == "v2"

    def _version_for(self, message: Request) -> int:
        if isinstance(message, BatchReadRequest):
            return V2
        if isinstance(message, ReadRequest) and self._protocol != "v3":
            plain = not message.flags & (Flags.DO_FENCING | Flags.ENTRY_PIGGYBACK) and message.previous_lac is None
            return V2 if plain and not message.master_key else V3
        if isinstance(message, ForceLedgerRequest) and self._protocol == "v2":
            raise IllegalOpError("force does not exist in protocol v2", ledger_id=message.ledger_id)
        return V3

    # --- adds ---

    def open_add_channel(self, bookie: BookieId, ledger_id: int, sink: AddSink, *, version: int) -> AddChannel:
        channel = AddChannel(bookie, ledger_id, sink, version, self._bind, self._channels.pop)
        self._channels[channel] = None
        return channel

    def _bind(self, channel: AddChannel) -> AddRoute | None:
        """Choose a connection for `channel`, one writer's adds to one bookie, and return their tracker on that
        connection. If the client is closed, fail `channel` and return None."""
        if self._closed:
            asyncio.get_running_loop().call_soon(channel.lose, ClientClosedError(ledger_id=channel.ledger_id))
            return None
        connection = pooled = self._connection(channel.bookie, channel.version, channel.ledger_id)
        if channel.ledger_id in connection.routes:
            connection = self._new_connection(channel.bookie, channel.version)
            self._separate.append(connection)
            connection.close_when_idle = True
        route = AddRoute(connection, channel, channel.ledger_id)
        route.witness = pooled if connection is pooled or pooled.dialled else None  # a force uses the pooled one
        connection.add_route(route)
        return route

    # --- other requests ---

    async def request(self, bookie: BookieId, message: Request, *, timeout: float | None = None) -> Response:
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()

        def done(code: int, response: Response | None) -> None:
            if future.done():
                return
            if response is not None:
                future.set_result(response)
            else:
                future.set_exception(self._failure(code, bookie, message))

        self.call(bookie, message, timeout, done)
        return await future

    def call(
        self, bookie: BookieId, message: Request, timeout: float | None, done: OnReply, *, isolated: bool = False
    ) -> None:
        if timeout is None:
            timeout = (
                self._config.getBookieInfoTimeoutSecs
                if isinstance(message, GetBookieInfoRequest)
                else self.read_timeout
            )
        version = self._version_for(message)
        number = ISOLATED if isolated else self._number(getattr(message, "ledger_id", 0))
        connection = self._numbered(bookie, version, number)
        connection.request(message, self._clock.deadline(timeout), done)

    def read_entries(self, ledger_id: int, entry_ids: Sequence[int], call: ReadCall) -> None:
        call.deadline = self._clock.deadline(self.read_timeout)
        self._connection(call.bookie, self.read_version, ledger_id).read_entries(ledger_id, entry_ids, call)

    def push_connection(self, bookie: BookieId, ledger_id: int) -> Connection | None:
        connection = None if self._closed else self._connection(bookie, V3, ledger_id)  # the one of the long polls
        return connection if connection is not None and connection.pushes else None

    def _failure(self, code: int, bookie: BookieId, message: Request) -> BKError:
        ledger_id = getattr(message, "ledger_id", None)
        return from_code(code, ledger_id=ledger_id, entry_id=getattr(message, "entry_id", None), bookie=bookie)

    def pending(self, bookie: BookieId) -> int:
        """Return the number of requests in flight to a bookie, or `CONGESTED` if one of its send buffers is full."""
        mine = [connection for connection in self.connections if connection.bookie == bookie]
        if not all(connection.writable for connection in mine):
            return CONGESTED
        return sum(connection.outstanding for connection in mine)

    # --- the pool ---

    def _connection(self, bookie: BookieId, version: int, ledger_id: int) -> Connection:
        return self._numbered(bookie, version, self._number(ledger_id))

    def _number(self, ledger_id: int) -> int:
        return ledger_id % self._config.numChannelsPerBookie

    def _numbered(self, bookie: BookieId, version: int, number: int) -> Connection:
        if self._closed:
            raise ClientClosedError
        key = (bookie, version, number)
        connection = self._pool.get(key)
        if connection is None:
            connection = self._pool[key] = self._new_connection(bookie, version)
        return connection

    def _new_connection(self, bookie: BookieId, version: int) -> Connection:
        make = V2Connection if version == V2 else V3Connection
        self._clock.start()
        return make(self._dialer, bookie, self._connection_closed)

    def _connection_closed(self, connection: Connection) -> None:
        for key, pooled in self._pool.items():
            if pooled is connection:
                del self._pool[key]
                return
        self._separate.remove(connection)

    @property
    def connections(self) -> list[Connection]:
        """All connections that are connecting or connected."""
        return [*self._pool.values(), *self._separate]

    async def drop_if_moved(self, bookie: BookieId) -> None:
        """Close the connections to an address that the bookie no longer publishes."""
        connected = [(each, each.dialled) for each in self.connections if each.bookie == bookie and each.dialled]
        if not connected:
            return
        try:
            target = await self._dialer.locate(bookie)
        except BookKeeperError:
            return  # unknown for now; a dead connection is also closed by its silence
        for connection, dialled in connected:
            if (dialled.host, dialled.port) != (target.host, target.port):
                connection.lose(
                    BookieUnavailableError(f"the bookie moved to {target.host}:{target.port}", bookie=bookie)
                )

    async def _recheck_names(self) -> None:
        """Resolve host names again, and close the connections to outdated addresses. Connections whose bookie stated
        its id in the handshake are exempt."""
        by_host: dict[str, list[Connection]] = {}
        for each in self.connections:
            if each.dialled and not each.dialled.confirmed and each.peer_address not in (None, each.dialled.host):
                by_host.setdefault(each.dialled.host, []).append(each)
        for host, connections in by_host.items():
            try:
                addresses = await self._dialer.runtime.network.resolve_all(host)
            except OSError:
                continue  # an outage of DNS must not end working connections
            for each in connections:
                if each.peer_address not in (None, *addresses):
                    why = f"{host} no longer resolves to {each.peer_address}"
                    each.lose(BookieUnavailableError(why, bookie=each.bookie))

    def _sweep(self) -> None:
        connections = self.connections
        if not connections:
            self._clock.stop()
        add_timeout = self._clock.ticks(self.add_timeout)
        for connection in connections:
            with guarded(f"timeouts of requests to bookie {connection.bookie}"):
                connection.sweep(add_timeout)
        for (bookie, _, number), connection in list(self._pool.items()):
            if number == ISOLATED and not connection.outstanding:
                connection.close(ClientClosedError(bookie=bookie))
        now = self._dialer.runtime.now()
        if now >= self._recheck_at and (self._recheck is None or self._recheck.done()):
            self._recheck_at = now + RECHECK_NAMES_SECONDS
            if any(each.dialled and not each.dialled.confirmed for each in connections):
                self._recheck = self._dialer.tasks.spawn(self._recheck_names(), name="host names of bookies")

    def stop_writers(self) -> None:
        """Fail all writers with `ClientClosedError`, and refuse new requests. Adds in flight are still sent."""
        if not self._closed:
            self._closed = True
            for channel in list(self._channels):
                with guarded("stopping a writer of a closed client"):
                    channel.end(ClientClosedError(ledger_id=channel.ledger_id, bookie=channel.bookie))

    async def close(self) -> None:
        """Close all connections. Requests in flight and all writers fail with `ClientClosedError`. Idempotent."""
        self._clock.stop()
        self.stop_writers()
        for connection in self.connections:
            connection.close(ClientClosedError(bookie=connection.bookie))
        await self._dialer.close()
