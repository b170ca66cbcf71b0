"""Reads a cluster's metadata store into the records of a backup.

The cluster may be running. Records are read before the records they refer to: streams, ledgers, cookies, and the id
counter last.
"""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any, BinaryIO

from ...client.placement.mapping import parse_mapping, read_record
from ...errors import (
    CookieNotFound,
    CorruptMetadata,
    MetadataError,
    NotInitialized,
    SerializationError,
    ServiceUnavailable,
)
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.backup_file import (
    BackupWriter,
    Cluster,
    Cookie,
    Header,
    Ledger,
    Line,
    Mark,
    SavedBucket,
    TreeNode,
)
from ...metadata.cluster_state.bookie_records import BookieRecords, cluster_directory
from ...metadata.cluster_state.format_level import read_format_level
from ...metadata.cluster_state.profile_list import StoredProfiles
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.cluster_state.tier_config import TierState
from ...metadata.formats import ledger as ledger_format
from ...metadata.scan import StoredLedger
from ...runtime.concurrency import AT_ONCE, concurrently
from ...streams.catalog import layout
from ..progress import Progress, ProgressCallback, ignore
from .namespaces import read_namespace
from .stream_copy import open_ledgers

log = logging.getLogger(__name__)


async def write_backup(
    driver: MetadataDriver,
    header: Header,
    namespaces: Sequence[str],
    file: BinaryIO,
    progress: ProgressCallback = ignore,
) -> None:
    """Write the cluster's metadata and these namespaces to an open file. Raises `MetadataError`, `OSError`."""
    writer, written = BackupWriter(file.write), 0
    restores = RestoreRecords(driver, header.instance_id)
    tier = await restores.tier.read()
    recovery = tier.recovery if tier else None
    has_recovered = recovery is not None and not await restores.awaits_roll_forward()
    if tier is not None and tier.state in (TierState.ENABLED, TierState.DISABLING):
        is_still_needed = recovery is not None and (recovery.is_drill or not has_recovered)
        saved = recovery if is_still_needed else None
        bucket = SavedBucket(url=tier.url, position=tier.position, tuning=tier.tuning, recovery=saved)
        header = header.model_copy(update={"bucket": bucket})
    if has_recovered or await restores.hold() is None:  # else the store itself may lack streams
        header = header.model_copy(update={"first_id": await driver.restores.next_id()})
    writer.add(header)
    async with aclosing(_records(driver, namespaces)) as records:
        async for record in records:
            writer.add(record)
            if (written := written + 1) % AT_ONCE == 0:
                progress(Progress("writing records", written))
    writer.finish()
    progress(Progress("writing records", written, written))


async def _records(driver: MetadataDriver, namespaces: Sequence[str]) -> AsyncGenerator[Line, None]:
    needed: dict[int, Ledger] = {}
    for namespace in namespaces:
        nodes, ledgers = await _read_with_open_ledgers(driver, namespace)
        needed |= ledgers
        for node in nodes:
            yield node
    async with aclosing(driver.underreplication.list()) as marks:
        async for mark in marks:
            yield Mark(id=mark.ledger_id, replicas=mark.replicas)
    async with aclosing(driver.ledgers.scan()) as pages:
        async for page in pages:
            for stored in page:
                needed.pop(stored.ledger_id, None)
                yield _ledger(stored)
    for ledger in needed.values():  # deleted during the backup
        yield ledger
    for bookie in sorted((await driver.discovery.list_all()).value):
        with suppress(CookieNotFound):
            yield Cookie(bookie=bookie, data=(await driver.cookies.read(bookie)).value)
    delay = None
    with suppress(NotInitialized):  # no auditor has run yet
        delay = await driver.underreplication.get_lost_bookie_recovery_delay()
    machines = await BookieRecords(driver, directory := await cluster_directory(driver)).all_machines()
    yield Cluster(
        health_check=await driver.flags.health_check_enabled(),
        autorecovery=await driver.underreplication.is_enabled(),
        recovery_delay=delay,
        bookie_mapping=await _bookie_mapping(driver),
        format_level=await read_format_level(driver.tree, directory),
        profiles=await StoredProfiles(driver.tree, directory).read(),
        machines={bookie: each.machine for bookie, each in machines.items() if each.machine},
        next_id=await driver.restores.next_id(),
    )


async def _read_with_open_ledgers(driver: MetadataDriver, namespace: str) -> tuple[list[TreeNode], dict[int, Ledger]]:
    """Return a namespace's metadata nodes and the ledger metadata of its open segments, which writers need after a
    restore. That is read together with each stream, because a writer may delete an empty segment at any time."""
    ledgers: dict[int, Ledger] = {}

    async def export(ids: Sequence[int]) -> None:
        ledgers.update({ledger.id: ledger for ledger in await _export(driver, ids)})

    nodes = await read_namespace(driver.tree, namespace, export)
    segments = {node.path: node.data for node in nodes if f"/{layout.STREAM_ROOT}/ledgers/" in node.path}
    return nodes, {each: ledgers[each] for each in open_ledgers(segments) if each in ledgers}


async def _export(driver: MetadataDriver, ids: Sequence[int]) -> list[Ledger]:
    """Read the metadata of these ledgers, skipping deleted ones."""
    found = []
    for start in range(0, len(ids), AT_ONCE):
        found += await concurrently(map(driver.restores.export_ledger, ids[start : start + AT_ONCE]))
    return [_ledger(StoredLedger(i, *each)) for i, each in zip(ids, found, strict=True) if each is not None]


async def _bookie_mapping(driver: MetadataDriver) -> dict[str, dict[str, Any]]:
    """Read the bookies' groups and racks, or {} if another application uses or protects their metadata node."""
    try:
        path, node = await read_record(driver.tree)
        return json.loads(node.data) if node and parse_mapping(node.data, path).groups else {}
    except ServiceUnavailable:
        raise
    except MetadataError as error:
        log.warning("the groups and racks of bookies are not in the backup: %s", error)
        return {}


def _ledger(stored: StoredLedger) -> Ledger:
    """Build a ledger's backup record. The creation time is added to metadata that can be re-encoded without loss."""
    ledger_id, data, ctime_ms = stored
    try:
        closed = stored.outline() is not None or stored.decode().closed
        if ctime_ms >= 0:
            data = ledger_format.with_ctime(data, ledger_id, ctime_ms)
    except (CorruptMetadata, SerializationError):
        closed = True
    return Ledger(id=ledger_id, open=not closed, data=data)
