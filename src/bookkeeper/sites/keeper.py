"""Schedules the tiering leader's work on recovery points: backups, cuts, and the copy of the ACLs and users."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress

from ..administration.backup.schedule import LONGEST_INTERVAL_SECONDS
from ..autorecovery.tiering.context import TierContext
from ..errors import BookKeeperError, text_of
from ..metadata.cluster_state.access_copies import AccessCopyRecords
from ..metadata.cluster_state.backup_status import request_path
from ..metadata.cluster_state.bookie_records import directory_of
from ..metadata.cluster_state.tier_config import TierConfig, Tuning
from ..metadata.tree import Node
from ..runtime.tasks import first_completed, guarded
from .access import BucketAccess
from .backups import store_backup
from .cutting import CutFailed
from .points import Basis, IncompleteCut, Points, Superseded, describe_problems

log = logging.getLogger(__name__)

BACKUP_PAUSE_FACTOR = 100
"""A routine backup is followed by a pause of at least this many times its duration."""
REQUEST_PAUSE_FACTOR = 10
"""The same for a backup that a change without a receipt asks for."""
CUT_ATTEMPTS = 3


class RecoveryPoints:
    """Keeps the bucket's recovery point current whenever the cluster owns the bucket. `uri` is the cluster's."""

    def __init__(self, tier: TierContext, uri: str) -> None:
        self._tier = tier
        self._uri = uri
        self._errors: dict[str, str] = {}

    @property
    def error(self) -> str:
        return next(iter(self._errors.values()), "")

    async def run(self) -> None:
        tuning = Tuning()
        while True:
            with guarded("keeping recovery points"):
                try:
                    config = await self._tier.read_config()
                    tuning = config.tuning
                    if config.is_active and not await self._tier.restores.awaits_roll_forward():
                        await _Term(self._tier, self._uri, config, self._errors).run()
                    self._errors.clear()
                except Superseded as error:
                    log.info("starting again with the recovery points: %s", error)
                except BookKeeperError as error:
                    _note_error(self._errors, "begin with recovery points", error)
            await asyncio.sleep(tuning.round_seconds)


class _Term:
    """The work for as long as no claim, restore or other leader intervenes. `run` then raises `Superseded`."""

    def __init__(self, tier: TierContext, uri: str, config: TierConfig, errors: dict[str, str]) -> None:
        self._tier = tier
        self._uri = uri
        self._now = tier.runtime.now
        self._tuning = config.tuning
        self._errors = errors
        self._points = Points(tier, config)
        self._access = BucketAccess(tier)
        self._requests = AccessCopyRecords(tier.driver.tree, directory_of(tier.driver, tier.bucket.instance_id))
        self._basis: Basis | None = None
        self._has_basis = asyncio.Event()
        self._backup_request: Node | None = None
        self._backup_due = -math.inf
        self._requested_backup_due = -math.inf
        self._cut_due = -math.inf
        self._cut_is_wanted = asyncio.Event()

    async def run(self) -> None:
        await self._points.start()
        self._errors.clear()
        await first_completed(
            [
                self._repeat("back the metadata up", self._back_up_if_due),
                self._repeat("take a recovery point", self._cut_when_due),
                self._repeat("store the ACLs and users", self._follow_revocations),
            ]
        )

    async def _repeat(self, action: str, step: Callable[[Callable[[], object]], Awaitable[None]]) -> None:
        """Call `step` again and again, with a function by which it reports a success."""
        while True:
            try:
                await step(lambda: self._errors.pop(action, None))
            except Superseded:
                raise
            except BookKeeperError as error:
                _note_error(self._errors, action, error)
                await asyncio.sleep(self._tuning.round_seconds)

    # --- backups ---

    async def _back_up_if_due(self, on_success: Callable[[], object]) -> None:
        tier = self._tier
        config = await self._points.config()
        request = await tier.driver.tree.get(await request_path(tier.driver), fresh=True)
        is_flush = self._basis is None or config.flushes > self._basis.flushes
        is_requested = request != self._backup_request and self._now() >= self._requested_backup_due
        if not (is_flush or is_requested or self._now() >= self._backup_due):
            await asyncio.sleep(min(self._tuning.round_seconds, 1.0))
            return

        began = self._now()
        uploaded = self._points.ledgers.uploaded()
        self._basis = Basis(await store_backup(tier, self._uri, config.position), uploaded, config.flushes)
        self._has_basis.set()
        self._backup_request = request
        seconds = self._now() - began
        shortest = self._tuning.backup_periods * self._tuning.head_seconds
        self._backup_due = began + max(shortest, min(BACKUP_PAUSE_FACTOR * seconds, _longest_pause(self._tuning)))
        self._requested_backup_due = began + max(self._tuning.head_seconds, REQUEST_PAUSE_FACTOR * seconds)
        if is_flush:
            self._cut_is_wanted.set()
        on_success()

    # --- cuts ---

    async def _cut_when_due(self, on_success: Callable[[], object]) -> None:
        await self._has_basis.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(max(self._cut_due - self._now(), 0)):
                await self._cut_is_wanted.wait()
        await self._points.await_history()
        self._cut_is_wanted.clear()
        basis = self._basis
        assert basis is not None
        began = self._now()
        try:
            await self._cut(basis, deadline=began + self._tuning.head_seconds)
        except IncompleteCut:  # a bookie may be restarting, but each attempt delays the writers
            self._cut_due = began + self._tuning.head_seconds / 4
            raise
        on_success()

    async def _cut(self, basis: Basis, *, deadline: float) -> None:
        points = self._points
        for attempts_left in reversed(range(CUT_ATTEMPTS)):
            try:
                cut, point, entries = await points.take(basis)
                break
            except CutFailed:
                if not attempts_left:
                    raise
        await self._save_access()  # after the cut, so that no receipt in it is newer
        await points.publish(cut, point, entries, basis)
        self._cut_due = deadline
        await points.empty_packs(cut, point.position, deadline)
        if cut.problems:
            raise BookKeeperError(describe_problems(cut))

    # --- ACLs and users ---

    async def _follow_revocations(self, on_success: Callable[[], object]) -> None:
        await self._has_basis.wait()
        async with aclosing(self._tier.driver.tree.watch(self._requests.path)) as requests:
            async for _ in requests:
                await self._save_access()
                on_success()
        await asyncio.sleep(self._tuning.round_seconds)

    async def _save_access(self) -> None:
        assert self._basis is not None
        await self._points.config()
        await self._access.save({*self._basis.backup.namespaces, *await self._requests.requested()})


def _longest_pause(tuning: Tuning) -> float:
    """Return the limit of the interval between backups. A sweep deletes nothing that was found after the last one."""
    return min(LONGEST_INTERVAL_SECONDS, tuning.sweep_seconds / 2)


def _note_error(errors: dict[str, str], action: str, error: BookKeeperError) -> None:
    if action not in errors:
        log.warning("cannot %s now, and will try again: %s", action, text_of(error))
    errors[action] = f"cannot {action}: {text_of(error)}"
