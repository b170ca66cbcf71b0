"""Stores the list of archives in which a namespace's offloaded files may be (spec streams §18.3).

    <namespace>/.archives    {"addresses":["s3://bucket/path"],"v":1}

`archive.allowed` checks addresses against it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from ...errors import StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from ...record_format import RecordFormat, Style
from . import layout


class _Stored(NamedTuple):
    addresses: list[str]


_FORMAT = RecordFormat(_Stored, "list of archives", Style.SORTED, StreamMetadataError, closed=True)


def _decode(node: Node | None, path: str) -> list[str] | None:
    return None if node is None else _FORMAT.decode(node.data, path).addresses


async def read_archives(tree: RecordTree, namespace: str) -> list[str] | None:
    """Return the addresses of a namespace's archives, or None if it has no list yet."""
    path = layout.ARCHIVES.below(namespace)
    return _decode(await tree.get(path, fresh=True), path)


async def change_archives(
    tree: RecordTree, namespace: str, change: Callable[[list[str] | None], Awaitable[list[str]]]
) -> None:
    """Replace the list with the result of `change`, which gets the stored addresses, or None if there is no list."""
    path = layout.ARCHIVES.below(namespace)

    async def store(tx: TreeTransaction) -> None:
        old_addresses = _decode(await tx.get(path), path)
        new_addresses = await change(old_addresses)
        if new_addresses != old_addresses:
            tx.put(path, _FORMAT.encode(_Stored(new_addresses)))

    await transact(tree, store)
