"""Runs a bookie's background work for the bucket: its report, its evictions, and its mode after a takeover.

A cluster without a configuration runs only the watch.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress

from ...errors import BucketUnavailable, MetadataError, text_of
from ...metadata.cluster_state.bookie_records import directory_of
from ...metadata.cluster_state.tier_config import Ownership, TierConfig, TierState
from ...metadata.cluster_state.tier_reports import BookieReport, bookie_reports
from ...runtime import guarded
from .context import TierParts
from .marker import IN_USE
from .rounds import EvictionRounds

log = logging.getLogger(__name__)

TAKEN_OVER = "another site has claimed the bucket; if this site is to own it, run `bookkeeper tier claim`"

RETRY_SECONDS = 1.0
ACCESS_ROUNDS = 120
"""A bookie that has had no error tests its access to the bucket this rarely: every 10 minutes by default."""


class TierService:
    """Starts the tasks of tiering once the cluster has a configuration. They end with the bookie's scope."""

    def __init__(self, parts: TierParts) -> None:
        self._parts = parts
        self._link = parts.bucket_link
        self._reports = bookie_reports(parts.driver.tree, directory_of(parts.driver, self._link.instance_id))
        self._rounds = EvictionRounds(parts)
        self._is_working = False
        self._report_is_due = asyncio.Event()
        self._probe = ""
        self._probe_error = ""

    def start(self) -> None:
        """Call this after the bookie's mode was restored, and before it serves."""
        self._link.on_change = self._on_change
        self._on_change()
        self._parts.scope.spawn(self._link.follow(), name="configuration of the bucket")

    def evict_soon(self, ledger_id: int) -> None:
        """Evict a tiered ledger whose local copy is damaged, without waiting for its local retention."""
        self._rounds.schedule.note_damage(ledger_id)

    def _on_change(self) -> None:
        config, scope = self._link.config, self._parts.scope
        is_enabled = config is not None and config.state is TierState.ENABLED  # a claim needs that, and a recall writes
        is_taken_over = is_enabled and config is not None and config.ownership is Ownership.TAKEN_OVER
        self._parts.state.on_takeover(TAKEN_OVER if is_taken_over else None)
        self._schedule_erasure(config)
        self._report_is_due.set()
        if config is not None and not self._is_working and not scope.closed:
            self._is_working = True
            scope.spawn(self._keep_reporting(), name="report on the bucket")
            scope.spawn(self._keep_checking_access(), name="access to the bucket")
            scope.spawn(self._rounds.run(), name="evictions")

    def _schedule_erasure(self, config: TierConfig | None) -> None:
        collector = self._parts.storage.garbage_collector
        assert collector is not None
        if config is not None and config.state is TierState.CHECKING:  # until a day later, the logs are still in use
            collector.erasure.last = self._parts.runtime.now()
        is_enabled = config is not None and config.state is TierState.ENABLED
        collector.erase_every(self._link.tuning.sweep_seconds if is_enabled else math.inf)

    # --- the report ---

    async def _keep_reporting(self) -> None:
        """Publish the report after each change and in each round, which also replaces one that was lost."""
        unsubscribe = self._parts.driver.add_session_listener(lambda _: self._report_is_due.set())
        try:
            while True:
                self._report_is_due.clear()
                pause = min(self._link.tuning.round_seconds, RETRY_SECONDS)
                with guarded("reporting on the bucket"), suppress(MetadataError):
                    await self._report()
                    pause = self._link.tuning.round_seconds
                try:
                    async with asyncio.timeout(None if self._link.config is None else pause):
                        await self._report_is_due.wait()
                except TimeoutError:
                    with suppress(MetadataError):  # a restore can change the record without a notification
                        await self._link.refresh()
        finally:
            unsubscribe()

    async def _report(self) -> None:
        link, config = self._link, self._link.config
        if config is None:
            await self._reports.withdraw()
            return
        error = link.bucket_error if config.state in IN_USE else ""
        if config.state is TierState.CHECKING:
            error = await self._try_probe(config)
        stats = self._parts.stats
        stats.cached_bytes = self._rounds.schedule.cached_bytes if config.state in IN_USE else 0
        report = BookieReport(
            server=self._parts.bookie_id,
            roll_call=config.roll_call,
            error=error or link.marker_error,
            disk_id=link.saved_marker.disk_id if link.saved_marker else "",
            cached_bytes=stats.cached_bytes,
        )
        await self._reports.publish(report)

    async def _try_probe(self, config: TierConfig) -> str:
        """Return why the probe cannot be read. Each is tried once, because it is deleted before the last roll call."""
        if config.probe != self._probe:
            from ...bucket.probes import check_reading  # it loads the codecs

            try:
                await check_reading(self._link.bucket(), config.probe)
                self._probe_error = ""
            except BucketUnavailable as error:
                self._probe_error = text_of(error)
            self._probe = config.probe
        return self._probe_error

    # --- the access ---

    async def _keep_checking_access(self) -> None:
        """Find a lack of access before a read needs the bucket, and notice the end of an outage."""
        rounds_left = 0
        while True:
            config = self._link.config
            self._parts.downloads.drop_idle()
            rounds_left -= 1
            if config is not None and config.state in IN_USE and (rounds_left < 0 or self._link.bucket_error):
                rounds_left = ACCESS_ROUNDS
                with guarded("checking the access to the bucket"):
                    await self._check_access()
            await asyncio.sleep(self._link.tuning.round_seconds)

    async def _check_access(self) -> None:
        try:
            await self._link.bucket().read_head()
        except BucketUnavailable as error:
            self._link.note_outcome(error)
        else:
            self._link.note_outcome(None)
