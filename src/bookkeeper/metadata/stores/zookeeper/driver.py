"""Assembles the ZooKeeper metadata driver from one session and the components that share it.

Session events are delivered in a fixed order: to listeners, then registrations, locks and leadership (spec metadata
§12.3). A lost session is reported once. A registration is lost only when ZooKeeper says so, because an outage must not
stop bookies. Locks and leadership are given up as soon as the session timeout has passed by the local clock, because
another client may hold them by then.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar

from ....errors import Unsupported
from ....runtime.api import Runtime
from ....runtime.tasks import TaskScope
from ...api import SessionEvent, Unsubscribe
from ...cluster_state.restores import RestoreRecords
from ...uri import ServiceUri
from ..listeners import Listeners
from .admin import ZooKeeperAdmin, ZooKeeperFlags
from .cookies import ZooKeeperCookies
from .credentials import Credentials
from .discovery import AddressCache, ZooKeeperDirectory
from .ephemerals import Ephemerals
from .ids import ZooKeeperLedgerIds
from .layout import ZooKeeperLayout
from .ledgers import ZooKeeperLedgers
from .registration import ZooKeeperRegistry
from .repair.auditor import ZooKeeperAuditorElection
from .repair.underreplication import ZooKeeperUnderreplication
from .restores import ZooKeeperRestores
from .session.client import ZooKeeper
from .session.watching import Pacer
from .settings import ZooKeeperSettings
from .tree import ZooKeeperTree


class ZooKeeperDriver:
    """Implements `MetadataDriver` on ZooKeeper. Create one with `open_driver`."""

    scheme: ClassVar[str] = "zk"

    def __init__(self, uri: ServiceUri, runtime: Runtime, *, config: Mapping[str, Any] | None = None) -> None:
        """Create an unconnected driver. Raises `Unsupported` for an unknown ledger manager, `ConfigurationError`."""
        if uri.manager == "ms":
            raise Unsupported(f"{uri}: the ms ledger manager is not supported; use hierarchical")
        settings = ZooKeeperSettings.from_mapping(config or {})
        credentials = Credentials(config or {}, os.environ)
        self.tls = credentials.tls
        tasks = self._tasks = TaskScope(runtime, "zookeeper-driver")
        pacer = Pacer(runtime)
        new_client = partial(ZooKeeper, uri.connect_string, uri.path, settings, credentials, runtime)
        zk = self.zk = new_client(self)
        self._listeners: Listeners[SessionEvent] = Listeners()
        self._opened = False
        self.layout = ZooKeeperLayout(zk, uri.manager, settings)
        self.ledgers = ZooKeeperLedgers(
            zk, self.layout, runtime.random("zookeeper-token"), pacer, self._check_recoverable, tasks
        )
        self.ids = ZooKeeperLedgerIds(zk, self.layout, tasks)
        self.registration = ZooKeeperRegistry(zk, settings.timeout_ms / 1000, tasks, pacer)
        self.discovery = ZooKeeperDirectory(zk, AddressCache(zk, settings.address_tracking, tasks, pacer), pacer)
        self.cookies = ZooKeeperCookies(zk)
        self.underreplication = ZooKeeperUnderreplication(zk, settings, runtime, tasks, self.ledgers)
        self.auditor = ZooKeeperAuditorElection(zk, tasks, pacer)
        self.flags = ZooKeeperFlags(zk)
        self.admin = ZooKeeperAdmin(zk, self.layout, runtime.uuid)
        self.ephemerals = Ephemerals(zk, new_client, settings.max_packet, tasks, pacer)
        self.tree = ZooKeeperTree(zk, settings.max_packet, self.ephemerals, pacer)
        self.restores = ZooKeeperRestores(zk, self.layout, self.ids, self.tree, runtime.wall_ms)
        self._owned_nodes = (self.underreplication.locks, self.ephemerals.sessions[0].nodes, self.auditor.votes)
        """In the order in which they receive session events."""

    async def _check_recoverable(self, ledger_id: int) -> None:
        await RestoreRecords(self, self.zk.pin.instance_id).check_recoverable(ledger_id)

    async def open(self, *, create: bool = False) -> None:  # noqa: ARG002  (servers are never ours to make)
        await self.zk.open()
        self._opened = True

    async def close(self) -> None:
        if not self._opened:
            return
        await self._tasks.close()
        await self.zk.close()
        for nodes in self._owned_nodes:
            nodes.session_lost()
        await self.ephemerals.close()

    def add_session_listener(self, callback: Callable[[SessionEvent], None]) -> Unsubscribe:
        return self._listeners.add(callback)

    async def is_available(self) -> bool:
        return self.zk.connected

    # --- the session (`SessionObserver`) ---

    def connected(self) -> None:
        self._listeners.notify(SessionEvent.CONNECTED)
        for nodes in self._owned_nodes:
            nodes.session_connected()

    def suspended(self) -> None:
        if self.registration.registered:  # a bookie must see a restored store before the clients do
            self.zk.accept_older_servers()
        self._listeners.notify(SessionEvent.SUSPENDED)

    def deadline_passed(self) -> None:
        self.zk.accept_older_servers()
        for nodes in self._owned_nodes:
            nodes.session_deadline_passed()

    def lost(self) -> None:
        self._listeners.notify(SessionEvent.LOST)
        self.registration.session_lost()
        for nodes in self._owned_nodes:
            nodes.session_lost()
