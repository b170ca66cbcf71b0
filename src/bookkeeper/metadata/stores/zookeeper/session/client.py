"""An asyncio client for one ZooKeeper session, with retries, batching and a check of the cluster's identity.

**Threads.** kazoo runs the connection on its own threads, whose callbacks only post to the event loop. The loop never
blocks on kazoo: operations use its `*_async` calls, and starting and stopping run on a worker.

**Outcomes.** `NoNode`, `NodeExists`, `BadVersion` and `NotEmpty` are responses. After a lost connection, an expired
session or a timeout, the operation is retried within `zkRetryBackoff*`. Later responses then carry `after_unknown`,
because the earlier attempt may have been applied, and the caller must resolve that (spec metadata §12.1). kazoo's own
retries are disabled, because they would hide it.

**Flow control.** kazoo gets no request while disconnected, and never more than `max_in_flight`. It can lose a request
when a session expires, so each one also times out after one session timeout.

**Session.** The states are CONNECTED, SUSPENDED, and then either CONNECTED again or LOST and a new session.
`generation` counts lost sessions. A response can overtake the event that its session is lost, because they come from
different threads. So an ephemeral node counts as created only if the generation has not changed. The *session deadline*
is one session timeout after the last request that the server is known to have received. After it, the session's
ephemerals may already have other owners.

**Freshness.** A follower may lag behind the leader. Listings, and reads that find no node, therefore count only after
`sync`, and only if the INSTANCEID node was the same before and after the read.

**Identity.** Every attempt is checked against the pinned instance id. A watch keeps the known id current. It is read
again, after `sync`, following a reconnect and before any persistent node is overwritten or deleted.

**Batching.** Concurrent calls share their `sync` and identity check (`Batcher`), and their requests (`multi`).

**Watches** are one-shot hints to read again. All subscribers of a node share one `WatchPoint`, which is removed from
the server when the last one leaves. A lost connection fires all watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from kazoo import exceptions as kz
from kazoo.hosts import collect_hosts
from kazoo.protocol import serialization as wire
from kazoo.protocol.paths import normpath
from kazoo.protocol.states import KazooState
from kazoo.retry import KazooRetry
from kazoo.security import CREATOR_ALL_ACL, OPEN_ACL_UNSAFE, READ_ACL_UNSAFE

from .....errors import MetadataError, NotInitialized, RecordTooLarge, ServiceUnavailable, SessionLost
from .....runtime.api import Runtime, Workers
from .....runtime.tasks import TaskScope
from .....runtime.waiting.rate_limit import RateLimit
from ....tree import Create, Delete, Operation, Write
from ...batching import Batch, Batcher, waiting
from ...identity import ClusterMismatch, ClusterPin
from ..credentials import Credentials
from ..settings import ZooKeeperSettings
from .children import Kazoo
from .deadline import SessionDeadline
from .handshake import KAZOO_LOG, AuthenticatedConnection
from .in_flight import InFlight
from .keepalive import KeepAliveHandler
from .multi import ALONE, MAX_BATCH_BYTES, Changes, Multi
from .removewatches import RemoveWatches, WatchKind
from .watch_point import Changed, WatchPoint

log = logging.getLogger(__name__)

T = TypeVar("T")

RECONNECT_START_SECONDS = 0.05
RECONNECT_MAX_SECONDS = 1.0
"""The pause between connection attempts grows from the first to the second, or to a tenth of the session timeout."""

MIN_CONNECT_TIMEOUT_SECONDS = 1.0
"""The lower bound of `_connect_timeout`."""

RETRY_FLOOR_SECONDS = 0.02
"""Shortest pause before an operation is tried again although the connection is up; doubles with each attempt."""

CLOSE_SECONDS = 2.0
"""How long `close` waits for the server to confirm the end of the session."""

REQUEST_OVERHEAD = 512
"""Bytes of a request besides paths and data, at most: headers, lengths, flags, and the owner that an ACL names."""

OPERATION_OVERHEAD = 48
"""Bytes that an operation adds to a transaction besides path and data. A create is the largest: header 9, two lengths
8, the open ACL 27, flags 4. With security on, the server expands the ACL, and `REQUEST_OVERHEAD` is used instead."""

ANY_VERSION = -1

PERSISTENT, EPHEMERAL_SEQUENTIAL = 0, 3
"""Flags of a create request."""


class Stat(Protocol):
    """The fields of a znode's stat structure that the driver uses."""

    czxid: int
    mzxid: int
    ctime: int
    version: int
    cversion: int
    pzxid: int
    ephemeralOwner: int  # noqa: N815  (ZooKeeper's name)
    numChildren: int  # noqa: N815


class Refused(MetadataError):
    """ZooKeeper rejected an operation. With `after_unknown`, an earlier attempt of the same call may have been
    applied."""

    def __init__(self, path: str, after_unknown: bool = False) -> None:
        super().__init__(f"{type(self).__name__}: {path}")
        self.path = path
        self.after_unknown = after_unknown
        self.step = 0
        """The index of the rejected operation in a transaction."""


class NoNode(Refused):
    """There is no such node (for a create: no such parent)."""


