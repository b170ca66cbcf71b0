"""Removes the names that no stream uses any more, such as `orders` after `orders/0` (spec streams §10.10).

The store refuses to delete a record that has children, and every client creates a stream and its missing directories in
one transaction. So either the removal is refused, or the creation is, which then starts again. A record with data is
never removed: it is a nested namespace, or belongs to another application.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from ...errors import NoSuchRecord, RecordRefused
from ...metadata.tree import Create, Delete, Node, Operation, RecordTree, parent_of
from ...runtime.concurrency import AT_ONCE, gather_bounded
from .naming import is_reserved
from .paths import IDENTIFIER, LogPaths


def _is_directory(node: Node) -> bool:
    return not (node.data or node.session)


def _upwards(namespace: str, path: str) -> list[str]:
    """Return a path and its ancestors below the namespace, deepest first."""
    return [path, *_upwards(namespace, parent_of(path))] if len(path) > len(namespace) else []


async def drop_name(tree: RecordTree, paths: LogPaths) -> None:
    """Delete a former stream's name, and the directories above it that this leaves empty."""
    chain = _upwards(paths.namespace, paths.top)
    with suppress(RecordRefused):
        for path, node in zip(chain, await tree.get_many(chain), strict=True):
            if node is not None and _is_directory(node):
                with suppress(NoSuchRecord):
                    await tree.delete(path, node.version)


async def drop_unused_names(tree: RecordTree, namespace: str) -> list[str]:
    """Delete all directories without a stream below them. Return the names that were found to have a stream's root."""
    nodes: dict[str, Node] = {}
    used: set[str] = set()
    rooted, level = [], [namespace]
    while level:
        below = []
        for path, listing in zip(level, await gather_bounded(tree.children, level, AT_ONCE), strict=True):
            names = listing.names if listing else ()
            below += [f"{path}/{name}" for name in names if not is_reserved(name)]
            if any(map(is_reserved, names)):
                used.update(_upwards(namespace, path))
            if IDENTIFIER in names:
                rooted.append(path.removeprefix(f"{namespace}/"))
        found = {path: node for path, node in zip(below, await tree.get_many(below), strict=True) if node}
        # Empty records beside one with data may be another application's too, as in a ledgers root.
        foreign = {parent_of(path) for path, node in found.items() if not _is_directory(node)} - {namespace}
        used.update(each for path in foreign for each in _upwards(namespace, path))
        level = [path for path, node in found.items() if _is_directory(node) and parent_of(path) not in foreign]
        nodes |= {path: found[path] for path in level}
    await delete_each(tree, [Delete(path, nodes[path].version) for path in reversed(nodes) if path not in used])
    return rooted


async def delete_each(tree: RecordTree, deletions: Sequence[Delete]) -> None:
    """Delete records in order and in few transactions, skipping those whose deletion is refused."""
    if not deletions:
        return
    if len(deletions) <= AT_ONCE and tree.limits.fits(deletions):
        with suppress(RecordRefused):
            await tree.commit(deletions)
            return
    if half := len(deletions) // 2:
        await delete_each(tree, deletions[:half])
        await delete_each(tree, deletions[half:])


async def while_absent(tree: RecordTree, namespace: str, paths: Iterable[str]) -> list[Operation] | None:
    """Return operations that change nothing, and fail if any of these records exists. None if one exists already.

    The store has no such check, so they create and delete each path's highest missing ancestor.
    """
    missing = set()
    for path in paths:
        nodes = await tree.get_many(chain := _upwards(namespace, path))
        if nodes[0] is not None:
            return None
        missing.add([each for each, node in zip(chain, nodes, strict=True) if node is None][-1])
    return [operation for path in sorted(missing) for operation in (Create(path), Delete(path))]
