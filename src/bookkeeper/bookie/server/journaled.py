"""Executes WRITE_LAC and FORCE_LEDGER, whose responses wait for the journal (spec bookie-server §2.11, §2.12)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from ...errors import NoWritableLedgerDirError
from ...protocol import messages as m
from ...protocol.entry import LAC_HEADER, LAC_HEADER_SIZE
from ...protocol.limits import MAX_LAC_BODY
from ...protocol.messages import Status
from ..journal.format import explicit_lac_record
from ..stats import OpStats
from .call import Call
from .connection import ADDS_BLOCKED, Connection, Server
from .error_status import WRITE_LAC, status_of

LAC_RECORD_BYTES = 256
"""An upper bound on the journal space for one WRITE_LAC, including the ledger's master key record."""


class JournalPath:
    """Executes the WRITE_LAC and FORCE_LEDGER requests of all connections."""

    def __init__(self, server: Server, flush_storage: Callable[[], Awaitable[None]]) -> None:
        self._context = context = server.context
        self._now = context.runtime.now
        self._journals = context.journals
        self._stats = context.stats
        self._flush_storage = flush_storage
        self._spawn = server.spawn

    def write_lac(self, connection: Connection, call: Call[m.WriteLacRequest]) -> None:
        """Store the request's body as its ledger's explicit LAC. Pauses the connection if the journal queue is full."""
        if connection.paused & ADDS_BLOCKED or not self._try_write_lac(connection, call):
            connection.block(ADDS_BLOCKED, partial(self._retry_write_lac, connection, call), len(call.request.body))

    async def _retry_write_lac(self, connection: Connection, call: Call[m.WriteLacRequest]) -> None:
        while not connection.closed and not self._try_write_lac(connection, call):
            ledger_id, _ = LAC_HEADER.unpack_from(call.request.body)
            await self._journals.of(ledger_id).capacity.wait(LAC_RECORD_BYTES)

    def _try_write_lac(self, connection: Connection, call: Call[m.WriteLacRequest]) -> bool:
        """Execute or reject a WRITE_LAC and return True. If the journal queue is full, just return False."""
        context, body = self._context, call.request.body
        ledger_id, lac = LAC_HEADER.unpack_from(body) if len(body) >= LAC_HEADER_SIZE else (-1, -1)
        if not connection.may_use_journal:
            connection.send(call.status_response(Status.ETOOMANYREQUESTS))
            return True
        if context.state.read_only:
            connection.send(call.status_response(Status.EREADONLY))
            return True
        if ledger_id < 0 or len(body) > MAX_LAC_BODY:
            self._stats.WRITE_LAC.fail()
            connection.send(call.status_response(Status.EBADREQ))
            return True
        journal = self._journals.of(ledger_id)
        if not journal.capacity.has(LAC_RECORD_BYTES):
            return False
        try:
            handle = context.ledgers.open(ledger_id, call.request.master_key)
            context.storage.set_explicit_lac(ledger_id, body)
        except Exception as error:
            if isinstance(error, NoWritableLedgerDirError):
                context.state.no_space(str(error))
            self._stats.WRITE_LAC.fail()
            connection.send(call.status_response(status_of(error, WRITE_LAC)))
            return True
        context.ledgers.raise_lac(handle, lac)
        connection.count_journal_request(1)
        done = partial(self._acknowledge, connection, call, self._stats.WRITE_LAC, self._now())
        if journal.journals_explicit_lac:
            self._journals.append(handle, explicit_lac_record(ledger_id, body), done)
        else:
            journal.force(done)
        return True

    def force(self, connection: Connection, call: Call[m.ForceLedgerRequest]) -> None:
        """Respond once all of the ledger's earlier adds are durable."""
        if not connection.may_use_journal:
            connection.send(call.status_response(Status.ETOOMANYREQUESTS))
            return
        if self._context.state.failed_journals:
            connection.send(call.status_response(Status.EIO))
            return
        connection.count_journal_request(1)
        if self._context.config.journalWriteData:
            done = partial(self._acknowledge, connection, call, self._stats.FORCE_LEDGER, self._now())
            self._journals.of(call.request.ledger_id).force(done)
        else:
            self._spawn(self._force_storage(connection, call, self._now()), name="force")

    async def _force_storage(self, connection: Connection, call: Call[m.Request], started: float) -> None:
        """Execute FORCE_LEDGER by flushing the storage, as entries bypass the journal when `journalWriteData` is false
        (spec bookie-server G17)."""
        try:
            await self._flush_storage()
        except OSError as error:
            connection.count_journal_request(-1)
            self._stats.FORCE_LEDGER.fail(self._now() - started)
            self._context.state.no_space(str(error))
            connection.send(call.status_response(Status.EIO))
        else:
            self._acknowledge(connection, call, self._stats.FORCE_LEDGER, started)

    def _acknowledge(self, connection: Connection, call: Call[m.Request], op: OpStats, started: float) -> None:
        """Send the success response. Must not raise: the journal has other callbacks to run."""
        try:
            connection.count_journal_request(-1)
            op.ok(self._now() - started)
            connection.send(call.status_response(Status.EOK))
        except Exception as error:
            self._context.on_error(error)
