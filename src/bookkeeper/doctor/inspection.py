"""Reads the state of a cluster into a `Snapshot`. Changes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress

from ..autorecovery.tiering import status as tier_status
from ..bookie.host.health import read_health
from ..client.client import BookKeeper
from ..client.clocks import local_offset, read_clocks
from ..client.context import Placement
from ..client.placement.usage import outlined_size, required_sizes, unconfined_outline
from ..errors import BKError, ClientClosedError, CorruptMetadata, NoSuchBookie, NotInitialized, SecurityError
from ..metadata.api import MetadataDriver, Mode
from ..metadata.cluster_state.backup_status import read_backup_summary
from ..metadata.cluster_state.bookie_records import BookieRecords, cluster_directory
from ..metadata.cluster_state.ca_status import read_ca_statuses
from ..metadata.cluster_state.observations import Observations, demoted_in
from ..metadata.cluster_state.profile_list import StoredProfiles
from ..metadata.cluster_state.rebalance_status import read_status
from ..metadata.cluster_state.restores import RestoreRecords
from ..metadata.cluster_state.tier_config import TierState
from ..metadata.formats.ledger import Outline
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.members import HasMembers
from ..metadata.space import HasQuota
from ..metadata.stores.records.store import RoleRefused
from ..metadata.uri import gateway_port
from ..types import BookieId
from .gateways import failing_gateways
from .misplacement import Misplacement
from .replicas import awaits_new_member, replicas_left
from .snapshot import LedgerStats, Probe, Snapshot

PROGRESS_LEDGERS = 100

Visitor = Callable[[int, LedgerMetadata | CorruptMetadata], None]
"""A callback that receives the id and the metadata of each ledger that a scan has counted."""


async def inspect_cluster(
    client: BookKeeper, visit: Visitor | None = None, progress: Callable[[int], None] = lambda _: None
) -> Snapshot:
    """Read a complete snapshot, which includes a scan of all ledger metadata. Raises `MetadataError`."""
    snapshot = await inspect_status(client)
    if snapshot.initialised:
        await inspect_ledgers(client, snapshot, visit, progress)
        snapshot.drop_finished_refills()
    if isinstance(driver := client.context.driver.unwrapped, HasQuota) and any(s.needs_action for s in snapshot.space):
        snapshot.usage = await driver.estimate_usage()
    return snapshot


async def inspect_status(client: BookKeeper) -> Snapshot:
    """Read the state of the bookies and of autorecovery. The cost does not depend on the number of ledgers."""
    runtime, driver = client.context.runtime, client.context.driver.unwrapped
    snapshot = Snapshot(initialised=await driver.admin.exists(), now_ms=runtime.wall_ms())
    if not snapshot.initialised:
        return snapshot
    if isinstance(driver, HasMembers) and isinstance(driver, HasQuota):
        snapshot.members, snapshot.space = await asyncio.gather(driver.check_members(), driver.check_space())
        snapshot.cas = await read_ca_statuses(driver)
        try:
            snapshot.profiles = await StoredProfiles(driver.tree, await cluster_directory(driver)).read()
        except RoleRefused as error:
            snapshot.refusal = str(error)
    snapshot.writable = (await driver.discovery.list(Mode.WRITABLE)).value
    snapshot.read_only = (await driver.discovery.list(Mode.READ_ONLY)).value
    snapshot.cookies = (await driver.discovery.list_all()).value
    machines = client.context.placement.machines
    await machines.locate(members := snapshot.cookies | snapshot.available)
    snapshot.machines = {bookie: machines.of(bookie) for bookie in sorted(members)}
    snapshot.bookies = await _probe_bookies(client, snapshot.available)
    snapshot.clocks, snapshot.local_offset = await read_clocks(client, from_all=True), local_offset(runtime)
    snapshot.disks = await BookieRecords(driver).disks(snapshot.bookies, snapshot.now_ms)
    snapshot.health = await read_health(driver, snapshot.bookies)
    snapshot.waiting = await BookieRecords(driver).waiting(snapshot.down, snapshot.now_ms)
    snapshot.lagging = await BookieRecords(driver).slow(snapshot.available, snapshot.now_ms)
    snapshot.demoted = demoted_in(await Observations(driver).read())
    snapshot.auditor = await driver.auditor.current()
    snapshot.repair_enabled = await driver.underreplication.is_enabled()
    with suppress(NotInitialized):  # no auditor has run yet
        snapshot.delay = await driver.underreplication.get_lost_bookie_recovery_delay()
    snapshot.health_check = await driver.flags.health_check_enabled()
    snapshot.refilling = frozenset(await BookieRecords(driver).refilling())
    snapshot.restore = await RestoreRecords(driver, await driver.admin.instance_id()).status()
    snapshot.backups = await read_backup_summary(driver, snapshot.now_ms)
    snapshot.tier = await inspect_tier(driver, snapshot.now_ms)
    snapshot.rebalance, snapshot.rebalancing = await read_status(driver)
    for bookie in snapshot.bookies:
        with suppress(NoSuchBookie, CorruptMetadata):
            snapshot.services[bookie] = await driver.discovery.info(bookie)
    if snapshot.members.is_run_by_nodes:
        port = gateway_port(snapshot.members.addresses[0])
        snapshot.gateways = await failing_gateways(client, port, snapshot.services.values())
    return snapshot


async def inspect_tier(driver: MetadataDriver, now_ms: int) -> tier_status.TierStatus | None:
    """Return the state of the bucket, or None if the cluster has never had one or has disabled it."""
    status = await tier_status.read_status(driver, now_ms)
    return None if status is None or status.state == TierState.DISABLED else status


async def inspect_repair_queue(driver: MetadataDriver, snapshot: Snapshot) -> None:
    """Add the ledgers that are marked for repair to a snapshot, without reading their metadata."""
    for ledger_id, time_ms in (await _marks(driver)).items():
        snapshot.add_mark(ledger_id, time_ms)


async def _marks(driver: MetadataDriver) -> dict[int, int]:
    async with aclosing(driver.underreplication.list()) as marks:
        return {mark.ledger_id: mark.ctime async for mark in marks}


async def _probe_bookies(client: BookKeeper, registered: frozenset[BookieId]) -> dict[BookieId, Probe]:
    runtime = client.context.runtime

    async def probe(bookie: BookieId) -> Probe:
        began = runtime.now()
        try:
            info = await client.check_bookie(bookie)
        except ClientClosedError:
            raise
        except BKError as error:
            return Probe(None, handshake_error=str(error) if isinstance(error, SecurityError) else "")
        return Probe(runtime.now() - began, info.total, info.free)

    bookies = sorted(registered)
    return dict(zip(bookies, await asyncio.gather(*map(probe, bookies)), strict=True))


async def inspect_ledgers(
    client: BookKeeper, snapshot: Snapshot, visit: Visitor | None, progress: Callable[[int], None] = lambda _: None
) -> None:
    """Add all ledgers and their repair marks to a snapshot. Marks of deleted ledgers are not counted.

    Unless `visit` needs them, healthy ledgers are not fully decoded. `progress` receives the count so far.
    """
    driver, placement, available = client.context.driver.unwrapped, client.context.placement, snapshot.available
    marks, misplaced, ledgers = await _marks(driver), Misplacement(placement, available), snapshot.ledgers
    outlines_suffice = visit is None and placement.confinement({}) is None
    shared = placement.machines.any_shared
    async with aclosing(driver.ledgers.scan()) as pages:
        async for page in pages:
            for stored in page:
                ledger_id, outline = stored.ledger_id, unconfined_outline(stored) if outlines_suffice else None
                if outline is not None and available.issuperset(outline.ensemble) and misplaced.excludes(outline):
                    _count_healthy(ledgers, outline)
                    if shared and placement.crowded(outline.ensemble, outline.write_quorum):
                        ledgers.shared_machine.add(ledger_id)
                else:
                    if isinstance(record := stored.decode_or_error(), LedgerMetadata):
                        await _check_groups(placement, snapshot, record)
                        if shared and record.closed and _is_crowded(placement, record):
                            ledgers.shared_machine.add(ledger_id)
                    classify(ledgers, ledger_id, record, available, misplaced)
                    if visit is not None:
                        visit(ledger_id, record)
                if ledger_id in marks:
                    snapshot.add_mark(ledger_id, marks[ledger_id])
                if ledgers.count % PROGRESS_LEDGERS == 0:
                    progress(ledgers.count)
    snapshot.limits = {
        each: placement.machine_limit(each) for each in (ledgers.newest_width, *ledgers.group_widths.values())
    }


def _is_crowded(placement: Placement, record: LedgerMetadata) -> bool:
    return any(placement.crowded(ensemble, record.write_quorum) for ensemble in record.ensembles.values())


def _count_healthy(ledgers: LedgerStats, outline: Outline) -> None:
    """Do what `classify` does for a closed ledger without a problem."""
    ensemble, size, stored = outline.ensemble, outlined_size(outline), ledgers.stored
    ledgers.count += 1
    ledgers.bookies.update(ensemble)
    for bookie in ensemble:
        stored[bookie] += size
    ledgers.newest_width = len(ensemble)


async def _check_groups(placement: Placement, snapshot: Snapshot, record: LedgerMetadata) -> None:
    if (groups := placement.confinement(record.custom_metadata)) is None:
        return
    ledgers = snapshot.ledgers
    if not ledgers.group_widths:
        await placement.load_groups()
        snapshot.groups = {bookie: placement.groups(bookie) for bookie in snapshot.writable}
    ledgers.group_widths[groups] = max(record.ensemble_size, ledgers.group_widths.get(groups, 0))
    running = (bookie for ensemble in record.ensembles.values() for bookie in ensemble if bookie in snapshot.bookies)
    if placement.outsiders(record.custom_metadata, running):
        ledgers.outside_groups.add(record.ledger_id)


def classify(
    ledgers: LedgerStats,
    ledger_id: int,
    record: LedgerMetadata | CorruptMetadata,
    available: frozenset[BookieId],
    misplaced: Callable[[LedgerMetadata], bool] = lambda _: False,
) -> None:
    """Add one ledger to the totals in `ledgers`, given the bookies that are available. No I/O."""
    ledgers.count += 1
    if isinstance(record, CorruptMetadata):
        ledgers.corrupt.add(ledger_id)
        return
    replicas = replicas_left(record, available)
    ledgers.bookies.update(*record.ensembles.values())
    for ensemble, size in zip(record.ensembles.values(), required_sizes(record), strict=True):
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
    if not replicas.recoverable:
        ledgers.unrecoverable.add(ledger_id)
    if replicas.fewest == 0:
        ledgers.unreadable.add(ledger_id)
    elif replicas.fewest < record.write_quorum:
        (ledgers.last_copy if replicas.fewest == 1 else ledgers.under_replicated).add(ledger_id)
    elif awaits_new_member(record, available):
        ledgers.under_replicated.add(ledger_id)
