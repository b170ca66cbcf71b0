"""Assembles a metadata driver from a record store, a session and the components that share it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial

from ....errors import MetadataError
from ....runtime import Runtime
from ...api import LedgerLayout, SessionEvent, Unsubscribe
from ...cluster_state.restores import Hold, RestoreRecords
from ...tree import TransactionLimits
from ..identity import ClusterMismatch
from .bookies import Cookies, Discovery, Registration
from .cluster import Admin, ClusterFlags, Layouts
from .ledgers import LedgerIds, Ledgers
from .restores import Restores
from .store import RecordStore, Transaction
from .store_client import StoreClient
from .tree import Tree
from .underreplication import Election, Underreplication

DEFAULT_SESSION_TIMEOUT_MS = 10_000

UNLIMITED = TransactionLimits()


class RecordDriver:
    """Implements `MetadataDriver` on a transactional record store.

    - `factory`: the store's name in the cluster's layout.
    - `retry_ms`: how long one call is retried. Default: the session timeout.
    - `owner`: the holder that locks name. Default: the host name.
    - `limits`: the size limits of a `tree` transaction.
    """

    def __init__(
        self,
        store: RecordStore,
        runtime: Runtime,
        *,
        factory: str,
        manager_version: int = 1,
        session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
        retry_ms: int | None = None,
        owner: str | None = None,
        store_mark_time: bool = True,
        limits: TransactionLimits = UNLIMITED,
    ) -> None:
        link = StoreClient(
            store,
            runtime,
            session_timeout=session_timeout_ms / 1000,
            retry_seconds=(session_timeout_ms if retry_ms is None else retry_ms) / 1000,
        )
        store.on_changes = link.hub.publish
        layout = LedgerLayout(factory, manager_version)
        self._link = link
        self._opened = False
        self.layout = Layouts(link, layout)
        self.ledgers = Ledgers(link, self._check_recoverable)
        self.ids = LedgerIds(link, self._counter_went_back)
        self.registration = Registration(link)
        self.discovery = Discovery(link)
        self.cookies = Cookies(link)
        self.underreplication = Underreplication(
            link, owner=runtime.hostname() if owner is None else owner, store_mark_time=store_mark_time
        )
        self.auditor = Election(link)
        self.flags = ClusterFlags(link)
        self.admin = Admin(link, layout)
        self.tree = Tree(link, limits)
        self.restores = Restores(link, layout)

    async def _counter_went_back(self) -> None:
        hold = Hold("a client saw the ledger id counter go back", self._link.runtime.wall_ms())
        await RestoreRecords(self, self._link.pin.instance_id).suspend_gc(hold)
        await self.restores.skip_ids(0)

    async def _check_recoverable(self, ledger_id: int) -> None:
        await RestoreRecords(self, self._link.pin.instance_id).check_recoverable(ledger_id)

    async def open(self, *, create: bool = False) -> None:
        """Connect and start the session. Raises `ServiceUnavailable`, `LayoutMismatch`, `ConfigurationError`, and
        `NotInitialized` if there is no store and `create` is not set.
        """
        try:
            await self._link.retry("open", partial(self._link.store.open, create=create))
            await self._link.retry("open", self._link.session.open)
            self._opened = True
            with suppress(ClusterMismatch):  # an incomplete restore, which this driver may be about to finish
                await self.layout.check()
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        self._opened = False
        async with AsyncExitStack() as parts:  # close each part even if another fails
            parts.push_async_callback(self._link.store.close)
            parts.push_async_callback(self._link.session.close)
            parts.push_async_callback(self._link.close)
            parts.push_async_callback(self.auditor.close)
            self._link.hub.close()

    def add_session_listener(self, callback: Callable[[SessionEvent], None]) -> Unsubscribe:
        return self._link.session.listeners.add(callback)

    async def is_available(self) -> bool:
        """Return whether the store responds to a request now."""
        if not self._opened:
            return False
        try:
            await self._link.store.run("driver.is_available", _nothing, write=False)
        except MetadataError:
            return False
        return True


def _nothing(tx: Transaction) -> None:
    """Do nothing. Running this transaction shows that the store responds."""
