"""Stores and deletes the *markers* of sinks, which name each sink's latest committed batch (spec streams §15.7).

    <namespace>/.sinks/<sink>    the marker (`formats.sink_marker`); empty before the first commit
      staging                    the sink's runs (`staging`)
      confirmed                  the run of the last publish whose confirming receipt is pinned

A marker keeps a batch from being stored twice, so it never expires. Maintenance deletes it only once all streams that
the sink has published to, its *targets*, are gone (spec streams §10.10).
"""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import quote, unquote

from ...errors import StreamConflictError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Create, Delete, Node, Operation, RecordTree, TransactionLimits, Write
from ...metadata.versions import Version
from ..formats.sink_marker import Marker, State, decode_marker, encode_marker
from . import layout
from .paths import LogPaths, completed_name
from .records import child_names
from .staging import STAGING, token_path

CONFIRMED = "confirmed"

SEGMENT_BYTES = 200
COUNTER_BYTES = 30
MARKER_BYTES = 4096
"""Upper bounds of the sizes of the records that a publish writes."""


def sink_path(namespace: str, sink: str) -> str:
    """Return the path of a sink's marker."""
    return f"{layout.SINKS.below(namespace)}/{quote(sink, safe='')}"


async def sink_names(tree: RecordTree, namespace: str) -> list[str]:
    """Return the names of a namespace's sinks in ascending order."""
    record_names = await child_names(tree, layout.SINKS.below(namespace), fresh=True)
    return sorted(unquote(name) for name in record_names)


async def sink_records(tree: RecordTree, namespace: str) -> dict[str, Node]:
    """Read the record of every sink, by name."""
    names = await sink_names(tree, namespace)
    nodes = await tree.get_many([sink_path(namespace, name) for name in names])
    return {name: node for name, node in zip(names, nodes, strict=True) if node is not None}


def store_marker(tx: TreeTransaction, path: str, marker: Marker) -> None:
    """Replace a sink's marker, in the transaction that commits what it says."""
    tx.put(path, encode_marker(marker))


async def update_marker(tree: RecordTree, path: str, change: Callable[[Node | None], Marker | None]) -> None:
    """Replace a sink's marker with the result of `change`, which runs again after a conflict.

    `change` gets the sink's record, or None if there is none. It returns the new marker, or None to change nothing.
    """

    async def update(tx: TreeTransaction) -> None:
        changed = change(await tx.get(path))
        if changed is not None:
            store_marker(tx, path, changed)

    await transact(tree, update)


async def is_confirmed(tree: RecordTree, path: str, run: str) -> bool:
    """Return whether a pinned receipt confirms this run's publish already."""
    node = await tree.get(f"{path}/{CONFIRMED}")
    return node is not None and node.data == run.encode()


async def note_confirmed(tree: RecordTree, path: str, run: str) -> None:
    """Record that a pinned receipt confirms a publish, that is, proves to a restore that it was committed.

    Pinned receipts never expire, so this record keeps each retry of the publish from pinning another.
    `path` is the sink's, and `run` is the name that identifies the publish in its marker.
    Nothing is stored if the sink is gone.
    """

    async def store(tx: TreeTransaction) -> None:
        if await tx.get(path) is not None:
            tx.put(f"{path}/{CONFIRMED}", run.encode())

    await transact(tree, store)


def fits_one_publish(
    limits: TransactionLimits, namespace: str, run_path: str, stream_names: list[str], *, marker_bytes: int
) -> bool:
    """Return whether one transaction can certainly publish some segments. `stream_names` has the stream of each.

    A publish that is too large for one transaction is split into parts, whose size is chosen with this test. It
    measures dummy operations that are at least as large as the real ones. `marker_bytes` is the size of the marker
    that describes the whole publish. It counts because each part also writes the sink's marker.
    """
    longest_name = max(stream_names, key=lambda name: len(name.encode()))
    longest_path = LogPaths(namespace, longest_name).segment(completed_name(0))
    per_segment: list[Operation] = [
        Create(longest_path, bytes(SEGMENT_BYTES)),  # the segment's record
        Delete(token_path(run_path, ledger_id=0)),  # the record that tracks its ledger until then
    ]
    per_stream: list[Operation] = [
        Write(longest_path, bytes(COUNTER_BYTES)),  # the highest segment number
        Write(longest_path, bytes(COUNTER_BYTES)),  # the highest transaction id
    ]
    stream_count = len(set(stream_names))
    # The marker is written once, but lists each stream's new segments. So the estimate adds a margin for each stream.
    marker_sizes = [MARKER_BYTES] * stream_count
    marker_sizes[0] += marker_bytes
    for_marker = [Write(longest_path, bytes(size)) for size in marker_sizes]
    return limits.fits([*per_segment * len(stream_names), *per_stream * stream_count, *for_marker])


