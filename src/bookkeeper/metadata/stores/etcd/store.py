"""A record store on etcd, with optimistic transactions.

Waiting transactions form a batch. It reads one linearizable snapshot, taken after all of them were submitted. Those
that write nothing are then done. The others are committed in one request, and are run again if another client changed
anything they read. Reads have their own queue, so they do not wait for commits, and several of their batches can be in
flight.

A write's first attempt reads without a quorum, so its snapshot may be stale. Only a successful commit completes such an
attempt, because that proves all its reads current. If it raises, writes nothing or conflicts, it runs again on a
linearizable snapshot. No snapshot may lack this client's own writes, which transactions recognise by their session.

A commit that got no response could still be applied much later, for example by a member that was paused. Every commit
therefore requires that this client's *fence* key does not exist. After an unknown outcome the client creates that key
and picks a new one, so everything that it reads afterwards shows the final outcome.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ....errors import MetadataError, ServiceUnavailable, SessionLost
from ....runtime import Runtime, TaskScope
from ....runtime.concurrency import concurrently
from ....runtime.waiting.backoff import Backoff
from ..records.store import CredentialsRefused, RecordStore, RoleRefused, StoreRefused, Table, Transaction
from .commit import MAX_OPERATIONS, Commit
from .connection import AccessDenied, Connection, QuotaExceeded
from .keys import Keys, Span
from .messages import GRANT, KEEP_ALIVE, RANGE, REVOKE, TXN, Fields
from .transaction import NotLoaded, Overtaken, Scan, Snapshot, SnapshotTransaction, TableRevision, Value, with_revision
from .watches import Watches
from .windows import IdWindows

T = TypeVar("T")

BATCH = MAX_OPERATIONS - 4
"""The most transactions in a batch. The remaining operations are for the instance id and the fence."""

READS_IN_FLIGHT = 4
"""The most batches of reads in flight. Further reads wait, and share a batch."""

GATHERING_ITERATIONS = 4
"""How many iterations of the event loop a batch waits for further calls. They take microseconds in an idle process. In
a busy one they take longer, and save requests, each of which costs far more CPU time than a further call in it."""

LOADS_IN_FLIGHT = 16
"""The most concurrent requests for one snapshot."""

CONFLICT_ATTEMPTS = 12
CONFLICT_BACKOFF = Backoff(first=0.005, longest=2.0, jitter=(0.0, 1.0))
"""Long enough to spread out hundreds of Spark tasks that create children of one record."""

PROBE_AFTER_SECONDS = 0.1
"""A commit that takes this long is followed by a read. An election fails a waiting read, but lets a write time out."""

FENCE_SECONDS = 24 * 3600
MIN_LEASE_SECONDS = 2.0
"""etcd's lower bound with the default election timeout."""


class _Conflict(Exception):
    """The batch was not applied, and the transaction can run again."""


@dataclass(slots=True)
class _Call:
    transaction: Callable[[Transaction], Any]
    future: asyncio.Future[Any]
    needs_quorum: bool
    result: Any = None
    leased: bool = False
    is_alone: bool = False
    """Set once a profile's role has refused its batch, which may be due to another call."""

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


@dataclass(slots=True)
class _Queue:
    """The transactions that wait for the next batch, and the tasks that process them."""

    calls: deque[_Call] = field(default_factory=deque)
    tasks: int = 0
    busy: int = 0
    """The tasks with a batch in flight. Any other is about to take the waiting calls."""


