"""Loads a verified backup into a metadata store that holds no data.

The first step sets the instance id to a placeholder that names the backup, and the last one sets the real id. In
between, metadata drivers refuse the store, so nobody takes a record that is still missing for deleted. Every step may
be repeated: running it again completes an interrupted restore.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, islice
from typing import Any, BinaryIO

from ...client.client import RESERVED
from ...client.placement.mapping import update_record
from ...errors import AlreadyDisabled, AlreadyEnabled, CookieExists, CorruptMetadata, MetadataError
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.backup_file import BackupError, Cluster, Cookie, End, Ledger, Line, Mark, TreeNode
from ...metadata.cluster_state.bookie_records import BookieRecords, directory_of
from ...metadata.cluster_state.format_level import raise_format_level
from ...metadata.cluster_state.profile_list import StoredProfiles
from ...metadata.cluster_state.restores import Hold, RestoreRecords
from ...metadata.cluster_state.roll_forward import ACCESS, BASELINE, FOUND, RollForwardState
from ...metadata.formats import ledger as ledger_format
from ...metadata.stores.id_blocks import BLOCK_BITS
from ...metadata.stores.identity import RESTORING
from ...restoring.access_copy import ACCESS_COPY_FORMAT, AccessCopy
from ...restoring.baseline import BASELINE_FORMAT, summarise
from ...runtime import Runtime
from ...runtime.concurrency import AT_ONCE, concurrently
from ...streams.catalog.namespaces import bind
from ...streams.namespaces.discovery import is_bound
from ...types import parse_bookie_id
from ..progress import Progress, ProgressCallback, ignore
from .files import BackupInfo, read_header, read_lines
from .namespaces import belongs_to, read_namespace, rebound, select_namespaces, shows_transactions, write_namespace

LOADED_BACKUP = "`bookkeeper metadata restore` or `cluster recover` loaded a backup"
NEW_SITE = "this site was started from a bucket"


async def check_target(driver: MetadataDriver, uri: str, backup: BackupInfo) -> tuple[str | None, tuple[str, ...]]:
    """Return the target store's instance id, and the backup's namespaces that it already has.

    Raises `BackupError` if the store holds other data.
    """
    found = await driver.admin.instance_id()
    if found == RESTORING + backup.sha256:
        return found, ()  # nothing else can be read until the restore has resumed
    if found is not None and found.startswith(RESTORING):
        raise BackupError(
            f"{uri} holds an incomplete restore of another backup (checksum {found.removeprefix(RESTORING)}); "
            "complete it with that file, or restore to an empty store"
        )
    if await driver.admin.exists():
        async with aclosing(driver.ledgers.ranges()) as ranges:
            has_ledgers = await anext(ranges, None) is not None
        if has_ledgers or (await driver.discovery.list_all()).value:
            which = "this cluster" if found == backup.instance_id else f"another cluster ({found})"
            remedy = (
                "restore to a new address, or back that cluster up and remove it with `bookkeeper shell "
                "nukeexistingcluster` (on ZooKeeper, also remove its stream namespaces with `zkCli.sh deleteall PATH`)"
            )
            if found == backup.instance_id and await RestoreRecords(driver, found).hold():
                remedy = (
                    "an earlier restore has completed, so start the nodes or bookies, and run `bookkeeper doctor`. "
                    f"To use another backup instead, {remedy}"
                )
            raise BackupError(
                f"{uri} already holds ledgers or bookies of {which}, and a restore never overwrites metadata; {remedy}"
            )
    kept = []
    for path in backup.namespaces:
        node, listing = await driver.tree.get(path, fresh=True), await driver.tree.children(path)
        if is_bound(node) and await belongs_to(driver.tree, path, uri, backup.instance_id):
            kept.append(path)
        elif (node and node.data) or (listing and listing.names):
            raise BackupError(f"cannot restore namespace {path}: the store holds other data there; remove it first")
    return found, tuple(kept)


async def restore(
    runtime: Runtime,
    driver: MetadataDriver,
    uri: str,
    file: BinaryIO,
    backup: BackupInfo,
    progress: ProgressCallback = ignore,
    *,
    roll_forward: bool = True,
    access: AccessCopy | None = None,
) -> list[str]:
    """Load a metadata backup. Return the namespaces skipped as already present. Raises `MetadataError`, `OSError`.

    Rolling forward will revoke the rights that `access` lacks.
    """
    header, placeholder = read_header(file), RESTORING + backup.sha256
    recovery = header.bucket.recovery if header.bucket else None
    if recovery is not None and not roll_forward:
        raise BackupError("this backup starts a site from its bucket, which needs rolling forward")
    if not roll_forward and any(isinstance(each, TreeNode) and shows_transactions(each) for each in read_lines(file)):
        raise BackupError(
            "the cluster uses Kafka's transactions, and only rolling forward keeps their aborted records hidden; "
            "restore without --no-roll-forward"
        )
    found, _ = await check_target(driver, uri, backup)
    await driver.restores.set_instance_id(found, placeholder)
    await driver.restores.prepare(header.layout)
    records = RestoreRecords(driver, header.instance_id)
    begun = await records.roll_forward_state() if found == placeholder and roll_forward else None
    if begun is None or begun.value.displaced is not None:  # the latter is left from an earlier restore
        hold = await _suspend_gc(runtime, records, NEW_SITE if recovery else LOADED_BACKUP)
        if roll_forward:
            restored = await _restored_lines(driver, uri, file, backup)
            await _prepare_roll_forward(runtime, records, hold, uri, restored, needs_review=recovery is not None)
    if header.bucket is not None:
        replaced = await records.tier.read_versioned()
        if not await records.tier.swap(replaced, header.bucket.restored()):
            raise BackupError("another process has changed the store during the restore; run the command again")
    if roll_forward and access is not None and access.lists:
        await records.rolling.put(ACCESS, ACCESS_COPY_FORMAT.encode(access))
    used_ids = (recovery.id_block << BLOCK_BITS) - 1 if recovery else 0
    kept, loaded = [], 0
    for path, lines in groupby(read_lines(file), lambda line: line.namespace if isinstance(line, TreeNode) else None):
        if path is None:
            while batch := list(islice(lines, AT_ONCE)):
                await concurrently(_apply(driver, line, backup, used_ids) for line in batch)
                loaded += sum(isinstance(line, Ledger) for line in batch)
                progress(Progress("restoring ledgers", loaded, backup.ledgers))
        elif (node := await driver.tree.get(path, fresh=True)) and is_bound(node):
            await bind(driver.tree, path, rebound(node.data, uri), replace=True)
            kept.append(path)
        else:
            progress(Progress(f"restoring namespace {path}"))
            await write_namespace(driver.tree, [line for line in lines if isinstance(line, TreeNode)], uri)
    if await records.hold() is None:  # without it, bookies would delete every newer ledger
        raise BackupError("another process has changed the store during the restore; run the command again")
    await driver.restores.set_instance_id(placeholder, header.instance_id)
    return kept


async def _suspend_gc(runtime: Runtime, records: RestoreRecords, reason: str) -> Hold:
    """Store a new hold, so that all bookies report again."""
    hold = Hold(reason, runtime.wall_ms())
    if earlier := await records.hold_or_suspicion():
        hold = Hold(hold.reason, max(hold.time_ms, earlier.value.time_ms + 1))
        await records.resume_gc(earlier.version)
    await records.rolling.clear()
    await records.suspend_gc(hold)
    stored = await records.hold()
    assert stored is not None
    return stored.value


async def _restored_lines(driver: MetadataDriver, uri: str, file: BinaryIO, backup: BackupInfo) -> Iterable[Line]:
    """Return the backup's lines, with the store's own version of each namespace that has survived in it."""
    paths: Sequence[str] = backup.namespaces
    if not paths:
        with suppress(MetadataError):
            paths, _ = await select_namespaces(driver.tree, uri, backup.instance_id, None)
    kept = [path for path in paths if is_bound(await driver.tree.get(path, fresh=True))]
    nodes = [node for path in kept for node in await read_namespace(driver.tree, path)]
    return chain(
        nodes, (line for line in read_lines(file) if not (isinstance(line, TreeNode) and line.namespace in kept))
    )


async def _prepare_roll_forward(
    runtime: Runtime, records: RestoreRecords, hold: Hold, uri: str, lines: Iterable[Line], *, needs_review: bool
) -> None:
    worker = runtime.workers("backup")
    try:
        baseline, ledger_ids = await worker.submit(summarise, lines, uri)
    finally:
        await worker.close()
    await records.rolling.put(BASELINE, BASELINE_FORMAT.encode(baseline))
    await records.rolling.add_ids(FOUND, ledger_ids)
    await records.rolling.begin(RollForwardState(hold.time_ms, needs_review=needs_review or bool(ledger_ids)))


def _without_reservation(line: Ledger) -> bytes:
    """Return a ledger's record. It may have been claimed since the backup, and a second writer would overwrite it."""
    if RESERVED.encode() not in line.data:
        return line.data
    try:
        metadata = ledger_format.parse(line.data, line.id)
    except CorruptMetadata:  # nobody can claim it
        return line.data
    custom = {key: value for key, value in metadata.custom_metadata.items() if key != RESERVED}
    return ledger_format.serialize(replace(metadata, custom_metadata=custom))


