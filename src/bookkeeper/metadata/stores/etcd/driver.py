"""The metadata driver for `etcd://host:port[;host:port]/scope`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from ....runtime import Runtime, TaskScope
from ...formats.layout import ETCD
from ...members import Members
from ...space import Space, Usage
from ...uri import ServiceUri
from ..records.driver import RecordDriver
from .commit import tree_limits
from .connection import Connection
from .following import Follower, known_voters
from .ids import EtcdIds, EtcdRestores
from .keys import Keys
from .locality import Locality
from .members import PROBE_SECONDS, MemberProbe
from .node_reports import read_unfit
from .nodes import exclude_older_nodes, is_run_by_nodes, running_nodes
from .space import estimate_usage
from .store import EtcdStore

RETRY_TIMEOUTS = 3
"""Session timeouts for which a call is retried: enough for an unresponsive member followed by an election."""


class EtcdDriver(RecordDriver):
    """The metadata driver for etcd. `conf` holds the `etcd*` settings."""

    ids: EtcdIds

    def __init__(
        self,
        uri: ServiceUri,
        runtime: Runtime,
        conf: Mapping[str, Any],
        *,
        session_timeout_ms: int,
        store_mark_time: bool = True,
        connection_type: type[Connection] = Connection,
    ) -> None:
        timeout = session_timeout_ms / 1000
        connect = partial(connection_type, runtime=runtime, conf=conf)
        connection = connect(uri.hosts, timeout=max(2.0, timeout / 2))
        store = EtcdStore(connection, Keys(uri.path), runtime, timeout)
        super().__init__(
            store,
            runtime,
            factory=ETCD,
            manager_version=0,
            session_timeout_ms=session_timeout_ms,
            store_mark_time=store_mark_time,
            limits=tree_limits(store.layout),
        )
        self._store = store
        self.tls = connection.tls
        known = known_voters(tuple(uri.hosts), conf.get("etcdCaFile"))
        self._follower = Follower(runtime, connection, uri.hosts, known)
        self._following = TaskScope(runtime, "etcd-members")
        connection.on_disconnect = self._disconnected
        self.ids = EtcdIds(self._link, store, self._counter_went_back)
        self.restores = EtcdRestores(self._link, self.layout.own, self.ids)
        probe = partial(connect, timeout=PROBE_SECONDS)
        self._members = MemberProbe(self._follower.voters, probe, store.layout.instance_id)
        self._locality = Locality(runtime, connection, probe, store.layout.instance_id)
        self._first_hosts = [*(known or uri.hosts)]

    async def open(self, *, create: bool = False) -> None:
        await self._locality.choose(self._first_hosts)
        await super().open(create=create)  # a wrong address is reported after one timeout
        self._link.retry_seconds = RETRY_TIMEOUTS * self._link.session.timeout
        self._following.spawn(self._follower.run(), name="follow")
        self._following.spawn(self._locality.run(), name="locality")

    def _disconnected(self, reason: str) -> None:
        self._follower.note_disconnect()
        self._link.session.disconnected(reason)

    async def close(self) -> None:
        try:
            await self._following.close()
            await self._members.close()
        finally:
            await super().close()

    async def check_members(self) -> Members:
        members = await self._members.check(self._link.pin.instance_id)
        unfit = await read_unfit(self._store.connection) if self._follower.is_following else {}
        addresses = (*self._members.addresses,)
        return replace(members, is_run_by_nodes=self._follower.is_following, addresses=addresses, unfit=unfit)

    async def is_run_by_nodes(self) -> bool:
        return await self._link.retry("nodes.find", partial(is_run_by_nodes, self._store.connection))

    async def running_nodes(self) -> dict[str, int]:
        return await self._link.retry("nodes.list", partial(running_nodes, self._store.connection))

    async def exclude_older_nodes(self) -> None:
        await self._link.retry("nodes.exclude", partial(exclude_older_nodes, self._store.connection))

    async def check_space(self) -> list[Space]:
        return await self._members.space()

    async def estimate_usage(self) -> Usage:
        return await estimate_usage(self._store.connection, self._store.layout)
