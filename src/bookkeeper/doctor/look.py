"""Sees a cluster as it is now: its store, its bookies, every ledger's record. Reads only."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress

from ..bookie.node.disk_report import read_reports, read_waiting
from ..bookie.node.health import read_health
from ..bookie.repair.status import refilling_bookies
from ..client.client import BookKeeper
from ..client.context import Placement
from ..client.placement.usage import replica_sizes
from ..errors import BKError, ClientClosedError, CorruptMetadata, NoSuchBookie, NotInitialized, SecurityError
from ..metadata.api import MetadataDriver, Mode
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.rebalance_status import read_status
from ..metadata.restores import RestoreRecords
from ..metadata.walking import records
from ..runtime import Runtime
from ..types import BookieId
from .copies import copies_left
from .misplacement import Misplacement
from .picture import BookieSeen, Ledgers, Picture

TELL_EVERY = 100
"""Ledgers between two words of progress."""


async def look(
    runtime: Runtime, driver: MetadataDriver, client: BookKeeper, progress: Callable[[int], None]
) -> Picture:
    """See all there is to see. `progress` is told how many ledgers were looked at. Raises what the store raises."""
    picture = await look_at_cluster(runtime, driver, client)
    if picture.initialised:
        await _look_at_ledgers(driver, client, picture, progress)
        # A bookie that died during its refill has nothing left to copy once its ledgers are re-replicated.
        picture.refilling &= picture.ledgers.bookies.union(picture.bookies)
    return picture


async def look_at_cluster(runtime: Runtime, driver: MetadataDriver, client: BookKeeper) -> Picture:
    """The part of `look` whose cost does not depend on the number of ledgers."""
    picture = Picture(initialised=await driver.admin.exists(), now_ms=runtime.wall_ms())
    if not picture.initialised:
        return picture
    picture.writable = (await driver.discovery.list(Mode.WRITABLE)).value
    picture.read_only = (await driver.discovery.list(Mode.READ_ONLY)).value
    picture.cookies = (await driver.discovery.list_all()).value
    picture.bookies = await _ask_bookies(runtime, client, picture.writable | picture.read_only)
    picture.disks = await read_reports(driver, picture.bookies, picture.now_ms)
    picture.health = await read_health(driver, picture.bookies)
    picture.waiting = await read_waiting(driver, picture.gone, picture.now_ms)
    picture.auditor = await driver.auditor.current()
    picture.repair_enabled = await driver.underreplication.is_enabled()
    with suppress(NotInitialized):  # no auditor has run yet
        picture.delay = await driver.underreplication.get_lost_bookie_recovery_delay()
    picture.health_check = await driver.flags.health_check_enabled()
    picture.refilling = frozenset(await refilling_bookies(driver))
    picture.restore = await RestoreRecords(driver, await driver.admin.instance_id()).status()
    picture.rebalance, picture.rebalancing = await read_status(driver)
    for bookie in picture.bookies:
        with suppress(NoSuchBookie, CorruptMetadata):
            picture.services[bookie] = await driver.discovery.info(bookie)
    return picture


async def look_at_marks(driver: MetadataDriver, picture: Picture) -> None:
    for ledger_id, time_ms in (await _marks(driver)).items():
        _count_mark(picture, ledger_id, time_ms)


async def _marks(driver: MetadataDriver) -> dict[int, int]:
    async with aclosing(driver.underreplication.list()) as marks:
        return {mark.ledger_id: mark.ctime async for mark in marks}


def _count_mark(picture: Picture, ledger_id: int, time_ms: int) -> None:
    picture.marked.add(ledger_id)
    if time_ms > 0:
        picture.oldest_mark_ms = min(time_ms, picture.oldest_mark_ms or time_ms)


async def _ask_bookies(
    runtime: Runtime, client: BookKeeper, registered: frozenset[BookieId]
) -> dict[BookieId, BookieSeen]:
    async def ask(bookie: BookieId) -> BookieSeen:
        began = runtime.now()
        try:
            info = await client.check_bookie(bookie)
        except ClientClosedError:
            raise
        except BKError as error:
            return BookieSeen(None, refusal=str(error) if isinstance(error, SecurityError) else "")
        return BookieSeen(runtime.now() - began, info.total, info.free)

    bookies = sorted(registered)
    return dict(zip(bookies, await asyncio.gather(*map(ask, bookies)), strict=True))


async def _look_at_ledgers(
    driver: MetadataDriver, client: BookKeeper, picture: Picture, progress: Callable[[int], None]
) -> None:
    """Also counts the marks, but for those that have outlived their ledger."""
    there = picture.writable | picture.read_only
    marks, misplaced = await _marks(driver), Misplacement(client.context.placement, there)
    async with aclosing(records(driver.ledgers)) as found:
        async for ledger_id, record in found:
            if isinstance(record, LedgerMetadata):
                await _check_groups(client.context.placement, picture, record)
            sort_in(picture.ledgers, ledger_id, record, there, misplaced)
            if ledger_id in marks:
                _count_mark(picture, ledger_id, marks[ledger_id])
            if picture.ledgers.count % TELL_EVERY == 0:
                progress(picture.ledgers.count)
    progress(picture.ledgers.count)


async def _check_groups(placement: Placement, picture: Picture, record: LedgerMetadata) -> None:
    if (groups := placement.confinement(record.custom_metadata)) is None:
        return
    ledgers = picture.ledgers
    if not ledgers.group_widths:
        await placement.load_groups()
        picture.groups = {bookie: placement.groups(bookie) for bookie in picture.writable}
    ledgers.group_widths[groups] = max(record.ensemble_size, ledgers.group_widths.get(groups, 0))
    running = (bookie for ensemble in record.ensembles.values() for bookie in ensemble if bookie in picture.bookies)
    if placement.outsiders(record.custom_metadata, running):
        ledgers.outside_groups.add(record.ledger_id)


def sort_in(
    ledgers: Ledgers,
    ledger_id: int,
    record: LedgerMetadata | CorruptMetadata,
    there: frozenset[BookieId],
    misplaced: Callable[[LedgerMetadata], bool] = lambda _: False,
) -> None:
    """Count a ledger under what there is to say of it. Pure."""
    ledgers.count += 1
    if isinstance(record, CorruptMetadata):
        ledgers.corrupt.add(ledger_id)
        return
    copies = copies_left(record, there)
    ledgers.bookies.update(*record.ensembles.values())
    for ensemble, size in zip(record.ensembles.values(), replica_sizes(record), strict=True):
        for bookie in ensemble:
            ledgers.stored[bookie] += size
    ledgers.newest_width = record.ensemble_size
    if record.closed and misplaced(record):
        ledgers.misplaced.add(ledger_id)
    if not record.closed:
        ledgers.open.add(ledger_id)
        ledgers.widest = max(ledgers.widest, record.ensemble_size)
        if record.ctime > 0:
            ledgers.oldest_open_ms = min(record.ctime, ledgers.oldest_open_ms or record.ctime)
    if not copies.recoverable:
        ledgers.unrecoverable.add(ledger_id)
    if copies.fewest == 0:
        ledgers.unreadable.add(ledger_id)
    elif copies.fewest < record.write_quorum:
        (ledgers.last_copy if copies.fewest == 1 else ledgers.short).add(ledger_id)
