"""Divides the journal's default limits among the bookie instances of one machine.

The defaults suit one bookie per machine. A value that the operator has set applies to each instance as it is.
"""

from __future__ import annotations

from ..bookie.memory_budget import DIRECT_MEMORY_SHARE
from ..config import ServerConfiguration

SMALLEST_QUEUE_MB = 16
"""Leaves room for a few entries of the largest default size, so that they can share a sync."""

SMALLEST_FILE_MB = 64
"""Keeps a busy journal from rolling several times per second."""


def journal_shares(config: ServerConfiguration, count: int, memory_bytes: int) -> dict[str, str]:
    """Return the settings that give each of `count` instances its share of the queue memory and the journal files.

    The files get smaller instead of fewer, because the one that is being written cannot be deleted.
    """
    shares: dict[str, str] = {}
    if count > 1 and config.journalMaxMemorySizeMb is None:
        queue_mb = int(memory_bytes * DIRECT_MEMORY_SHARE) >> 20
        shares["journalMaxMemorySizeMb"] = str(max(SMALLEST_QUEUE_MB, queue_mb // count))
    if count > 1 and "journalMaxSizeMB" not in config.model_fields_set:
        shares["journalMaxSizeMB"] = str(max(SMALLEST_FILE_MB, config.journalMaxSizeMB // count))
    return shares
