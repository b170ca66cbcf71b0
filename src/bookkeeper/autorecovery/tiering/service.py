"""Runs an autorecovery process's part in tiering, for as long as the cluster has a bucket."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing, suppress

from ...client.client import BookKeeper
from ...errors import BookKeeperError, ConfigurationError, MetadataError, text_of
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import cluster_directory
from ...metadata.cluster_state.tier_config import StoredTierConfig, TierConfig, TierState, Tuning
from ...metadata.cluster_state.tier_reports import WorkerReport, worker_reports
from ...runtime.tasks import first_completed, guarded
from .context import TierContext, open_tier
from .leader import Leader, NewPointKeeper
from .worker import Worker

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0


class Tiering:
    """The tiering worker of one process, and the leader while that worker is the first. `own` names the process."""

    def __init__(self, driver: MetadataDriver, client: BookKeeper, own: str, new_points: NewPointKeeper | None) -> None:
        self._new_points = new_points
        self._driver = driver
        self._client = client
        self._own = own
        self._leader: Leader | None = None
        self._tuning = Tuning()
        self._round_is_due = asyncio.Event()
        self._report_is_due = asyncio.Event()

    async def run(self) -> None:
        """Work on the cluster's bucket whenever it has one, until cancelled."""
        while True:
            with guarded("tiering"):
                try:
                    stored = StoredTierConfig(self._driver.tree, await cluster_directory(self._driver))
                    config = await self._await_bucket(stored)
                    await first_completed([self._follow(stored, config), self._serve(config)])
                    continue
                except MetadataError as error:
                    log.warning("tiering is interrupted, and will continue: %s", text_of(error))
            await asyncio.sleep(RETRY_SECONDS)

    async def _await_bucket(self, stored: StoredTierConfig) -> TierConfig:
        async with aclosing(stored.watch()) as configs:
            async for config in configs:
                if config is not None:
                    return config
        raise MetadataError("the session with the metadata store has ended")

    async def _follow(self, stored: StoredTierConfig, first: TierConfig) -> None:
        """Start a round at each change that needs one. Returns when `_serve` must start again."""
        previous = first
        async with aclosing(stored.watch()) as configs:
            async for config in configs:
                if config is None or (config.url, config.probe) != (first.url, first.probe):
                    return
                self._tuning = config.tuning
                if (config.state, config.scans) != (previous.state, previous.scans):
                    self._round_is_due.set()
                previous = config
        raise MetadataError("the session with the metadata store has ended")

    async def _serve(self, config: TierConfig) -> None:
        """Run the worker and the leader, and publish the report, until cancelled."""
        self._tuning = config.tuning
        try:
            async with open_tier(self._driver, self._client, config.url) as tier:
                worker = Worker(tier, self._own)

                def report() -> WorkerReport:
                    return worker.report(self._leader.error if self._leader else "")

                duties = [self._work(worker), self._lead_while_first(tier, worker), self._publish(report)]
                await first_completed(duties)
        except ConfigurationError as error:
            if config.state is not TierState.DISABLED:
                log.error("this process cannot use the bucket: %s", text_of(error))
            failure = WorkerReport(self._own, config.roll_call, text_of(error))
            await self._publish(lambda: failure)

    async def _work(self, worker: Worker) -> None:
        while True:
            self._round_is_due.clear()
            pause = self._tuning.round_seconds
            with guarded("uploading ledgers"):
                try:
                    pause = await worker.run_round()
                except BookKeeperError as error:
                    log.warning("uploads are interrupted, and will continue: %s", text_of(error))
            self._report_is_due.set()
            await _wait(self._round_is_due, pause)

    async def _lead_while_first(self, tier: TierContext, worker: Worker) -> None:
        while True:
            await self._await_rank(worker, is_first=True)
            self._leader = Leader(tier, self._new_points(tier) if self._new_points else None)
            try:
                await first_completed([self._leader.run(), self._await_rank(worker, is_first=False)])
            finally:
                self._leader = None

    async def _await_rank(self, worker: Worker, *, is_first: bool) -> None:
        while True:
            with suppress(MetadataError):
                first, *_ = await worker.able_workers()
                if (first == self._own) == is_first:
                    return
            await asyncio.sleep(self._tuning.round_seconds)

    async def _publish(self, report: Callable[[], WorkerReport]) -> None:
        reports = worker_reports(self._driver.tree, await cluster_directory(self._driver))
        try:
            while True:
                self._report_is_due.clear()
                with suppress(MetadataError):
                    await reports.publish(report())
                await _wait(self._report_is_due, self._tuning.round_seconds)
        finally:
            await reports.withdraw()


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
