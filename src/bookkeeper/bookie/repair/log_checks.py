"""Verifies the entries of suspect entry logs, and reports the damaged ones for repair (spec bookie-storage §5.11).

A read reveals one damaged entry, but a bad sector or a lost file takes its neighbours too, and nobody may read those
until the other replicas are gone. So a log is *suspect* once any read of it fails, or if it is missing or truncated at
startup. The index then says which entries the log must hold. It still knows them, so reads of them fail instead of
denying them, and their ledgers need no limbo.

A log with damage is checked again until it has none. Other logs are checked at most once per `RECHECK_SECONDS`, because
read-ahead keeps running into a bad sector after its entries were replaced.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress

from ...errors import CorruptMetadata, CorruptStorageError, MetadataError, NoSuchLedger
from ...metadata.api import LedgerStore
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime, TaskScope
from ...runtime.waiting.backoff import Backoff, Pauses
from ...types import BookieId
from ..storage.entry_log.removed import without
from ..storage.partition import Partition
from ..storage.storage import LedgerStorage
from .validation import belongs, ids_only, verifier_for

log = logging.getLogger(__name__)

RECHECK_SECONDS = 3600.0

RETRY = Backoff(1.0, 60.0)
"""The pauses, in seconds, before a check is repeated that could not read the index or the metadata."""

PART = 256
"""The most entries that one job on a reader thread verifies."""


class LogChecks:
    """Checks one partition's suspect entry logs in a background task."""

    def __init__(
        self,
        runtime: Runtime,
        bookie_id: BookieId,
        storage: LedgerStorage,
        partition: Partition,
        store: LedgerStore,
        report: Callable[[int, int], Awaitable[None]],
    ) -> None:
        """`report` gets the ledger id and entry id of each damaged entry."""
        self._runtime = runtime
        self._bookie_id = bookie_id
        self._storage = storage
        self._partition = partition
        self._store = store
        self._report = report
        self._suspects: set[int] = set()
        self._checked: dict[int, float] = {}  # when each log was last checked, within `RECHECK_SECONDS`
        self._changed = asyncio.Event()
        self._index_readable = True

    def start(self, scope: TaskScope) -> None:
        self._partition.reads.on_suspect_log = self._suspect
        scope.spawn(self._run(), name="entry log checks")

    def _suspect(self, log_id: int) -> None:
        if log_id not in self._suspects:
            self._suspects.add(log_id)
            self._changed.set()

    async def _run(self) -> None:
        await self._retrying(self._check_files)
        while True:
            self._changed.clear()
            oldest = self._runtime.now() - RECHECK_SECONDS
            self._checked = {log_id: at for log_id, at in self._checked.items() if at > oldest}
            if self._suspects - self._checked.keys():
                await self._retrying(self._check_suspects)
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(RECHECK_SECONDS / 10 if self._suspects else None):
                        await self._changed.wait()

    async def _retrying(self, check: Callable[[], Awaitable[None]]) -> None:
        pauses = Pauses(RETRY)
        while True:
            try:
                return await check()
            except (MetadataError, OSError) as error:
                log.warning("%s: cannot check the entry logs, will retry: %s", self._partition.path, error)
                await asyncio.sleep(pauses.next())

    async def _check_files(self) -> None:
        """Find the logs that are truncated, or missing although the index points into them."""
        partition = self._partition
        self._suspects.update(await partition.reads.truncated_logs())
        if missing := partition.reads.removed_logs.unexplained:
            log.info("%s: checking that the index points into no missing entry log", partition.path)
            lost = await self._check(missing, list(partition.index.ledgers))
            await self._record_unused(without(missing, _ranges(lost)))

    async def _check_suspects(self) -> None:
        reads, log_ids = self._partition.reads, sorted(self._suspects - self._checked.keys())
        ledger_ids = await reads.ledgers_in(log_ids)
        self._suspects.difference_update(log_ids)
        try:
            damaged = await self._check(_ranges(log_ids), ledger_ids)
        except BaseException:
            self._suspects.update(log_ids)
            raise
        self._checked.update(dict.fromkeys(log_ids, self._runtime.now()))
        unexplained = reads.removed_logs.unexplained
        await self._record_unused(_ranges(i for i in log_ids if i not in damaged and _includes(unexplained, i)))

    async def _record_unused(self, log_ids: Sequence[range]) -> None:
        if log_ids and self._index_readable:
            with suppress(OSError):  # the disk is full, so the next start checks again
                await self._partition.flush()  # a replacement in the write cache does not count as damage
                await self._partition.change_index(lambda: self._partition.reads.removed_logs.add(log_ids))

    async def _check(self, log_ids: Sequence[range], ledger_ids: Collection[int]) -> set[int]:
        """Report the damaged entries of these ledgers in these logs. Returns the logs that have any."""
        damaged: set[int] = set()
        for ledger_id in ledger_ids:
            try:
                await self._check_ledger(ledger_id, log_ids, damaged)
            except NoSuchLedger:
                pass  # garbage collection will remove it
            except CorruptStorageError as error:
                self._index_readable = False
                log.error("the index of ledger %d cannot be read: %s", ledger_id, error)
        for log_id in sorted(damaged):
            path = f"{self._partition.path}: entry log {log_id:x}"
            log.error("%s is missing or damaged; fetching the affected entries from other bookies", path)
        self._suspects.update(damaged)
        self._checked.update(dict.fromkeys(damaged, self._runtime.now()))
        return damaged

    async def _check_ledger(self, ledger_id: int, log_ids: Sequence[range], damaged: set[int]) -> None:
        metadata: LedgerMetadata | None = None
        after: int | None = 0
        while after is not None:
            found, after = await self._partition.reads.entries_in(ledger_id, after, lambda i: _includes(log_ids, i))
            if found and metadata is None:
                with suppress(CorruptMetadata):
                    metadata = (await self._store.read(ledger_id)).value
            verify = ids_only if metadata is None else verifier_for(metadata)
            first = min(found, default=None)
            while first is not None and first <= next(reversed(found)):
                part = await self._storage.examine(ledger_id, first, min(PART, len(found)), verify)
                for entry_id, _ in part.damage:
                    if entry_id in found and (metadata is None or belongs(metadata, self._bookie_id, entry_id)):
                        damaged.add(found[entry_id])
                        await self._report(ledger_id, entry_id)
                first = part.next_id


def _ranges(log_ids: Iterable[int]) -> list[range]:
    return [range(log_id, log_id + 1) for log_id in sorted(log_ids)]


def _includes(ranges: Sequence[range], log_id: int) -> bool:
    """Whether one of the sorted `ranges` holds `log_id`."""
    after = bisect_right(ranges, log_id, key=lambda each: each.start)
    return after > 0 and log_id in ranges[after - 1]
