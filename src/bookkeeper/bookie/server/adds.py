"""The add path: from a decoded batch to its acknowledgements (spec bookie-server §2.4, §2.5, §3.2).

Every add goes through `AddPath._try_add`; a single add is a batch of one. That method never awaits, which gives two of
the spec's invariants. I1: an add that passed the fence check precedes the fence record in its journal. I2: an entry is
in the storage before it is in the journal, so a checkpoint flushes every entry that replay will skip.

If the journal fails, its adds get no response: the bookie closes the connection, and the client retries.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Final, final

from ...errors import NoWritableLedgerDirError
from ...protocol.batches import AddBatch
from ...protocol.codec import encode_add_responses
from ...protocol.messages import AddRequest, Flags, Status
from ...protocol.push import WATCHED_INTERVAL_SECONDS, Watched
from ...types import WriteFlag
from ..journal.journals import key_record_if_due
from ..ledgers import BookieLedger, LedgerTable
from .call import Call
from .connection import ADDS_BLOCKED, Connection, Server
from .cuts import Cuts
from .error_status import ADD, status_of

_RECOVERY_ADD: Final = int(Flags.RECOVERY_ADD)
_HIGH_PRIORITY: Final = int(Flags.HIGH_PRIORITY)
_DEFERRED_SYNC: Final = int(WriteFlag.DEFERRED_SYNC)


@final
class AddPath:
    """Handles the adds of all connections."""

    def __init__(self, server: Server) -> None:
        context = server.context
        config = context.config
        self._runtime = context.runtime
        self._storage = context.storage
        self._max_entry_id = context.storage.max_entry_id
        self._journals = context.journals
        self._state = context.state
        self._stats = context.stats
        self._on_error = context.on_error
        self._journal_entries = config.journalWriteData
        self._throttle_timeout = config.dbStorage_maxThrottleTimeMs / 1000
        self._partitions = math.lcm(len(context.journals), len(context.storage.directories))
        self._ledgers: LedgerTable = context.ledgers
        self._permits = server.limits.add_permits
        self._scheduler = server.scheduler
        self._max_blocked = config.maxPendingAddRequestsPerThread
        self.cuts: Cuts = Cuts(context.runtime)

    def handle(self, connection: Connection, batch: AddBatch, started: float) -> None:
        """Execute a batch of adds. Under backpressure, queue them behind the connection's other blocked adds."""
        # Each part belongs to one journal and one storage directory.
        for part in [batch] if self._partitions == 1 or len(batch) == 1 else batch.split(self._partitions):
            blocked = part if connection.paused & ADDS_BLOCKED else self._try_add(connection, part, started)
            if blocked is not None:
                self._block(connection, blocked)

    def handle_call(self, connection: Connection, call: Call[AddRequest]) -> None:
        """Execute an add request that is too unusual or malformed for the fast path, which decodes adds in batches."""
        batch = AddBatch.of(call.request)
        if batch is not None:
            self.handle(connection, batch, self._runtime.now())
        elif self._refuses(call.request.flags):
            connection.send(call.status_response(Status.EREADONLY))
        else:
            self._stats.ADD_ENTRY.fail()
            connection.send(call.status_response(Status.EBADREQ))

    def _refuses(self, flags: int) -> bool:
        return self._state.refuses_writes(bool(flags & _HIGH_PRIORITY), bool(flags & _RECOVERY_ADD))

    def _try_add(self, connection: Connection, batch: AddBatch, started: float) -> AddBatch | None:
        """Validate, store and journal the adds. Returns those that backpressure forces to wait, or None."""
        batch, handles = self._admit(connection, batch)
        assert len(handles) == len(batch)
        if not handles:
            return None
        if not self._has_capacity(batch) or self._runtime.buggify("adds wait for capacity", 0.02):
            return batch
        try:
            records = self._storage.add_batch(batch)
        except Exception as error:
            if isinstance(error, NoWritableLedgerDirError):
                self._state.no_space(str(error))
            self._reject(connection, batch, status_of(error, ADD))
            return None
        batch.entries.clear()  # frees them while they are in the CPU's cache; the responses need only the ids
        self._journal(connection, batch, handles, records, started)
        for row, handle in enumerate(handles):
            if handle.watched and started >= handle.notify_at and connection.pushes and not batch.flags & _RECOVERY_ADD:
                handle.watched, handle.notify_at = False, started + WATCHED_INTERVAL_SECONDS
                connection.send(Watched(handle.ledger_id).encode())
            self._ledgers.raise_lac(handle, batch.lacs[row])
        return None

    def _admit(self, connection: Connection, batch: AddBatch) -> tuple[AddBatch, list[BookieLedger]]:
        """Reject adds if the bookie is read-only, the master key is wrong, the ledger is fenced or the entry id is
        invalid. Returns the other adds, and their ledger handles."""
        overloaded = self._runtime.buggify("add refused", 0.002)
        if overloaded or (self._state.read_only and self._refuses(batch.flags)):
            self._reject(connection, batch, Status.ETOOMANYREQUESTS if overloaded else Status.EREADONLY)
            return batch.select(()), []
        handles: list[BookieLedger] = []
        rejected: dict[int, Status] = {}  # by row
        handle: BookieLedger | None = None  # of the previous row, if its key was right
        keys = batch.master_keys
        for row, ledger_id in enumerate(batch.ledger_ids):
            if handle is None or handle.ledger_id != ledger_id or keys[row] != keys[row - 1]:
                try:
                    handle = self._ledgers.open(ledger_id, keys[row])
                except Exception as error:
                    handle = None
                    rejected[row] = status_of(error, ADD)
                    continue
            if handle.fenced and not batch.flags & _RECOVERY_ADD:
                rejected[row] = Status.EFENCED
            elif batch.entry_ids[row] > self._max_entry_id:
                rejected[row] = status_of(self._storage.entry_id_error(ledger_id, batch.entry_ids[row]), ADD)
            else:
                handles.append(handle)
        if rejected:
            for status in dict.fromkeys(rejected.values()):
                self._reject(connection, batch.select([row for row in rejected if rejected[row] is status]), status)
            batch = batch.select([row for row in range(len(batch)) if row not in rejected])
        return batch, handles

    def _journal(
        self, connection: Connection, batch: AddBatch, handles: list[BookieLedger], records: list[bytes], started: float
    ) -> None:
        """Append the master keys that are not journaled yet, then the entries' `records`."""
        journal = self._journals.of(batch.ledger_ids[0])
        pieces: list[bytes] = []
        for handle in handles:
            if not handle.key_journaled:
                pieces += key_record_if_due(handle)
        key_records = len(pieces)
        if self._journal_entries:
            pieces += records
        size = sum(len(piece) for piece in pieces)
        self._stats.WRITE_BYTES += batch.size
        self._permits.acquire(len(batch))
        connection.journal_adds += len(batch)
        self._scheduler.count_journal_adds(connection.peer, size, len(batch))
        done = self.cuts.note(batch, partial(self._acknowledge, connection, batch, size, started))
        if self._journal_entries:
            deferred = bool(batch.write_flags & _DEFERRED_SYNC) and not batch.flags & _RECOVERY_ADD
            journal.append(pieces, size, key_records + len(batch), done, ack_before_sync=deferred)
        else:
            if key_records:
                journal.append(pieces, size, key_records, _ignore)
            done()

    def _acknowledge(self, connection: Connection, batch: AddBatch, size: int, started: float) -> None:
        """Acknowledge the adds and release their permits. Must not raise: the journal has other callbacks to run."""
        try:
            self._permits.release(len(batch))
            connection.journal_adds -= len(batch)
            self._scheduler.count_journal_adds(connection.peer, -size, -len(batch))
            self._stats.ADD_ENTRY.ok(self._runtime.now() - started, len(batch))
            connection.send(encode_add_responses(batch))
        except Exception as error:
            self._on_error(error)

    def _reject(self, connection: Connection, batch: AddBatch, status: Status) -> None:
        """Respond to every add of the batch with an error."""
        assert status is not Status.EOK
        self._stats.ADD_ENTRY.fail(count=len(batch))
        if status is Status.ETOOMANYREQUESTS:
            self._stats.ADD_ENTRY_REJECTED += len(batch)
        connection.send(encode_add_responses(batch, status))

    # --- backpressure ---

    def _has_capacity(self, batch: AddBatch) -> bool:
        ledger_id = batch.ledger_ids[0]
        return bool(
            self._storage.has_capacity(ledger_id, batch.size, len(batch))
            and self._journals.of(ledger_id).capacity.has(batch.size)
            and (self._permits.free(len(batch)) or batch.flags & _RECOVERY_ADD)
        )

    def _block(self, connection: Connection, batch: AddBatch) -> None:
        """Queue adds for a retry. Rejects non-recovery adds once `maxPendingAddRequestsPerThread` are queued."""
        allowed = max(0, self._max_blocked - connection.blocked_adds)
        if self._max_blocked > 0 and len(batch) > allowed and not batch.flags & _RECOVERY_ADD:
            self._reject(connection, batch.select(range(allowed, len(batch))), Status.ETOOMANYREQUESTS)
            batch = batch.select(range(allowed))
        if batch.entries:
            connection.blocked_adds += len(batch)
            connection.block(ADDS_BLOCKED, partial(self._retry, connection, batch, self._runtime.now()), batch.size)

    async def _retry(self, connection: Connection, batch: AddBatch, blocked_at: float) -> None:
        """Retry a batch of adds that backpressure blocked, as capacity frees up.

        If a wait for the write cache times out, all adds then blocked on the connection get one last try, and are
        rejected if there is still no capacity.
        """
        parts = [batch]  # a stack
        while parts:
            await self._scheduler.wait_while_throttled(connection.peer)
            part = parts.pop()
            if blocked_at > connection.adds_timed_out_at and not await self._wait_for_capacity(part):
                connection.adds_timed_out_at = self._runtime.now()
            if connection.closed:
                return
            permits = self._permits.available(len(part))
            if 0 < permits < len(part):
                parts.append(part.select(range(permits, len(part))))
                part = part.select(range(permits))
            connection.blocked_adds -= len(part)
            blocked = self._try_add(connection, part, self._runtime.now())
            if blocked is not None and blocked_at <= connection.adds_timed_out_at:
                self._reject(connection, blocked, Status.ETOOMANYREQUESTS)
            elif blocked is not None:
                connection.blocked_adds += len(blocked)
                parts.append(blocked)

    async def _wait_for_capacity(self, batch: AddBatch) -> bool:
        """Wait for an add permit, and for room for `batch` in the journal queue and the write cache. Returns False if
        the wait for the write cache timed out."""
        ledger_id, size = batch.ledger_ids[0], batch.size
        queue = self._journals.of(ledger_id).capacity
        while True:
            if not (self._permits.free() or batch.flags & _RECOVERY_ADD):
                await self._permits.wait()
            elif not queue.has(size):
                await queue.wait(size)
            elif self._storage.has_capacity(ledger_id, size, len(batch)):
                return True
            elif not await self._storage.wait_for_capacity(ledger_id, size, len(batch), self._throttle_timeout):
                return False


def _ignore() -> None:
    """A no-op completion callback for journal records that no client waits for."""
