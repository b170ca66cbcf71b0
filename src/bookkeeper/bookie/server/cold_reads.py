"""Serves from the bucket the reads that local storage cannot (spec tiering TI-3 to TI-5).

Such a read leaves the connection's read queue, and holds none of its slots or permits, so a slow bucket delays no other
request. The reads of one ledger on one connection run in order, and share their reads of the metadata.

This path never denies an entry. If a fresh read of the metadata shows that the bucket has nothing for a request, the
request goes back to local storage, whose result is then final. That second local read also finds an entry which a
recall has copied back since the first.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import Any, NamedTuple

from ...bucket.keys import Upload
from ...errors import (
    BucketUnavailable,
    CorruptMetadata,
    CorruptStorageError,
    DamagedObject,
    LimboError,
    MetadataError,
    NoEntryError,
    NoLedgerError,
)
from ...metadata.cluster_state.tier_record import is_tiered
from ...protocol import messages as m
from ...protocol.availability import encode_all_except
from ...protocol.batches import ReadBatch
from ...protocol.codec import encode_read_responses
from ...protocol.digest import master_key
from ...protocol.messages import Flags, Status
from ...protocol.stripe import EVERY_ENTRY
from ...runtime import Workers
from ...types import LAST_ADD_CONFIRMED
from ..log_rate import LogRate
from ..tier.framed import FramedEntries
from ..tier.records import Uploaded
from .batch_reads import batch_limits, batch_response
from .call import Call, call_of
from .connection import Connection, Server

log = logging.getLogger(__name__)
log.addFilter(LogRate())

MISSES = (NoLedgerError, NoEntryError, LimboError, CorruptStorageError, OSError)
"""The errors of a local read after which the bucket may have the entry."""

DEADLINE_SECONDS = 4.0
"""How long a read waits for the metadata and the bucket. It is below the clients' default timeout of 5 s."""

MAX_QUEUED = 40_000
MAX_QUEUED_PER_CONNECTION = 10_000
MAX_LEDGERS_PER_CONNECTION = 2048
PLAIN_RESPONSE_BYTES = 256 << 10

_DO_FENCING = int(Flags.DO_FENCING)

Request = Call[Any] | ReadBatch


class _Job(NamedTuple):
    request: Request
    started: float

    @property
    def size(self) -> int:
        return len(self.request) if isinstance(self.request, ReadBatch) else 1


class _Queue:
    """The cold reads of one connection."""

    def __init__(self) -> None:
        self.ledgers: dict[int, deque[_Job]] = {}  # each has a task
        self.size = 0


def may_be_cold(request: m.Request) -> bool:
    """Return whether a request may wait for the bucket. Ledger recovery and tailing never do."""
    match request:
        case m.ReadRequest():
            return request.previous_lac is None and not request.flags & _DO_FENCING
        case m.BatchReadRequest():
            return not request.flags & _DO_FENCING
        case _:
            return isinstance(request, m.ReadLacRequest)