async def delete_sink(tree: RecordTree, namespace: str, sink: str, expected: Version) -> None:
    """Delete a sink. Raises `StreamConflictError` if it has a run, or its marker no longer has the expected version."""
    path = sink_path(namespace, sink)

    async def delete(tx: TreeTransaction) -> None:
        node = await tx.get(path)
        if node is None:
            return
        is_in_use = node.version != expected or await _has_runs(tx, path)
        if is_in_use:
            raise StreamConflictError(f"sink {sink} is in use: stop its query first")
        await _delete_records(tx, path)

    await transact(tree, delete)


async def delete_sink_if_unused(tree: RecordTree, namespace: str, sink: str) -> Marker | None:
    """Delete a sink that protects no stream from duplicates: it has no marker, or the streams it wrote to are all gone.

    A sink stays while it has staging runs, because those track its unpublished ledgers.

    Return the marker that this call has removed, or None if it has removed none.
    Raises `StreamMetadataError` if the marker is unreadable.
    """
    path = sink_path(namespace, sink)

    async def delete_if_unused(tx: TreeTransaction) -> Marker | None:
        node = await tx.get(path)
        if node is None:
            return None
        if not node.data:  # the sink has no marker
            await _delete_unless_it_has_runs(tx, path)
            return None
        marker = decode_marker(node.data, path)
        if not await _are_targets_gone(tx, namespace, marker):
            return None
        was_removed = await _remove_obsolete_marker(tx, path, marker)
        return marker if was_removed else None

    return await transact(tree, delete_if_unused)


async def _remove_obsolete_marker(tx: TreeTransaction, path: str, marker: Marker) -> bool:
    """Remove a marker whose targets are gone, if possible with its sink. Return whether the marker is removed."""
    has_unfinished_publish = marker.state is State.PUBLISHING  # committed, but with parts still to be appended
    if not has_unfinished_publish:
        return await _delete_unless_it_has_runs(tx, path)
    # That publish can never finish, because its streams are gone. Removing its sink takes three steps:
    # 1. Erase the marker, here. Clean-up spares the publish's run for as long as the marker names it.
    # 2. Clean-up deletes the run. A sink cannot be deleted while it has one.
    # 3. A later call of `delete_sink_if_unused` deletes the sink.
    tx.put(path, b"")
    return True


async def _are_targets_gone(tx: TreeTransaction, namespace: str, marker: Marker) -> bool:
    """Return whether all streams that a sink has published to are gone. The commit then fails if one is created.

    A target is the name of a stream, or of a directory of streams. Return False if the targets are unknown: an earlier
    release wrote the marker, or they were too many to list.
    """
    if not marker.targets:
        return False
    target_paths = [f"{namespace}/{name}" for name in marker.targets]
    await tx.prefetch(target_paths)
    nodes = [await tx.get(path) for path in target_paths]
    return all(node is None for node in nodes)


async def _delete_unless_it_has_runs(tx: TreeTransaction, path: str) -> bool:
    """Delete the sink at `path` unless it has staging runs, and return whether it is deleted."""
    if await _has_runs(tx, path):
        return False
    await _delete_records(tx, path)
    return True


async def _has_runs(tx: TreeTransaction, path: str) -> bool:
    """Return whether a sink has staging runs: batches that are being written, or are not cleaned up yet."""
    return bool(await tx.children(f"{path}/{STAGING}"))


async def _delete_records(tx: TreeTransaction, path: str) -> None:
    """Delete a sink's marker and its children. The commit fails if a run begins."""
    for name in await tx.children(path):
        tx.delete(f"{path}/{name}")
    tx.delete(path)
