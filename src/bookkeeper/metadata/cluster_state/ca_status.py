"""The records through which machines finish replacing their CA. They hold fingerprints, and are not part of a backup.

    <cluster directory>/ca/<machine>    a JSON object with `"v": 1` and the fields of `CaStatus`
    <cluster directory>/ca-exclusive    the fingerprint of the CA whose machines must stop trusting its predecessor

A record can only narrow what a machine trusts. All functions raise `MetadataError`.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...record_format import RecordFormat
from ..api import MetadataDriver
from .bookie_records import cluster_directory


@dataclass(frozen=True, slots=True)
class CaStatus:
    """One machine's report."""

    ca: str
    """The fingerprint of the CA in its join file."""
    exclusive: bool
    """Whether its processes accept no other CA, and have no connection from the time when they did."""


_FORMAT = RecordFormat(CaStatus, "CA status")


async def publish_ca_status(driver: MetadataDriver, machine: str, status: CaStatus) -> None:
    await _put(driver, f"ca/{machine}", _FORMAT.encode(status))


async def read_ca_statuses(driver: MetadataDriver) -> dict[str, CaStatus]:
    """Return the readable reports by machine, including those that retired machines have left."""
    directory = f"{await cluster_directory(driver)}/ca"
    if (listing := await driver.tree.children(directory)) is None or not listing.names:
        return {}
    nodes = await driver.tree.get_fresh([f"{directory}/{name}" for name in listing.names])
    decoded = (_FORMAT.decode_or_none(node.data) if node else None for node in nodes)
    return {name: status for name, status in zip(listing.names, decoded, strict=True) if status}


async def request_exclusive(driver: MetadataDriver, ca: str) -> None:
    await _put(driver, "ca-exclusive", ca.encode())


async def is_exclusive_requested(driver: MetadataDriver, ca: str) -> bool:
    node = await driver.tree.get(f"{await cluster_directory(driver)}/ca-exclusive", fresh=True)
    return node is not None and node.data == ca.encode()


async def _put(driver: MetadataDriver, name: str, data: bytes) -> None:
    node = await driver.tree.get(path := f"{await cluster_directory(driver)}/{name}", fresh=True)
    if node is None or node.data != data:
        await driver.tree.make(path)
        await driver.tree.write(path, data)
