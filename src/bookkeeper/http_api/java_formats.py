"""Output formats that Java's admin shell and HTTP API share."""

from __future__ import annotations

from typing import Any

from ..administration import ClusterStatus

UNITS = ("", "KB", "MB", "GB", "TB")


def size_text(size: int) -> str:
    """Format a byte count as `1500(1.5KB)`, in powers of 1000 and rounded down to three decimals."""
    power = min((len(str(size)) - 1) // 3, len(UNITS) - 1)
    if not power:
        return str(size)
    whole, part = divmod(size * 1000 // 1000**power, 1000)
    decimals = f"{part:03d}".rstrip("0")
    return f"{size}({whole}{'.' if decimals else ''}{decimals}{UNITS[power]})"


def cluster_info(status: ClusterStatus) -> dict[str, Any]:
    """Convert a cluster's status to Java's `ClusterInfo` object (spec autorecovery-admin §9.3)."""
    return {
        "auditorElected": status.auditor is not None,
        "auditorId": status.auditor or "",
        "clusterUnderReplicated": status.under_replicated,
        "ledgerReplicationEnabled": not status.repair_paused,
        "totalBookiesCount": status.bookies,
        "writableBookiesCount": status.writable,
        "readonlyBookiesCount": status.read_only,
        "unavailableBookiesCount": status.down,
    }
