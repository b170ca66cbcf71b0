"""Helpers for scenarios in which a cluster has a bucket."""

import asyncio
from functools import partial
from io import BytesIO

from bookkeeper.administration.backup.export import write_backup
from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.autorecovery.tiering import checking, switching
from bookkeeper.autorecovery.tiering.status import read_status
from bookkeeper.bucket import keys
from bookkeeper.metadata.cluster_state.backup_file import Header
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from bookkeeper.metadata.cluster_state.tier_record import tier_record
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.checkers.tiers import TierChecker
from tests.simulator.workloads.combined.clones import Clone

from .healing import closed_ledgers, healers

URL = "s3://simulated/cluster"
SWEEP_SECONDS = 20.0
TUNING = Tuning(
    head_seconds=2, round_seconds=0.5, local_seconds=0, sweep_seconds=SWEEP_SECONDS, block_bytes=200, part_bytes=500
)
OPERATOR, WORKER = "operator", "worker"


class Site:
    """A scenario's cluster with a bucket, one autorecovery process, and an operator."""

    def __init__(self, s):
        self.s = s
        self.checker = TierChecker(s, URL)
        self.bucket = self.checker.bucket
        self.bucket.page_objects = 20

    @classmethod
    async def enabled(cls, s, tuning=TUNING):
        site = cls(s)
        await site.start_worker()
        await site.run(switching.enable, url=URL, tuning=tuning)
        return site

    async def start_worker(self):
        await healers(self.s, WORKER)

    def stop_worker(self):
        self.s.cluster.machine(WORKER).kill()

    async def run(self, operation, **arguments):
        """Call `operation(driver, client, ...)` on the operator's machine."""
        cluster = self.s.cluster

        async def call():
            async with cluster.client(cluster.client_runtime(OPERATOR)) as bk:
                return await operation(cluster.driver(OPERATOR), bk, **arguments)

        return await self.s.on(OPERATOR, call())

    async def status(self):
        return await self.run(lambda driver, bk: read_status(driver, bk.context.runtime.wall_ms()))

    async def until_status(self, condition, seconds=60):
        for _ in range(2 * seconds):
            if condition(status := await self.status()):
                return status
            await asyncio.sleep(0.5)
        raise AssertionError(status)

    async def flush(self):
        return await self.run(checking.flush, progress=lambda *_: None)

    async def verify(self):
        return await self.run(checking.verify, progress=lambda *_: None)

    async def uploaded(self, count=1, **shape):
        """Write closed ledgers of several parts, and wait for their uploads."""
        ledgers = await closed_ledgers(self.s, count, **{"entries": 20, **shape})
        await self.flush()
        return ledgers

    async def evicted(self, count=1):
        ledgers = await self.uploaded(count)
        await self.await_eviction(ledgers)
        return ledgers

    async def local_copies(self, ledger):
        cluster = self.s.cluster
        running = filter(cluster.is_serving, cluster.names)
        return sum([await self.s.on(name, cluster.bookies[name].storage.has_entries(ledger.id)) for name in running])

    async def await_eviction(self, ledgers):
        for _ in range(120):
            if not any([await self.local_copies(ledger) for ledger in ledgers]):
                return
            await asyncio.sleep(0.5)
        raise AssertionError("the ledgers are not evicted")

    async def read_all(self, ledgers):
        bk = await self.s.connect("reader")
        for ledger in ledgers:
            await self.s.recover(bk, ledger.id)
        await self.s.on("reader", bk.close())

    async def delete(self, ledger):
        self.s.ledger(ledger).delete_started = True
        await self.run(lambda _, bk: bk.delete_ledger(ledger.id))

    def upload_of(self, ledger):
        return keys.Upload(ledger.id, tier_record(self.s.stored(ledger)).token)

    def keys_of(self, ledger):
        return sorted(key for key in self.bucket.objects if key.startswith(f"{keys.ledger_directory(ledger.id)}/"))

    async def clone(self, **arguments):
        clone = Clone(self.s)
        await clone.start(**arguments)
        return clone

    # --- restores ---

    async def back_up(self):
        async def write(driver, bk):
            instance_id, layout = await driver.admin.instance_id(), await driver.layout.read()
            header = Header(instance_id=instance_id, time_ms=bk.context.runtime.wall_ms(), layout=layout)
            await write_backup(driver, header, [], file := BytesIO())
            return file

        return await self.run(write)

    async def restore(self, backup):
        """Stop the worker, empty the store, and load a backup."""
        cluster = self.s.cluster

        async def load():
            runtime = cluster.client_runtime(OPERATOR)
            driver = MemoryDriver(cluster.store, runtime, name=OPERATOR)
            await driver.open()
            await restore(runtime, driver, "memory://restored", backup, verify(backup))
            await driver.close()

        await self._replace_store({table: [] for table in Table}, partial(self.s.on, OPERATOR, load()))

    async def roll_back(self, snapshot):
        """Stop the worker, and restore a snapshot with the store's own tools."""
        await self._replace_store(snapshot, partial(asyncio.sleep, 0))

    async def _replace_store(self, records, fill):
        store = self.s.cluster.store
        self.stop_worker()
        self.s.cluster.restore_metadata(records)
        checkers, store.on_change = store.on_change, None
        await fill()
        store.on_change = checkers
        self.s.metadata.restored(store)
