"""Keeps the driver's session alive, and reports its suspension and loss (spec metadata §12.3).

The session is renewed every third of its timeout. Three things can go wrong:

- A renewal fails. Listeners receive SUSPENDED, and the session may survive.
- A whole timeout passes after the last successful renewal was *sent*. Another process may now hold our locks and
  leadership, so they are flagged as lost, and deleted if the session has survived. Registrations are kept, because an
  outage of the store must not stop bookies.
- The store reports that the session has ended. LOST is reported once: to session listeners, then registrations, then
  locks and leadership. A new session is started, and the owners recreate their records.

A full store refuses new sessions. The driver then opens without one, so that it can read, and keeps trying.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from itertools import islice
from weakref import WeakValueDictionary

from ....errors import MetadataError, ServiceUnavailable, SessionLost
from ....runtime import Runtime, TaskScope, TimerHandle
from ...api import SessionEvent
from ..listeners import Listeners
from .store import RecordStore, StoreRefused, Table, Transaction

log = logging.getLogger(__name__)

RETRY_SECONDS = 0.2
"""Pause after a failed renewal, at most a tenth of the timeout."""

RELEASE_BATCH = 50
"""Abandoned records removed in one transaction."""


class EphemeralRecord:
    """An ephemeral record that the driver's session owns, such as a lock or a vote."""

    directory = ""
    """Its parent, if it belongs to the record tree. Each directory has its own `SessionKeeper.creating`."""

    def __init__(self, table: Table, key: str, session: int) -> None:
        self.table = table
        self.key = key
        self.session = session
        self.lost = asyncio.Event()
        """Set when the record is, or by our own clock may be, another session's."""

    def is_ours(self, tx: Transaction) -> bool:
        """Return whether the record still exists and belongs to the session that created it."""
        record = tx.get(self.table, self.key)
        return record is not None and record.session == self.session

    def remove(self, tx: Transaction) -> None:
        """Delete the record if this session still owns it."""
        if self.is_ours(tx):
            tx.delete(self.table, self.key)


