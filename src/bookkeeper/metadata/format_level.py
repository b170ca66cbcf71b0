"""Records that a cluster may use the formats that releases up to 0.4.0 cannot read (spec broker §2.7).

    <cluster directory>/formats    {"v": 1, "level": 1}

Applications and jobs do not register, so only an operator knows that no older one remains. A new cluster has none.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from ..errors import MetadataError, RecordExists
from ..record_format import RecordFormat
from .api import MetadataDriver
from .bookie_records import cluster_directory
from .tree import RecordTree

log = logging.getLogger(__name__)

FORMAT_LEVEL = 1
"""The level of this release's formats. A cluster without the record has level 0."""

UPGRADE_COMMAND = "bookkeeper metadata upgrade"


class _Record(NamedTuple):
    level: int


_FORMAT = RecordFormat(_Record, "format level")


async def read_format_level(tree: RecordTree, directory: str) -> int:
    """Return the level of the cluster with this directory. Raises `MetadataError`."""
    node = await tree.get(path := f"{directory}/formats", fresh=True)
    return 0 if node is None else _FORMAT.decode(node.data, path).level


async def raise_format_level(tree: RecordTree, directory: str) -> bool:
    """Allow this release's formats, and return whether that is a change. Raises `MetadataError`."""
    await tree.make(directory)
    try:
        await tree.create(f"{directory}/formats", _FORMAT.encode(_Record(FORMAT_LEVEL)))
    except RecordExists:
        return False
    return True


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
