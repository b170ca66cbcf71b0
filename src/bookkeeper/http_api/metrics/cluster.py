"""Cluster-wide gauges, which the elected auditor's process reads from the metadata store.

Scrapes trigger the reading, so an unmonitored process does no work. Listing a long queue is slow, so it continues
in the background and takes at most a fifth of the time. After a failure the gauges are omitted.
"""

from __future__ import annotations

import asyncio
import logging
import math

from ...doctor.inspection import inspect_repair_queue, inspect_tier
from ...doctor.snapshot import Snapshot
from ...errors import BookKeeperError
from ...metadata.api import MetadataDriver, Mode
from ...metadata.cluster_state.backup_status import read_backup_summary
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.cluster_state.observations import Observations, demoted_in
from ...metadata.cluster_state.orphan_counts import OrphanCounts, read_counts
from ...metadata.cluster_state.rebalance_status import read_status
from ...metadata.space import HasQuota
from ...runtime import Runtime, TaskScope
from .exposition import Exposition
from .quota import QuotaGauges
from .tier import tier_metrics

log = logging.getLogger(__name__)

WAIT_SECONDS = 1.0
"""How long a scrape waits before it uses the previous values."""
MIN_PAUSE_SECONDS = 1.0
PAUSE_FACTOR = 4


class ClusterGauges:
    """Bookie counts, the repair queue, the progress of rebalancing, backups, the bucket and unreferenced ledgers."""

    def __init__(self, runtime: Runtime, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._reading: asyncio.Task[None] | None = None
        self._due = -math.inf
        self._snapshot: Snapshot | None = None
        self._orphans: dict[str, OrphanCounts] = {}
        self._quota = QuotaGauges(runtime, tasks)

    async def refresh(self, driver: MetadataDriver) -> None:
        if isinstance(driver, HasQuota):
            self._quota.refresh(driver)
        if (self._reading is None or self._reading.done()) and self._runtime.now() >= self._due:
            self._reading = self._tasks.spawn(self._read(driver), name="cluster gauges")
            await asyncio.wait([self._reading], timeout=WAIT_SECONDS)

    def clear(self) -> None:
        """Discard the values: this process is not the auditor, or has lost the store."""
        self._quota.clear()
        if self._reading is not None:
            self._reading.cancel()
        self._snapshot, self._due = None, -math.inf

    async def _read(self, driver: MetadataDriver) -> None:
        started, snapshot = self._runtime.now(), Snapshot()
        try:
            await inspect_repair_queue(driver, snapshot)
            snapshot.read_only = (await driver.discovery.list(Mode.READ_ONLY)).value
            snapshot.writable = (await driver.discovery.list(Mode.WRITABLE)).value - snapshot.read_only
            snapshot.cookies = (await driver.discovery.list_all()).value
            snapshot.lagging = await BookieRecords(driver).slow(snapshot.available, self._runtime.wall_ms())
            snapshot.demoted = demoted_in(await Observations(driver).read())
            snapshot.repair_enabled = await driver.underreplication.is_enabled()
            snapshot.rebalance, snapshot.rebalancing = await read_status(driver)
            snapshot.backups = await read_backup_summary(driver, self._runtime.wall_ms())
            snapshot.tier = await inspect_tier(driver, self._runtime.wall_ms())
            self._orphans = await read_counts(driver)
        except BookKeeperError as error:
            log.warning("cannot read the cluster's metrics: %s", error)
            self._snapshot = None
        else:
            now = self._runtime.now()
            self._snapshot, self._due = snapshot, now + max(MIN_PAUSE_SECONDS, PAUSE_FACTOR * (now - started))

    def export(self, out: Exposition) -> None:
        self._quota.export(out)
        snapshot = self._snapshot
        if snapshot is None:
            return
        for state, ids in (("writable", snapshot.writable), ("read_only", snapshot.read_only), ("down", snapshot.down)):
            out.gauge("cluster_bookies", len(ids), {"state": state})
        for bookie in sorted(snapshot.available):
            out.gauge("cluster_bookie_lagging", bookie in snapshot.lagging, {"slow_bookie": bookie})
        if snapshot.demoted is not None:
            out.gauge("cluster_machine_demoted", 1, {"slow_machine": snapshot.demoted})
        out.gauge("cluster_repair_enabled", snapshot.repair_enabled)
        out.gauge("cluster_underreplicated_ledgers", snapshot.marked.count)
        out.gauge("cluster_rebalance_running", snapshot.rebalancing)
        if (status := snapshot.rebalance) is not None:
            out.gauge("cluster_rebalance_copied_bytes", status.copied_bytes)
            out.gauge("cluster_rebalance_remaining_bytes", status.remaining_bytes)
            out.gauge("cluster_rebalance_failed_ledgers", status.failed_ledgers)
        out.gauge("cluster_backups_failing", len(snapshot.backups.failing))
        if snapshot.backups.age_seconds is not None:
            out.gauge("cluster_backup_age_seconds", snapshot.backups.age_seconds)
            out.gauge("cluster_backup_overdue", snapshot.backups.overdue)
        if snapshot.tier is not None:
            tier_metrics(snapshot.tier, out)
        for namespace, counts in self._orphans.items():
            for state, count in counts._asdict().items():
                out.gauge("cluster_orphan_ledgers", count, {"namespace": namespace, "state": state})
        if snapshot.oldest_mark_ms is not None:
            age = max(0, self._runtime.wall_ms() - snapshot.oldest_mark_ms) / 1000
            out.gauge("cluster_underreplicated_oldest_seconds", age)
