"""The cluster's *format level*, which says that no program of an older release uses it any more (spec broker §2.7).

    <cluster directory>/formats    {"v": 1, "level": 3}

Applications and jobs do not register, so only an operator knows that, and confirms it with `metadata upgrade`. Level 1
excludes release 0.4.0, level 2 release 0.5.0, and level 3 release 0.6.0. `streams.format_check` requires level 3.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from ...errors import MetadataError
from ...record_format import RecordFormat
from ..api import MetadataDriver
from ..transactions import TreeTransaction, transact
from ..tree import Node, RecordTree
from .bookie_records import cluster_directory

FORMAT_LEVEL = 3
"""The level of this release's formats."""

LEVEL_WITH_RECEIPTS = 2
"""From this level on, every client stores the receipts from which a restore repeats changes after the backup."""

NO_LEVEL = 0
"""The level of a cluster without the record, which Java or a release up to 0.4.0 has created."""


class _Record(NamedTuple):
    level: int


_FORMAT = RecordFormat(_Record, "format level")


def format_level_path(directory: str) -> str:
    return f"{directory}/formats"


async def read_format_level(tree: RecordTree, directory: str) -> int:
    """Return the level of the cluster with this directory. Raises `MetadataError`."""
    path = format_level_path(directory)
    return _level_in(await tree.get(path, fresh=True), path)


async def raise_format_level(tree: RecordTree, directory: str) -> None:
    """Give the cluster with this directory `FORMAT_LEVEL`, unless its level is higher. Raises `MetadataError`."""
    path = format_level_path(directory)

    async def store(tx: TreeTransaction) -> None:
        level = _level_in(await tx.get(path), path)
        if level < FORMAT_LEVEL:
            tx.put(path, _FORMAT.encode(_Record(FORMAT_LEVEL)))

    await transact(tree, store)


def _level_in(node: Node | None, path: str) -> int:
    if node is None:
        return NO_LEVEL
    return _FORMAT.decode(node.data, path).level


async def create_cluster(driver: MetadataDriver) -> bool:
    """Create a cluster with this release's formats. Return False, and change nothing, if the store has a cluster."""
    created = await driver.admin.init_new_cluster()
    if created:
        await mark_new_cluster(driver)
    return created


async def mark_new_cluster(driver: MetadataDriver) -> None:
    """Give a new cluster this release's format level. If that fails, it gets the level when it first needs it."""
    with suppress(MetadataError):
        await raise_format_level(driver.tree, await cluster_directory(driver))
