"""Executes read requests: entries, batch reads, long polls, and queries about a ledger or the bookie.

Spec bookie-server §2.6 to §2.15 and wire-protocol §2.6, §4.2 to §4.10 define them. A cached entry is returned
immediately. Any other read goes through the connection's read queue. Fencing and high-priority reads have their own
queue and workers, and ignore the limit on reads in progress, so a reader that is catching up cannot delay recovery.

A fencing read is queued only once its fence is durable. Its response therefore implies the fence, even if it says
"not found", and it sees every add that was accepted before the fence.

The bookie returns any entry that it has, confirmed or not. Readers must stay below the LAC themselves.

If the cluster has a bucket, lists of entries and reads that miss go to `cold_reads`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from ...errors import BookieError, LimboError, NoEntryError, NoLedgerError
from ...protocol import messages as m
from ...protocol.availability import encode_availability
from ...protocol.messages import V2, Flags, Status
from ...protocol.stripe import EVERY_ENTRY
from ...runtime import Piece
from ...types import LAST_ADD_CONFIRMED
from ..host.disks import DiskMonitor
from ..ledgers import BookieLedger
from ..stats import OpStats
from .batch_reads import SIZE_BYTES, batch_limits, batch_response
from .call import Call
from .cold_reads import MISSES, ColdReads, may_be_cold
from .connection import READS_BLOCKED, UNWRITABLE, Connection, Server
from .error_status import READ, status_of
from .fencing import Fences
from .long_poll import LongPoll, LongPolls
from .read_queue import ReadJob, ReadQueue

_LARGEST_ID = 2**63 - 1
_DO_FENCING = int(Flags.DO_FENCING)
_PIGGYBACK = int(Flags.ENTRY_PIGGYBACK)

Read = Callable[[Call[Any]], Awaitable[bytes | list[Piece]]]
"""A function that executes a read and returns the response, or b"" if the response will be sent later. The caller turns
its exceptions into error statuses."""


class _ConnectionReads(NamedTuple):
    queue: ReadQueue
    priority_queue: ReadQueue
    polls: dict[LongPoll, BookieLedger]


class ReadPath:
    """Executes the decoded reads of all connections."""

    def __init__(self, server: Server, disks: DiskMonitor) -> None:
        context = server.context
        self._server = server
        self._runtime = context.runtime
        self._config = context.config
        self._storage = context.storage
        self._ledgers = context.ledgers
        self._stats = context.stats
        self._permits = server.limits.read_permits
        self._fences = Fences(context)
        self._disks = disks
        self._encoder = context.runtime.workers("list-entries")
        self._connections: dict[Connection, _ConnectionReads] = {}  # open connections that have queued a read
        self._bucket_link = context.bucket_link
        self.cold = ColdReads(server, self._encoder, self._read_locally)
        self.polls = LongPolls(context.runtime, context.config)
        context.ledgers.on_polls_due = self.polls.wake

    def handle(self, connection: Connection, call: Call[Any]) -> None:
        """Execute a read request of any kind. If too many reads are in progress, delay it until there is room."""
        if (connection.paused & READS_BLOCKED and not call.high_priority) or not self._try_start(connection, call):
            connection.block(READS_BLOCKED, partial(self._retry, connection, call))

    def queue_of(self, connection: Connection) -> ReadQueue:
        return self._reads_of(connection).queue

    def disconnected(self, connection: Connection) -> None:
        """Discard the connection's queued reads and long polls."""
        if (reads := self._connections.pop(connection, None)) is not None:
            reads.queue.close()
            reads.priority_queue.close()
            for poll, handle in reads.polls.items():
                self.polls.cancel(poll)
                self._ledgers.release(handle)
            reads.queue.release_permits(len(reads.polls))

    async def close(self) -> None:
        self.polls.close()
        await self._encoder.close()

    # --- dispatch and queueing ---

    async def _retry(self, connection: Connection, call: Call[Any]) -> None:
        while not connection.closed and not self._try_start(connection, call):
            await self._permits.wait()

    def _try_start(self, connection: Connection, call: Call[Any]) -> bool:
        """Answer a read from the cache, or add it to the connection's read queue. Returns False, with no effect, if the
        bookie is at its limit of reads in progress."""
        request, stats = call.request, self._stats
        read: Read
        if self._bucket_link.serves and self._begins_cold(request):
            self.cold.submit(connection, call, self._runtime.now())
            return True
        match request:
            case m.ReadRequest() if request.flags & _DO_FENCING:
                self._fence(connection, call, self._fencing_read)
                return True
            case m.ReadRequest(previous_lac=None):
                if self._send_cached(connection, call):
                    return True
                read, op = self._read, stats.READ_ENTRY
            case m.ReadRequest():
                if self._register_at_once(connection, call) or self._send_cached_to_poll(connection, call, None):
                    return True
                read, op = partial(self._long_poll, connection), stats.READ_ENTRY_LONG_POLL_REQUEST
            case m.BatchReadRequest() if request.entry_id < 0:
                connection.send(call.status_response(Status.EBADREQ))
                return True
            case m.BatchReadRequest() if request.flags & _DO_FENCING:
                self._fence(connection, call, self._batch_read)
                return True
            case m.BatchReadRequest():
                read, op = self._batch_read, stats.READ_ENTRY
            case m.ReadLacRequest():
                read, op = self._read_lac, stats.READ_LAC
            case m.GetListOfEntriesRequest():
                read, op = self._list_entries, stats.GET_LIST_OF_ENTRIES_OF_LEDGER
            case _:
                assert isinstance(request, m.GetBookieInfoRequest)
                read, op = self._bookie_info, stats.GET_BOOKIE_INFO
        if not (self._permits.free() or call.high_priority):
            return False
        self._submit(connection, call, read, op)
        return True

    def _begins_cold(self, request: Any) -> bool:
        if isinstance(request, m.GetListOfEntriesRequest):
            return True
        is_malformed = isinstance(request, m.BatchReadRequest) and request.entry_id < 0
        return may_be_cold(request) and not is_malformed and self.cold.has_only_upload(request.ledger_id)

    def _read_locally(self, connection: Connection, call: Call[Any]) -> None:
        """Execute a request for which the bucket has nothing."""
        read: Read
        match call.request:
            case m.ReadRequest():
                read, op = self._read, self._stats.READ_ENTRY
            case m.BatchReadRequest():
                read, op = self._batch_read, self._stats.READ_ENTRY
            case m.ReadLacRequest():
                read, op = self._read_lac, self._stats.READ_LAC
            case _:
                read, op = self._list_entries, self._stats.GET_LIST_OF_ENTRIES_OF_LEDGER
        self._submit(connection, call, read, op, is_final=True)

    def _reads_of(self, connection: Connection) -> _ConnectionReads:
        reads = self._connections.get(connection)
        if reads is None:
            assert not connection.closed
            config, limits, queue = self._config, self._server.limits, partial(ReadQueue, self._server, connection)
            reads = self._connections[connection] = _ConnectionReads(
                queue(limits.read_slots, config.numReadWorkerThreads, config.maxPendingReadRequestsPerThread),
                queue(limits.priority_read_slots, max(1, config.numHighPriorityWorkerThreads), 0),
                {},
            )
        return reads

    def _submit(
        self, connection: Connection, call: Call[Any], read: Read, op: OpStats, *, is_final: bool = False
    ) -> None:
        if connection.closed:
            return
        reads = self._reads_of(connection)
        queue = reads.priority_queue if call.high_priority else reads.queue
        job = ReadJob(partial(self._respond, queue, call, read, op, self._runtime.now(), is_final))
        if self._runtime.buggify("read refused", 0.01) or not queue.submit(getattr(call.request, "ledger_id", -1), job):
            self._stats.READ_ENTRY_REJECTED += 1
            connection.send(call.status_response(Status.ETOOMANYREQUESTS))

    async def _respond(
        self, queue: ReadQueue, call: Call[Any], read: Read, op: OpStats, started: float, is_final: bool
    ) -> None:
        try:
            response = await read(call)
        except Exception as error:
            if self._bucket_link.serves and not is_final and isinstance(error, MISSES) and may_be_cold(call.request):
                self.cold.submit(queue.connection, call, started)
                return
            response = call.status_response(status_of(error, READ))
            op.fail(self._runtime.now() - started)
        else:
            op.ok(self._runtime.now() - started)
        if response:
            queue.send(response)

    def _fence(self, connection: Connection, call: Call[m.ReadRequest | m.BatchReadRequest], read: Read) -> None:
        """Fence the ledger, and queue the read once the fence is durable."""
        request, op = call.request, self._stats.READ_ENTRY_FENCE_REQUEST
        if request.ledger_id < 0 or request.master_key is None:
            op.fail()
            connection.send(call.status_response(Status.EBADREQ if request.ledger_id < 0 else Status.EUA))
            return
        if not connection.may_use_journal:
            connection.send(call.status_response(Status.ETOOMANYREQUESTS))
            return

        def durable() -> None:
            connection.count_journal_request(-1)
            self._submit(connection, call, partial(self._fences.read, read), op)

        connection.count_journal_request(1)
        try:
            self._fences.fence(request.ledger_id, request.master_key, durable)
        except Exception as error:
            connection.count_journal_request(-1)
            op.fail()
            connection.send(call.status_response(status_of(error, READ)))

    # --- entries ---

    def known_lac(self, ledger_id: int) -> int | None:
        """The ledger's LAC, for inclusion in a v3 read response; None if the LAC is not in memory."""
        try:
            handle = self._ledgers.find(ledger_id)
        except NoLedgerError:
            return None
        return handle.lac if handle.lac_known else None

    async def load_lac(self, ledger_id: int) -> int | None:
        """Load a ledger's LAC for a v3 read; None on an error, so the entry is still sent (spec bookie-server G7)."""
        try:
            return await self._ledgers.load_lac(self._ledgers.find(ledger_id))
        except (BookieError, OSError):
            return None

    def _send_cached(self, connection: Connection, call: Call[m.ReadRequest]) -> bool:
        """Respond to a read from the cache. Returns False if the read must be queued instead."""
        request, started, lac = call.request, self._runtime.now(), None
        if request.entry_id < 0 or connection.paused & UNWRITABLE:
            return False
        entry = self._storage.cached_entry(request.ledger_id, request.entry_id)
        if entry is None or (call.protocol != V2 and (lac := self.known_lac(request.ledger_id)) is None):
            return False
        self._stats.READ_BYTES += len(entry)
        self._stats.READ_ENTRY.ok(self._runtime.now() - started)
        connection.send(call.response(m.ReadResponse(Status.EOK, request.ledger_id, request.entry_id, entry, lac)))
        return True

    async def _read(self, call: Call[m.ReadRequest]) -> bytes:
        request = call.request
        entry = await self._load(request.ledger_id, request.entry_id)
        lac = None if call.protocol == V2 else await self.load_lac(request.ledger_id)
        return call.response(m.ReadResponse(Status.EOK, request.ledger_id, request.entry_id, entry, lac))

    async def _fencing_read(self, call: Call[m.ReadRequest]) -> bytes:
        request = call.request
        entry = await self._load(request.ledger_id, request.entry_id)
        return call.response(m.ReadResponse(Status.EOK, request.ledger_id, request.entry_id, entry))

    async def _load(self, ledger_id: int, entry_id: int) -> bytes:
        if entry_id == LAST_ADD_CONFIRMED:
            entry = await self._storage.last_entry(ledger_id)
        elif entry_id >= 0:
            cached = self._storage.cached_entry(ledger_id, entry_id)
            entry = cached if cached is not None else await self._storage.read_entry(ledger_id, entry_id)
        elif not self._storage.ledger_exists(ledger_id):
            raise NoLedgerError(f"ledger {ledger_id} not found on this bookie")
        elif self._storage.is_limbo(ledger_id):
            raise LimboError(f"ledger {ledger_id} is in limbo")
        else:
            raise NoEntryError(f"ledger {ledger_id} has no entry {entry_id}")
        self._stats.READ_BYTES += len(entry)
        return entry

    async def _batch_read(self, call: Call[m.BatchReadRequest]) -> list[Piece]:
        request = call.request
        max_count, max_bytes = batch_limits(request, self._config)
        max_count = 1 if self._runtime.buggify("batch read of one") else max_count
        stripe = request.stripe
        if stripe is not None and self._runtime.buggify("bookie without striped reads", 0.02):
            stripe, max_count = None, 1
        if request.entry_id == _LARGEST_ID:  # the end of the range would overflow
            entry = await self._load(request.ledger_id, request.entry_id)
            body: list[Piece] = [len(entry).to_bytes(SIZE_BYTES, "big"), entry]
        else:
            wanted = EVERY_ENTRY if stripe is None else stripe
            body = await self._storage.read_run_pieces(
                request.ledger_id, request.entry_id, max_count, max_bytes, wanted
            )
        self._stats.READ_BYTES += (size := sum(map(len, body)))
        return [batch_response(call, size, striped=stripe is not None), *body]

    # --- long polls ---

    async def _long_poll(self, connection: Connection, call: Call[m.ReadRequest]) -> bytes:
        """Return the response if a long poll need not wait. Otherwise register it to respond later, and return b''."""
        request = call.request
        assert request.previous_lac is not None
        waits = request.timeout_ms is not None and request.timeout_ms > 0
        if waits and request.await_ledger and not (self._storage.ledger_exists(request.ledger_id) or connection.closed):
            handle = self._ledgers.expect(request.ledger_id)
            if self._register_poll(connection, call, handle):
                return b""
            self._ledgers.release(handle)
        handle = self._ledgers.find(request.ledger_id)
        if waits:
            lac = await self._ledgers.load_lac(handle)
            handle = self._ledgers.find(request.ledger_id)  # the old handle may have been evicted meanwhile
            if max(lac, handle.lac) <= request.previous_lac:
                registered = connection.closed or self._register_poll(connection, call, handle)
                return b"" if registered else call.status_response(Status.ETOOMANYREQUESTS)
        return await self._poll_response(None, call)

    def _register_at_once(self, connection: Connection, call: Call[Any]) -> bool:
        """Register a poll that must wait, if its ledger's LAC is in memory. Returns False if it must be queued."""
        request, started = call.request, self._runtime.now()
        lac = self.known_lac(request.ledger_id)
        waits = lac is not None and lac <= request.previous_lac and (request.timeout_ms or 0) > 0
        if not waits or connection.closed or not self._permits.free():
            return False
        if registered := self._register_poll(connection, call, self._ledgers.find(request.ledger_id)):
            self._stats.READ_ENTRY_LONG_POLL_REQUEST.ok(self._runtime.now() - started)
        return registered

    def _register_poll(self, connection: Connection, call: Call[Any], handle: BookieLedger) -> bool:
        """Make a long poll wait for the LAC to advance, or return False if too many requests are waiting. While it
        waits, the poll counts as a read in progress but does not occupy a read worker."""
        queue, _, polls = self._reads_of(connection)
        if not (self.polls.may_wait(handle, len(polls)) and self._server.limits.may_queue(connection.pending_requests)):
            return False

        def woken(advanced_at: int | None) -> None:
            if not connection.closed:
                self._ledgers.release(polls.pop(poll))
                queue.release_permits(1)
                if advanced_at is None or not self._send_cached_to_poll(connection, call, advanced_at):
                    read = partial(self._poll_response, advanced_at)
                    self._submit(connection, call, read, self._stats.READ_ENTRY_LONG_POLL_REQUEST)

        timeout = min(call.request.timeout_ms, self._config.longPollMaxTimeoutMs) / 1000
        timeout = 0.001 if self._runtime.buggify("long poll ends early") else timeout
        poll = self.polls.wait(handle, call.request.previous_lac, timeout, woken)
        polls[poll] = handle
        handle.watched = True
        queue.acquire_permits(1)
        return True

    def _send_cached_to_poll(self, connection: Connection, call: Call[Any], advanced_at: int | None) -> bool:
        """Respond to a poll with its next entry from the cache. Returns False if it must be queued instead."""
        request, started = call.request, self._runtime.now()
        if not request.flags & _PIGGYBACK or request.entry_id != LAST_ADD_CONFIRMED or connection.paused & UNWRITABLE:
            return False
        ledger_id, entry_id, lac = request.ledger_id, request.previous_lac + 1, self.known_lac(request.ledger_id)
        if (
            lac is None
            or not 0 <= entry_id <= lac
            or (entry := self._storage.cached_entry(ledger_id, entry_id)) is None
        ):
            return False
        self._stats.READ_BYTES += len(entry)
        self._stats.READ_ENTRY_LONG_POLL_REQUEST.ok(self._runtime.now() - started)
        connection.send(call.response(m.ReadResponse(Status.EOK, ledger_id, entry_id, entry, lac, advanced_at)))
        return True

    async def _poll_response(self, advanced_at: int | None, call: Call[m.ReadRequest]) -> bytes:
        request = call.request
        assert request.previous_lac is not None
        if not request.flags & _PIGGYBACK:
            return await self._read(call)
        if request.entry_id != LAST_ADD_CONFIRMED:
            return call.status_response(Status.EBADREQ)
        ledger_id = request.ledger_id
        lac = await self._ledgers.load_lac(self._ledgers.find(ledger_id))
        if lac == LAST_ADD_CONFIRMED:
            await self._storage.last_entry(ledger_id)  # raises for an empty ledger, which gets ENOENTRY
        entry_id, entry = LAST_ADD_CONFIRMED, None
        if lac > request.previous_lac:
            try:
                entry = await self._load(ledger_id, request.previous_lac + 1)
                entry_id = request.previous_lac + 1
            except NoEntryError:
                entry = None  # with striping, another bookie has it
        return call.response(m.ReadResponse(Status.EOK, ledger_id, entry_id, entry, lac, advanced_at))

    # --- queries ---

    async def _read_lac(self, call: Call[m.ReadLacRequest]) -> bytes:
        ledger_id = call.request.ledger_id
        if not self._storage.ledger_exists(ledger_id):
            return self._without_lac(call, NoEntryError(f"ledger {ledger_id} not found on this bookie"))
        if self._storage.is_limbo(ledger_id):
            return self._without_lac(call, LimboError(f"ledger {ledger_id} is in limbo"))
        explicit = self._storage.explicit_lac(ledger_id)
        try:
            last: bytes | None = await self._storage.last_entry(ledger_id)
        except (NoEntryError, NoLedgerError):
            last = None
        if explicit is None and last is None:
            return self._without_lac(call, NoEntryError(f"ledger {ledger_id} has no entries on this bookie"))
        return call.response(m.ReadLacResponse(Status.EOK, ledger_id, explicit, last))

    def _without_lac(self, call: Call[m.ReadLacRequest], reason: BookieError) -> bytes:
        """Respond that no LAC is stored here, or raise the reason if the bucket may have one."""
        if self._bucket_link.serves:
            raise reason
        return call.status_response(status_of(reason, READ))

    async def _list_entries(self, call: Call[m.GetListOfEntriesRequest]) -> bytes:
        ledger_id = call.request.ledger_id
        entries = self._storage.held_entries if call.request.partial else self._storage.list_entries
        encoded = await self._encoder.submit(encode_availability, await entries(ledger_id))
        return call.response(m.GetListOfEntriesResponse(Status.EOK, ledger_id, encoded))

    async def _bookie_info(self, call: Call[m.GetBookieInfoRequest]) -> bytes:
        requested = call.request.requested
        if requested == m.HEADROOM:
            margin, headroom = await self._disks.margin_and_headroom()
            return call.response(m.GetBookieInfoResponse(Status.EOK, margin, headroom))
        fullest = bool(requested & m.FULLEST_DISK) and len(self._storage.directories) > 1
        total, usable = (0, 0) if requested == m.WALL_CLOCK else await self._disks.total_and_usable(fullest=fullest)
        return call.response(
            m.GetBookieInfoResponse(
                Status.EOK,
                total if requested & m.TOTAL_CAPACITY else None,
                usable if requested & m.FREE_SPACE else None,
                self._runtime.wall_ms() if requested & m.WALL_CLOCK else None,
            )
        )