class ColdReads:
    """Queues and executes the cold reads of all connections. `read_locally` executes a request for the last time."""

    def __init__(self, server: Server, encoder: Workers, read_locally: Callable[[Connection, Call[Any]], None]) -> None:
        context = server.context
        self._server = server
        self._now = context.runtime.now
        self._config = context.config
        self._storage = context.storage
        self._ledgers = context.ledgers
        self._stats = context.stats
        self._records = context.tier_records
        self._downloads = context.downloads
        self._encoder = encoder
        self._read_locally = read_locally
        self._queues: dict[Connection, _Queue] = {}  # only those with reads
        self._queued = 0

    def has_only_upload(self, ledger_id: int) -> bool:
        """Return whether a ledger is known to be uploaded and has no entries here, so a local read would be in vain."""
        return self._records.cached(ledger_id) is not None and not self._storage.has_record(ledger_id)

    def submit(self, connection: Connection, request: Request, started: float) -> None:
        """Queue a request, or refuse it if the queue is full."""
        if connection.closed:
            return
        job = _Job(request, started)
        ledger_id = request.ledger_id if isinstance(request, ReadBatch) else request.request.ledger_id
        queue = self._queues.get(connection) or _Queue()
        is_full = self._queued + job.size > MAX_QUEUED or queue.size + job.size > MAX_QUEUED_PER_CONNECTION
        if is_full or (ledger_id not in queue.ledgers and len(queue.ledgers) >= MAX_LEDGERS_PER_CONNECTION):
            self._stats.READ_ENTRY_REJECTED += job.size
            self._fail(connection, job, Status.ETOOMANYREQUESTS)
            return

        self._queues[connection] = queue
        self._count(queue, job.size)
        if ledger_id not in queue.ledgers:
            queue.ledgers[ledger_id] = deque()
            self._server.spawn(self._work(connection, queue, ledger_id), name="cold reads")
        queue.ledgers[ledger_id].append(job)

    def _count(self, queue: _Queue, change: int) -> None:
        queue.size += change
        self._queued += change

    async def _work(self, connection: Connection, queue: _Queue, ledger_id: int) -> None:
        """Execute a ledger's jobs in groups. A read of the metadata is fresh for all jobs that arrived before it."""
        while waiting := queue.ledgers[ledger_id]:
            queue.ledgers[ledger_id] = deque()
            size = sum(job.size for job in waiting)
            try:
                await self._run_group(connection, ledger_id, waiting)
            except Exception as error:
                status = _status_after(ledger_id, error)
                later, queue.ledgers[ledger_id] = queue.ledgers[ledger_id], deque()  # a second deadline is too long
                size += sum(job.size for job in later)
                for job in (*waiting, *later):
                    self._fail(connection, job, status)
            self._count(queue, -size)
        del queue.ledgers[ledger_id]
        if not queue.ledgers:
            del self._queues[connection]

    async def _run_group(self, connection: Connection, ledger_id: int, jobs: deque[_Job]) -> None:
        """Respond to the jobs in order, and remove each once it is done."""
        scheduler, peer = self._server.scheduler, connection.peer
        group = _Group(ledger_id, self._records.cached(ledger_id))
        yielded_at = self._now()
        while jobs and not connection.closed:
            await connection.writable.wait()
            await scheduler.wait_while_throttled(peer)
            async with asyncio.timeout(DEADLINE_SECONDS):
                rest = await self._step(connection, group, jobs[0])
            if rest is None:
                jobs.popleft()
            else:
                jobs[0] = rest
            now = self._now()
            if now - yielded_at > scheduler.time_slice(peer, now):  # reads of cached blocks never suspend
                await asyncio.sleep(0)
                yielded_at = self._now()

    async def _step(self, connection: Connection, group: _Group, job: _Job) -> _Job | None:
        """Make progress with a job, and return what is left of it."""
        request = job.request
        is_list = isinstance(request, Call) and isinstance(request.request, m.GetListOfEntriesRequest)
        ledger = group.ledger
        entry_id = None if ledger is None or is_list else ledger.entry_for(_first_id(request))
        if entry_id is None and not group.is_fresh:
            try:
                await self._refresh(group)
            except CorruptMetadata:
                if not is_list:
                    raise
                self._read_locally(connection, _calls(request)[0])  # the repair of the metadata needs this list
                return None
            return job
        if is_list:
            assert isinstance(request, Call)
            await self._list(connection, group, request, job.started)
            return None
        if ledger is None or entry_id is None:
            first, rest = _split(job, 1)
            self._read_locally(connection, _calls(first.request)[0])
            return rest

        try:
            block = await self._downloads.block_with(ledger, entry_id)
        except DamagedObject as error:
            return await self._on_damage(connection, group, job, error)
        if not connection.writable.is_set():  # the responses of many ledgers must not pile up
            return job
        return self._respond(connection, ledger, job, block, entry_id)

    async def _refresh(self, group: _Group) -> None:
        group.ledger = await self._records.find(group.ledger_id)
        group.is_fresh = True

    async def _on_damage(self, connection: Connection, group: _Group, job: _Job, error: DamagedObject) -> _Job | None:
        """Fail a read, unless the ledger has got another upload, whose sweep may have removed the object."""
        assert group.ledger is not None
        upload = group.ledger.upload
        if group.damaged != upload:
            await self._refresh(group)
            if group.ledger is None or group.ledger.upload != upload:
                return job
            await self._records.report_damage(upload, error)
            group.damaged = upload
        log.warning("a read of ledger %d fails: %s", group.ledger_id, error)
        first, rest = _split(job, 1)
        self._fail(connection, first, Status.EIO)
        return rest

    def _fail(self, connection: Connection, job: _Job, status: Status) -> None:
        connection.send(b"".join([call.status_response(status) for call in _calls(job.request)]))
        self._stats.tier.reads.fail(self._now() - job.started, job.size)

    # --- responses ---

    async def _list(self, connection: Connection, group: _Group, call: Call[Any], started: float) -> None:
        """List all entries of a tiered ledger. Of any other, list those that stay here, which repair relies on."""
        ledger = group.ledger
        if ledger is None or not is_tiered(ledger.metadata):
            await self._records.await_eviction(group.ledger_id)
            if ledger is not None:
                self._ledgers.revive(group.ledger_id, master_key(ledger.metadata.password or b""))
            self._read_locally(connection, call)
            return
        count = ledger.metadata.last_entry_id + 1
        if ledger.lost is None:
            encoded = encode_all_except(count, ())
        else:
            encoded = await self._encoder.submit(encode_all_except, count, ledger.lost)
        connection.send(call.response(m.GetListOfEntriesResponse(Status.EOK, group.ledger_id, encoded)))
        self._stats.GET_LIST_OF_ENTRIES_OF_LEDGER.ok(self._now() - started)

    def _respond(
        self, connection: Connection, ledger: Uploaded, job: _Job, block: FramedEntries, entry_id: int
    ) -> _Job | None:
        """Respond to as much of a job as begins in this block."""
        began, request = self._now(), job.request
        count = 1
        if isinstance(request, ReadBatch):
            entries = self._plain_entries(ledger, request, block)
            count = len(entries)
            response = encode_read_responses(request, entries, None)
        elif isinstance(request.request, m.BatchReadRequest):
            response = self._batch_response(ledger, request, block)
        else:
            response = _entry_response(request, self._entry(ledger, block, entry_id))
        connection.send(response)

        now = self._now()
        self._server.scheduler.charge(connection.peer, now - began, now)
        self._stats.READ_BYTES += len(response)
        self._stats.tier.reads.ok(now - job.started, count)
        return _split(job, count)[1]

    def _entry(self, ledger: Uploaded, block: FramedEntries, entry_id: int) -> bytes:
        if entry_id == block.end - 1:
            self._downloads.finish(ledger, block)
        return block.entry(entry_id)

    def _plain_entries(self, ledger: Uploaded, batch: ReadBatch, block: FramedEntries) -> list[bytes]:
        entries = []
        size = 0
        for entry_id in takewhile(range(block.first, block.end).__contains__, batch.entry_ids):
            entries.append(entry := self._entry(ledger, block, entry_id))
            size += len(entry)
            if size > PLAIN_RESPONSE_BYTES:
                break
        return entries

    def _batch_response(self, ledger: Uploaded, call: Call[m.BatchReadRequest], first: FramedEntries) -> bytes:
        """Build the response from a block, and from those after it that are in memory."""
        request = call.request
        count_left, bytes_left = batch_limits(request, self._config)
        stripe = request.stripe or EVERY_ENTRY
        entry_id = request.entry_id
        block: FramedEntries | None = first
        body: list[bytes] = []
        while block is not None:
            piece, count = block.run(entry_id, count_left, bytes_left, stripe)
            if body and len(piece) > bytes_left:
                break
            body.append(piece)
            count_left -= count
            bytes_left -= len(piece)
            entry_id = stripe.skip(entry_id, count)
            if entry_id < block.end:
                break
            self._downloads.finish(ledger, block)
            has_room = count_left > 0 and bytes_left > 0
            block = self._downloads.cached_block_with(ledger, entry_id) if has_room else None
        return b"".join([batch_response(call, sum(map(len, body)), striped=request.stripe is not None), *body])


