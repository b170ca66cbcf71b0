"""The progress of the latest `bookkeeper rebalance --apply`, for `doctor` and the metrics.

    <cluster directory>/rebalance            a JSON object with `"v": 1` and the fields of `RebalanceStatus`
    <cluster directory>/rebalance/run-<n>    ephemeral; the lowest number may move replicas, and its data is its host

Both are advisory, and not part of a backup.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ...record_format import RecordFormat
from ..api import MetadataDriver
from .bookie_records import cluster_directory


@dataclass(slots=True)
class RebalanceStatus:
    host: str = ""
    time_ms: int = 0
    """When the record was written."""
    copied_bytes: int = 0
    remaining_bytes: int = 0
    """An estimate."""
    moved_ledgers: int = 0
    failed_ledgers: int = 0
    paused: bool = False
    """Whether rebalancing waits for repair to finish."""
    finished: bool = False
    drain: list[str] = field(default_factory=list)
    """The bookies that are being drained."""

    def encode(self) -> bytes:
        return _FORMAT.encode(self)


_FORMAT = RecordFormat(RebalanceStatus, "rebalance status", optional=["drain"])


async def status_path(driver: MetadataDriver) -> str:
    return f"{await cluster_directory(driver)}/rebalance"


async def read_status(driver: MetadataDriver) -> tuple[RebalanceStatus | None, bool]:
    """Return the status of the latest rebalancing, and whether it is still running. Raises `MetadataError`."""
    path = await status_path(driver)
    if (node := await driver.tree.get(path)) is None:
        return None, False
    listing = await driver.tree.children(path)
    status = _FORMAT.decode_or_none(node.data)
    return status, bool(status and listing and listing.names)
