"""Removes the records that deleted and renamed streams have left in a namespace (spec streams §10.10).

They come from Java, from earlier releases, and from clients that crashed or raced with a deletion. Each removal fails
if the name is in use again, so it needs no lock and no grace period.

For example, the directory `orders` is left after the stream `orders/0`. The store refuses to delete a record that has
children, and every client creates a stream and its missing directories in one transaction. So either the removal is
refused, or the creation is, which then starts again. A record with data is never taken for a directory: it is a nested
namespace, or belongs to another application.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from ...errors import InvalidStreamNameError, RecordRefused, StreamConflictError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Delete, Node, RecordTree, parent_of
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..dlsn import DLSN
from . import layout
from .naming import is_reserved, stream_name
from .paths import LogPaths
from .records import child_names, child_paths, delete_each, delete_paths
from .streams import read_subtree
from .subscribers import decode_position

FIRST_POSITION = DLSN(1, 0, 0)
"""The position of a stream's first record."""


def _is_directory(node: Node) -> bool:
    """Return whether a record may be a mere directory of streams: it has no data, and is not ephemeral."""
    return not node.data and not node.session


def _with_ancestors(namespace: str, path: str) -> list[str]:
    """Return a path and its ancestors below the namespace, deepest first."""
    paths = []
    while len(path) > len(namespace):
        paths.append(path)
        path = parent_of(path)
    return paths


async def drop_name(tree: RecordTree, paths: LogPaths) -> None:
    """Delete the directories of a former stream's name that are empty: for `a/b`, first `a/b` and then `a`."""
    candidates = _with_ancestors(paths.namespace, paths.top)
    nodes = await tree.get_many(candidates)
    for path, node in zip(candidates, nodes, strict=True):
        if node is not None and _is_directory(node):
            await delete_each(tree, [Delete(path, node.version)])  # skipped if it has other children


@dataclass(slots=True)
class _Walk:
    """What a walk through a namespace has found so far."""

    namespace: str
    directories: dict[str, Node] = field(default_factory=dict)
    """The directories of streams by path, parents first."""
    used_paths: set[str] = field(default_factory=set)
    """The paths that must stay, because a stream's or another application's record is somewhere below them."""
    names_with_root: list[str] = field(default_factory=list)
    """The names that have a stream's root below them."""

    def keep(self, path: str) -> None:
        """Note that a directory is in use, and so are its ancestors."""
        self.used_paths.update(_with_ancestors(self.namespace, path))


async def drop_unused_names(tree: RecordTree, namespace: str) -> list[str]:
    """Delete all directories that have neither a stream nor another application's record below them.

    Return the names that were found to have a stream's root, which saves `drop_late_subscribers` a walk of its own.
    """
    walk = _Walk(namespace)
    level = [namespace]
    while level:
        children = await _list_level(tree, level, walk)
        level = await _enter_directories(tree, children, walk)

    unused_paths = [path for path in reversed(walk.directories) if path not in walk.used_paths]  # children first
    await delete_each(tree, [Delete(path, walk.directories[path].version) for path in unused_paths])
    return walk.names_with_root


async def _list_level(tree: RecordTree, level: Sequence[str], walk: _Walk) -> list[str]:
    """List the directories of one level, and return their children that may be directories too.

    A child whose name is *reserved* (it starts with `.` or `<`) is metadata, such as a stream's root. This notes in
    `walk` that its directory must stay and, if the child is a root, that the directory's name has one.
    """
    listings = await gather_bounded(partial(child_names, tree), level, AT_ONCE)
    children = []
    for path, names in zip(level, listings, strict=True):
        children += [f"{path}/{name}" for name in names if not is_reserved(name)]
        has_metadata = any(is_reserved(name) for name in names)
        if has_metadata:
            walk.keep(path)
        if layout.STREAM_ROOT in names:
            walk.names_with_root.append(path.removeprefix(f"{walk.namespace}/"))
    return children


async def _enter_directories(tree: RecordTree, paths: Sequence[str], walk: _Walk) -> list[str]:
    """Add to `walk` those of these records that are directories of streams, and return their paths.

    The others count as another application's. They are neither entered nor deleted, so their parents must stay.
    """
    own_directories = await _own_directories(tree, walk.namespace, paths)
    walk.directories |= own_directories
    for foreign_path in set(paths).difference(own_directories):
        walk.keep(parent_of(foreign_path))
    return list(own_directories)


