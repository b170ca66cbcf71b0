"""Forwards to `BookieRecords`."""

from __future__ import annotations

from ..types import BookieId
from .api import MetadataDriver
from .bookie_records import BookieRecords


async def withdraw_stop(driver: MetadataDriver, bookie: BookieId) -> None:
    await BookieRecords(driver).withdraw_stop(bookie)