async def _apply(driver: MetadataDriver, line: Line, backup: BackupInfo, used_ids: int) -> None:
    """Load one line. Ledger ids up to `used_ids` may have been issued, even if the backup's counter is lower."""
    repair = driver.underreplication
    match line:
        case Ledger():
            await driver.restores.import_ledger(line.id, _without_reservation(line))
        case Cookie():
            with suppress(CookieExists):
                await driver.cookies.create(parse_bookie_id(line.bookie), line.data)
        case Mark():
            await repair.mark(line.id, line.replicas)
        case Cluster():
            await driver.restores.skip_ids(max(line.next_id, used_ids))
            await driver.flags.set_health_check(line.health_check)
            with suppress(AlreadyEnabled, AlreadyDisabled):
                await (repair.enable() if line.autorecovery else repair.disable())
            if line.recovery_delay is not None:
                await repair.set_lost_bookie_recovery_delay(line.recovery_delay)
            # Whatever the backup's level, its records are readable, and each list is converted by its next change.
            await raise_format_level(driver.tree, directory_of(driver, backup.instance_id))
            if line.profiles:
                await StoredProfiles(driver.tree, directory_of(driver, backup.instance_id)).merge(line.profiles)
            records = BookieRecords(driver, directory_of(driver, backup.instance_id))
            for bookie, machine in line.machines.items():
                await records.publish_machine(parse_bookie_id(bookie), machine)
            if line.bookie_mapping:
                await update_record(driver.tree, partial(_add_missing, line.bookie_mapping))
        case End() if line.sha256 != backup.sha256:
            raise BackupError("the backup file changed during the restore; run the command again with the original")


def _add_missing(saved: dict[str, dict[str, Any]], record: dict[str, Any]) -> None:
    """Add the backup's bookie-to-group assignments to the current ones, for bookies that have no group. Existing
    assignments are kept, because they may be newer or made by Pulsar."""
    listed = {bookie for members in record.values() for bookie in members}
    for group, members in saved.items():
        record.setdefault(group, {}).update({bookie: info for bookie, info in members.items() if bookie not in listed})
