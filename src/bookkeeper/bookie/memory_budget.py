"""The memory that a bookie may use for its caches and buffers."""

from __future__ import annotations

from ..config import ServerConfiguration
from ..runtime import Runtime

MIB = 1 << 20

MEMORY_SHARE = 4
"""`directMemoryBudgetMb` defaults to physical memory divided by this value, up to `MAX_DEFAULT_BUDGET`."""
MAX_DEFAULT_BUDGET = 2048 * MIB

DIRECT_MEMORY_SHARE = 0.05
"""The fraction of physical memory that all journal queues together may use if `journalMaxMemorySizeMb` is not set."""


def memory_budget(runtime: Runtime, configuration: ServerConfiguration) -> int:
    """The bytes of memory from which default cache sizes are derived, like Java's maximum direct memory. This is
    `directMemoryBudgetMb` if set, or else a fraction of physical memory."""
    if configuration.directMemoryBudgetMb is not None:
        return configuration.directMemoryBudgetMb * MIB
    return min(runtime.physical_memory() // MEMORY_SHARE, MAX_DEFAULT_BUDGET)
