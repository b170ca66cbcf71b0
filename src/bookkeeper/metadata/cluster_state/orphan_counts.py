"""Publishes how many unreferenced ledgers each stream namespace had at its last maintenance, for the metrics.

    <cluster directory>/orphans/<namespace, percent-encoded>    {"v": 1, "waiting": 2, "kept": 0}; absent if both are 0

The records are advisory, and not part of a backup.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote, unquote

from ...record_format import RecordFormat
from ..api import MetadataDriver
from ..tree import RecordTree
from .bookie_records import cluster_directory


class OrphanCounts(NamedTuple):
    waiting: int
    kept: int


_FORMAT = RecordFormat(OrphanCounts, "orphan counts")


async def publish_counts(tree: RecordTree, cluster: str, namespace: str, counts: OrphanCounts) -> None:
    """Store a namespace's counts below the cluster directory `cluster`, if they changed. Raises `MetadataError`."""
    path = f"{cluster}/orphans/{quote(namespace, safe='')}"
    node, data = await tree.get(path), _FORMAT.encode(counts)
    if not any(counts):
        if node is not None:
            await tree.delete(path)
    elif node is None or node.data != data:
        await tree.make(path)
        await tree.write(path, data)


async def read_counts(driver: MetadataDriver) -> dict[str, OrphanCounts]:
    """Read the counts of unreferenced ledgers, by namespace. Raises `MetadataError`."""
    directory = f"{await cluster_directory(driver)}/orphans"
    listing = await driver.tree.children(directory)
    names, found = listing.names if listing else (), {}
    for name, node in zip(names, await driver.tree.get_many([f"{directory}/{name}" for name in names]), strict=True):
        if counts := node and _FORMAT.decode_or_none(node.data):
            found[unquote(name)] = counts
    return found