class EtcdStore(RecordStore):
    """Implements `RecordStore` on etcd, with batched optimistic transactions and leases as sessions."""

    page_size = 500  # decoding a page pauses the event loop for about 10 µs per record

    def __init__(self, connection: Connection, layout: Keys, runtime: Runtime, session_timeout: float) -> None:
        self.connection = connection
        self.layout = layout
        self.expiry_delay = max(session_timeout, MIN_LEASE_SECONDS)  # a new leader renews every lease
        self._lease_timeout = max(1.0, session_timeout / 4)  # leaves time to renew at another member
        self._runtime = runtime
        self._random = runtime.random("etcd-conflicts")
        self._tasks = TaskScope(runtime, "etcd")
        self._queues = {False: _Queue(), True: _Queue()}
        self._watches = Watches(connection, layout, runtime, lambda changes: self.on_changes(changes))
        self._table_revisions: dict[Table, TableRevision] = {}
        self._windows = [IdWindows(prefix) for prefix in layout.ledger_prefixes()]
        self._fence = self._new_fence()
        self._least_revision = 0
        """The oldest acceptable snapshot without a quorum. It falls only if etcd's data is replaced."""
        self._committing = False
        self._unsettled: bytes | None = None
        self._fencing = asyncio.Lock()

    async def open(self, *, create: bool = False) -> None:  # noqa: ARG002
        try:
            await self.connection.call(RANGE, {"key": self.layout.instance_id}, timeout=self._lease_timeout)
        except (AccessDenied, RoleRefused) as error:
            raise CredentialsRefused(str(error)) from None
        self._tasks.spawn(self._watches.run(), name="watches")

    async def close(self) -> None:
        await self._tasks.close()
        for queue in self._queues.values():
            while queue.calls:
                queue.calls.pop().fail(ServiceUnavailable("the metadata driver is closed"))
        await self.connection.close()

    def set_interest(self, table: Table, key: str | None, wanted: bool) -> None:
        self._watches.update((table, key), wanted)

    # --- sessions ---

    async def start_session(self, timeout: float) -> int:
        return int((await self.connection.call(GRANT, {"ttl": math.ceil(timeout)}, timeout=self._lease_timeout)).id)

    async def renew_session(self, session: int, timeout: float) -> bool:  # noqa: ARG002
        return int((await self.connection.call(KEEP_ALIVE, {"id": session}, timeout=self._lease_timeout)).ttl) > 0

    async def end_session(self, session: int) -> None:
        with suppress(SessionLost):
            try:
                await self.connection.call(REVOKE, {"id": session})
            except ServiceUnavailable:  # once more, with a new token or at the next member
                await self.connection.call(REVOKE, {"id": session})

    # --- transactions ---

    async def run(self, name: str, transaction: Callable[[Transaction], T], *, write: bool = True) -> T:  # noqa: ARG002
        return await self._submit(transaction, write=write, needs_quorum=not write)

    async def run_once(self, name: str, transaction: Callable[[Transaction], T]) -> T:  # noqa: ARG002
        return await self._submit(transaction, write=True, needs_quorum=True)  # a member that is cut off fails the read

    async def _submit(self, transaction: Callable[[Transaction], T], *, write: bool, needs_quorum: bool) -> T:
        queue = self._queues[write]
        for conflicts in range(CONFLICT_ATTEMPTS):
            if self._tasks.closed:
                raise ServiceUnavailable("the metadata driver is closed")
            future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            queue.calls.append(_Call(transaction, future, needs_quorum or conflicts > 0))
            if queue.busy == queue.tasks < (1 if write else READS_IN_FLIGHT):
                queue.tasks += 1
                self._tasks.spawn(self._serve(queue, write), name="writes" if write else "reads")
            try:
                return await future
            except (_Conflict, Overtaken):
                await asyncio.sleep(CONFLICT_BACKOFF.jittered(conflicts, self._random))
            except asyncio.CancelledError:
                if write:
                    self.abandon_write()
                raise
        raise ServiceUnavailable("other clients keep changing the same etcd keys")

    def abandon_write(self) -> None:
        if self._committing:
            self._unsettled = self._fence

    async def _serve(self, queue: _Queue, write: bool) -> None:
        while queue.calls:
            for _ in range(GATHERING_ITERATIONS):
                await asyncio.sleep(0)
            if not queue.calls:  # another task has taken them
                break
            size = 1 if queue.calls[0].is_alone else min(BATCH, len(queue.calls))
            batch = [queue.calls.popleft() for _ in range(size)]
            queue.busy += 1
            try:
                queue.calls.extendleft(reversed(await self._run_batch(batch, write)))
            except asyncio.CancelledError:
                for call in batch:
                    call.fail(ServiceUnavailable("the metadata driver is closed", maybe_applied=write))
                raise
            except RoleRefused as error:
                for call in reversed(batch):
                    if size == 1:
                        call.fail(error)
                    elif not call.future.done():
                        call.is_alone = True
                        queue.calls.appendleft(call)
            except Exception as error:
                # etcd cannot be read. Fail the waiting calls too, or each batch would add a timeout to their wait.
                for call in (*batch, *queue.calls):
                    call.fail(copy_of(error))
                queue.calls.clear()
            queue.busy -= 1
            await asyncio.sleep(0)  # lets the callers submit their next transactions
        queue.tasks -= 1

    async def _run_batch(self, batch: list[_Call], write: bool) -> list[_Call]:
        """Run a batch of transactions on one snapshot and commit it. Returns those deferred to the next batch."""
        await self._settle()
        snapshot = Snapshot(self._table_revisions, quorum=any(call.needs_quorum for call in batch))
        for earlier, call in enumerate(batch):  # a dry run, to learn what to read first
            with suppress(Exception):
                call.transaction(SnapshotTransaction(self.layout, snapshot, {}))
            is_too_large = write and len(snapshot.wanted) + len(snapshot.scans) >= MAX_OPERATIONS
            if is_too_large and earlier:  # the commit has no room for this call, so its reads would be wasted
                return [*await self._run_batch(batch[:earlier], write), *batch[earlier:]]
        planned = None
        while planned is None:
            await self._load(snapshot)
            if not snapshot.quorum and snapshot.revision < self._least_revision:
                batch[0].needs_quorum = True
                return batch
            if write or snapshot.revision > self._least_revision:  # a commit can overtake only a read's response
                self._least_revision = snapshot.revision
            planned = self._plan(batch, snapshot)
        commit, included, deferred = planned
        if included:
            await self._commit(commit, snapshot.revision, included)
        return deferred

    def _plan(self, batch: list[_Call], snapshot: Snapshot) -> tuple[Commit, list[_Call], list[_Call]] | None:
        """Run a batch on the snapshot, and complete its read-only calls. Returns the commit with its included and
        deferred calls, or None if the snapshot lacks data."""
        commit, loaded = Commit(self.layout), True
        included: list[_Call] = []
        deferred: list[_Call] = []
        for call in batch:
            if call.future.done():
                continue
            tx = SnapshotTransaction(self.layout, snapshot, commit.writes)
            failure = None
            try:
                call.result = call.transaction(tx)
            except NotLoaded:
                loaded = False
                continue
            except Exception as error:
                failure = error
            if failure is None and (tx.writes or tx.cleared):
                call.leased = any(value and value.lease for value in tx.writes.values())
                (included if not deferred and commit.add(tx) else deferred).append(call)
            elif not snapshot.quorum:
                call.needs_quorum = True
                deferred.append(call)
            elif deferred or not commit.writes.keys().isdisjoint(tx.reads):
                deferred.append(call)  # its outcome may depend on an earlier call
            elif failure is not None:
                call.fail(failure)
            else:
                call.future.set_result(call.result)
        return (commit, included, deferred) if loaded else None

    async def _commit(self, commit: Commit, revision: int, calls: list[_Call]) -> None:
        fence, self._committing = self._fence, True
        probe = self._runtime.call_later(PROBE_AFTER_SECONDS, self._start_probe)
        try:
            response = await self.connection.call(TXN, commit.request(revision, fence), write=True)
        except RoleRefused:
            raise
        except MetadataError as error:
            if isinstance(error, ServiceUnavailable) and error.maybe_applied and not isinstance(error, StoreRefused):
                self._unsettled = fence
            for call in calls:
                call.fail(_Conflict() if isinstance(error, SessionLost) and not call.leased else copy_of(error))
            return
        finally:
            probe.cancel()
            self._committing = False
        succeeded, committed = response.succeeded, response.header.revision
        self._least_revision = max(self._least_revision, committed)
        for call in calls:
            if not succeeded:
                call.fail(_Conflict())
            elif not call.future.done():
                call.future.set_result(with_revision(call.result, committed))

    def _start_probe(self) -> None:
        async def probe() -> None:
            with suppress(MetadataError):  # the fail-over ends the commit too
                await self.connection.call(RANGE, {"key": self.layout.instance_id})

        if not self._tasks.closed:
            self._tasks.spawn(probe(), name="probe")

    def _new_fence(self) -> bytes:
        return self.layout.below(f"fences/{self._runtime.uuid()}")

    async def _settle(self) -> None:
        """Prevent a commit with an unknown outcome from being applied later."""
        async with self._fencing:
            if self._unsettled == self._fence:
                with suppress(StoreRefused):  # etcd then refuses that commit too, and reads can continue
                    lease = await self.start_session(FENCE_SECONDS)
                    put = {"key": self._fence, "lease": lease}
                    response = await self.connection.call(TXN, {"success": [{"put": put}]})
                    self._least_revision = max(self._least_revision, response.header.revision)
                    self._fence = self._new_fence()

    # --- reads ---

    async def _load(self, snapshot: Snapshot) -> None:
        """Load all keys and ranges that the transactions asked for into the snapshot, at one revision."""
        scans = deque((span, keys_only, scan) for (span, keys_only), scan in snapshot.scans.items() if scan.missing)

        async def load_some() -> None:
            keys = [snapshot.wanted.pop() for _ in range(min(MAX_OPERATIONS - 1, len(snapshot.wanted)))]
            keys.insert(0, self.layout.instance_id)
            pages = [scans.popleft() for _ in range(min(MAX_OPERATIONS - len(keys), len(scans)))]
            requests: list[Fields] = [{"key": key} for key in keys]
            requests += [self._page_request(*page) for page in pages]
            if not snapshot.quorum:
                requests = [request | {"serializable": True} for request in requests]
            snapshot.revision, responses = await self.read(requests, snapshot.revision)
            for key, response in zip(keys, responses, strict=False):
                value = _value(response.kvs[0]) if response.kvs else None
                if snapshot.values.setdefault(key, value) != value:
                    raise ServiceUnavailable("etcd's data was replaced during a read")
            for page, request, response in zip(pages, requests[len(keys) :], responses[len(keys) :], strict=True):
                self._add_page(page[0], page[2], request, response)
                if page[2].missing:
                    scans.append(page)

        while (left := len(snapshot.wanted) + len(scans)) or not snapshot.revision:
            if snapshot.revision and left >= MAX_OPERATIONS:  # only the first request can choose the revision
                count = min(math.ceil(left / (MAX_OPERATIONS - 1)), LOADS_IN_FLIGHT)
                await concurrently(load_some() for _ in range(count))
            else:
                await load_some()

    def _page_request(self, span: Span, keys_only: bool, scan: Scan) -> Fields:
        first, end, limit = scan.resume or span[0], span[1], min(scan.missing, self.page_size)
        if windows := self._windows_of(span):
            end = windows.end(first, end, limit, scan.short_windows)
        return {"key": first, "range_end": end, "limit": limit, "keys_only": keys_only}

    def _add_page(self, span: Span, scan: Scan, request: Fields, response: Any) -> None:
        found = [(kv.key, _value(kv)) for kv in response.kvs]
        scan.found += found
        scan.resume = found[-1][0] + b"\0" if response.more else request["range_end"]
        scan.short_windows = 0 if response.more else scan.short_windows + 1
        scan.complete = scan.resume == span[1]
        if windows := self._windows_of(span):
            if response.more:
                windows.note_page([key for key, _ in found])
            windows.note_scan(span[0], scan.found[0][0] if scan.found else None, complete=scan.complete)

    def _windows_of(self, span: Span) -> IdWindows | None:
        return next((windows for windows in self._windows if windows.covers(span[0])), None)

    async def read(self, requests: Sequence[Fields], revision: int = 0) -> tuple[int, list[Any]]:
        """Read ranges at one revision, by default the current one. Returns the revision and the responses."""
        with suppress(QuotaExceeded):  # a full etcd may refuse even read-only transactions
            operations = [{"range": {**request, "revision": revision}} for request in requests]
            response = await self.connection.call(TXN, {"success": operations})
            return revision or response.header.revision, [each.range for each in response.responses]
        responses = []
        for request in requests:
            responses.append(await self.connection.call(RANGE, {**request, "revision": revision}))
            revision = revision or responses[0].header.revision
        return revision, responses


def _value(kv: Any) -> Value:
    return Value(kv.value, kv.mod_revision, kv.lease)


def copy_of(error: Exception) -> Exception:
    """Copy an error for one of several callers, because each may update its `maybe_applied`."""
    return copy(error) if isinstance(error, MetadataError) else error
