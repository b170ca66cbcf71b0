"""Scans all ledgers to find and mark the under-replicated ones (spec autorecovery-admin §3.5, §3.6).

- The *bookie audit* marks every ledger whose ensembles name an unavailable bookie. It reads only metadata, so it also
  covers a bookie whose cookie is gone. It decodes only those ledgers, and marks them while the scan continues.
- The *check of all ledgers* reads a sample of each ledger (`checker`), and marks it with the bookies that lack entries.
- The *replicas check* compares every bookie's list of entries with the metadata, and counts the ledgers that have too
  few copies. It marks nothing, and skips marked, open and tiered ledgers, and bookies that return no list. Java's
  version miscounts (spec §3.8).

Ledgers are processed in pages, so memory does not grow with their number. Deleted ledgers are skipped, and corrupt
metadata is logged and skipped. Any other failure ends the scan, and the audit is retried.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from ..client.client import BookKeeper
from ..client.reads.replicas import Replicas
from ..errors import CorruptMetadata, NoSuchLedger, NoSuchLedgerOnMetadataError, ReadError, RequestTimeoutError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.scan import StoredLedger
from ..runtime.concurrency import AT_ONCE
from ..types import BookieId
from .checker import digest_of
from .fragments import bookies_of, fragments_of
from .priority import TIERED_RANK, Ranking
from .repair import Repair
from .restarts import Restarts

log = logging.getLogger(__name__)

ENTRIES_PER_ITERATION = 1000
"""The entries that the replicas check compares before it yields to the event loop."""

MAX_WAITING_PAGES = 32
"""The pages that a bookie audit reads at most before it marks a ledger that it has found."""


@dataclass(slots=True)
class AuditReport:
    """The ledgers and bookies that a bookie audit or a check of all ledgers found to be under-replicated."""

    ledgers: int = 0
    """The number of ledgers examined."""
    marked: int = 0
    """The number of ledgers that the audit marked as under-replicated."""
    bytes: int = 0
    """The total length of the marked ledgers that are closed and not tiered."""
    lost: set[BookieId] = field(default_factory=set)
    """Bookies for which ledgers were marked."""
    shapes: Counter[tuple[int, int]] = field(default_factory=Counter)
    """The number of ledgers by (fragments, bookies). Only the check of all ledgers fills it."""
    ranking: Ranking = field(default_factory=Ranking)
    """The repair order of the ledgers that a bookie audit marked."""
    silent: set[BookieId] = field(default_factory=set)
    """Bookies that did not respond to a check of all ledgers."""
    restarting: set[BookieId] = field(default_factory=set)
    """Cleanly stopped bookies whose ledgers a bookie audit left unmarked."""


@dataclass(slots=True)
class ReplicasReport:
    """The result of the replicas check. Each ledger is counted once, by its entry with the fewest copies."""

    ledgers: int = 0
    """The number of ledgers examined."""
    NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY: int = 0
    NUM_LEDGERS_HAVING_LESS_THAN_AQ_REPLICAS_OF_AN_ENTRY: int = 0
    NUM_LEDGERS_HAVING_LESS_THAN_WQ_REPLICAS_OF_AN_ENTRY: int = 0

    def count(self, metadata: LedgerMetadata, fewest: int) -> None:
        """Count a ledger whose least replicated entry has `fewest` copies."""
        self.ledgers += 1
        if fewest <= 0:
            self.NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY += 1
        elif fewest < metadata.ack_quorum:
            self.NUM_LEDGERS_HAVING_LESS_THAN_AQ_REPLICAS_OF_AN_ENTRY += 1
        elif fewest < metadata.write_quorum:
            self.NUM_LEDGERS_HAVING_LESS_THAN_WQ_REPLICAS_OF_AN_ENTRY += 1


def decoded(page: Iterable[StoredLedger]) -> list[LedgerMetadata]:
    """Decode stored records. Corrupt ones are logged and left out."""
    found = []
    for stored in page:
        try:
            found.append(stored.decode())
        except CorruptMetadata as error:
            _log_corrupt(stored.ledger_id, error)
    return found


def _log_corrupt(ledger_id: int, error: CorruptMetadata) -> None:
    log.error("ledger %d cannot be audited, because its metadata is corrupt: %s", ledger_id, error)


async def visit_each(ledgers: Sequence[LedgerMetadata], visit: Callable[[LedgerMetadata], Awaitable[None]]) -> None:
    """Visit ledgers concurrently. When all visits have ended, raises the first error that is not about one record."""
    for metadata, outcome in zip(
        ledgers, await asyncio.gather(*map(visit, ledgers), return_exceptions=True), strict=True
    ):
        if isinstance(outcome, CorruptMetadata):
            _log_corrupt(metadata.ledger_id, outcome)
        elif outcome is not None and not isinstance(outcome, NoSuchLedger | NoSuchLedgerOnMetadataError):
            raise outcome


async def _visit_all(driver: MetadataDriver, at_once: int, visit: Callable[[LedgerMetadata], Awaitable[None]]) -> None:
    """Visit every ledger, `at_once` at a time. Visits are slow, so each page is read only when its visits can start."""
    async with aclosing(driver.ledgers.scan(limit=at_once)) as pages:
        async for page in pages:
            await visit_each(decoded(page), visit)


async def unneeded(driver: MetadataDriver, bookies: Collection[BookieId]) -> set[BookieId]:
    """Return those of the bookies that no ledger's ensembles contain. Raises `MetadataError`."""
    left = set(bookies)
    if left:
        async with aclosing(driver.ledgers.scan()) as pages:
            async for page in pages:
                for stored in page:
                    with suppress(CorruptMetadata):
                        left -= stored.bookies()
                if not left:
                    break
    return left