class SessionKeeper:
    """Starts and renews a driver's session, and flags its ephemeral records as lost when it expires."""

    def __init__(self, store: RecordStore, runtime: Runtime, *, timeout: float) -> None:
        self._store = store
        self._runtime = runtime
        self.timeout = timeout
        self._scope = TaskScope(runtime, "metadata-session")
        self._current = 0
        """The live session's id; 0 while there is none."""
        self._started = asyncio.Event()
        """Set while there is a session, and after the end."""
        self._awake = asyncio.Event()
        """Set to renew at once."""
        self._suspended = False
        self._refusal: StoreRefused | None = None
        """The reason why the store refused the latest attempt to start a session."""
        self._expiry: TimerHandle | None = None
        self._ephemerals: dict[EphemeralRecord, None] = {}
        self._abandoned: list[EphemeralRecord] = []
        """Given up, or flagged lost by our own clock: to be removed if the session has survived."""
        self._creating: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.listeners: Listeners[SessionEvent] = Listeners()
        self.registration_listeners: Listeners[[]] = Listeners()

    async def open(self) -> None:
        with suppress(StoreRefused):
            await self._start()
        self._scope.spawn(self._keep(), name="keep")

    async def close(self) -> None:
        """Stop renewing, and end the session if the store can be reached."""
        await self._scope.close()
        self._cancel_expiry()
        session, self._current = self._current, 0
        self._started.set()  # no task waits for a session any more
        for ephemeral in list(self._ephemerals):
            ephemeral.lost.set()
        self._ephemerals.clear()
        if session:
            try:
                async with asyncio.timeout(self.timeout):
                    await self._store.end_session(session)
            except (MetadataError, TimeoutError) as error:
                log.warning("cannot close the metadata session; it will expire: %s", error)

    async def live(self) -> int:
        """Return the session id, waiting while a new session is being started. Raises `ServiceUnavailable`."""
        if self._refusal is not None:
            self.wake()
        try:
            async with asyncio.timeout(self.timeout):
                await self._started.wait()
        except TimeoutError:
            if self._refusal is not None:
                raise StoreRefused(f"cannot start a session: {self._refusal}") from None
            raise ServiceUnavailable("there is no session with the metadata store") from None
        if not self._current:
            raise ServiceUnavailable("the metadata driver is closed")
        return self._current

    @property
    def current(self) -> int:
        """The current session id, or 0 without a session."""
        return self._current

    def creating(self, directory: str) -> asyncio.Lock:
        """Return the lock under which a directory's ephemeral records are created and cleaned up. Without it, the
        leftover of an attempt without a response could be confused with a record that another call created."""
        return self._creating.setdefault(directory, asyncio.Lock())

    def hold(self, ephemeral: EphemeralRecord) -> None:
        """Track an ephemeral record, to flag it when the session is lost. Raises `SessionLost` if it already is."""
        if ephemeral.session != self._current:
            ephemeral.lost.set()
            raise SessionLost("the session ended while the record was created")
        self._ephemerals[ephemeral] = None

    def drop(self, ephemeral: EphemeralRecord) -> None:
        self._ephemerals.pop(ephemeral, None)

    def abandon(self, ephemeral: EphemeralRecord) -> None:
        """Flag an ephemeral record as lost, and delete it in the background once the store can be reached."""
        self.drop(ephemeral)
        ephemeral.lost.set()
        if ephemeral.session == self._current:
            self._abandoned.append(ephemeral)
            self.wake()

    def wake(self) -> None:
        """Renew the session now instead of at the next interval, for example because a request found it expired."""
        self._awake.set()

    def disconnected(self, reason: str) -> None:
        """Handle a broken connection: report SUSPENDED, and check at once whether the session has survived."""
        if self._current and not self._suspended:
            self._set_suspended(reason)
            self.wake()

    # --- renewal ---

    async def _keep(self) -> None:
        is_explained = False
        while True:
            await self._pause(min(RETRY_SECONDS, self.timeout / 10) if self._suspended else self.timeout / 3)
            try:
                await self._renew()
                is_explained = False
            except MetadataError as error:
                if isinstance(error, StoreRefused) and self._current and not is_explained:
                    is_explained = True  # an idle client would otherwise report only its broken connection
                    log.warning("the metadata store refuses this client: %s", error)
                self._set_suspended(str(error))

    async def _pause(self, seconds: float) -> None:
        timer = self._runtime.call_later(seconds, self._awake.set)
        try:
            await self._awake.wait()
        finally:
            timer.cancel()
        self._awake.clear()

    async def _renew(self) -> None:
        if not self._current:
            await self._start()
            return
        sent = self._runtime.now()
        if not await self._store.renew_session(self._current, self.timeout):
            self._lose()
            await self._start()
            return
        self._confirmed(sent)
        await self._delete_abandoned()

    async def _start(self) -> None:
        sent = self._runtime.now()
        try:
            self._current = await self._store.start_session(self.timeout)
        except MetadataError as error:
            self._refusal = error if isinstance(error, StoreRefused) else None
            raise
        self._refusal = None
        self._started.set()
        self._suspended = True  # so that CONNECTED is reported
        self._confirmed(sent)

    def _confirmed(self, sent: float) -> None:
        self._cancel_expiry()
        left = max(0.0, sent + self.timeout - self._runtime.now())
        self._expiry = self._runtime.call_later(left, self._on_deadline)
        if self._suspended:
            self._suspended = False
            self.listeners.notify(SessionEvent.CONNECTED)

    def _set_suspended(self, reason: str) -> None:
        if not self._suspended:
            log.warning(
                "the metadata store %s: %s", "refuses a session" if self._refusal else "is not responding", reason
            )
            self._suspended = True
            if self._current:
                self.listeners.notify(SessionEvent.SUSPENDED)

    def _on_deadline(self) -> None:
        for ephemeral in list(self._ephemerals):
            ephemeral.lost.set()
            self._abandoned.append(ephemeral)
        self._ephemerals.clear()

    async def _delete_abandoned(self) -> None:
        """Delete some abandoned records. A busy directory is skipped, because the next renewal must not wait."""
        idle = (each for each in self._abandoned if not self.creating(each.directory).locked())
        if not (due := dict.fromkeys(islice(idle, RELEASE_BATCH))):
            return

        def remove(tx: Transaction) -> None:
            tx.prefetch(Table.TREE, (each.key for each in due if each.table is Table.TREE))
            for ephemeral in due:
                if (ephemeral.table, ephemeral.key) not in held:
                    ephemeral.remove(tx)

        async with AsyncExitStack() as locks:
            for directory in dict.fromkeys(each.directory for each in due):  # none is locked, but a waiter may be next
                await locks.enter_async_context(self.creating(directory))
            held = {(ephemeral.table, ephemeral.key) for ephemeral in self._ephemerals}
            await self._store.run("session.give_up", remove)
        self._abandoned = [each for each in self._abandoned if each not in due]
        if len(due) == RELEASE_BATCH:
            self.wake()

    def _lose(self) -> None:
        log.warning("the session with the metadata store has ended: registrations and locks are gone")
        self._current = 0
        self._started.clear()
        self._cancel_expiry()
        self._abandoned.clear()
        ephemerals = list(self._ephemerals)
        self._ephemerals.clear()
        self.listeners.notify(SessionEvent.LOST)
        self.registration_listeners.notify()
        for ephemeral in ephemerals:
            ephemeral.lost.set()

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
