"""Replaces damaged entries with verified copies from other bookies.

Damaged entries wait in a queue, which a background task works through in rounds. Each round opens a client and tries
every entry once, with a growing pause between rounds that repair nothing. None starts while the bookie is read-only.
An entry that keeps failing stays queued, because its other replicas may come back, until an operator accepts its loss.
Reads and the scrubber report entries, and `log_checks` finds their neighbours.

A report proves nothing, as the disk may only have stalled. An entry is replaced only if it still cannot be read.

A copy is written to a new location, and the damaged record becomes garbage. The write bypasses the journal, so the
entry counts as repaired only after a flush.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...config import ServerConfiguration
from ...errors import BookKeeperError, CorruptMetadata, FatalBookieError, NoSuchLedger
from ...metadata.api import LedgerStore
from ...metadata.cluster_state.lost_entries import lost_entries
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime, TaskScope
from ...runtime.waiting.backoff import Backoff, Pauses
from ...types import BookieId
from ..log_rate import LogRate
from ..stats import ScrubStats
from ..storage.storage import LedgerStorage
from .log_checks import LogChecks
from .peers import OpenPeers, Peers
from .queue import RepairQueue
from .restore import COPIES, Restorer
from .validation import belongs, verifier_for

log = logging.getLogger(__name__)
log.addFilter(LogRate())

BACKOFF = Backoff(1.0, 60.0)
"""The first and the longest pause, in seconds, before failed repairs are retried. The pause grows exponentially."""

FLUSH_ENTRIES = 64 * COPIES
"""The most entries of a ledger that are replaced between two flushes."""


class RepairContext(NamedTuple):
    """The parts of a bookie that scrubbing and repair use."""

    bookie_id: BookieId
    storage: LedgerStorage
    store: LedgerStore
    may_write: Callable[[], bool]
    """Whether the bookie is writable."""
    stats: ScrubStats
    evict_soon: Callable[[int], None] = lambda _: None
    """Gives up the damaged copy of a tiered ledger."""


class Repairer:
    """Queues damaged entries, and replaces them with copies from other bookies in a background task."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        context: RepairContext,
        open_peers: OpenPeers | None,
        scope: TaskScope,
    ) -> None:
        """`open_peers` connects to the other bookies; None disables repair."""
        self._runtime = runtime
        self._config = config
        self._context = context
        self._open_peers = open_peers
        self._scope = scope
        self._queue = RepairQueue(0 if open_peers is None else config.localRepairQueueSize)
        self._restorer = Restorer(context.storage)
        self._work: asyncio.Task[None] | None = None
        self._round_over = asyncio.Event()
        self._has_new = asyncio.Event()
        for partition in context.storage.directories if self.enabled else ():
            checks = LogChecks(
                runtime, context.bookie_id, context.storage, partition, context.store, self.report_waiting
            )
            checks.start(scope)

    # --- the queue ---

    @property
    def enabled(self) -> bool:
        """Whether damaged entries are repaired. That takes `open_peers` and a positive `localRepairQueueSize`."""
        return self._open_peers is not None and self._config.localRepairQueueSize > 0

    def damaged_ledgers(self) -> list[int]:
        """The ledgers with entries that await repair, ascending."""
        return self._queue.ledger_ids()

    def report(self, ledger_id: int, entry_id: int) -> None:
        """Queue a damaged entry. If the queue is full, drop it: a later read or scrub will find it again."""
        if not self.enabled or self._scope.closed:
            return
        only_deferred = self._queue.only_deferred
        if not self._queue.add(ledger_id, entry_id):
            self._context.stats.repairsLeftOut += 1
        elif self._work is None or self._work.done():
            self._work = self._scope.spawn(self._until_empty(), name="repair")
        elif only_deferred and not self._queue.only_deferred:
            self._has_new.set()

    async def report_waiting(self, ledger_id: int, entry_id: int) -> None:
        """Queue a damaged entry for repair. Unlike `report`, wait while the queue is full."""
        while self.enabled and self._queue.full:
            self._round_over.clear()
            await self._round_over.wait()
        self.report(ledger_id, entry_id)

    # --- rounds ---

    async def _until_empty(self) -> None:
        """Keep trying to repair the queued damaged entries until none is left. Raises `FatalBookieError`."""
        pauses = Pauses(BACKOFF)
        while self._queue:
            repaired = self._context.stats.entriesRepaired
            self._has_new.clear()
            if self._context.may_write():
                await self._round()
                self._round_over.set()
            if self._context.stats.entriesRepaired > repaired:
                pauses.reset()
            if self._queue:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pauses.next()):
                        await self._has_new.wait()
                    pauses.reset()  # a new entry does not inherit the pause of deferred ones

    async def _round(self) -> None:
        assert self._open_peers is not None
        waiting = self._queue.by_ledger()
        try:
            async with self._open_peers(self._runtime, self._config, self._context.bookie_id) as peers:
                while waiting:
                    await self._repair_ledger(peers, *waiting[-1])
                    waiting.pop()
        except FatalBookieError:
            raise
        except (BookKeeperError, OSError) as error:  # an unreachable store or a full disk fails all remaining entries
            for ledger_id, entry_ids in waiting:
                for entry_id in entry_ids:
                    self._failed(ledger_id, entry_id, error)

    def _failed(self, ledger_id: int, entry_id: int, error: BaseException) -> None:
        if self._queue.failed(ledger_id, entry_id):
            self._context.stats.entriesNotRepaired += 1
            log.error("entry %d of ledger %d is damaged and cannot be repaired yet: %s", entry_id, ledger_id, error)

    # --- one ledger ---

    async def _repair_ledger(self, peers: Peers, ledger_id: int, entry_ids: Sequence[int]) -> None:
        """Try once to replace each damaged entry with another bookie's copy, and flush the storage.

        Raises `MetadataError`, `OSError` if there is no space, `FatalBookieError`.
        """
        try:
            metadata = (await self._context.store.read(ledger_id)).value
        except NoSuchLedger:  # garbage collection will remove the entries
            for entry_id in entry_ids:
                self._queue.done(ledger_id, entry_id)
            return
        except CorruptMetadata as error:  # must not fail the other ledgers of the round
            for entry_id in entry_ids:
                self._failed(ledger_id, entry_id, error)
            return
        if is_tiered(metadata):  # the bucket serves its entries, so a new copy would be a download in vain
            self._context.evict_soon(ledger_id)
            for entry_id in entry_ids:
                self._queue.done(ledger_id, entry_id)
            return
        given_up = lost_entries(metadata) or ()
        wanted: list[int] = []
        for entry_id in entry_ids:
            if entry_id in given_up:
                self._queue.done(ledger_id, entry_id)
            else:
                wanted.append(entry_id)
        for start in range(0, len(wanted), FLUSH_ENTRIES):
            together = wanted[start : start + FLUSH_ENTRIES]
            results: list[bool | BaseException] = []
            while len(results) < len(together) and self._context.may_write():
                part = together[len(results) : len(results) + COPIES]
                results += await asyncio.gather(
                    *(self._repair_entry(peers, metadata, entry_id) for entry_id in part), return_exceptions=True
                )
            if any(result is True for result in results):
                await self._context.storage.flush()
            for entry_id, result in zip(together, results, strict=False):
                self._settle(ledger_id, entry_id, result)

    def _settle(self, ledger_id: int, entry_id: int, result: bool | BaseException) -> None:
        if isinstance(result, BookKeeperError | OSError) and not isinstance(result, FatalBookieError):
            self._failed(ledger_id, entry_id, result)
        elif isinstance(result, BaseException):
            raise result
        else:
            self._queue.done(ledger_id, entry_id)
            if result:
                self._context.stats.entriesRepaired += 1
                log.warning("entry %d of ledger %d was damaged and has been repaired", entry_id, ledger_id)

    async def _repair_entry(self, peers: Peers, metadata: LedgerMetadata, entry_id: int) -> bool:
        """Replace an entry if it is still damaged; return True if replaced. Raises `BookKeeperError`, `OSError`."""
        ledger_id, storage = metadata.ledger_id, self._context.storage
        if not belongs(metadata, self._context.bookie_id, entry_id):
            return False
        found = await storage.examine(ledger_id, entry_id, 1, verifier_for(metadata))
        if all(damage.entry_id != entry_id for damage in found.damage):
            return False
        return await self._restorer.restore(peers, metadata, entry_id)
