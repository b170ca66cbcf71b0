"""Records that a bookie was stopped cleanly, so that autorecovery waits for it (spec autorecovery-admin §3.3).

The tree record `<RestoreStore.directory>/<instance id>/stopped-<bookie id>` is a JSON object with `"v": 1` and
`"time_ms"`. It is only a hint, and is not part of a backup. All calls raise `MetadataError`.
"""

from __future__ import annotations

import json
from contextlib import suppress

from ..errors import NoSuchRecord, RecordExists
from ..types import BookieId
from .api import ANY, MetadataDriver
from .restores import cluster_directory

FORMAT = 1


async def _path(driver: MetadataDriver, bookie: BookieId) -> str:
    return f"{await cluster_directory(driver)}/stopped-{bookie}"


async def announce_stop(driver: MetadataDriver, bookie: BookieId, time_ms: int) -> None:
    """Record a clean stop. Call this before the bookie unregisters."""
    path, data = await _path(driver, bookie), json.dumps({"v": FORMAT, "time_ms": time_ms}).encode()
    try:
        await driver.tree.create(path, data)
    except RecordExists:
        await driver.tree.write(path, data, ANY)


async def withdraw_stop(driver: MetadataDriver, bookie: BookieId) -> None:
    """Remove the record of a clean stop. Does nothing if there is none."""
    path = await _path(driver, bookie)
    if await driver.tree.get(path) is not None:
        with suppress(NoSuchRecord):
            await driver.tree.delete(path)


async def stop_time(driver: MetadataDriver, bookie: BookieId) -> int | None:
    """Return the time of a bookie's clean stop by its own clock, or None without a readable record."""
    if (node := await driver.tree.get(await _path(driver, bookie))) is not None:
        with suppress(ValueError, KeyError, TypeError, OverflowError):
            values = json.loads(node.data)
            if values["v"] == FORMAT:
                return int(values["time_ms"])
    return None