async def _own_directories(tree: RecordTree, namespace: str, paths: Sequence[str]) -> dict[str, Node]:
    """Read records, and return those that are directories of streams and not another application's records.

    A record with data or a session is another application's. Its empty siblings probably are too, as in the directory
    where a BookKeeper cluster keeps its ledgers, so they are left out as well.
    """
    nodes = await tree.get_many(paths)
    found = {path: node for path, node in zip(paths, nodes, strict=True) if node is not None}
    foreign_parents = {parent_of(path) for path, node in found.items() if not _is_directory(node)}
    # The top level is exempt. Otherwise one foreign record there would exclude every directory of the namespace.
    foreign_parents.discard(namespace)
    return {
        path: node for path, node in found.items() if _is_directory(node) and parent_of(path) not in foreign_parents
    }


async def drop_late_subscribers(tree: RecordTree, namespace: str, names: Sequence[str]) -> None:
    """Delete the roots that readers have created again, by storing a position after their stream was deleted.

    `names` are the names that have a root, as `drop_unused_names` returns them. Real streams among them are skipped.
    """
    streams = [LogPaths(namespace, name) for name in names]
    segment_directories = await tree.get_many([paths.segments for paths in streams])
    for paths, segment_directory in zip(streams, segment_directories, strict=True):
        is_stream = segment_directory is not None
        if is_stream:
            continue
        was_deleted = await transact(tree, partial(_delete_root_without_stream, paths))
        if was_deleted:
            await drop_name(tree, paths)


async def _delete_root_without_stream(paths: LogPaths, tx: TreeTransaction) -> bool:
    """Delete a stream's root if it holds only what readers of a deleted stream have left. Return whether it did so.

    Storing a subscriber's position or taking a read lock creates the root, even if the stream does not exist.
    """
    children = await tx.children(paths.root)
    created_by_readers = {layout.SUBSCRIBERS.name, layout.READ_LOCK.name}
    if not created_by_readers.issuperset(children):  # the stream was created meanwhile, or is half created
        return False

    records = await read_subtree(tx, paths)
    has_reader = any(node.session for node in records.values())  # only the members of locks are ephemeral
    awaits_stream = _has_subscriber_at_start(paths, records)
    if has_reader or awaits_stream:
        return False

    for path in records:
        await tx.get(path)  # makes the commit fail if a reader has changed the record since
        tx.delete(path)
    return True


def _has_subscriber_at_start(paths: LogPaths, records: Mapping[str, Node]) -> bool:
    """Return whether the records below a stream's root have a subscriber whose position is at the stream's start.

    An application may have registered such a subscriber for a stream that it is about to create, so it must be kept.
    An unreadable position counts as the start, as it does for the subscriber's reader.
    """
    for path, node in records.items():
        is_subscriber = parent_of(path) == paths.subscribers
        position = decode_position(node) if is_subscriber else None
        if position is not None and position <= FIRST_POSITION:
            return True
    return False


async def drop_external_records(tree: RecordTree, namespace: str, known_streams: Collection[str]) -> None:
    """Delete the settings, truncation marks and offload indexes of the names that no stream has.

    `known_streams` are names that the caller has found in use, and that are skipped without a read.
    """
    for directory in layout.PER_STREAM_DIRECTORIES:
        directory_path = directory.below(namespace)
        for child in await child_names(tree, directory_path, fresh=True):
            name = directory.stream_of(child)
            if name in known_streams:
                continue
            # After a conflict the next sweep tries again. A child that is not a valid stream name is left alone.
            with suppress(StreamConflictError, RecordRefused, InvalidStreamNameError):
                paths = LogPaths(namespace, stream_name(name))
                await _drop_external_record(tree, paths, directory, f"{directory_path}/{child}")


async def _drop_external_record(tree: RecordTree, paths: LogPaths, directory: layout.Directory, path: str) -> None:
    """Delete a stream's record in one of the per-stream directories, unless a stream has that name."""

    async def delete_if_unused(tx: TreeTransaction) -> None:
        if await tx.get(paths.root) is None:  # the commit fails if the stream is created meanwhile
            tx.delete(path)

    # Check the name here as well: the transaction's check comes too late for the children, which are deleted first.
    is_name_in_use = await tree.get(paths.root, fresh=True) is not None
    if is_name_in_use:
        return
    if directory.has_nested_children:
        # This is an offload index, whose children must go first. That is safe outside the transaction: its path has
        # the deleted stream's incarnation, so no later stream of this name can use it.
        await delete_paths(tree, await child_paths(tree, path, fresh=True))
    await transact(tree, delete_if_unused)
