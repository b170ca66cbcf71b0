"""The work on the bucket that one process does for the cluster: `head`, imports, sweeps and recovery points.

The leader is the first worker by name that can use the bucket. Nothing depends on there being only one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace
from typing import Protocol

from ...bucket.head import Head
from ...client.cluster_clock import ClusterClock
from ...errors import BookKeeperError, NotBucketOwner, text_of
from ...metadata import walking
from ...metadata.cluster_state.tier_config import Ownership, TierConfig, TierState, Tuning
from ...metadata.cluster_state.tier_record import tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime.tasks import first_completed, guarded
from .context import TierContext
from .importing import import_after_restore
from .sweep import Sweep, is_sweep_due

log = logging.getLogger(__name__)

QUIET_PERIODS = 2.5
"""For how many of its periods `head` must stay unchanged before a restored cluster takes its owner to be gone."""


class PointKeeper(Protocol):
    """The leader's work on recovery points. A higher layer supplies it, because it backs up streams and topics."""

    @property
    def error(self) -> str:
        """Why it fails at present, or an empty string."""

    async def run(self) -> None:
        """Work until cancelled."""


NewPointKeeper = Callable[[TierContext], PointKeeper]


class Leader:
    """Runs the leader's duties until cancelled."""

    def __init__(self, tier: TierContext, points: PointKeeper | None) -> None:
        self._tier = tier
        self._points = points
        self._clock = ClusterClock(tier.client)
        self._errors: dict[str, str] = {}
        self._head_due = float("-inf")
        self._sweep_not_before = float("-inf")
        self._quiet: tuple[Head, float] | None = None  # an unchanged `head`, and when it was first seen

    @property
    def error(self) -> str:
        """Why a duty fails at present, or an empty string."""
        return next(iter(self._errors.values()), self._points.error if self._points else "")

    async def run(self) -> None:
        duties = [self._repeat("own", self._keep_ownership), self._repeat("sweep", self._sweep_if_due)]
        if self._points is not None:
            duties.append(self._points.run())
        await first_completed(duties)

    async def _repeat(self, verb: str, step: Callable[[TierConfig], Awaitable[bool]]) -> None:
        """Call `step` each round. It returns False if it was not due, in which case its last error stays."""
        tuning = Tuning()
        while True:
            with guarded(f"trying to {verb} the bucket"):
                try:
                    config = await self._tier.read_config()
                    tuning = config.tuning
                    if await step(config):
                        self._errors.pop(verb, None)
                except BookKeeperError as error:
                    if verb not in self._errors:
                        log.warning("cannot %s the bucket now, and will try again: %s", verb, text_of(error))
                    self._errors[verb] = text_of(error)
            await asyncio.sleep(tuning.round_seconds)

    # --- ownership ---

    async def _keep_ownership(self, config: TierConfig) -> bool:
        tier = self._tier
        if await tier.restores.awaits_import():
            await import_after_restore(tier)
        elif config.state is TierState.DISABLING:
            await self._finish_disabling()
        elif config.state is not TierState.ENABLED or config.ownership is Ownership.DRILL:
            pass
        elif config.ownership is Ownership.UNCLAIMED:
            await self._resume_if_quiet(config)
        elif tier.runtime.now() < self._head_due:
            return False
        else:
            await self._write_head(config)
            self._head_due = tier.runtime.now() + config.tuning.head_seconds
        return True

    async def _write_head(self, config: TierConfig) -> None:
        tier = self._tier
        try:
            head = await tier.owner.confirm()
        except NotBucketOwner:
            if config.ownership is Ownership.LOST:  # the first attempt may have failed
                await tier.owner.contest(config.position.generation)
            raise
        await tier.owner.is_contested(head)

    async def _resume_if_quiet(self, config: TierConfig) -> None:
        """Take the bucket back after a restore, unless another cluster has written `head` since the import."""
        tier = self._tier
        head = (await tier.bucket.read_head()).head
        if head.is_written_by(config):  # a claim was interrupted before its last step
            await tier.owner.confirm()
            return
        if head.position != config.position:
            raise NotBucketOwner(
                "the metadata was restored, and another cluster still uses the bucket; "
                "if this site is to own it, run `bookkeeper tier claim`"
            )
        if self._quiet is None or self._quiet[0] != head:
            self._quiet = head, tier.runtime.now()
        if tier.runtime.now() >= self._quiet[1] + QUIET_PERIODS * config.tuning.head_seconds:
            await tier.owner.resume(head)
            log.info("this cluster owns %s again", tier.bucket.url)

    # --- disabling ---

    async def _finish_disabling(self) -> None:
        """End the disabling once the workers have recalled everything, and a scan confirms that."""
        tier = self._tier
        reports = (await tier.worker_reports.read()).values()
        if any(report.with_record for report in reports):
            return
        async with aclosing(walking.records(tier.driver.ledgers)) as records:
            async for _, metadata in records:
                if isinstance(metadata, LedgerMetadata) and tier_record(metadata) is not None:
                    return

        def as_disabled(old: TierConfig) -> TierConfig:
            return replace(old, state=TierState.DISABLED) if old.state is TierState.DISABLING else old

        await tier.config.update(as_disabled)

    # --- sweeps ---

    async def _sweep_if_due(self, config: TierConfig) -> bool:
        if not config.is_active or await self._tier.restores.hold() is not None:  # `doctor` reports the hold
            return True
        runtime = self._tier.runtime
        if runtime.now() < self._sweep_not_before:
            return False
        self._sweep_not_before = runtime.now() + config.tuning.head_seconds
        now = await self._clock.read()
        if now is not None and is_sweep_due(config, now):
            began = runtime.now()
            try:
                await Sweep(self._tier, self._clock, config).run(now)
            finally:  # a sweep that keeps failing late must not list the bucket without a pause
                self._sweep_not_before += 10 * (runtime.now() - began)
        return True
