"""Searches a metadata store for stream namespaces."""

from __future__ import annotations

import re
from collections.abc import Sequence

from ...metadata.tree import Node, RecordTree
from ...runtime.concurrency import AT_ONCE, concurrently
from ..catalog import layout
from ..formats.binding import HEAD

_CLUSTER_NODE = re.compile(r"L?\d+|ID-.*|idgen.*|available|cookies|underreplication")


def is_bound(node: Node | None) -> bool:
    return node is not None and node.data.startswith(HEAD)


async def list_children(tree: RecordTree, parents: Sequence[str]) -> list[str]:
    """List the children of these metadata nodes, skipping ZooKeeper's and BookKeeper's internal nodes."""
    paths = []
    for start in range(0, len(parents), AT_ONCE):
        batch = parents[start : start + AT_ONCE]
        for parent, listing in zip(batch, await concurrently(map(tree.children, batch)), strict=True):
            names = listing.names if listing else ()
            if "LAYOUT" in names and (layout := await tree.get(f"{parent.rstrip('/')}/LAYOUT")) and layout.data:
                names = tuple(name for name in names if not _CLUSTER_NODE.fullmatch(name))
            paths += [f"{parent.rstrip('/')}/{name}" for name in names]
    return [path for path in paths if path not in ("/zookeeper/config", "/zookeeper/quota")]


async def find_namespaces(tree: RecordTree) -> list[str]:
    """Search the metadata store for stream namespaces, and return their paths."""
    found, level = [], ["/"]
    while level := [path for path in await list_children(tree, level) if not _is_private(path)]:
        found += [path for path, node in zip(level, await tree.get_many(level), strict=True) if is_bound(node)]
    return found


def _is_private(path: str) -> bool:
    """Return whether a record belongs to a stream, a namespace or the cluster. Some roles may not read those."""
    return path.rpartition("/")[2] in (layout.STREAM_ROOT, layout.KAFKA.name, ".profiles") or path == "/.restore"


def is_stream_root(path: str) -> bool:
    return path.endswith(f"/{layout.STREAM_ROOT}")
