"""Uploads one worker's share of the closed ledgers, or recalls it, and reports on it (spec tiering §4)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from ...bucket import keys
from ...bucket.probes import check_reading, check_writing
from ...errors import (
    BKError,
    BucketError,
    MetadataError,
    NoSuchLedger,
    NotBucketOwner,
    ReadError,
    RecordTooLarge,
    SerializationError,
    text_of,
)
from ...metadata.cluster_state.tier_config import Position, TierConfig, TierState
from ...metadata.cluster_state.tier_record import needs_upload
from ...metadata.cluster_state.tier_reports import WorkerReport
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime.concurrency import gather_bounded
from ...runtime.waiting.backoff import Backoff
from ...types import BookieId
from ..fragments import bookies_of
from .context import TierContext
from .recall import advance_recall
from .share import Share, Waiting, own_slots
from .upload import probe_entry, upload_ledger

log = logging.getLogger(__name__)

UPLOADS_AT_ONCE = 16
LARGE_UPLOADS_AT_ONCE = 2
"""Each holds up to three copies of a part in memory."""
LARGE_BYTES = 2 << 20
RECALLS_AT_ONCE = 16

UPLOAD_SECONDS = 60.0
"""How long a round starts uploads, before the worker checks its share and its ownership again."""
SEARCH_PAUSE_FACTOR = 50
"""A search for closed ledgers is followed by a pause of at least this many times its duration."""
LONGEST_PAUSE_ROUNDS = 60
LONGEST_RETRY_ROUNDS = 120


class _View(NamedTuple):
    """What a share's last scan assumed. Any change may have altered ledgers that the worker no longer reads."""

    workers: tuple[str, ...]
    state: TierState
    scans: int
    generation: int


