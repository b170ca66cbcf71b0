"""Copies lost entries back from other bookies, and then takes their ledgers out of limbo.

The refill runs while the bookie serves, and visits its ledgers newest first. A ledger that cannot be completed, for
example because a peer is down, stays in limbo and is retried in the next round. A deleted ledger stays in limbo until
garbage collection removes it.

A ledger that does not name this bookie, or whose record is unreadable, is in limbo only as a precaution (see
`protection`). It is retried like the others, but the bookie does not count as refilling because of it.

The copies bypass the journal, so a ledger leaves limbo only after a flush. That change is flushed in turn before the
storage's `needs_integrity_check` flag is cleared. These are steps 7 to 10 in the `repair` package's docstring.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence

from ...config import ServerConfiguration
from ...errors import (
    BKError,
    BookKeeperError,
    ConfigurationError,
    CorruptMetadata,
    FatalBookieError,
    MetadataError,
    NoLedgerError,
    NoSuchLedger,
    ReadError,
)
from ...metadata.api import LedgerStore, MetadataDriver
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import NO_SPACE, Runtime
from ...types import BookieId
from ..storage.storage import LedgerStorage
from . import assignment
from .peers import OpenPeers, Peers
from .protection import LISTING_SECONDS
from .restore import COPIES, Restorer

log = logging.getLogger(__name__)

LEDGERS_AT_ONCE = 16
"""How many ledgers are restored concurrently. Each ledger has one batch read or `COPIES` single reads in flight."""

WINDOW = 10_000
"""How many of a ledger's entry ids the refill looks up locally before it yields to the event loop."""

ROUND_SECONDS = 3.0
MAX_ROUND_SECONDS = 30.0
"""The longest pause, in seconds, between attempts to copy lost entries back from other bookies. The pause starts at
`ROUND_SECONDS` and doubles."""


async def run_refill(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    storage: LedgerStorage,
    bookie_id: BookieId,
    open_peers: OpenPeers,
    may_write: Callable[[], bool],
    report: Callable[[list[int]], None],
) -> None:
    """Copy all lost entries back from other bookies. Returns at once if the storage needs no integrity check.

    Pauses while `may_write` returns false. `report` gets the ledgers that failed twice. Raises `FatalBookieError`.
    """
    while True:
        try:
            if await storage.needs_integrity_check():
                async with open_peers(runtime, config, bookie_id) as peers:
                    refill = Refill(driver.ledgers, storage, bookie_id, peers, may_write)
                    pause, announced = ROUND_SECONDS, None
                    while not (may_write() and await refill.round()):
                        report(refill.unrestored)
                        if announced != refill.lacks_entries:
                            records = BookieRecords(driver)
                            await (records.announce_refill if refill.lacks_entries else records.withdraw_refill)(
                                bookie_id
                            )
                            announced = refill.lacks_entries
                        await asyncio.sleep(pause)
                        pause = min(2 * pause, MAX_ROUND_SECONDS)
            report([])
            await BookieRecords(driver).withdraw_refill(
                bookie_id
            )  # also if the previous run crashed just before this step
            return
        except (MetadataError, BKError, ConfigurationError) as error:
            log.warning("cannot complete the check for lost entries, will retry: %s", error)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            log.warning("no disk space to restore lost entries, will retry: %s", error)
        await asyncio.sleep(ROUND_SECONDS)


