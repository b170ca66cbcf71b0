"""Finds out from a stopped bookie's disks whether it depends on a bucket, which Java cannot read."""

from __future__ import annotations

from ..bookie.file_names import TIER_BAR, current
from ..config import ServerConfiguration
from ..runtime import Files

NEEDS_BUCKET = (
    "Java cannot read the entries that this bookie has left to the cluster's bucket: start the bookie, and let "
    "`bookkeeper tier disable` finish first"
)


def needs_bucket(files: Files, config: ServerConfiguration) -> bool:
    """Return whether the cluster used a bucket when this bookie last ran."""
    return any(files.exists(f"{current(root)}/{TIER_BAR}") for root in config.ledgerDirectories)
