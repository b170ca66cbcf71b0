"""Finds the ledgers to evict, in rounds, and has their space reclaimed (spec tiering §10)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from ...errors import BookieError, BucketUnavailable, CorruptMetadata, FatalBookieError, MetadataError, NoSuchLedger
from ...metadata.cluster_state.tier_config import TierConfig
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import guarded
from ...runtime.concurrency import gather_bounded
from ..host.disks import DiskVerdict
from .context import TierParts
from .eviction import Candidate, Evictor
from .marker import IN_USE
from .pressure import DiskPressure
from .schedule import EvictionSchedule, due_ms

log = logging.getLogger(__name__)

BATCH = 128
"""The ledgers that share one check of the ownership, and one write of their fences."""
BATCHES_PER_ROUND = 16
READS_AT_ONCE = 40
SHORT_PAUSE_DIVISOR = 5
"""While a disk is short of space, the pause between rounds is this part of the usual one."""
FRUITLESS_PAUSE_FACTOR = 10
"""A round that evicts nothing is followed by a pause of this many times its duration, up to the usual pause."""


class EvictionRounds:
    """Runs a bookie's evictions while the cluster has a bucket."""

    def __init__(self, parts: TierParts) -> None:
        self._runtime = parts.runtime
        self._parts = parts
        self._link = parts.bucket_link
        self._storage = parts.storage
        self._evictor = Evictor(parts)
        self._pressure = DiskPressure(parts.disks.ledgers)
        self._is_short = False
        self._became_short = asyncio.Event()
        self._scans: int | None = None
        self._local_version: object = None
        self.schedule = EvictionSchedule(parts.runtime.now)

    async def run(self) -> None:
        """Evict until cancelled. Raises `FatalBookieError`."""
        self._parts.disks.add_listener(self._on_disks)
        while True:
            began, before = self._runtime.now(), self._parts.stats.evictions
            config = self._link.config
            if config is not None and config.state in IN_USE:
                await self._try_round(config)
            else:
                self._is_short = False

            pause = usual = self._link.tuning.round_seconds
            if self._is_short:
                wasted = self._runtime.now() - began if self._parts.stats.evictions == before else 0.0
                pause = min(usual, max(usual / SHORT_PAUSE_DIVISOR, FRUITLESS_PAUSE_FACTOR * wasted))
            self._became_short.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._became_short.wait()

    def _on_disks(self, _verdict: DiskVerdict) -> None:
        if not self._is_short and self._pressure.excess():
            self._became_short.set()

    async def _try_round(self, config: TierConfig) -> None:
        fatal = None
        with guarded("evicting ledgers"):
            try:
                await self._round(config)
            except FatalBookieError as error:
                fatal = error
            except BucketUnavailable as error:
                self._parts.stats.errors += 1
                self._link.note_outcome(error)
            except (MetadataError, BookieError, OSError) as error:
                log.info("evictions are interrupted, and will continue: %s", error)
        if fatal is not None:
            raise fatal

    async def _round(self, config: TierConfig) -> None:
        if self._is_short:
            await self._parts.disks.check()  # the last round may have freed enough
        self._is_short = bool(self._pressure.excess())
        await self._update_schedule(config)
        if not config.is_active:
            return

        early = self.schedule.oldest(self._pressure.excess(), self._devices_of) if self._is_short else []
        chosen = [*dict.fromkeys([*early, *self.schedule.due(self._runtime.wall_ms())])][: BATCHES_PER_ROUND * BATCH]
        for start in range(0, len(chosen), BATCH):
            if await self._evict(chosen[start : start + BATCH], frozenset(early)):
                assert self._storage.garbage_collector is not None
                await self._storage.garbage_collector.free_evicted(is_short=self._is_short)
                self._parts.disks.check_soon()

    async def _update_schedule(self, config: TierConfig) -> None:
        if (version := self._storage.ledger_set().version) != self._local_version:
            self._local_version = version
            self.schedule.follow(self._storage.ledger_ids())
        if config.scans != self._scans:
            self._scans = config.scans
            self.schedule.read_all_again()
        await gather_bounded(self._read, self.schedule.to_read(config.tuning, is_short=self._is_short), READS_AT_ONCE)

    async def _read(self, ledger_id: int) -> LedgerMetadata | None:
        """Read a ledger's metadata, and note it in the schedule."""
        try:
            metadata = (await self._parts.driver.ledgers.read(ledger_id)).value
        except (NoSuchLedger, CorruptMetadata):
            metadata = None
        has_entries = metadata is not None and metadata.closed and await self._has_entries(ledger_id)
        self.schedule.note(ledger_id, metadata, self._link.tuning, has_entries=has_entries)
        return metadata

    async def _has_entries(self, ledger_id: int) -> bool:
        try:
            return await self._storage.has_entries(ledger_id)
        except (BookieError, OSError):
            return True

    async def _evict(self, ledger_ids: Sequence[int], early: frozenset[int]) -> bool:
        """Evict those of these ledgers that are `early` or still due. Returns whether it evicted any."""
        tuning, now_ms = self._link.tuning, self._runtime.wall_ms()
        self.schedule.postpone(ledger_ids, tuning)
        candidates = []
        for metadata in await gather_bounded(self._read, ledger_ids, READS_AT_ONCE):
            if metadata is None or (due := due_ms(metadata, tuning)) is None:
                continue
            if due <= now_ms or metadata.ledger_id in early or self.schedule.is_damaged(metadata.ledger_id):
                candidates.append(Candidate.of(metadata))

        evicted = await self._evictor.evict(candidates)
        for ledger_id in evicted:
            self.schedule.forget(ledger_id)
        return bool(evicted)

    def _devices_of(self, ledger_id: int) -> set[int]:
        partitions, devices = self._storage.directories, self._pressure.devices()
        return {devices[path] for path in partitions[ledger_id % len(partitions)].log_paths if path in devices}