async def audit_bookies(
    driver: MetadataDriver,
    available: Collection[BookieId],
    restarts: Restarts | None = None,
    publish: Callable[[Ranking], Awaitable[None]] | None = None,
) -> AuditReport:
    """Mark as under-replicated every ledger that has an unavailable bookie. Raises `MetadataError`.

    A closed ledger is skipped while its bookie is within a grace period of `restarts`. An open one is not, because the
    bookie may miss entries. `publish` receives the ranking so far after each group of marks.
    """
    report, present = AuditReport(), frozenset(available)

    async def visit(metadata: LedgerMetadata) -> None:
        missing = sorted(bookies_of(metadata) - present)
        if metadata.closed and restarts is not None and await restarts.remaining(missing):
            report.restarting.update(missing)
        else:
            await driver.underreplication.mark(metadata.ledger_id, missing)
            report.marked += 1
            report.bytes += metadata.length if metadata.closed and not is_tiered(metadata) else 0
            report.lost.update(missing)
            parts = fragments_of(metadata, metadata.last_ensemble[0] - 1)
            copies = TIERED_RANK if is_tiered(metadata) else min(part.fewest_copies(present) for part in parts)
            report.ranking.add(metadata.ledger_id, copies)

    async with aclosing(_affected(driver, present, report)) as groups:
        async for group in groups:
            await visit_each(group, visit)
            if publish is not None:
                await publish(report.ranking)
    return report


async def _affected(
    driver: MetadataDriver, available: frozenset[BookieId], report: AuditReport
) -> AsyncGenerator[list[LedgerMetadata], None]:
    """Yield groups of the ledgers that name an unavailable bookie, and count all ledgers in `report`.

    Groups share the store's round trips. They grow from one ledger, so that repair begins with the first.
    """

    def is_affected(stored: StoredLedger) -> bool:
        try:
            return not stored.bookies() <= available
        except CorruptMetadata:
            return True  # `decoded` reports it

    group: list[LedgerMetadata] = []
    size, waited = 1, 0
    async with aclosing(driver.ledgers.scan()) as pages:
        async for page in pages:
            report.ledgers += len(page)
            group += decoded(filter(is_affected, page))
            waited += bool(group)
            if len(group) >= size or waited >= MAX_WAITING_PAGES:
                yield group
                group, size, waited = [], min(2 * size, AT_ONCE), 0
    if group:
        yield group


