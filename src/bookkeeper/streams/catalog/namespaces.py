"""Binds a namespace to the cluster that stores its ledgers (spec streams §2.2).

The data of a namespace's record is its *binding*, which holds the cluster's address. A namespace without one inherits
that of its nearest ancestor. This module does not interpret bindings.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from ...errors import NamespaceExistsError, NamespaceNotBoundError, NamespaceNotEmptyError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import RecordTree, parent_of
from . import layout
from .naming import is_reserved
from .records import create_if_missing


class Bound(NamedTuple):
    """The encoded address of a namespace's BookKeeper cluster, and the metadata path at which it was found."""

    path: str
    """The namespace or one of its ancestors."""
    data: bytes


async def bind(tree: RecordTree, path: str, binding: bytes, *, replace: bool = False) -> None:
    """Create a namespace by storing the address of its BookKeeper cluster at `path`.

    Raises `NamespaceExistsError` if a different address is stored there, unless `replace` is set.
    """

    async def store(tx: TreeTransaction) -> None:
        node = await tx.get(path)
        has_other_binding = node is not None and node.data not in (b"", binding)
        if has_other_binding and not replace:
            raise NamespaceExistsError(f"a namespace already exists at {path}")
        tx.put(path, binding)

    await transact(tree, store)


async def resolve(tree: RecordTree, path: str) -> Bound:
    """Return the cluster address stored for a namespace or its nearest ancestor. Raises `NamespaceNotBoundError`."""
    candidate = path
    while candidate != "/":
        # Only a `fresh` read is certain to be current. One is enough, because later reads never see an older state.
        is_first_read = candidate == path
        node = await tree.get(candidate, fresh=is_first_read)
        if node is not None and node.data:
            return Bound(candidate, node.data)
        candidate = parent_of(candidate)
    raise NamespaceNotBoundError(f"there is no namespace at {path} or above it: open the namespace with create=True")


async def unbind(tree: RecordTree, path: str, *, force: bool = False) -> None:
    """Erase the cluster address that `bind` has stored for a namespace.

    Raises `NamespaceNotBoundError` if there is no such record, and `NamespaceNotEmptyError` if there are streams,
    unless `force` is set. That check does not stop a client that has the namespace open from creating a stream during
    this call or after it. Such a stream is kept, and is accessible again once the namespace is bound.
    """

    async def remove_binding(tx: TreeTransaction) -> None:
        if await tx.get(path) is None:
            raise NamespaceNotBoundError(f"there is no namespace at {path}")
        # Reserved names, such as `.config`, are the namespace's own records.
        streams = [name for name in await tx.children(path) if not is_reserved(name)]
        if streams and not force:
            raise NamespaceNotEmptyError(f"namespace {path} has streams, such as {streams[0]}: delete them first")
        tx.put(path, b"")
        # `CLUSTER` has the instance id of the bound cluster. Deleting it lets the namespace be used with another
        # cluster, which must not happen while streams still refer to this cluster's ledgers.
        if not streams:
            tx.delete(layout.CLUSTER.below(path))

    await transact(tree, remove_binding)


async def record_cluster(tree: RecordTree, path: str, instance_id: str) -> None:
    """Store the instance id of a namespace's cluster, unless one is stored already."""
    await create_if_missing(tree, layout.CLUSTER.below(path), instance_id.encode())


async def watch_names(tree: RecordTree, path: str) -> AsyncGenerator[frozenset[str], None]:
    """Yield the first components of a namespace's stream names, now and after each change."""
    async with aclosing(tree.watch_children(path)) as listings:
        async for listing in listings:
            names = () if listing is None else listing.names
            yield frozenset(name for name in names if not is_reserved(name))
