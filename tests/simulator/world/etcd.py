"""A simulated etcd cluster, which the unmodified etcd driver reaches in place of its gRPC channels.

Raft is reduced to its cost and its guarantees. A write or a linearizable read travels from its member to the leader,
takes a round trip to a follower, and returns. A serializable read gets whatever its member has applied, however old.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, NamedTuple

from grpclib.const import Status
from grpclib.exceptions import GRPCError

from bookkeeper.metadata.stores.etcd import messages
from bookkeeper.metadata.stores.etcd.connection import Connection
from bookkeeper.metadata.stores.etcd.driver import EtcdDriver
from bookkeeper.metadata.stores.etcd.messages import Fields
from bookkeeper.metadata.uri import parse_service_uri
from bookkeeper.runtime import Runtime

from .world import World

STALE_READ = "etcd: a member served an old revision"


class _Value(NamedTuple):
    value: bytes = b""
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


_State = dict[bytes, _Value]


def _select(state: _State, span: Any) -> _State:
    if not span.range_end:
        return {span.key: state[span.key]} if span.key in state else {}
    return {key: state[key] for key in sorted(state) if span.key <= key < span.range_end}


def _holds(state: _State, condition: Any) -> bool:
    found = [*_select(state, condition).values()]
    if condition.target == messages.VALUE:
        return [each.value for each in found] == [condition.value]
    if condition.result == messages.LESS:
        return all(each.mod_revision < condition.mod_revision for each in found)
    return all(each.mod_revision == condition.mod_revision for each in found or [_Value()])


class SimulatedEtcd:
    """Has a member on each of the named machines. The members outlive those machines' other processes."""

    def __init__(self, world: World, members: Sequence[str]) -> None:
        self.members, self.leader = members, members[0]
        self.lagging: set[str] = set()
        """Members that catch up only when a request needs the quorum."""
        self.isolated: set[str] = set()
        """Members that have lost the leader without knowing it. Requests that need the quorum wait there."""
        self.down: set[str] = set()
        self.lost_response_chance = 0.0
        self.requests: Counter[tuple[str, str]] = Counter()
        """The number of transactions by client and member."""
        self._world, self._rng = world, world.rng_for("etcd")
        self._process = world.machine("etcd").start().incarnation
        self._history: list[_State] = [{}, {}]
        """The keys at each revision."""
        self._applied = dict.fromkeys(members, 1)
        self._leases: dict[int, tuple[int, asyncio.TimerHandle]] = {}
        self._lease_ids = count(1)
        self._term = 0
        self.streams: dict[_Stream, None] = {}

    def driver(self, runtime: Runtime, session_timeout_ms: int, members: Sequence[str] = ()) -> EtcdDriver:
        """Create a driver that knows these members, by default all."""
        etcd = self

        class Simulated(Connection):
            def _new_channel(self) -> Any:
                return _Channel(etcd, runtime.hostname(), self._address()[0])

        uri = parse_service_uri(f"etcd://{';'.join(f'{each}:2379' for each in members or self.members)}/ledgers")
        return EtcdDriver(uri, runtime, {}, session_timeout_ms=session_timeout_ms, connection_type=Simulated)

    def elect(self, leader: str) -> None:
        """Change the leader. Of the requests that wait for the former one, reads fail and writes get no response."""
        self.leader, self._term = leader, self._term + 1

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._world.spawn_on(self._process, work, "etcd")

    async def _travel(self, source: str, target: str) -> None:
        if source != target:
            await asyncio.sleep(self._world.link(source, target).sample_latency(self._rng))

    async def _respond(self, stream: _Stream, response: Fields | Exception) -> None:
        await self._travel(stream.member, stream.client)
        stream.responses.put_nowait(response)

    async def serve(self, stream: _Stream, request: Any) -> None:
        await self._travel(stream.client, stream.member)
        response: Fields | Exception | None
        try:
            response = await self._handle(stream, request)
        except GRPCError as error:
            response = error
        if response is not None:
            is_lost = self._rng.random() < self.lost_response_chance
            await self._respond(stream, ConnectionResetError() if is_lost else response)

    async def _handle(self, stream: _Stream, request: Any) -> Fields | None:
        member, term, reads_only = stream.member, self._term, stream.path == messages.RANGE.path
        if stream.path == messages.WATCH.path:
            return stream.change_watch(request)
        if stream.path == messages.TXN.path:
            self.requests[stream.client, member] += 1
            if all(each.range.serializable for each in request.success):
                if self._applied[member] < len(self._history) - 1:
                    self._world.sometimes(STALE_READ)
                return self._transact(request, self._applied[member])
            reads_only = all(each.HasField("range") for each in request.success)
        while {member, self.leader} & (self.isolated | self.down):
            await asyncio.sleep(0.05)
            if term != self._term:
                if reads_only:
                    raise GRPCError(Status.UNAVAILABLE, "etcdserver: leader changed")
                return None
        follower = next(each for each in self.members if each != self.leader)
        for hop in (member, self.leader), (self.leader, follower), (follower, self.leader):
            await self._travel(*hop)
        response, revision = self._execute(stream.path, request), len(self._history) - 1
        await self._travel(self.leader, member)
        self._apply(member, revision)
        return response

    def _execute(self, path: str, request: Any) -> Fields:
        revision = len(self._history) - 1
        if path == messages.TXN.path:
            return self._transact(request, revision)
        if path == messages.RANGE.path:
            return self._range(request, self._history[revision], revision)
        if path == messages.GRANT.path:
            return self._renew(next(self._lease_ids), request.ttl)
        assert path in (messages.KEEP_ALIVE.path, messages.REVOKE.path), path
        if request.id in self._leases:
            ttl, expiry = self._leases[request.id]
            expiry.cancel()
            if path == messages.KEEP_ALIVE.path:
                return self._renew(request.id, ttl)
            self._expire(request.id)
        return {}

    def _renew(self, lease: int, ttl: int) -> Fields:
        self._leases[lease] = ttl, self._world.loop.call_later(ttl, self._expire, lease)
        return {"id": lease, "ttl": ttl}

    def _expire(self, lease: int) -> None:
        del self._leases[lease]
        self._append({key: value for key, value in self._history[-1].items() if value.lease != lease})

    def _transact(self, request: Any, revision: int) -> Fields:
        state = self._history[revision].copy()
        succeeded = all(_holds(state, each) for each in request.compare)
        responses = [self._operate(each, state, revision) for each in request.success] if succeeded else []
        if changed := state != self._history[revision]:
            self._append(state)
        return {"header": {"revision": revision + changed}, "succeeded": succeeded, "responses": responses}

    def _operate(self, operation: Any, state: _State, revision: int) -> Fields:
        if operation.HasField("range"):
            return {"range": self._range(operation.range, state, revision)}
        if operation.HasField("put"):
            if (put := operation.put).lease and put.lease not in self._leases:
                raise GRPCError(Status.NOT_FOUND, "etcdserver: requested lease not found")
            state[put.key] = _Value(put.value, revision + 1, state.get(put.key, _Value()).version + 1, put.lease)
        for key in _select(state, operation.delete):
            del state[key]
        for nested in operation.txn.success:
            self._operate(nested, state, revision)
        return {}

    def _range(self, request: Any, state: _State, revision: int) -> Fields:
        if request.revision > revision:
            raise GRPCError(Status.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
        found = _select(self._history[request.revision] if request.revision else state, request)
        omitted = {"value": b"", "lease": 0} if request.keys_only else {}
        kvs = [{"key": key, **value._asdict(), **omitted} for key, value in found.items()][: request.limit or None]
        return {"header": {"revision": revision}, "kvs": kvs, "more": len(kvs) < len(found)}

    def _append(self, state: _State) -> None:
        self._history.append(state)
        for member in self.members:
            self.spawn(self._replicate(member, len(self._history) - 1))

    async def _replicate(self, member: str, revision: int) -> None:
        await self._travel(self.leader, member)
        if member not in self.lagging | self.isolated | self.down:
            self._apply(member, revision)

    def _apply(self, member: str, revision: int) -> None:
        for number in range(self._applied[member], revision):
            self._applied[member] = number + 1
            changed = dict(self._history[number].items() ^ self._history[number + 1].items())
            for stream in self.streams:
                for watch in stream.watches.values() if stream.member == member else ():
                    if events := [{"kv": {"key": key}} for key in _select(changed, watch)]:
                        self.spawn(self._respond(stream, {"watch_id": watch.watch_id, "events": events}))


class _Channel:
    """The part of grpclib's channel that the driver uses."""

    def __init__(self, etcd: SimulatedEtcd, client: str, member: str) -> None:
        self.etcd, self.client, self.member = etcd, client, member

    @asynccontextmanager
    async def request(self, path: str, *types: Any, **_: Any) -> AsyncIterator[_Stream]:
        stream = _Stream(self, path, types[-1])
        self.etcd.streams[stream] = None
        try:
            yield stream
        finally:
            del self.etcd.streams[stream]

    def close(self) -> None:
        for stream in self.etcd.streams:
            if stream.channel is self:
                stream.responses.put_nowait(ConnectionResetError())


class _Stream:
    """One gRPC call."""

    def __init__(self, channel: _Channel, path: str, response_type: Any) -> None:
        self.channel, self.client, self.member, self.path = channel, channel.client, channel.member, path
        self.responses: asyncio.Queue[Fields | Exception] = asyncio.Queue()
        self.watches: dict[int, Any] = {}
        self._response_type = response_type

    def change_watch(self, request: Any) -> Fields:
        if request.HasField("cancel"):
            self.watches.pop(request.cancel.id, None)
            return {"watch_id": request.cancel.id, "canceled": True}
        self.watches[request.create.watch_id] = request.create
        return {"watch_id": request.create.watch_id, "created": True}

    async def send_request(self) -> None:
        if self.member in self.channel.etcd.down:
            raise ConnectionRefusedError

    async def send_message(self, message: Any, **_: Any) -> None:
        self.channel.etcd.spawn(self.channel.etcd.serve(self, message))

    async def recv_message(self) -> Any:
        if isinstance(response := await self.responses.get(), Exception):
            raise response
        return self._response_type(**response)

    async def recv_trailing_metadata(self) -> None:
        """Return at once, because errors arrive in place of messages."""