async def check_all_ledgers(
    driver: MetadataDriver,
    client: BookKeeper,
    repair: Repair,
    *,
    percentage: int,
    at_once: int,
    in_grace: Callable[[BookieId], bool] = lambda _: False,
) -> AuditReport:
    """Read `percentage` percent of every ledger's entries, and mark the under-replicated ledgers.

    Nothing is marked for a bookie that does not respond while it is `in_grace`. Raises `MetadataError`, `BKError`.
    """
    report = AuditReport()

    async def visit(metadata: LedgerMetadata) -> None:
        ledger_id, last_confirmed = metadata.ledger_id, metadata.last_entry_id
        if not metadata.closed:
            last_confirmed = await _last_confirmed(client, ledger_id)
            metadata = (await driver.ledgers.read(ledger_id)).value
        damages = await repair.damages(metadata, last_confirmed, percentage)
        report.ledgers += 1
        report.shapes[len(metadata.ensembles), len(bookies_of(metadata))] += 1
        silent = {bookie for damage in damages for bookie in damage.silent}
        report.silent |= silent
        spared = {bookie for bookie in silent if in_grace(bookie)}
        bad = sorted({bookie for damage in damages for bookie in damage.bookies} - spared)
        if bad:
            await driver.underreplication.mark(ledger_id, bad)
            report.marked += 1
            report.lost.update(bad)

    await _visit_all(driver, min(at_once, AT_ONCE), visit)
    return report


async def _last_confirmed(client: BookKeeper, ledger_id: int) -> int:
    """Return the last add confirmed, or -1 if too few bookies respond, so that other ledgers are still checked."""
    try:
        async with client.open_ledger_as_admin(ledger_id) as reader:
            return reader.last_add_confirmed
    except (ReadError, RequestTimeoutError) as error:
        log.warning("ledger %d: cannot check its last fragment: %s", ledger_id, error)
        return -1


async def check_replicas(driver: MetadataDriver, client: BookKeeper) -> ReplicasReport:
    """Ask all bookies which entries they have, and count ledgers with too few copies. Raises `MetadataError`."""
    report = ReplicasReport()

    async def visit(metadata: LedgerMetadata) -> None:
        ledger_id = metadata.ledger_id
        needs_copies = metadata.closed and metadata.last_entry_id >= 0 and not is_tiered(metadata)
        if needs_copies and await driver.underreplication.info(ledger_id) is None:
            report.count(metadata, await _fewest_copies(metadata, client))

    await _visit_all(driver, AT_ONCE, visit)
    return report


async def _fewest_copies(metadata: LedgerMetadata, client: BookKeeper) -> int:
    """Return the number of copies of the ledger's least replicated entry."""
    replicas = Replicas(client.context, metadata, digest_of(metadata))
    bookies = sorted(bookies_of(metadata))
    listed = dict(zip(bookies, await asyncio.gather(*map(replicas.listed, bookies)), strict=True))
    most_missing = 0
    for fragment in fragments_of(metadata, metadata.last_entry_id):
        has = [(index, found) for index, name in enumerate(fragment.ensemble) if (found := listed[name]) is not None]
        for start in range(fragment.first, fragment.last + 1, ENTRIES_PER_ITERATION):
            for entry in range(start, min(start + ENTRIES_PER_ITERATION, fragment.last + 1)):
                missing = sum(fragment.needs(index, entry) and entry not in found for index, found in has)
                most_missing = max(most_missing, missing)
            await asyncio.sleep(0)
    return metadata.write_quorum - most_missing
