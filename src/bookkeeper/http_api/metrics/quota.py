"""Gauges of etcd's size, quota and alarms, which the elected auditor's process reads when it is scraped."""

from __future__ import annotations

import asyncio
import math

from ...metadata.space import HasQuota, Space, Usage
from ...runtime import Runtime, TaskScope
from .exposition import Exposition

PAUSE_SECONDS = 5.0
USAGE_PAUSE_SECONDS = 600.0
MAX_USERS = 5


class QuotaGauges:
    """Reads in a task of its own, so that a member that hangs delays no other gauge."""

    def __init__(self, runtime: Runtime, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._reading: asyncio.Task[None] | None = None
        self._due = self._usage_due = -math.inf
        self._members: list[Space] = []
        self._usage = Usage()

    def refresh(self, driver: HasQuota) -> None:
        """Start reading the values for a later scrape."""
        if (self._reading is None or self._reading.done()) and self._runtime.now() >= self._due:
            self._reading = self._tasks.spawn(self._read(driver), name="quota gauges")

    def clear(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        self._members = []

    async def _read(self, driver: HasQuota) -> None:
        self._due = (now := self._runtime.now()) + PAUSE_SECONDS
        self._members = await driver.check_space()
        if now >= self._usage_due and any(each.needs_action for each in self._members):
            self._usage, self._usage_due = await driver.estimate_usage(), now + USAGE_PAUSE_SECONDS

    def export(self, out: Exposition) -> None:
        for each in self._members:
            out.gauge("cluster_metadata_bytes", each.size, labels := {"member": each.url})
            out.gauge("cluster_metadata_in_use_bytes", each.in_use, labels)
            out.gauge("cluster_metadata_quota_bytes", each.quota, labels)
        alarms = {alarm for each in self._members for alarm in each.alarms}
        for alarm in sorted({"NOSPACE", *alarms}) if self._members else ():
            out.gauge("cluster_metadata_alarm", alarm in alarms, {"alarm": alarm})
        if any(each.needs_action for each in self._members):
            for name, size in self._usage.users[:MAX_USERS]:
                out.gauge("cluster_metadata_user_bytes", size, {"user": name})
