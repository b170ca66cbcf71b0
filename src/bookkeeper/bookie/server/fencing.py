"""Fencing, which makes the bookie permanently reject a ledger's ordinary adds (spec bookie-server §2.6).

The fence takes effect in the storage immediately. Its journal record follows those of all adds accepted before it. A
fencing read gets no response until that record is durable, not even "no such entry", which clients also take as proof
of the fence (spec bookie-server G1, safety BI-2). Concurrent fences of one ledger share the record.

Recovery ends a ledger at the first entry that enough bookies deny. A metadata restore can reopen a closed ledger, and
name a bookie that has dropped its copy since. That bookie still knows the ledger's end, and denies no entry up to it.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from ...errors import LimboError, NoEntryError
from ..journal.format import fence_record
from ..ledgers import BookieLedger
from .call import Call
from .context import Context

T = TypeVar("T")


class Fences:
    """Fences ledgers and reports when each fence is durable."""

    def __init__(self, context: Context) -> None:
        self._on_error = context.on_error
        self._storage = context.storage
        self._journals = context.journals
        self._ledgers = context.ledgers
        self._state = context.state

    def fence(self, ledger_id: int, key: bytes, durable: Callable[[], None]) -> None:
        """Fence the ledger, creating it if necessary, and call `durable` once the fence would survive a crash.

        Raises `UnauthorizedAccessError` or `FencedAndDeletedError` without fencing.
        """
        handle = self._ledgers.open(ledger_id, key)
        journaled = handle.fenced and ledger_id not in self._ledgers.unjournaled_fences
        if self._state.failed_journals and (handle.fence_waiters is not None or not journaled):
            raise OSError(errno.EIO, f"cannot fence ledger {ledger_id}: the journal has failed")
        if handle.fence_waiters is not None:
            handle.fence_waiters.append(durable)
        elif journaled:
            durable()
        else:
            self._storage.set_fenced(ledger_id)
            self._ledgers.unjournaled_fences.discard(ledger_id)
            handle.fence()
            handle.fence_waiters = [durable]
            self._journals.append(handle, fence_record(ledger_id), partial(self._durable, handle))
            if handle.polls:
                self._ledgers.on_polls_due(handle, None)

    async def read(self, read: Callable[[Call[Any]], Awaitable[T]], call: Call[Any]) -> T:
        """Execute a fencing read. Raises `LimboError` for a missing entry that is known to exist."""
        ledger_id, entry_id = call.request.ledger_id, call.request.entry_id
        try:
            return await read(call)
        except NoEntryError:
            if 0 <= entry_id <= self._storage.closed_at(ledger_id):
                raise LimboError(f"entry {entry_id} of ledger {ledger_id} is no longer on this bookie") from None
            raise

    def _durable(self, handle: BookieLedger) -> None:
        assert handle.fence_waiters is not None
        waiters, handle.fence_waiters = handle.fence_waiters, None
        for durable in waiters:
            try:
                durable()
            except Exception as error:  # the other waiters must still be notified
                self._on_error(error)
