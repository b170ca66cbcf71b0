"""Publishes which bookies are still copying back lost entries, so that operators wait before replacing more disks.

An empty metadata record `<RestoreStore.directory>/<instance id>/refill-<bookie id>` exists from before the bookie
registers until it has all of its entries back. All calls raise `MetadataError`.
"""

from __future__ import annotations

from contextlib import suppress

from ...errors import RecordExists
from ...metadata.api import MetadataDriver
from ...metadata.restores import cluster_directory
from ...types import BookieId

PREFIX = "refill-"


async def announce_refill(driver: MetadataDriver, bookie_id: BookieId) -> None:
    directory = await cluster_directory(driver)
    await driver.tree.make(directory)
    with suppress(RecordExists):
        await driver.tree.create(f"{directory}/{PREFIX}{bookie_id}", b"")


async def withdraw_refill(driver: MetadataDriver, bookie_id: BookieId) -> None:
    path = f"{await cluster_directory(driver)}/{PREFIX}{bookie_id}"
    if (record := await driver.tree.get(path, fresh=True)) is not None:
        await driver.tree.delete(path, record.version)


async def refilling_bookies(driver: MetadataDriver) -> list[BookieId]:
    """The bookies, up or down, that have not yet copied back all lost entries. Decommissioned ones are left out."""
    listing = await driver.tree.children(await cluster_directory(driver))
    names = frozenset(listing.names if listing else ())
    return sorted(bookie for bookie in (await driver.discovery.list_all()).value if f"{PREFIX}{bookie}" in names)
