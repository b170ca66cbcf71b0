"""Periodically verifies every entry on disk, and reports damaged ones for repair.

A scrub reads each ledger in small batches on the reader threads, so that client reads are not held up for long. It is
limited to `localScrubRateLimit` and `localScrubRateByBytes`. The pause between scrubs is `localScrubInterval` with 50%
jitter, so that the bookies of a cluster do not scrub at the same time. A paced scrub can take weeks. It begins at a
random ledger, so that all are reached even if restarts cut every scrub short.

An unreadable index is logged and counted. Unlike in Java it does not stop the bookie, which serves what it can still
read. The next start checks the whole index.
"""

from __future__ import annotations

import asyncio
import logging

from ...config import ServerConfiguration
from ...errors import CorruptStorageError, MetadataError, NoSuchLedger
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime
from ...runtime.waiting.rate_limit import RateLimit
from ..storage.verification import Damage
from .repairer import RepairContext, Repairer
from .validation import belongs, ids_only, verifier_for

log = logging.getLogger(__name__)

PART = 2048
"""The maximum number of entries that the background check for damaged data verifies per batch."""

LEDGER_BYTES = 64 << 10
"""What the metadata read of each ledger counts as, so that many small ledgers do not flood the store."""


def scrubbing_enabled(config: ServerConfiguration) -> bool:
    """Whether the settings enable a periodic scrub or one at startup."""
    return config.localScrubInterval > 0 or config.localConsistencyCheckOnStartup


class Scrubber:
    """Verifies the stored entries of one bookie."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, context: RepairContext, repairer: Repairer
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._context = context
        self._repairer = repairer
        self._rate = RateLimit(runtime, 0)
        self._byte_rate = RateLimit(runtime, 0)
        self.reconfigure(config)

    def reconfigure(self, config: ServerConfiguration) -> None:
        rate = self._rate.rate = config.localScrubRateLimit
        self._byte_rate.rate = config.localScrubRateByBytes
        self._part = min(PART, max(1, int(rate))) if rate > 0 else PART

    async def run(self) -> None:
        """Scrub periodically until cancelled, or only once if there is no interval."""
        interval = self._config.localScrubInterval
        if not self._config.localConsistencyCheckOnStartup:
            await self._pause(interval)
        while True:
            with self._context.stats.runTime.timed(self._runtime.now):
                await self.once()
            if interval <= 0:
                return
            await self._pause(interval)

    async def _pause(self, interval: float) -> None:
        await asyncio.sleep(interval * self._runtime.random("scrubber").uniform(0.5, 1.5))

    async def once(self) -> None:
        stats = self._context.stats
        found = stats.detectedScrubErrors
        scrubbed = 0
        ledgers = list(self._context.storage.ledgers())
        is_paced = self._rate.rate > 0 or self._byte_rate.rate > 0
        first = self._runtime.random("scrubber").randrange(len(ledgers)) if ledgers and is_paced else 0
        for ledger_id in ledgers[first:] + ledgers[:first]:
            await self._byte_rate.take(LEDGER_BYTES)
            try:
                scrubbed += await self._ledger(ledger_id)
            except (CorruptStorageError, OSError) as error:
                stats.detectedFatalScrubErrors += 1
                log.error("the index of ledger %d cannot be read: %s", ledger_id, error)
        level = logging.WARNING if stats.detectedScrubErrors > found else logging.INFO
        log.log(level, "scrubbed %d entries, %d are damaged", scrubbed, stats.detectedScrubErrors - found)

    async def _ledger(self, ledger_id: int) -> int:
        """Verify a ledger's entries, report the damaged ones, and return how many were checked. Raises
        `CorruptStorageError` or `OSError` for an unreadable index."""
        metadata: LedgerMetadata | None = None
        try:
            metadata = (await self._context.store.read(ledger_id)).value
        except NoSuchLedger:
            return 0  # garbage collection will remove it
        except MetadataError as error:
            log.info("skipping digest checks for ledger %d, whose metadata cannot be read: %s", ledger_id, error)
        verify = ids_only if metadata is None else verifier_for(metadata)
        scrubbed = 0
        after: int | None = 0
        while after is not None:
            part = await self._context.storage.examine(ledger_id, after, self._part, verify)
            for damage in part.damage:
                if metadata is None or belongs(metadata, self._context.bookie_id, damage.entry_id):
                    await self._found(ledger_id, damage)
            scrubbed += part.entries
            after = part.next_id
            await self._rate.take(part.entries)
            await self._byte_rate.take(part.size)
        return scrubbed

    async def _found(self, ledger_id: int, damage: Damage) -> None:
        self._context.stats.detectedScrubErrors += 1
        log.warning("entry %d of ledger %d is damaged: %s", damage.entry_id, ledger_id, damage.reason)
        await self._repairer.report_waiting(ledger_id, damage.entry_id)
