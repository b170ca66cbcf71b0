"""Records that a cluster may use formats that earlier releases cannot read (spec broker §2.7).

    <cluster directory>/formats    {"v": 1, "level": 2}

Applications and jobs do not register, so only an operator knows that no older one remains. A new cluster has none.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import NamedTuple

from ..errors import MetadataError, RecordChanged, RecordExists, UnsafeOperationError
from ..record_format import RecordFormat
from .api import MetadataDriver
from .bookie_records import cluster_directory
from .members import HasNodes
from .tree import RecordTree

log = logging.getLogger(__name__)

LISTS_IN_PARTS, CONSUMER_PROTOCOL = 1, 2
"""The levels that exclude the releases up to 0.4.0, and up to 0.5.0. A cluster without the record has level 0."""

DECISION_RECEIPTS = CONSUMER_PROTOCOL
"""The level from which every client stores receipts for its deletions and other decisions."""

SWEEPING = 2
"""The level from which maintenance removes records that release 0.5.0 relies on (spec streams §10.10)."""

PROFILE_ROLES = CONSUMER_PROTOCOL
"""The level from which native profiles have roles, and can be revoked."""

FORMAT_LEVEL = CONSUMER_PROTOCOL
"""The level of this release's formats."""

UPGRADE_COMMAND = "bookkeeper metadata upgrade"


class _Record(NamedTuple):
    level: int


_FORMAT = RecordFormat(_Record, "format level")


async def read_format_level(tree: RecordTree, directory: str) -> int:
    """Return the level of the cluster with this directory. Raises `MetadataError`."""
    node = await tree.get(path := f"{directory}/formats", fresh=True)
    return 0 if node is None else _FORMAT.decode(node.data, path).level


async def raise_format_level(tree: RecordTree, directory: str, level: int = FORMAT_LEVEL) -> bool:
    """Allow the formats of a level, and return whether that is a change. Raises `MetadataError`."""
    await tree.make(directory)
    path, data = f"{directory}/formats", _FORMAT.encode(_Record(level))
    with suppress(RecordExists):
        await tree.create(path, data)
        return True
    while (node := await tree.get(path, fresh=True)) and _FORMAT.decode(node.data, path).level < level:
        with suppress(RecordChanged):  # every write raises the level
            await tree.write(path, data, node.version)
            return True
    return False


async def require_current_nodes(driver: MetadataDriver) -> None:
    """Exclude older nodes with join files for good. Raises `UnsafeOperationError` instead while one is running."""
    if isinstance(driver, HasNodes):
        if older := sorted(name for name, level in (await driver.running_nodes()).items() if level < PROFILE_ROLES):
            raise UnsafeOperationError(
                f"release 0.5.0 still runs on {', '.join(older)}: upgrade every node first. Nothing was changed"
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
