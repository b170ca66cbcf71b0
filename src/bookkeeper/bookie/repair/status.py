"""Forwards to `BookieRecords`."""

from __future__ import annotations

from ...metadata.api import MetadataDriver
from ...metadata.bookie_records import BookieRecords
from ...types import BookieId


async def refilling_bookies(driver: MetadataDriver) -> list[BookieId]:
    return await BookieRecords(driver).refilling()