class NodeExists(Refused):
    """The node exists already."""


class BadVersion(Refused):
    """The node's version is not the expected one."""


class NotEmpty(Refused):
    """The node has children."""


class Denied(ServiceUnavailable):
    """ZooKeeper responded with an error that is not a `Refused`, such as a missing permission."""

    @property
    def after_unknown(self) -> bool:
        return self.maybe_applied


_REFUSALS: tuple[tuple[type[Exception], type[Refused]], ...] = (
    (kz.NoNodeError, NoNode),
    (kz.NodeExistsError, NodeExists),
    (kz.BadVersionError, BadVersion),
    (kz.NotEmptyError, NotEmpty),
)

_IDENTITIES = "the Client section of saslJaasConfigFile, zkTlsKeyStore, zkAuth or zkAclId"
_REMEDIES = {
    kz.NoAuthError: f"; the node's ACL excludes this client: use its creator's identity ({_IDENTITIES})",
    kz.InvalidACLError: f"; zkEnableSecurity needs an identity ({_IDENTITIES})",
    kz.SessionClosedRequireSaslError: f"; the server requires authentication ({_IDENTITIES})",
}

_NO_RESPONSE = (
    kz.ConnectionLoss,
    kz.OperationTimeoutError,
    kz.RequestTimeoutError,
    kz.SessionMovedError,
    kz.SessionExpiredError,
    kz.ThrottledOpError,
    kz.ConnectionDropped,
    TimeoutError,
)


class SessionObserver(Protocol):
    """Receives a ZooKeeper session's events, in order, on the event loop."""

    def connected(self) -> None:
        """Called when the client has connected, with a new session or the surviving one."""

    def suspended(self) -> None: ...

    def deadline_passed(self) -> None:
        """Called when the session deadline passes while disconnected. Its locks may no longer be relied on."""

    def lost(self) -> None:
        """Called when the session has expired, and its ephemeral nodes are gone."""


@dataclass(frozen=True, slots=True)
class Session:
    """Identifies one ZooKeeper session: its id, and how many sessions this client had lost before it."""

    generation: int
    id: int


@dataclass(frozen=True, slots=True)
class Instance:
    """The identity of the cluster that was found at the ledgers root."""

    id: str | None
    """None if there is no root; empty if the root has no instance id."""
    write_id: int = 0
    """The transaction that wrote the id. It changes when the same cluster is removed and restored."""


