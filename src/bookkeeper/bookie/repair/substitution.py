"""Decides whether a bookie may give up waiting for its failed disks and substitute them (spec bookie-server §1.14).

A substitute starts empty. It helps only if other bookies can refill it and its host has space for the data. Otherwise
it would leave ledgers in limbo and fill a healthy disk, while the failed disk may return with everything intact.

Bookies that share an outage must not count on each other. Each therefore publishes that it waits before it checks its
peers, and announces its refill before it registers again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from contextlib import aclosing

from ...config import ServerConfiguration
from ...errors import MetadataError
from ...metadata.api import MetadataDriver, Mode
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.walking import records
from ...quorum.distribution import quorum_coverage, schedule_of
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import current
from ..host.directories import Directories
from ..storage.engines import DB
from ..storage.entry_log.directories import stored_sizes
from . import assignment

log = logging.getLogger(__name__)

ENTRY_OVERHEAD = 64
"""The approximate bytes that an entry's header, digest and index record add to its payload."""

LISTING_SECONDS = 2.0
"""How long to wait for a failed disk to list its entry logs."""


class SubstitutionCheck:
    """Finds the reason, if any, for which a starting bookie must keep waiting for its failed disks."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, bookie_id: BookieId) -> None:
        self._runtime = runtime
        self._driver = driver
        self._bookie_id = bookie_id
        self._listing_hangs = False
        self._reason = ""

    async def allows(self, config: ServerConfiguration, failed: Mapping[str, str], host: str, engine: str) -> bool:
        """Whether the `failed` directories of `config`, given with their errors, may be substituted on `host`. If not,
        the reason is logged and published for `doctor`."""
        try:
            await self._publish(failed, self._reason or "checking the other bookies")
            if not (reason := await self._obstacle(config, failed, host, engine)):
                return True
            await self._publish(failed, reason)
        except MetadataError as error:
            reason = f"the metadata store cannot be read ({error})"
        if reason != self._reason:
            for root, cause in failed.items():
                log.error(
                    "%s has failed (%s). Still waiting for it, and creating no substitute in its place, because %s: "
                    "see docs/recover/disk.md",
                    *(root, cause, reason),
                )
        self._reason = reason
        return False

    async def _publish(self, failed: Collection[str], reason: str) -> None:
        await BookieRecords(self._driver).publish_waiting(
            self._bookie_id, dict.fromkeys(failed, reason), self._runtime.wall_ms()
        )

    async def _obstacle(self, config: ServerConfiguration, failed: Collection[str], host: str, engine: str) -> str:
        directories, own = Directories.of(config), self._bookie_id
        affected = directories.ledger_directories_of(failed) if engine == DB else directories.ledger
        sound = await self._sound_peers()
        async with aclosing(self._driver.underreplication.list()) as marks:
            incomplete = {mark.ledger_id: mark.replicas async for mark in marks}
        assigned, all_closed = 0, True
        async with aclosing(records(self._driver.ledgers)) as found:
            async for ledger_id, record in found:
                home = directories.ledger[ledger_id % len(directories.ledger)]
                if home in affected and isinstance(record, LedgerMetadata) and assignment.has_bookie(record, own):
                    if not can_refill(record, own, sound, incomplete.get(ledger_id, ())):
                        return f"too few other bookies can supply ledger {ledger_id}"
                    assigned += _stored_bytes(record, own)
                    all_closed &= record.closed
        needed = await self._lost_bytes(directories, failed, assigned, engine)
        if all_closed:  # the metadata is exact, and shows what autorecovery has moved away meanwhile
            needed = min(needed, assigned)
        usage = self._runtime.files.disk_usage(current(host))
        limit = min(config.diskUsageWarnThreshold, config.diskUsageThreshold)
        if needed > (room := max(0, usage.usable - int((1 - limit) * usage.total))):
            return f"it holds about {needed >> 20:,} MB, and {host} has space for {room >> 20:,} MB"
        return ""

    async def _sound_peers(self) -> frozenset[BookieId]:
        """The other bookies that run, and neither refill nor wait for a disk."""
        discovery = self._driver.discovery
        running = (await discovery.list(Mode.WRITABLE)).value | (await discovery.list(Mode.READ_ONLY)).value
        waiting = await BookieRecords(self._driver).waiting(running, self._runtime.wall_ms())
        return running.difference([self._bookie_id], waiting, await BookieRecords(self._driver).refilling())

    async def _lost_bytes(self, directories: Directories, failed: Collection[str], assigned: int, engine: str) -> int:
        """Estimate the bytes that a refill would copy. `assigned` is what the metadata records for the affected
        ledgers. It omits open ledgers, so the disks that still work serve as a second estimate."""
        files, lost = self._runtime.files, [root for root in directories.ledger if root in failed]
        if not self._listing_hangs:
            thread = self._runtime.workers("failed-disk")
            try:
                async with asyncio.timeout(LISTING_SECONDS):
                    return await thread.submit(_log_bytes, files, lost)
            except OSError as error:
                self._listing_hangs = isinstance(error, TimeoutError)
            finally:
                if not self._listing_hangs:
                    await thread.close()
        working = [root for root in directories.ledger if root not in failed]
        kept = _log_bytes(files, working)
        return max(assigned if engine == DB else assigned - kept, kept * len(lost) // len(working))


def can_refill(record: LedgerMetadata, own: BookieId, sound: Collection[BookieId], marked: Collection[str]) -> bool:
    """Whether the `sound` bookies have every entry that `own` must store, and can recover the ledger without `own`.

    A `marked` bookie may lack entries, so it is no source on its own. Several are if they intersect every ack quorum.
    Waiting for their marks would not help, because no mark is removed while `own` is down.
    """
    schedule, end = schedule_of(*record.quorums), assignment.end_id(record)
    coverage = quorum_coverage(record.write_quorum, record.ack_quorum)
    for first, members in record.ensembles.items():
        is_tail = not record.closed and first == record.last_ensemble[0]
        for indexes in schedule.write_sets if is_tail or first < end else ():
            write_set = [members[index] for index in indexes]
            peers = {each for each in write_set if each in sound}
            if own in write_set and len(peers) < coverage and (is_tail or peers.issubset(marked)):
                return False
    return True


def _stored_bytes(record: LedgerMetadata, own: BookieId) -> int:
    average = record.length // (record.last_entry_id + 1) if record.closed and record.last_entry_id >= 0 else 0
    return (average + ENTRY_OVERHEAD) * sum(map(len, assignment.stripes(record, own)))


def _log_bytes(files: Files, roots: Collection[str]) -> int:
    return sum(size for root in roots for size in stored_sizes(files, current(root)).values())
