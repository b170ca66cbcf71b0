"""Removes the records that deleted streams have left in a namespace (spec streams §10.10).

They come from earlier releases, from Java, and from clients that crashed or raced with a deletion. Each removal is one
transaction that fails if the name is in use again, so it needs no lock and no grace period.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from ..errors import BookKeeperError, InvalidStreamNameError, RecordRefused, StreamConflictError
from ..metadata.stores.identity import RESTORING
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Delete, RecordTree
from .catalog.paths import SIDE_RECORDS, LogPaths, SideRecord
from .catalog.retired_names import fold_retired
from .catalog.stale_records import delete_each, drop_name, drop_unused_names
from .context import NamespaceContext
from .dlsn import DLSN
from .publishing.removal import drop_unused_sinks

log = logging.getLogger(__name__)

FIRST_POSITION = DLSN(1, 0, 0)


async def sweep(context: NamespaceContext, sweep_topics: Callable[[], Awaitable[None]]) -> None:
    """Sweep a namespace once, and only log failures."""
    store = context.client.context.driver
    with _logged("records"):
        if context.federation is not None or await _is_restoring(context):
            return
        directory = await store.cluster_directory()
        names: Sequence[str] = ()
        if not any(f"{each}/".startswith(f"{context.path}/") for each in (directory, context.tree.cluster_parent)):
            with _logged("names"):  # not among the cluster's own records, some of which are empty
                names = await drop_unused_names(context.tree, context.path)
                await _drop_late_subscribers(context, names)
        with _logged("settings"):
            await _drop_side_records(context, set(names))
        with _logged("rows of topics"):
            await sweep_topics()
        await fold_retired(context.tree, context.path)
        await drop_unused_sinks(context)


async def _is_restoring(context: NamespaceContext) -> bool:
    """Return whether streams may yet return. A restore creates directories and settings before their streams."""
    store = context.client.context.driver
    instance_id = await store.instance_id()
    return (instance_id or "").startswith(RESTORING) or await store.gc_suspended()


@contextmanager
def _logged(what: str) -> Iterator[None]:
    try:
        yield
    except BookKeeperError as error:
        log.warning("could not remove unused %s, will retry: %s", what, error)


async def _children(tree: RecordTree, path: str) -> list[str]:
    listing = await tree.children(path, fresh=True)
    return [f"{path}/{name}" for name in (listing.names if listing else ())]


async def _drop_late_subscribers(context: NamespaceContext, names: Sequence[str]) -> None:
    """Delete the roots that readers created again by storing a position after their stream was deleted.

    A position at the start stays, because an application may register a subscriber before it creates the stream.
    """
    tree, every = context.tree, [LogPaths(context.path, name) for name in names]
    for paths, segments in zip(every, await tree.get_many([each.segments for each in every]), strict=True):
        if segments is not None:
            continue
        below = await _children(tree, paths.root)
        if not {paths.subscribers, paths.read_lock}.issuperset(below):
            continue
        subscribers = await _children(tree, paths.subscribers)
        found = {path: node for path, node in zip(subscribers, await tree.get_many(subscribers), strict=True) if node}
        if any(node.data and DLSN.parse(node.data.decode("latin-1")) <= FIRST_POSITION for node in found.values()):
            continue
        locks = [Delete(lock) for path in found for lock in await _children(tree, path)]
        positions = [Delete(path, node.version) for path, node in found.items()]
        with suppress(RecordRefused):  # a reader holds a lock, or the stream was created
            await tree.commit([*locks, *positions, *map(Delete, below), Delete(paths.root)])
            await drop_name(tree, paths)


async def _drop_side_records(context: NamespaceContext, used: set[str]) -> None:
    """Delete the side records of names without a stream. `used` saves reads."""

    async def drop(kind: SideRecord, path: str, root: str) -> None:
        async def delete_if_unused(tx: TreeTransaction) -> None:
            if await tx.get(root) is None:
                tx.delete(path)

        if await context.tree.get(root, fresh=True) is not None:
            return
        if kind.has_children:  # its name has a life, which has ended for good
            await delete_each(context.tree, [*map(Delete, await _children(context.tree, path))])
        await transact(context.tree, delete_if_unused)

    for kind in SIDE_RECORDS:
        for path in await _children(context.tree, f"{context.path}/{kind.directory}"):
            if (name := kind.stream_of(path.rpartition("/")[2])) not in used:
                with suppress(StreamConflictError, RecordRefused, InvalidStreamNameError):
                    await drop(kind, path, context.logs.paths(name).root)
