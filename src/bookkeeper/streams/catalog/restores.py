"""The changes that only a restore makes: writing a backup's records, and rolling them forward (spec metadata §12.11).

No writer runs during a restore, so these changes need neither locks nor truncation marks. Where one must not happen
late, it takes a *guard*: a check that fails once another client has finished the restore.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import groupby

from ...errors import RecordExists
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Check, Create, Delete, RecordTree, Write
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..formats.segment import SegmentMetadata, encode_segment
from ..formats.sink_marker import Marker
from . import layout
from .paging import create_pages
from .paths import LogPaths, completed_name, encode_number
from .records import create_if_missing, create_new, delete_if_present
from .sinks import store_marker
from .staging import Run, add_part, encode_run
from .streams import LogRecords, read_subtree
from .truncation_mark import load_mark, store_mark


async def create_records(tree: RecordTree, records: Mapping[str, bytes]) -> None:
    """Create records of a backup, parents first. Those that an interrupted restore has created stay as they are."""

    async def create(path: str) -> None:
        with suppress(RecordExists):
            await create_new(tree, path, records[path])

    def depth(path: str) -> int:
        return path.count("/")

    # Records of equal depth are not each other's ancestors, so each level can be created concurrently.
    for _, level in groupby(sorted(records, key=depth), key=depth):
        await gather_bounded(create, list(level), AT_ONCE)


async def restore_binding(tree: RecordTree, namespace: str, binding: bytes, instance_id: str) -> None:
    """Bind a namespace that the backup lacks to the restored cluster.

    `binding` is that cluster's encoded address. Its `instance_id` is stored too, in a child of the namespace's record.
    """

    async def store(tx: TreeTransaction) -> None:
        tx.put(layout.CLUSTER.below(namespace), instance_id.encode())
        tx.put(namespace, binding)

    await transact(tree, store)


async def request_rebuild_of_transactions(tree: RecordTree, namespace: str) -> None:
    """Create the directory of Kafka's transactions, whose lack of data makes clients rebuild its records."""
    await create_if_missing(tree, layout.TRANSACTIONS.below(namespace))


async def evict_clients(tree: RecordTree, paths: LogPaths, guard: Check) -> None:
    """Remove all members of a stream's locks, so that the restore can delete the stream.

    Readers do not wait for a restore, so one may hold a lock, and a stream that is in use cannot be deleted.
    `guard` keeps a late call from evicting the clients of a stream that has been given this name since.
    """

    async def evict(tx: TreeTransaction) -> None:
        require_guard(tx, guard)
        records = await read_subtree(tx, paths)
        for path, node in records.items():
            is_lock_member = bool(node.session)  # a stream has no other ephemeral records
            if is_lock_member:
                tx.delete(path)

    await transact(tree, evict)


def require_guard(tx: TreeTransaction, guard: Check) -> None:
    """Make the commit fail once another client has finished the restore."""
    tx.include(guard)


def replace_segments(
    tx: TreeTransaction,
    paths: LogPaths,
    old_names: Collection[str],
    segments: Sequence[SegmentMetadata],
    *,
    as_pages: bool,
) -> None:
    """Delete segment records, and store consecutive completed segments instead, in pages or each in its own record.

    Set `as_pages` if the segments were in a page before, or are compacted: those are stored only in pages.
    """
    # A new record may have an old one's name. `tx.include` commits the deletion and then the creation, whereas
    # `tx.delete` and `tx.put` of one path would merge into an update.
    for name in old_names:
        tx.include(Delete(paths.segment(name)))
    if as_pages:
        tx.include(*create_pages(paths, segments))
        return
    for segment in segments:
        tx.include(Create(paths.segment(completed_name(segment.number)), encode_segment(segment)))


def raise_counters(tx: TreeTransaction, records: LogRecords, newest: SegmentMetadata) -> None:
    """Raise a stream's highest segment number and transaction id to at least those of its newest restored segment.

    The commit fails if a segment was added since `records` was read, because that writes the highest segment number.
    """
    max_segment = max(newest.last_number, records.max_segment.value)
    max_txid = max(newest.last_txid, records.max_txid.value)
    tx.include(Write(records.paths.segments, encode_number(max_segment), records.max_segment.version))
    tx.include(Write(records.paths.max_txid, encode_number(max_txid)))


def clear_allocation(tx: TreeTransaction, paths: LogPaths) -> None:
    """Forget the ledger that was allocated for a stream's next segment, because a restored segment uses it."""
    tx.include(Write(paths.allocation, b""))


async def note_compacted(tree: RecordTree, paths: LogPaths) -> None:
    """Record that a stream was compacted, before a compacted segment is restored."""
    await create_if_missing(tree, paths.compaction)


async def repeat_overwrite(tree: RecordTree, paths: LogPaths, first: int, guard: Check) -> None:
    """Hide a stream's segments before number `first`, as a publish that overwrote the stream did after the backup.

    This only changes the truncation mark. The caller then flags the segments as truncated.
    """

    async def store(tx: TreeTransaction) -> None:
        mark = await load_mark(tree, paths)
        # `superseded` is the number of the first segment that the latest overwrite added, or 0 if there was none.
        is_recorded = mark.superseded >= first
        if not is_recorded:
            require_guard(tx, guard)
            store_mark(tx, mark.overwritten(first))  # the commit fails if the mark has changed since it was read

    await transact(tree, store)


async def restore_marker(tree: RecordTree, sink_path: str, marker: Marker) -> None:
    """Replace a sink's marker, creating the sink if necessary."""

    async def store(tx: TreeTransaction) -> None:
        store_marker(tx, sink_path, marker)

    await transact(tree, store)


async def restore_run(tree: RecordTree, run: Run, parts: Sequence[bytes]) -> None:
    """Recreate the staging run of a publish that takes several transactions, so that any client can finish it.

    Each of `parts` holds the encoded segments that one of those transactions appends. The run's record is stored first,
    and then each part below it, in a commit of its own because together they can exceed the store's limits.
    """

    async def store(tx: TreeTransaction) -> None:
        tx.put(run.path, encode_run(run))

    await transact(tree, store)
    for number, part in enumerate(parts):
        await add_part(tree, run.path, number, part)


async def delete_restored_token(tree: RecordTree, path: str) -> None:
    """Delete a backup's token of a ledger that was published after the backup, so that clean-up keeps the ledger."""
    await delete_if_present(tree, path)