class _Group:
    """What the jobs of one group know about their ledger."""

    def __init__(self, ledger_id: int, cached: Uploaded | None) -> None:
        self.ledger_id = ledger_id
        self.ledger = cached
        self.is_fresh = False
        self.damaged: Upload | None = None
        """The upload whose damage was reported."""


def _status_after(ledger_id: int, error: Exception) -> Status:
    """Log why a ledger's reads fail, and return their status. It is never a denial."""
    if isinstance(error, CorruptMetadata):
        log.warning("reads of ledger %d fail: %s", ledger_id, error)
        return Status.EIO
    if isinstance(error, MetadataError | BucketUnavailable | TimeoutError):
        log.info("reads of ledger %d must be repeated: %s", ledger_id, str(error) or "timed out")
        return Status.ETOOMANYREQUESTS
    log.error("a read of ledger %d failed unexpectedly", ledger_id, exc_info=error)
    return Status.EBADREQ


def _first_id(request: Request) -> int:
    if isinstance(request, ReadBatch):
        return request.entry_ids[0]
    return LAST_ADD_CONFIRMED if isinstance(request.request, m.ReadLacRequest) else int(request.request.entry_id)


def _calls(request: Request) -> list[Call[Any]]:
    return [call_of(request, row) for row in range(len(request))] if isinstance(request, ReadBatch) else [request]


def _split(job: _Job, count: int) -> tuple[_Job, _Job | None]:
    """Return a job's first `count` reads, and the others if there are any."""
    if not isinstance(job.request, ReadBatch) or count == len(job.request):
        return job, None
    return _Job(job.request.part(0, count), job.started), _Job(job.request.part(count), job.started)


def _entry_response(call: Call[Any], entry: bytes) -> bytes:
    request = call.request
    if isinstance(request, m.ReadLacRequest):
        return call.response(m.ReadLacResponse(Status.EOK, request.ledger_id, None, entry))
    return call.response(m.ReadResponse(Status.EOK, request.ledger_id, request.entry_id, entry))