class Refill:
    """Copies the entries that this bookie lacks from other bookies, and tracks the ledgers still incomplete."""

    def __init__(
        self,
        store: LedgerStore,
        storage: LedgerStorage,
        bookie_id: BookieId,
        peers: Peers,
        may_write: Callable[[], bool],
    ) -> None:
        self._store = store
        self._storage = storage
        self._bookie_id = bookie_id
        self._peers = peers
        self._may_write = may_write
        self._restorer = Restorer(storage)
        self._left: dict[int, None] | None = None  # unfinished ledgers; None before the listing
        self._deleted: set[int] = set()  # since the listing; they stay in limbo
        self._precautions: set[int] = set()  # those of `_left` that are not known to name this bookie
        self._failed_before = False
        self.lacks_entries = True
        """Whether a ledger that names this bookie may be incomplete."""
        self.unrestored: list[int] = []
        """The ids of the ledgers still incomplete after two or more attempts to copy their lost entries from other
        bookies."""

    @property
    def copied(self) -> int:
        return self._restorer.restored

    async def round(self) -> bool:
        """Try once to copy the lost entries of each ledger that still needs repair from other bookies. If no such
        ledger is left, mark the storage as intact and return True.

        Raises `MetadataError`, `OSError` if the disk is full, or `FatalBookieError`.
        """
        if self._left is None:
            self._left = dict.fromkeys(sorted(await self._listed(), reverse=True))
        for ledger_ids in _groups([*self._left], LEDGERS_AT_ONCE):
            copied = self.copied
            repaired = [i for i, ok in zip(ledger_ids, await self._repair_together(ledger_ids), strict=True) if ok]
            if self.copied > copied:
                await self._storage.flush()
            for ledger_id in repaired:
                self._end_limbo(ledger_id)
                del self._left[ledger_id]
                self._precautions.discard(ledger_id)
        lacking = sorted(self._left.keys() - self._precautions)
        self.lacks_entries, self.unrestored = bool(lacking), lacking if self._failed_before else []
        self._failed_before = True
        await self._storage.flush()
        if lacking:
            log.warning(
                "%d ledgers are still to be repaired: start the other bookies that store them; if no other copy "
                "exists, see `bookkeeper losses`",
                len(lacking),
            )
        if self._left:
            return False
        await self._storage.set_needs_integrity_check(False)
        log.info("restored all missing entries on this bookie; it copied %d, and autorecovery any others", self.copied)
        return True

    async def _listed(self) -> list[int]:
        """The ids of the ledgers that exist in both the local storage and the metadata store."""
        here = frozenset(self._storage.ledgers())
        return [i async for found in self._store.ranges(LISTING_SECONDS) for i in found.ids if i in here]

    async def _repair_together(self, ledger_ids: Sequence[int]) -> list[bool]:
        """Repair ledgers concurrently. Return whether each was repaired. Raises only errors that affect all ledgers."""
        results = await asyncio.gather(*(self._repair(i) for i in ledger_ids), return_exceptions=True)
        done = []
        for ledger_id, result in zip(ledger_ids, results, strict=True):
            if isinstance(result, BaseException):
                if isinstance(result, FatalBookieError) or not isinstance(result, BookKeeperError):
                    raise result
                if ledger_id not in self._precautions:
                    log.warning("ledger %d cannot be repaired yet: %s", ledger_id, result)
            done.append(result is None)
        return done

    async def _repair(self, ledger_id: int) -> None:
        """Copy a ledger's missing entries from other bookies. An unclosed ledger that is fenced and in limbo goes
        through ledger recovery first. Raises `BookKeeperError`, `OSError`."""
        try:
            found = await self._store.read(ledger_id)
        except NoSuchLedger:
            self._deleted.add(ledger_id)
            return
        except CorruptMetadata:
            self._precautions.add(ledger_id)
            raise
        metadata = found.value
        if assignment.has_bookie(metadata, self._bookie_id):
            self._precautions.discard(ledger_id)
        else:
            self._precautions.add(ledger_id)
        if not metadata.closed and self._storage.is_limbo(ledger_id) and self._storage.is_fenced(ledger_id):
            metadata = await self._peers.recover(found)
        if metadata.closed and self._storage.is_limbo(ledger_id):
            self._storage.set_closed_at(ledger_id, metadata.last_entry_id)
        if not assignment.has_bookie(metadata, self._bookie_id):
            return
        self._precautions.discard(ledger_id)
        try:
            held = await self._storage.held_entries(ledger_id)
        except NoLedgerError:
            return  # garbage collection has removed it
        failure: BaseException | None = None
        for first in range(0, assignment.end_id(metadata), WINDOW):
            await asyncio.sleep(0)
            missing = assignment.missing(metadata, self._bookie_id, held, first, first + WINDOW)
            for entry_ids in _groups(await self._copy_batches(metadata, missing), COPIES):
                await self._until_writable()
                copies = await asyncio.gather(
                    *(self._restorer.restore(self._peers, metadata, each) for each in entry_ids), return_exceptions=True
                )
                errors = [result for result in copies if isinstance(result, BaseException)]
                for error in errors:
                    if not isinstance(error, ReadError):
                        raise error
                    failure = failure or error
                if failure is not None and len(errors) == len(copies):  # the peers are probably down
                    raise failure
        if failure is not None:  # raised last, so that one unreadable entry does not block the rest
            raise failure

    async def _copy_batches(self, metadata: LedgerMetadata, missing: Sequence[int]) -> Sequence[int]:
        """Copy `missing` entries from other bookies in batches, until a read is empty. Returns the ids left over."""
        while missing:
            await self._until_writable()
            if not (batch := await self._peers.fetch_batch(metadata, missing[0], missing[-1])):
                break
            count = bisect_right(missing, max(batch))
            for entry_id in missing[:count]:
                await self._restorer.restore(self._peers, metadata, entry_id, batch[entry_id])
            missing = missing[count:]
        return missing

    async def _until_writable(self) -> None:
        """No cause of read-only mode may depend on the refill to end it, or this would wait forever."""
        while not self._may_write():  # noqa: ASYNC110
            await asyncio.sleep(ROUND_SECONDS)

    def _end_limbo(self, ledger_id: int) -> None:
        if ledger_id not in self._deleted and self._storage.is_limbo(ledger_id):
            self._storage.set_limbo(ledger_id, False)


def _groups(ids: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    return (ids[start : start + size] for start in range(0, len(ids), size))
