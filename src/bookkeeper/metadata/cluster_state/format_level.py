"""Records that a cluster may use formats that earlier releases cannot read (spec broker §2.7).

    <cluster directory>/formats    {"v": 1, "level": 3}

Applications and jobs do not register, so only an operator knows that no older one remains. A new cluster has none.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from ...errors import MetadataError, UnsafeOperationError
from ...record_format import RecordFormat
from ..api import MetadataDriver
from ..members import HasNodes
from ..transactions import TreeTransaction, transact
from ..tree import RecordTree
from .bookie_records import cluster_directory

log = logging.getLogger(__name__)

EXCLUDED_RELEASES = {1: "0.4.0", 2: "0.5.0", 3: "0.6.0"}
"""The newest release that each level excludes. A cluster without the record has level 0."""

FORMAT_LEVEL = max(EXCLUDED_RELEASES)
"""The level of this release's formats. `streams.features` lists what each level allows."""

UPGRADE_COMMAND = "bookkeeper metadata upgrade"


class _Record(NamedTuple):
    level: int


_FORMAT = RecordFormat(_Record, "format level")


def format_level_path(directory: str) -> str:
    return f"{directory}/formats"


async def read_format_level(tree: RecordTree, directory: str) -> int:
    """Return the level of the cluster with this directory. Raises `MetadataError`."""
    node = await tree.get(path := format_level_path(directory), fresh=True)
    return 0 if node is None else _FORMAT.decode(node.data, path).level


async def raise_format_level(tree: RecordTree, directory: str, level: int = FORMAT_LEVEL) -> bool:
    """Allow the formats of a level, and return whether that is a change. Raises `MetadataError`."""

    async def store(tx: TreeTransaction) -> bool:
        node = await tx.get(path := format_level_path(directory))
        if is_lower := node is None or _FORMAT.decode(node.data, path).level < level:
            tx.put(path, _FORMAT.encode(_Record(level)))
        return is_lower

    return await transact(tree, store)


async def require_nodes(driver: MetadataDriver, level: int = FORMAT_LEVEL) -> None:
    """Raise `UnsafeOperationError` while a node with a join file runs a release that a level excludes. Otherwise keep
    nodes of release 0.5.0 out for good. A later one may still start, but its broker cannot."""
    if isinstance(driver, HasNodes):
        if older := {name: own for name, own in (await driver.running_nodes()).items() if own < level}:
            raise UnsafeOperationError(
                f"release {EXCLUDED_RELEASES[max(*older.values(), 1) + 1]} still runs on {', '.join(sorted(older))}: "
                "upgrade every node first. Nothing was changed"
            )
        await driver.exclude_older_nodes()


async def create_cluster(driver: MetadataDriver) -> bool:
    """Create a cluster with this release's formats. Return False, and change nothing, if the store has a cluster."""
    if created := await driver.admin.init_new_cluster():
        await mark_new_cluster(driver)
    return created


async def mark_new_cluster(driver: MetadataDriver) -> None:
    """Give a new cluster this release's formats. A failure is only logged, because the cluster works without them."""
    try:
        await raise_format_level(driver.tree, await cluster_directory(driver))
    except MetadataError as error:
        log.warning("the cluster keeps the formats of release 0.4.0 until you run `%s`: %s", UPGRADE_COMMAND, error)