class Worker:
    """The tiering work of one autorecovery process."""

    def __init__(self, tier: TierContext, own: str) -> None:
        self._tier = tier
        self._own = own
        self._share = Share(tier.runtime, tier.driver.ledgers)
        self._view: _View | None = None
        self._large_uploads = asyncio.Semaphore(LARGE_UPLOADS_AT_ONCE)
        self._error = ""
        self._probed = 0
        self._access_check_due = float("-inf")

    def report(self, leader_error: str) -> WorkerReport:
        uploaded, waiting = self._share.uploaded.values(), self._share.waiting.values()
        return WorkerReport(
            server=self._own,
            roll_call=self._probed,
            error=self._error,
            is_complete=self._view is not None,
            uploaded_ledgers=len(uploaded),
            uploaded_bytes=sum([each.payload_bytes for each in uploaded]),
            object_bytes=sum([each.object_bytes for each in uploaded]),
            waiting_ledgers=len(waiting),
            waiting_bytes=sum([each.payload_bytes for each in waiting]),
            waiting_since_ms=min([each.since_ms for each in waiting], default=None),
            damaged_ledgers=sum([each.is_damaged for each in waiting]),
            with_record=len(uploaded) + sum([each.has_record for each in waiting]),
            failure=next((each.failure for each in waiting if each.failure), ""),
            leader_error=leader_error,
        )

    async def run_round(self) -> float:
        """Do what the configuration asks for, and return the seconds until the next round. Raises `MetadataError`."""
        config = await self._tier.read_config()
        least_pause = config.tuning.round_seconds
        if config.state is TierState.CHECKING:
            await self._probe(config)
            return least_pause

        await self._check_access(config)
        began = self._tier.runtime.now()
        await self._search(config)
        search_seconds = self._tier.runtime.now() - began

        if await self._tier.restores.awaits_import():  # the import may still replace tier records
            return least_pause
        if config.state is not TierState.ENABLED:
            await self._recall(config)
        elif config.is_active and not self._error and await self._may_upload(config) and await self._upload_due(config):
            return 0.0
        return min(max(least_pause, SEARCH_PAUSE_FACTOR * search_seconds), LONGEST_PAUSE_ROUNDS * least_pause)

    async def _may_upload(self, config: TierConfig) -> bool:
        """Return False while a new site rolls forward, which relies on the tier records that it has started with."""
        return config.recovery is None or not await self._tier.restores.awaits_roll_forward()

    async def _probe(self, config: TierConfig) -> None:
        if self._probed != config.roll_call:
            try:
                await check_reading(self._tier.bucket, config.probe)
                await check_writing(self._tier.bucket, self._tier.runtime.uuid())
                self._error = ""
            except BucketError as error:
                self._error = text_of(error)
            self._probed = config.roll_call

    async def _check_access(self, config: TierConfig) -> None:
        """Find out whether this process can use the bucket, so that it is given no work that it cannot do."""
        tier = self._tier
        if config.state is not TierState.ENABLED:
            self._error = ""
            return
        if not self._error and tier.runtime.now() < self._access_check_due:
            return
        try:
            await tier.bucket.exists(keys.HEAD)
            if self._error and config.is_active:  # it may have been a write that failed
                await check_writing(tier.bucket, tier.runtime.uuid())
            self._error = ""
        except BucketError as error:
            self._note_error(error)
        self._access_check_due = tier.runtime.now() + config.tuning.head_seconds

    def _note_error(self, error: BucketError) -> None:
        if not self._error:
            log.warning("uploads wait, and will be retried: %s", text_of(error))
        self._error = text_of(error)

    async def able_workers(self) -> list[str]:
        """Return the workers that can use the bucket, or all if none can, sorted by name."""
        reports = await self._tier.worker_reports.read()
        errors = {name: report.error for name, report in reports.items()} | {self._own: self._error}
        return sorted(name for name, error in errors.items() if not error) or sorted(errors)

    async def _search(self, config: TierConfig) -> None:
        """Bring the share up to date."""
        workers = await self.able_workers()
        view = _View(tuple(workers), config.state, config.scans, config.position.generation)
        if view != self._view:
            await self._share.scan(own_slots(self._own, workers))
            self._view = view
        elif config.state is not TierState.DISABLED:
            await self._share.refresh(config.tuning.round_seconds)

    async def _recall(self, config: TierConfig) -> None:
        async def advance(ledger_id: int) -> None:
            await advance_recall(self._tier, ledger_id, abandoned=config.abandoned)
            await self._share.read(ledger_id)

        await gather_bounded(advance, self._share.with_record(), RECALLS_AT_ONCE)

    # --- uploads ---

    async def _upload_due(self, config: TierConfig) -> bool:
        """Upload the waiting ledgers for up to `UPLOAD_SECONDS`. Return whether time ran out before all were tried."""
        tier, now = self._tier, self._tier.runtime.now
        waiting = self._share.waiting
        due = [ledger_id for ledger_id, each in waiting.items() if each.retry_at <= now()]
        due.sort(key=lambda ledger_id: (waiting[ledger_id].failures, not waiting[ledger_id].is_damaged, ledger_id))
        deadline = now() + UPLOAD_SECONDS
        if not due:
            return False
        try:
            # After the search, so that a ledger which is newer than a backup also has a higher position.
            head = await tier.owner.confirm()
            placement = tier.client.context.placement
            running = {*placement.writable, *placement.read_only}
            upload = partial(self._upload, config=config, position=head.position, running=running, deadline=deadline)
            await gather_bounded(upload, due, UPLOADS_AT_ONCE)
        except NotBucketOwner:  # the leader reports it
            return False
        except BucketError as error:
            self._note_error(error)
            return False
        return now() > deadline

    async def _upload(
        self, ledger_id: int, *, config: TierConfig, position: Position, running: Collection[BookieId], deadline: float
    ) -> None:
        """Upload one ledger, and note its own failures. Raises those that concern all ledgers."""
        tier = self._tier
        async with AsyncExitStack() as held:
            waiting = self._share.waiting[ledger_id]
            if waiting.payload_bytes > LARGE_BYTES:
                await held.enter_async_context(self._large_uploads)
            if tier.runtime.now() > deadline:
                return
            stored = await self._share.read(ledger_id, fresh=True)
            if stored is None or not needs_upload(stored.value):
                return
            metadata = stored.value
            try:
                if waiting.unreadable_entry is not None:
                    await probe_entry(tier.client.context, metadata, waiting.unreadable_entry)
                avoided = bookies_of(metadata).difference(running)
                self._share.note(ledger_id, await upload_ledger(tier, stored, position, config.tuning, avoided))
            except NoSuchLedger:
                pass
            except BucketError:
                waiting.failures += 1  # so that the others go first, in case only this ledger fails
                raise
            except (ReadError, RecordTooLarge, SerializationError) as error:
                await self._note_failure(metadata, waiting, config, error)

    async def _note_failure(
        self, metadata: LedgerMetadata, waiting: Waiting, config: TierConfig, error: BKError | MetadataError
    ) -> None:
        """Delay a ledger's next attempt. If its upload is damaged too, let repair look for copies or report a loss."""
        if not waiting.failure:
            log.warning("ledger %d cannot be uploaded now: %s", metadata.ledger_id, text_of(error))
        round_seconds = config.tuning.round_seconds
        pause = Backoff(round_seconds, LONGEST_RETRY_ROUNDS * round_seconds).pause(waiting.failures)
        waiting.retry_at = self._tier.runtime.now() + pause
        waiting.failures += 1
        waiting.failure = f"ledger {metadata.ledger_id}: {text_of(error)}"
        waiting.unreadable_entry = error.entry_id if isinstance(error, ReadError) else None

        marks = self._tier.driver.underreplication
        if waiting.is_damaged and await marks.info(metadata.ledger_id) is None:
            await marks.mark(metadata.ledger_id, sorted(bookies_of(metadata)))
