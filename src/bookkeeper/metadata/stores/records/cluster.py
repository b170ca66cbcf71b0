"""Cluster-wide operations on a record store: the layout, initialisation, format, nuke and flags."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ....errors import LayoutExists, LayoutMismatch
from ...api import LedgerLayout
from ...formats.layout import encode_layout, parse_layout
from .ledgers import ID_COUNTER
from .store import Table, Transaction
from .store_client import INSTANCE_ID, StoreClient, instance_of

T = TypeVar("T")

LAYOUT = "LAYOUT"
HEALTH_CHECK_DISABLED = "disableHealthCheck"
"""Keys in the table CLUSTER. Their values are those of the ZooKeeper nodes of the same name."""


class Layouts:
    """Stores and checks the cluster's LAYOUT record (implements `LayoutStore`)."""

    def __init__(self, link: StoreClient, own: LedgerLayout) -> None:
        self._link = link
        self.own = own
        """The layout this store writes, and the only one it can open."""

    async def read(self) -> LedgerLayout | None:
        record = await self._link.get("layout.read", Table.CLUSTER, LAYOUT)
        return None if record is None else parse_layout(record.data)

    async def create(self, layout: LedgerLayout) -> None:

        def create(tx: Transaction) -> None:
            if tx.get(Table.CLUSTER, LAYOUT) is not None:
                raise LayoutExists("the cluster has a layout")
            tx.put(Table.CLUSTER, LAYOUT, encode_layout(layout))

        await self._link.change("layout.create", create, repeat=False)

    async def delete(self) -> None:
        await self._link.change("layout.delete", lambda tx: tx.delete(Table.CLUSTER, LAYOUT))

    async def check(self) -> None:
        """Raise `LayoutMismatch` if the cluster's stored layout is not the one that this driver supports."""
        found = await self.read()
        if found is not None and found != self.own:
            raise LayoutMismatch(f"the cluster has layout {found}; this release supports {self.own}")


class Admin:
    """Initialises, formats and deletes a cluster's metadata (implements `ClusterAdmin`)."""

    def __init__(self, link: StoreClient, own: LedgerLayout) -> None:
        self._link = link
        self._layout = encode_layout(own)

    async def exists(self) -> bool:
        return await self.instance_id() is not None

    async def instance_id(self) -> str | None:
        """Return the cluster's instance id, or None before it is initialised."""
        return await self._link.read("admin.instance_id", instance_of, any_cluster=True)

    async def _replace(self, name: str, transaction: Callable[[Transaction], T]) -> T:
        """Run a transaction that replaces the cluster, and pin the driver to the result."""
        pin = self._link.pin
        with pin.replacing(await self.instance_id()):
            result, instance_id = await self._link.change(name, lambda tx: (transaction(tx), instance_of(tx)))
        pin.check(instance_id)
        return result

    async def init_new_cluster(self) -> bool:
        instance_id = self._link.runtime.uuid()
        created = await self._link.change("admin.init", self._init(instance_id), any_cluster=True)
        if created:
            self._link.pin.instance_id = instance_id
        return created

    def _init(self, instance_id: str) -> Callable[[Transaction], bool]:
        def init(tx: Transaction) -> bool:
            found = tx.get(Table.CLUSTER, INSTANCE_ID)
            if found is not None:
                # It is ours if an earlier attempt was applied and its response was lost.
                return found.data == instance_id.encode()
            tx.put(Table.CLUSTER, INSTANCE_ID, instance_id.encode())
            tx.put(Table.CLUSTER, LAYOUT, self._layout)
            return True

        return init

    async def prepare_format(self) -> bool:
        return await self.exists()

    async def format(self) -> None:
        """Delete all ledgers, cookies, under-replication marks and locks, and reset the instance id and the id counter.
        Registrations and flags stay."""
        instance_id = self._link.runtime.uuid().encode()

        def format_(tx: Transaction) -> None:
            for table in (Table.LEDGERS, Table.COOKIES, Table.MARKS, Table.LOCKS):
                tx.clear(table)
            tx.delete(Table.CLUSTER, ID_COUNTER)
            tx.put(Table.CLUSTER, INSTANCE_ID, instance_id)
            tx.put(Table.CLUSTER, LAYOUT, self._layout)

        await self._replace("admin.format", format_)

    async def nuke(self) -> bool:
        """Delete all of the cluster's records. Returns False and changes nothing if bookies are registered."""

        def nuke(tx: Transaction) -> bool:
            if tx.keys(Table.AVAILABLE) or tx.keys(Table.READ_ONLY):
                return False
            for table in Table:
                tx.clear(table)
            return True

        return await self._replace("admin.nuke", nuke)


class ClusterFlags:
    """Stores whether clients' bookie health checks are enabled (implements `metadata.api.ClusterFlags`)."""

    def __init__(self, link: StoreClient) -> None:
        self._link = link

    async def health_check_enabled(self) -> bool:
        return await self._link.read("flags.read", lambda tx: tx.get(Table.CLUSTER, HEALTH_CHECK_DISABLED) is None)

    async def set_health_check(self, enabled: bool) -> None:

        def switch(tx: Transaction) -> None:
            if enabled:
                tx.delete(Table.CLUSTER, HEALTH_CHECK_DISABLED)
            else:
                tx.put(Table.CLUSTER, HEALTH_CHECK_DISABLED, b"")

        await self._link.change("flags.write", switch)
