"""Forwards to `BookieRecords`."""

from __future__ import annotations

from ...metadata.api import MetadataDriver
from ...metadata.bookie_records import BookieRecords
from ...types import BookieId


async def free_id(driver: MetadataDriver, bookie: BookieId, *, successor: BookieId | None = None) -> None:
    await BookieRecords(driver).free_id(bookie, successor=successor)