class ZooKeeper:
    """One session with a ZooKeeper ensemble. All methods belong to the event loop that `open` ran on."""

    def __init__(
        self,
        hosts: str,
        root: str,
        settings: ZooKeeperSettings,
        credentials: Credentials,
        runtime: Runtime,
        observer: SessionObserver,
    ) -> None:
        self.root = root
        """The ledgers root path. Missing parents are created only below it."""
        self._settings = settings
        self._runtime = runtime
        self._observer = observer
        self._random = runtime.random("zookeeper-retry")
        self._timeout = settings.timeout_ms / 1000
        self._acl = CREATOR_ALL_ACL if settings.secure else OPEN_ACL_UNSAFE
        self._stream_acl = CREATOR_ALL_ACL + READ_ACL_UNSAFE if credentials.has_acl_id else self._acl
        self.operation_overhead = REQUEST_OVERHEAD if settings.secure or credentials.has_acl_id else OPERATION_OVERHEAD
        self.batch_bytes = min(MAX_BATCH_BYTES, settings.max_packet - REQUEST_OVERHEAD)
        """The most bytes of operations to combine in one request."""
        connect_timeout = _connect_timeout(self._timeout, servers=len(collect_hosts(hosts)[0]))
        self._handler = KeepAliveHandler(runtime.now, connect_timeout, credentials.tls)
        self._kazoo = self._new_client(hosts, credentials)
        self._uses_tls = credentials.tls is not None
        self._rejections: dict[str, str] = {}  # by server: why TLS or authentication failed since the last connection
        self._connecting: asyncio.Timeout | None = None
        self._executor: Workers | None = None  # None: not opened
        self._points: dict[tuple[WatchKind, str], WatchPoint] = {}
        self._in_flight = InFlight(settings.max_in_flight)
        self._rate = RateLimit(runtime, settings.requests_per_second)
        self._ready = asyncio.Event()
        self._closing = False
        self._deadline = SessionDeadline(runtime, observer.deadline_passed)
        self.pin = ClusterPin()
        self._instance: Instance | None = None  # None: it must be read again
        self.instance_outdated = asyncio.Event()
        """Set, and replaced by a new event, whenever the instance id may have changed."""
        self.generation = 0
        """How many sessions were lost so far."""
        self.session_id: int | None = None

    def _new_client(self, hosts: str, credentials: Credentials) -> Any:
        client = Kazoo(
            hosts=hosts,
            timeout=self._timeout,
            handler=self._handler,
            logger=KAZOO_LOG,
            connection_retry=KazooRetry(
                max_tries=-1,
                delay=RECONNECT_START_SECONDS,
                max_delay=min(RECONNECT_MAX_SECONDS, self._timeout / 10),
                max_jitter=0.4,
            ),
            command_retry=KazooRetry(max_tries=0),
        )
        client._connection = AuthenticatedConnection(client, credentials, partial(self._post, self._rejected))
        client.add_listener(self._on_state)
        return client

    # --- lifecycle ---

    async def open(self) -> None:
        """Connect to ZooKeeper. Raises `ServiceUnavailable` if no session is established within one session timeout."""
        self._loop = asyncio.get_running_loop()
        self._executor = self._runtime.workers("zookeeper")
        self._tasks = TaskScope(self._runtime, "zookeeper")
        self._multi = Multi(self._tasks, self._send, self._settings.max_packet - REQUEST_OVERHEAD)
        self._missing_parents: Batcher[str] = Batcher(self._tasks, self._create_parents, driver_closed)
        self._share_checks()
        await self._executor.submit(self._kazoo.start_async)
        try:
            await self._first_connection()
            with contextlib.suppress(ServiceUnavailable):  # the first operation then pins the cluster, or reports it
                self.pin.check((await self.instance(attempts=1)).id)
        except BaseException:
            await self.close()
            raise

    async def _first_connection(self) -> None:
        try:
            async with asyncio.timeout(self._timeout) as self._connecting:
                await self._ready.wait()
        except TimeoutError:
            if self._rejections:
                raise ServiceUnavailable(f"cannot connect to ZooKeeper: {self._why_down()}") from None
            hint = "check that this is its secureClientPort, and that it accepts zkTlsKeyStore"
            raise ServiceUnavailable(
                f"no ZooKeeper server answered within {self._timeout:g} s at {self.addresses}; "
                f"{hint if self._uses_tls else 'if it is running and requires TLS, set zkTls'}"
            ) from None
        finally:
            self._connecting = None

    def _rejected(self, server: str, cause: str) -> None:
        """Record a TLS or authentication failure. `open` stops waiting once every server has failed."""
        self._rejections[server] = cause
        deadline = self._connecting
        if deadline is not None and not deadline.expired() and len(self._rejections) >= len(self._kazoo.hosts):
            deadline.reschedule(self._loop.time())

    def _why_down(self) -> str:
        return "; ".join(f"{server}: {cause}" for server, cause in self._rejections.items()) or "the connection is down"

    async def close(self) -> None:
        """End the session: pending operations fail, ephemerals vanish, watches fire a last time. Idempotent."""
        if self._closing:
            return
        close_seconds = CLOSE_SECONDS if self.connected else 0.0
        self._closing = True
        self._deadline.end()
        self._ready.set()  # wakes the callers that wait for a connection, so that they fail
        self._in_flight.fail_all(kz.ConnectionLoss())
        for point in list(self._points.values()):
            point.fire()
        if self._executor is not None:
            await self._tasks.close()
            timer = self._runtime.call_later(close_seconds, self._handler.abort)
            await self._executor.submit(self._stop_kazoo)
            timer.cancel()
            await self._executor.close()

    def _stop_kazoo(self) -> None:
        """Stop kazoo and join its threads. Blocks, so it runs on the worker."""
        self._kazoo.stop()
        self._kazoo.close()

    @property
    def addresses(self) -> str:
        """The ZooKeeper servers, as a connect string."""
        return ",".join(f"{host}:{port}" for host, port in self._kazoo.hosts)

    @property
    def connected(self) -> bool:
        return self._ready.is_set() and not self._closing

    def closed(self) -> bool:
        return self._closing

    @property
    def session(self) -> Session:
        """The current session. Raises `SessionLost` if there is none, or if its deadline has passed."""
        session = self.session_in_any_state()
        if session is None or self._deadline.passed:
            raise SessionLost("there is no ZooKeeper session at the moment")
        return session

    def session_in_any_state(self) -> Session | None:
        """Return the current session even if its deadline has passed, or None if there is none."""
        return None if self.session_id is None else Session(self.generation, self.session_id)

    def owns(self, stat: Stat) -> bool:
        """Whether an ephemeral node belongs to our session."""
        return self.session_id is not None and stat.ephemeralOwner == self.session_id

    # --- session events ---

    def _post(self, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call on the event loop from one of kazoo's threads."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(call, *args)

    def _on_state(self, state: str) -> None:
        """Forward a change of the connection state to the event loop. Runs on kazoo's thread, and must not block."""
        client_id = self._kazoo.client_id
        self._post(self._state_changed, state, client_id[0] if client_id else None, self._handler.last_contact)

    def _state_changed(self, state: str, session_id: int | None, last_contact: float) -> None:
        if self._closing:
            return
        self._forget_instance()
        if state == KazooState.CONNECTED:
            self._deadline.end()
            self._rejections.clear()
            self.session_id = session_id
            self._ready.set()
            self._observer.connected()
        elif state == KazooState.SUSPENDED:
            self._ready.clear()
            self._deadline.start(last_contact + self._granted_timeout())
            self._observer.suspended()
        else:
            self._ready.clear()
            self._deadline.end()
            self.generation += 1
            self.session_id = None
            self._share_checks()  # new calls must not queue behind a request that kazoo has lost
            self._observer.lost()

    def _granted_timeout(self) -> float:
        """Return the session timeout that the server granted, in seconds. It is at most the requested one."""
        limit = self._handler.write_limit
        return self._timeout if limit is None else min(self._timeout, limit * len(self._kazoo.hosts))

    def accept_older_servers(self) -> None:
        """Allow reconnecting to an ensemble restored from a snapshot, which refuses clients that have seen later
        transactions. A lagging follower is harmless: the identity check syncs before the next operation."""
        self._kazoo.last_zxid = 0

    # --- freshness and identity ---

    async def instance(self, *, attempts: int | None = None) -> Instance:
        """Read the identity of the cluster at the root, whether or not it is the pinned one."""
        found: Instance = await self._retry(self.root, partial(self._read_instance, sync=True), attempts=attempts)
        return found

    def _share_checks(self) -> None:
        """Create the batchers through which concurrent callers share a `sync` or a read of the instance id."""
        lock = asyncio.Lock()

        def shared(read: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
            batcher: Batcher[None] = Batcher(self._tasks, lambda _: read(), kz.ConnectionLoss, lock=lock)
            return partial(batcher.submit, None)

        self._shared_sync = shared(self._catch_up)
        self._shared_instance = shared(partial(self._read_instance, sync=False))
        self._shared_fresh_instance = shared(partial(self._read_instance, sync=True))

    async def _catch_up(self) -> None:
        """Wait until our server has applied everything that the leader has committed."""
        await self._attempt(lambda: self._kazoo.sync_async(self.root))

    async def _read_instance(self, *, sync: bool) -> Instance:
        path, outdated = f"{self.root}/INSTANCEID", self.instance_outdated
        if sync:
            await self._catch_up()
        found = None
        while found is None:
            try:
                data, stat = await self._attempt(lambda: self._kazoo.get_async(path, watch=self._on_instance_event))
                found = Instance((data or b"").decode(errors="replace"), stat.mzxid)
            except kz.NoNodeError:
                root = await self._attempt(lambda: self._kazoo.exists_async(self.root))
                if await self._attempt(lambda: self._kazoo.exists_async(path, watch=self._on_instance_event)) is None:
                    found = Instance(None) if root is None else Instance("", root.czxid)
        if not outdated.is_set() and (sync or self._instance is not None):
            self._instance = found
        return found

    def _on_instance_event(self, _event: object) -> None:
        """Invalidate the cached instance id when its watch fires. Runs on kazoo's thread."""
        self._post(self._forget_instance)

    def _forget_instance(self) -> None:
        self._instance = None
        self.instance_outdated.set()
        self.instance_outdated = asyncio.Event()

    async def _check_instance(self, *, fresh: bool = False) -> Instance:
        """Return the cluster's identity, cached unless `fresh`. Raises `ClusterMismatch` if it is not the pinned
        one."""
        found = self._instance
        if fresh or found is None or found.id != self.pin.instance_id:
            found = await self._shared_fresh_instance()
        self.pin.check(found.id)
        return found

    async def _read(self, submit: Callable[[], Any], fresh: bool, request: Any) -> Any:
        """Make one attempt to read a node, and return None if it does not exist.

        A missing node, or a `fresh` read, counts only after a `sync` and if the instance id did not change meanwhile.
        """

        async def read() -> Any:
            try:
                if request is not None:
                    result = await self._multi.reads.submit(request, len(request.path.encode()) + OPERATION_OVERHEAD)
                    if result is not ALONE:
                        return result
                return await self._attempt(submit)
            except kz.NoNodeError:
                return None

        before = await self._check_instance()
        if not fresh and (result := await read()) is not None:
            return result
        return await self._read_synced(read, before)

    async def _read_synced(self, read: Callable[[], Awaitable[T]], before: Instance) -> T:
        """Run `read` after a `sync`, and again until the instance id is the same before and after it."""
        while True:
            await self._shared_sync()
            result = await read()
            after = await self._shared_instance()
            self.pin.check(after.id)
            if after == before:
                return result
            before = after

    # --- operations ---

    async def get(self, path: str, changed: Changed | None = None, *, fresh: bool = False) -> tuple[bytes, Stat]:
        """Read a node's data and stat. `changed` is called once when the node may have changed. Raises `NoNode`."""
        data, stat = await self._watched(WatchKind.DATA, path, changed, "get_async", fresh)
        return data or b"", stat

    async def has_data(self, path: str, data: bytes, version: int | None = None) -> bool:
        """Return whether a node has this data, and `version` if given, as after a write whose response was lost."""
        try:
            stored, stat = await self.get(path)
        except NoNode:
            return False
        return stored == data and version in (None, stat.version)

    async def get_batched(self, requests: Sequence[Any], *, fresh: bool = False) -> Sequence[Any]:
        """Send kazoo's `GetData` and `GetChildren` requests in order, with `multiRead`, and return their results.

        The result for a missing node is None if `fresh`. Otherwise it is `ALONE`, as for any request that was refused
        or not executed: only `get` or `children` can settle it.
        """

        async def read() -> Sequence[Any]:
            submit = self._multi.reads.submit
            reads = [submit(request, len(request.path.encode()) + OPERATION_OVERHEAD) for request in requests]
            results = await asyncio.gather(*reads, return_exceptions=True)
            for index, result in enumerate(results):
                if isinstance(result, _NO_RESPONSE):
                    raise result
                if isinstance(result, BaseException):
                    results[index] = None if fresh and isinstance(result, kz.NoNodeError) else ALONE
            return results

        async def attempt() -> Sequence[Any]:
            await self._rate.take(len(requests) - 1)
            before = await self._check_instance()
            return await (self._read_synced(read, before) if fresh else read())

        found: Sequence[Any] = await self._retry(requests[0].path, attempt)
        return found

    async def get_page(self, paths: Sequence[str]) -> list[tuple[bytes, int] | None]:
        """Read the data and creation times of many nodes at the least cost. None stands for a node that was not read:
        only `get` can tell whether it is absent."""

        async def attempt() -> list[tuple[bytes, int] | None]:
            await self._rate.take(len(paths) - 1)
            await self._check_instance()
            return await self._multi.read_page(paths)

        nodes: list[tuple[bytes, int] | None] = await self._retry(paths[0], attempt)
        return nodes

    async def exists(self, path: str, changed: Changed | None = None) -> Stat | None:
        """Return a node's stat, or None if it does not exist. `changed` is called once on a change, creation
        included."""
        stat: Stat | None = await self._watched(WatchKind.DATA, path, changed, "exists_async")
        return stat

    async def children(self, path: str, changed: Changed | None = None, *, sync: bool = True) -> tuple[list[str], Stat]:
        """Return a node's sorted child names and its stat. With `sync`, they are as current as the leader's. Raises
        `NoNode`."""
        names, stat = await self._watched(
            WatchKind.CHILDREN, path, changed, "get_children_async", sync, include_data=True
        )
        return sorted(names), stat

    async def create(self, path: str, data: bytes = b"", *, ephemeral: bool = False) -> None:
        """Create a node. Raises `NodeExists`, `NoNode` (parent)."""
        size = self._check_size([(path, data)])
        acl = self._acl
        await self._call(
            path,
            lambda: self._kazoo.create_async(path, data, acl=acl, ephemeral=ephemeral),
            None if ephemeral else wire.Create(path, data, acl, PERSISTENT),
            size,
            ephemeral=ephemeral,
        )

    async def create_sequential(
        self, prefix: str, data: bytes = b"", *, retry: bool = True, stream: bool = False
    ) -> str:
        """Create an ephemeral sequential node, and return its path. Raises `NoNode` without a parent.

        A retry after an unknown outcome may leave an extra node. Without `retry`, such an outcome raises
        `ServiceUnavailable(maybe_applied=True)` instead, so that the caller can clean up.
        """
        size = self._check_size([(prefix, data)])
        acl = self._acl_for(stream)
        path: str = await self._call(
            prefix,
            lambda: self._kazoo.create_async(prefix, data, acl=acl, ephemeral=True, sequence=True),
            wire.Create(prefix, data, acl, EPHEMERAL_SEQUENTIAL),
            size,
            ephemeral=True,
            attempts=None if retry else 1,
        )
        return path

    async def ensure(self, path: str) -> None:
        """Create an empty node and its parents, unless they exist. Raises `NotInitialized` without the ledgers root."""
        await self.create_with_parents(path, exist_ok=True)

    async def create_with_parents(
        self, path: str, data: bytes = b"", *, ephemeral: bool = False, exist_ok: bool = False
    ) -> None:
        """Create a node and its missing parents. Raises `NodeExists` unless `exist_ok`.

        It starts over if another client deletes a parent meanwhile, as happens to empty ledger directories. It never
        creates the ledgers root, and raises `NotInitialized` if that is missing.
        """
        if len(path) <= len(self.root):
            raise NotInitialized(f"there is no cluster at {self.root}")
        unknown = False
        while True:
            try:
                return await self.create(path, data, ephemeral=ephemeral)
            except NodeExists as error:
                if exist_ok:
                    return None
                raise NodeExists(path, unknown or error.after_unknown) from None
            except NoNode as error:
                unknown = unknown or error.after_unknown
                await self.create_parent(path)

    async def create_parent(self, path: str) -> None:
        """Create a node's missing parents. Raises `NotInitialized` without the ledgers root."""
        await self._missing_parents.submit(path.rpartition("/")[0])

    async def _create_parents(self, batch: Batch[str]) -> None:
        """Create each directory once, however many concurrent creates found it missing."""
        for path in dict.fromkeys(batch.values()):
            try:
                await self.ensure(path)
            except MetadataError as error:
                for future, wanted in waiting(batch).items():
                    if wanted == path:
                        future.set_exception(error)

    async def set(self, path: str, data: bytes, version: int = ANY_VERSION) -> Stat:
        """Write a node's data, and return its new stat. Raises `BadVersion` and `NoNode`."""
        request, size = wire.SetData(path, data, version), self._check_size([(path, data)])
        stat: Stat = await self._call(
            path, lambda: self._kazoo.set_async(path, data, version), request, size, destroys=True
        )
        return stat

    async def delete(self, path: str, version: int = ANY_VERSION, *, session: Session | None = None) -> None:
        """Delete a node. Raises `NoNode`, `BadVersion` and `NotEmpty`.

        With `session`, it deletes only that session's ephemeral node, and raises `SessionLost` once the session has
        ended.
        """

        def submit() -> Any:
            return self._kazoo.delete_async(path, version)

        if session is None:
            await self._call(path, submit, wire.Delete(path, version), self._check_size([(path, b"")]), destroys=True)
        else:
            await self._call(path, submit, session=session, own=path)

    async def delete_tree(self, path: str) -> None:
        """Delete a node and all its descendants, if it exists."""
        while True:
            try:
                names, _ = await self.children(path)
                for name in names:
                    await self.delete_tree(f"{path}/{name}")
                return await self.delete(path)
            except NoNode:
                return None
            except NotEmpty:
                continue  # another client put a node there meanwhile

    async def transact(
        self,
        operations: Sequence[Operation],
        *,
        session: Session | None = None,
        own: str | None = None,
        stream: bool = False,
    ) -> list[Any]:
        """Apply operations atomically, and return the server's result for each. Raises `Refused`, with its `step`.

        `own` is an ephemeral node of `session` that the transaction deletes. Its absence proves that an attempt without
        a response was applied, so the transaction is applied only once. The result is then empty.

        With `stream`, it belongs to the record tree, and may share a `multi` with concurrent changes.
        """
        nodes = [(step.path, step.data if isinstance(step, Create | Write) else b"") for step in operations]
        size, changes = self._check_size(nodes), [_change(step, self._acl_for(stream)) for step in operations]

        def submit() -> Any:
            transaction = self._kazoo.transaction()
            transaction.operations += changes
            return transaction.commit_async()

        shared = changes if stream and session is None else None
        results: list[Any] | None
        destroys = session is None and any(isinstance(step, Write | Delete) for step in operations)
        results = await self._call(
            operations[0].path, submit, shared, size, destroys=destroys, session=session, own=own
        )
        return results or []

    def put_request(self, path: str, data: bytes, version: int | None) -> Any:
        """Build a request that overwrites `version` of a node, or with None creates it. Raises `RecordTooLarge`."""
        self._check_size([(path, data)])
        return wire.Create(path, data, self._acl, PERSISTENT) if version is None else wire.SetData(path, data, version)

    async def change_together(self, requests: Batch[Any], *, destroys: bool, unknown: bool) -> list[Any]:
        """Apply the `put_request`s of several callers atomically, and return the server's result for each.

        Each attempt first removes from `requests` those whose future is done, because a change that was given up must
        not follow its caller's later requests. `unknown` says that an earlier call may have applied them. Raises
        `Refused`, with its `step` among the remaining requests, and `Denied`.
        """

        def remaining() -> list[Any]:
            for future in [future for future in requests if future.done()]:
                del requests[future]
            return [*requests.values()]

        path = next(iter(requests.values())).path
        check = partial(self._check_instance, fresh=destroys)
        send = partial(self._send_together, len(requests), remaining)
        results: list[Any] = await self._retry(path, send, before_change=check, unknown=unknown)
        return results

    async def create_sequence(self, prefix: str, count: int) -> list[str]:
        """Create up to `count` empty ephemeral sequential nodes, and return their paths. Raises `NoNode`.

        A retry after an unknown outcome may leave extra nodes.
        """
        count = max(1, min(count, self.batch_bytes // self._check_size([(prefix, b"")])))
        creates = [wire.Create(prefix, b"", self._acl, EPHEMERAL_SEQUENTIAL)] * count
        send = partial(self._send_together, count, lambda: creates)
        paths: list[str] = await self._retry(prefix, send, before_change=self._check_instance, ephemeral=True)
        return paths

    async def _send_together(self, count: int, changes: Callable[[], list[Any]]) -> list[Any]:
        """Make one attempt at up to `count` changes, which `changes` returns at the moment that they are sent."""
        await self._rate.take(count - 1)
        sent: list[Any] = []

        def request() -> Any:
            sent.extend(changes())
            return Changes(sent) if len(sent) > 1 else sent[0] if sent else wire.Sync("/")

        result = await self._send(request)
        return result if len(sent) > 1 else [result] * len(sent)

    async def sync(self, path: str) -> None:
        """Wait until the connected server has caught up with the leader, so that later reads are current."""
        await self._retry(path, self._catch_up)

    async def withdraw(self, path: str) -> None:
        """Delete an ephemeral node if this session owns it, whichever cluster it is in."""

        async def attempt() -> None:
            if not await self._was_deleted(path, None):
                await self._attempt(lambda: self._kazoo.delete_async(path))

        with contextlib.suppress(NoNode):
            await self._retry(path, attempt)

    def unwatch(self, kind: WatchKind, path: str, changed: Changed) -> None:
        """Remove a watch's subscriber, and after the last one remove the watch from the server. Never fails."""
        point = self._points.get((kind, path))
        if point is None:
            return
        point.subscribers.pop(changed, None)
        if point.subscribers:
            return
        del self._points[point.key]
        if self.connected:  # else the watch is gone with the connection
            self._tasks.spawn(self._remove_watch(kind, path), name="remove-watch")

    # --- requests and retries ---

    def _check_size(self, nodes: Sequence[tuple[str, bytes]]) -> int:
        """Return the size of these operations. Raises `RecordTooLarge` where a server would drop the connection."""
        size = 0
        for path, data in nodes:
            size += len(path.encode()) + len(data) + self.operation_overhead
        if REQUEST_OVERHEAD + size > self._settings.max_packet:
            raise RecordTooLarge(
                f"{nodes[0][0]}: a record of {sum(len(data) for _, data in nodes)} bytes exceeds ZooKeeper's limit "
                f"(zkJuteMaxBuffer is {self._settings.max_packet}; it must match the servers' jute.maxbuffer)"
            )
        return size

    def _acl_for(self, stream: bool) -> Any:
        """Return the ACL for a new node. `stream` selects DistributedLog's ACL, which applies to the record tree."""
        return self._stream_acl if stream else self._acl

    async def _watched(
        self, kind: WatchKind, path: str, changed: Changed | None, call: str, sync: bool = False, **options: Any
    ) -> Any:
        """Read a node with the kazoo method `call`, and register `changed` as a watch if the read succeeds.

        An `exists` call also sets the watch on a missing node.
        """
        point = None
        if changed is not None:
            point = self._points.get((kind, path))
            if point is None:
                point = self._points[kind, path] = WatchPoint((kind, path), self._points, self._post)
            point.subscribers[changed] = None

        def submit() -> Any:
            return getattr(self._kazoo, call)(path, watch=point.on_event if point else None, **options)

        request = wire.GetData(path, None) if call == "get_async" and point is None and _is_normal(path) else None
        try:
            result = await self._retry(path, partial(self._read, submit, sync, request))
            if result is None and call != "exists_async":
                raise NoNode(path)
            return result
        except BaseException:
            if point is not None and changed is not None:
                self._disarm(point, changed)
            raise

    def _disarm(self, point: WatchPoint, changed: Changed) -> None:
        """Remove the subscriber of a watch that was never set, because its read failed."""
        point.subscribers.pop(changed, None)
        if not point.subscribers and self._points.get(point.key) is point:
            del self._points[point.key]

    async def _remove_watch(self, kind: WatchKind, path: str) -> None:
        try:
            await self._retry(path, partial(self._attempt, lambda: self._submit_remove(kind, path)), attempts=1)
        except ServiceUnavailable as error:
            log.debug("watch of %s stays until it fires: %s", path, error)

    def _submit_remove(self, kind: WatchKind, path: str) -> Any:
        result = self._handler.async_result()
        if (kind, path) in self._points:  # another subscriber watches the node again, or is about to
            result.set(True)
            return result
        self._kazoo._call(RemoveWatches(path, kind, self._kazoo), result)
        return result

    async def _call(
        self,
        path: str,
        submit: Callable[[], Any],
        request: Any = None,
        size: int = 0,
        *,
        destroys: bool = False,
        **options: Any,
    ) -> Any:
        """Send a write with retries, and check the cluster's identity before each attempt.

        - `request`, `size`: the same change in the form for a `multi`, if it may be batched.
        - `destroys`: it overwrites or deletes a persistent node.
        """

        async def attempt() -> Any:
            if request is not None and _is_normal(path):
                result = await self._multi.changes.submit(request, size)
                if result is not ALONE:
                    return result
                await self._check_instance()
            return await self._attempt(submit)

        return await self._retry(path, attempt, before_change=partial(self._check_instance, fresh=destroys), **options)

    async def _send(self, request: Callable[[], Any]) -> Any:
        """Send a kazoo request object once, without retries, and return its result."""

        def submit() -> Any:
            result = self._handler.async_result()
            self._kazoo._call(request(), result)
            return result

        return await self._attempt(submit)

    async def _retry(
        self,
        path: str,
        run: Callable[[], Awaitable[Any]],
        *,
        before_change: Callable[[], Awaitable[object]] | None = None,
        ephemeral: bool = False,
        session: Session | None = None,
        own: str | None = None,
        attempts: int | None = None,
        unknown: bool = False,
    ) -> Any:
        """Retry an operation until the server responds or the attempts are used up.

        - `before_change`: marks a write, whose lost attempts may have been applied, and runs before each attempt.
        - `own`: a node of `session` that the operation deletes. If a retry finds it gone, the result is None.
        """
        wait, attempt = self._timeout, 0
        while True:
            attempt += 1
            await self._connection(wait)
            self._check_session(session, path)
            generation = self.generation
            problem: str | None = None
            if self.connected:
                sent = False
                try:
                    if before_change is not None:
                        await before_change()
                        self._check_session(session, path)
                    if unknown and own is not None and await self._was_deleted(own, session):
                        return None
                    sent = before_change is not None
                    result = await run()
                except ClusterMismatch as error:
                    error.maybe_applied = unknown
                    raise
                except _NO_RESPONSE as error:
                    unknown = unknown or sent
                    problem = type(error).__name__
                except kz.ZookeeperError as error:
                    raise self._refusal(error, path, unknown) from None
                else:
                    if not ephemeral or generation == self.generation:
                        return self._checked(result, path, unknown)
                    unknown = True
                    problem = "the session expired during the request"
            if self._closing or attempt >= (attempts or self._settings.retry_limit + 1):
                raise ServiceUnavailable(self._no_response(path, problem), maybe_applied=unknown)
            wait = await self._back_off(attempt)

    def _no_response(self, path: str, problem: str | None) -> str:
        if self._closing:
            return f"the metadata driver is closed ({path})"
        return f"ZooKeeper at {self.addresses} did not respond for {path}: {problem or self._why_down()}"

    def _check_session(self, session: Session | None, path: str) -> None:
        """Raise `SessionLost` if `session` has ended. Also asks kazoo, whose thread sees a new session before the
        loop."""
        if session is None:
            return
        client_id = self._kazoo.client_id
        if session.generation != self.generation or (client_id is not None and client_id[0] != session.id):
            raise SessionLost(f"the session that {path} belongs to has ended")

    async def _was_deleted(self, path: str, session: Session | None) -> bool:
        """Return whether this session's ephemeral node is gone. Another session's node at the path does not count."""
        stat = await self._attempt(lambda: self._kazoo.exists_async(path))
        self._check_session(session, path)
        return stat is None or not self.owns(stat)

    @staticmethod
    def _refusal(error: Exception, path: str, unknown: bool) -> MetadataError:
        for kind, refusal in _REFUSALS:
            if isinstance(error, kind):
                return refusal(path, unknown)
        remedy = _REMEDIES.get(type(error), "")
        return Denied(f"ZooKeeper refused {path}: {type(error).__name__}{remedy}", maybe_applied=unknown)

    def _checked(self, result: Any, path: str, unknown: bool) -> Any:
        """Return a result, or raise the error that made a transaction fail, which kazoo returns in the result list."""
        if isinstance(result, list):
            errors = [(step, item) for step, item in enumerate(result) if isinstance(item, Exception)]
            own = [item for item in errors if not isinstance(item[1], kz.RolledBackError | kz.RuntimeInconsistency)]
            for step, error in own or errors:
                refusal = self._refusal(error, path, unknown)
                if isinstance(refusal, Refused):
                    refusal.step = step
                raise refusal
        return result

    async def _connection(self, wait: float) -> None:
        """Wait up to `wait` seconds for the connection, and then for the rate limit."""
        if self._executor is None:
            raise ServiceUnavailable("the metadata driver is not open")
        if not self._ready.is_set():
            try:
                async with asyncio.timeout(wait):
                    await self._ready.wait()
            except TimeoutError:
                return
        await self._rate.take(1)

    async def _attempt(self, submit: Callable[[], Any]) -> Any:
        """Hand one request to kazoo and wait for its result."""
        requests = self._in_flight
        await requests.slot()
        if not self.connected:
            requests.release_slot()
            raise kz.ConnectionLoss
        future = requests.begin()
        timer = self._runtime.call_later(self._timeout, requests.settle, future, None)
        try:
            submit().rawlink(partial(self._post, requests.settle, future))
            return await future
        finally:
            timer.cancel()
            if future.cancelled():
                # The caller was cancelled, but the request keeps its slot until it completes or times out.
                self._runtime.call_later(self._timeout, requests.settle, future, None)

    async def _back_off(self, attempt: int) -> float:
        """Sleep before the next attempt, and return how long it may wait for the connection (spec metadata §4.5)."""
        base, most = self._settings.backoff_start_ms / 1000, self._settings.backoff_max_ms / 1000
        ceiling = min(most, base * max(1, self._random.randrange(2 ** min(attempt + 1, 30))))
        floor = min(ceiling, RETRY_FLOOR_SECONDS * 2 ** min(attempt - 1, 10))
        await asyncio.sleep(floor)
        return float(ceiling - floor)


def driver_closed() -> ServiceUnavailable:
    return ServiceUnavailable("the metadata driver is closed", maybe_applied=True)


def _change(step: Operation, acl: Any) -> Any:
    """Return kazoo's request for an operation. Its own builders check their arguments, which is slow."""
    path = step.path if _is_normal(step.path) else normpath(step.path)
    if isinstance(step, Create):
        return wire.Create(path, step.data, acl, PERSISTENT)
    if isinstance(step, Write):
        return wire.SetData(path, step.data, step.expected)
    return (wire.Delete if isinstance(step, Delete) else wire.CheckVersion)(path, step.expected)


def _is_normal(path: str) -> bool:
    """Whether kazoo would send this path unchanged. Batched requests bypass its normalisation."""
    return "//" not in path and not path.endswith("/")


def _connect_timeout(timeout: float, servers: int) -> float:
    """Return the seconds after which a new connection without a response is abandoned.

    One session timeout then suffices to try every server, plus two silent ones again. With one server it is a third of
    the timeout, as long as kazoo waits for the response to a heartbeat.
    """
    return max(MIN_CONNECT_TIMEOUT_SECONDS, timeout / (servers + 2))
