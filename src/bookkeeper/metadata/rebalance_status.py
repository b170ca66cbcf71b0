"""The progress of the latest `bookkeeper rebalance --apply`, for `doctor` and the metrics.

    <cluster directory>/rebalance            a JSON object with `"v": 1` and the fields of `RebalanceStatus`
    <cluster directory>/rebalance/run-<n>    ephemeral; the lowest number may move replicas, and its data is its host

Both are advisory, and not part of a backup.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields

from .api import MetadataDriver
from .restores import cluster_directory

FORMAT = 1


@dataclass(slots=True)
class RebalanceStatus:
    host: str = ""
    time_ms: int = 0
    """When the record was written."""
    copied_bytes: int = 0
    remaining_bytes: int = 0
    """Estimated."""
    moved_ledgers: int = 0
    failed_ledgers: int = 0
    paused: bool = False
    """Whether it waits for repair."""
    finished: bool = False
    drain: list[str] = field(default_factory=list)
    """The bookies that it empties."""

    def encode(self) -> bytes:
        return json.dumps({"v": FORMAT, **asdict(self)}).encode()


async def status_path(driver: MetadataDriver) -> str:
    return f"{await cluster_directory(driver)}/rebalance"


async def read_status(driver: MetadataDriver) -> tuple[RebalanceStatus | None, bool]:
    """The latest status, and whether its process is running. Raises `MetadataError`."""
    path = await status_path(driver)
    if (node := await driver.tree.get(path)) is None:
        return None, False
    listing = await driver.tree.children(path)
    with suppress(ValueError, KeyError, TypeError):
        values = json.loads(node.data)
        if values["v"] == FORMAT:
            values.setdefault("drain", [])
            status = RebalanceStatus(**{each.name: values[each.name] for each in fields(RebalanceStatus)})
            return status, bool(listing and listing.names)
    return None, False
