"""A copy of a cluster that shares its bucket, as a staging site made from snapshots does (spec tiering §5)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from bookkeeper.autorecovery.tiering.service import Tiering
from bookkeeper.bookie.tier.marker import write_marker
from bookkeeper.client.client import BookKeeper
from bookkeeper.metadata.api import MetadataDriver
from bookkeeper.metadata.stores.records.store import PERMANENT, Table, Transaction
from bookkeeper.sites.keeper import RecoveryPoints

from ...world.cluster import URI, SimulatedCluster
from ...world.disk import SimulatedFiles
from ..simulation import Simulation

T = TypeVar("T")

SITE = "clone-"
BOOKIE, WORKER, OPERATOR = f"{SITE}b1", f"{SITE}worker", f"{SITE}operator"


class Clone:
    """Another store with a snapshot of the metadata, one bookie and a tiering leader."""

    def __init__(self, sim: Simulation) -> None:
        """Take the snapshot. As etcd's does, it contains the reports of the original's bookies."""
        self._sim = sim
        self.cluster = SimulatedCluster(sim.world, 1, site=SITE)
        self.has_copied_disks = False
        original = sim.cluster.store

        def load(tx: Transaction) -> None:
            for table in (each for each in Table if each is not Table.COOKIES):
                for record in original.records(table).values():
                    if record.session == PERMANENT or "/tier-bookies/" in record.key:
                        tx.put(table, record.key, record.data)

        self.cluster.store.transact(load)

    async def start(self, *, disks_of: str | None = None) -> None:
        """Start the clone, with new disks or with the disk id of one of the original's bookies."""
        self.has_copied_disks = disks_of is not None
        marker = None if disks_of is None else self._sim.cluster.bookies[disks_of].parts.bucket_link.saved_marker
        assert await self.cluster.start_bookie(BOOKIE)
        if marker is not None:
            directories = self.cluster.bookies[BOOKIE].directories
            await self.cluster.stop_bookie(BOOKIE)
            write_marker(SimulatedFiles(self.cluster.machine(BOOKIE).disk), directories, marker)
            assert await self.cluster.start_bookie(BOOKIE)
        self._sim.begin(WORKER, self._lead())

    async def _lead(self) -> None:
        async with self.cluster.client(self.cluster.client_runtime(WORKER)) as bk:
            await Tiering(self.cluster.driver(WORKER), bk, WORKER, partial(RecoveryPoints, uri=URI)).run()

    async def operate(self, work: Callable[[MetadataDriver, BookKeeper], Awaitable[T]]) -> T:
        async def run() -> T:
            async with self.cluster.client(self.cluster.client_runtime(OPERATOR)) as bk:
                return await work(self.cluster.driver(OPERATOR), bk)

        return await self._sim.on(OPERATOR, run())

    def delete_all_ledgers(self) -> None:
        self.cluster.store.transact(lambda tx: tx.clear(Table.LEDGERS))

    def destroy(self) -> None:
        for name in (BOOKIE, WORKER, OPERATOR):
            self.cluster.machine(name).kill()
