"""Publishes which bookies are still copying back lost entries, so that operators wait before replacing more disks.

A metadata record `<RestoreStore.directory>/<instance id>/refill-<bookie id>` exists from before the bookie
registers until it has all of its entries back. It holds `FIRST_ROUND` until the bookie has tried each ledger once, and
is empty afterwards. All calls raise `MetadataError`.
"""

from __future__ import annotations

from ...errors import RecordExists
from ...metadata.api import MetadataDriver
from ...metadata.restores import cluster_directory
from ...types import BookieId

PREFIX = "refill-"
FIRST_ROUND = b"first-round"


async def announce_refill(driver: MetadataDriver, bookie_id: BookieId, *, first_round: bool = False) -> None:
    directory = await cluster_directory(driver)
    path, data = f"{directory}/{PREFIX}{bookie_id}", FIRST_ROUND if first_round else b""
    await driver.tree.make(directory)
    try:
        await driver.tree.create(path, data)
    except RecordExists:
        await driver.tree.write(path, data)


async def is_in_first_refill_round(driver: MetadataDriver, bookie_id: BookieId) -> bool:
    """Whether the bookie has yet to copy back the bulk of its entries, so that its free space is misleading."""
    record = await driver.tree.get(f"{await cluster_directory(driver)}/{PREFIX}{bookie_id}")
    return record is not None and record.data == FIRST_ROUND


async def withdraw_refill(driver: MetadataDriver, bookie_id: BookieId) -> None:
    path = f"{await cluster_directory(driver)}/{PREFIX}{bookie_id}"
    if (record := await driver.tree.get(path, fresh=True)) is not None:
        await driver.tree.delete(path, record.version)


async def refilling_bookies(driver: MetadataDriver) -> list[BookieId]:
    """The bookies, up or down, that have not yet copied back all lost entries. Decommissioned ones are left out."""
    listing = await driver.tree.children(await cluster_directory(driver))
    names = frozenset(listing.names if listing else ())
    return sorted(bookie for bookie in (await driver.discovery.list_all()).value if f"{PREFIX}{bookie}" in names)
