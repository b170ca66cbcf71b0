"""Applies Iceberg's retention policy, and keeps the history out of a batch's way. No I/O.

Days of history are thousands of snapshots, which PyIceberg copies several times per commit. So a batch works with
metadata that has only the snapshots of the branches' heads and the tags.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, pairwise
from typing import Any

from pyiceberg.exceptions import CommitFailedException
from pyiceberg.table import TableProperties, update
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.refs import MAIN_BRANCH, SnapshotRefType
from pyiceberg.table.snapshots import Operation, Snapshot

from ...storage.layout import version_of

MAX_SKIPPED = 100
"""How many old snapshots without a data change are kept for a stream that waits before them."""
MAX_REF_AGE = "history.expire.max-ref-age-ms"


class Expiry(update.RemoveSnapshotsUpdate):
    """Removes snapshots as Iceberg's Java library does, in the catalogs for which PyIceberg applies the updates."""


@update._apply_table_update.register(Expiry)
def _expired(expiry: Expiry, base: TableMetadata, context: Any) -> TableMetadata:
    gone = set(expiry.snapshot_ids)
    if any(ref.snapshot_id in gone for ref in base.refs.values()) or not gone <= by_id(base).keys():
        raise CommitFailedException("another writer has changed the snapshots")  # PyIceberg would remove a new tag
    metadata = update._apply_table_update(update.RemoveSnapshotsUpdate(snapshot_ids=expiry.snapshot_ids), base, context)
    # Across a gap in the log, a query by time would silently get a tag's older snapshot.
    gap = max((place for place, each in enumerate(base.snapshot_log) if each.snapshot_id in gone), default=-1)
    statistics = [each for each in metadata.partition_statistics if each.snapshot_id not in gone]
    log = base.snapshot_log[gap + 1 :] or metadata.snapshot_log[-1:]
    return metadata.model_copy(update={"snapshot_log": log, "partition_statistics": statistics})


def statistics_files(metadata: TableMetadata) -> set[str]:
    return {each.statistics_path for each in metadata.statistics} | {
        each.statistics_path for each in metadata.partition_statistics
    }


def expired_refs(metadata: TableMetadata, now_ms: float) -> list[str]:
    """Return the tags and branches whose snapshots are older than they may be."""
    every, default = by_id(metadata), float(metadata.properties.get(MAX_REF_AGE, "inf"))
    ages = ((name, now_ms - every[ref.snapshot_id].timestamp_ms) for name, ref in metadata.refs.items())
    return [name for name, age in ages if name != MAIN_BRANCH and age > (metadata.refs[name].max_ref_age_ms or default)]


def without_history(metadata: TableMetadata) -> TableMetadata:
    heads = {ref.snapshot_id for ref in metadata.refs.values()}
    snapshots = [each for each in metadata.snapshots if each.snapshot_id in heads]
    return metadata.model_copy(update={"snapshots": snapshots, "snapshot_log": []})


def by_id(metadata: TableMetadata) -> dict[int | None, Snapshot]:
    return {each.snapshot_id: each for each in metadata.snapshots}


def ancestors(snapshot: Snapshot | None, every: Mapping[int | None, Snapshot]) -> Iterator[Snapshot]:
    """Yield a snapshot and its ancestors. PyIceberg's function takes quadratic time."""
    while snapshot is not None:
        yield snapshot
        snapshot = every.get(snapshot.parent_snapshot_id)


def kept_by_refs(metadata: TableMetadata, now_ms: float, age_ms: float) -> dict[str, list[Snapshot]]:
    """Return the snapshots that each branch and tag keeps, newest first."""
    every, kept = by_id(metadata), dict[str, list[Snapshot]]()
    for name, ref in metadata.refs.items():
        least = ref.min_snapshots_to_keep or int(metadata.properties.get(TableProperties.MIN_SNAPSHOTS_TO_KEEP, 1))
        for count, each in enumerate(ancestors(every.get(ref.snapshot_id), every), 1):
            kept.setdefault(name, []).append(each)
            old = each.timestamp_ms <= now_ms - (ref.max_snapshot_age_ms or age_ms)
            if ref.snapshot_ref_type == SnapshotRefType.TAG or (old and count >= least):
                break
    return kept


def expired_snapshots(metadata: TableMetadata, now_ms: float, age_ms: float, *, streamed: bool) -> set[int]:
    """Apply the specification's retention policy, but count a snapshot's age from when it was replaced.

    A stream that has caught up stays at the last append. So in a `streamed` table, a merge does not replace that.
    """
    cutoff, refs = now_ms - age_ms, kept_by_refs(metadata, now_ms, age_ms)
    kept = {each.snapshot_id for some in refs.values() for each in some}
    kept |= {old.snapshot_id for old, new in pairwise(metadata.snapshot_log) if new.timestamp_ms > cutoff}
    if streamed and MAIN_BRANCH in refs:
        for each in islice(ancestors(refs[MAIN_BRANCH][-1], by_id(metadata)), MAX_SKIPPED):
            kept.add(each.snapshot_id)
            if each.summary is None or each.summary.operation != Operation.REPLACE:
                break
    return {each.snapshot_id for each in metadata.snapshots if each.timestamp_ms <= cutoff} - kept


def held_since(metadata: TableMetadata, now_ms: float, age_ms: float) -> dict[str, int]:
    """Return the earliest time since which each branch or tag may keep rows that the table has lost."""
    found = {}
    for name, kept in kept_by_refs(metadata, now_ms, age_ms).items():
        if name != MAIN_BRANCH and kept[-1].snapshot_id != metadata.current_snapshot_id:
            found[f"the {metadata.refs[name].snapshot_ref_type.value} {name}"] = kept[-1].timestamp_ms
        elif len(kept) > 1 and kept[-2].timestamp_ms <= now_ms - age_ms:
            found["the retention policy of the branch main"] = kept[-2].timestamp_ms
    return found


def origins(snapshots: Sequence[Snapshot]) -> tuple[list[Snapshot], set[int]]:
    """Return a few snapshots and the job's versions of the others. Every file of any snapshot is named by one of the
    few or has one of the versions, because the job adds to a parent's files only files of its own version."""
    ids, few, versions = {each.snapshot_id for each in snapshots}, [], set()
    for each in snapshots:
        if each.parent_snapshot_id in ids and (version := version_of(each.manifest_list)):
            versions.add(version)
        else:
            few.append(each)
    return few, versions
