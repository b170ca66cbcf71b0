"""Chooses a node's number of bookies and its default settings from the machine's resources. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from ..bookie.memory_budget import MAX_DEFAULT_BUDGET, MEMORY_SHARE
from ..processes.instances import MAX_INSTANCES

MIB, GIB = 1 << 20, 1 << 30
DAY = 86_400

MEMORY_PER_BOOKIE = GIB
DISK_PER_BOOKIE = 32 * GIB
"""Each bookie needs free space of its own for compaction, so a small disk is not divided further."""

LONE_BOOKIES = 3
"""A node without other machines runs enough bookies for the default quorums."""

PRODUCTION = {
    "ledgerStorageClass": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
    "lostBookieRecoveryDelay": "300",  # long enough for a reboot
    "bookieRestartGracePeriodSec": "300",
    "isForceGCAllowWhenNoSpace": "true",
    "compactionPunchHoles": "true",
    "localConsistencyCheckOnStartup": "true",  # or a node that restarts every few days would never scrub
    "localScrubInterval": str(7 * DAY),
    "localScrubRateLimit": "5000",
    "autoRecoveryDaemonEnabled": "false",  # the node runs that, and the backups, in processes of their own
    "metadataBackupIntervalSec": "0",
    "httpServerEnabled": "true",
    "httpServerHost": "127.0.0.1",
}

REFILL = {"dataIntegrityChecking": "true", "dataIntegrityStampMissingCookies": "true"}
"""The settings with which bookies accept empty directories in place of their own."""

LOOPBACK = {"advertisedAddress": "127.0.0.1", "listeningInterface": "lo"}
"""The settings of a node that serves only its own machine."""


@dataclass(frozen=True)
class Resources:
    """What a node may use."""

    cores: int
    memory: int
    disk: int
    """The total size of the file systems that hold ledger directories, in bytes."""


def bookie_count(resources: Resources, *, lone: bool) -> int:
    """Leave a third of the cores to the other processes, to the metadata store and to the kernel."""
    limits = (resources.cores * 2 // 3, resources.memory // MEMORY_PER_BOOKIE, resources.disk // DISK_PER_BOOKIE)
    return max(min(*limits, MAX_INSTANCES), LONE_BOOKIES if lone else 1)


def sized_settings(resources: Resources, bookies: int) -> dict[str, str]:
    """Return the default settings that depend on each bookie's share of the machine."""
    disk = resources.disk // bookies
    settings = {
        "directMemoryBudgetMb": max(1, min(resources.memory // MEMORY_SHARE // bookies, MAX_DEFAULT_BUDGET) // MIB),
        "logSizeLimit": min(max(disk // 64 // MIB, 16) * MIB, GIB),  # garbage is freed one entry log at a time
        "compactionRateByBytes": max(disk // DAY, 4 * MIB),  # can rewrite a full disk between major compactions
        "localScrubRateByBytes": max(disk // (30 * DAY), MIB),
    }
    switches = dict.fromkeys(("isThrottleByBytes", "compactionUnlimitedWhenUrgent"), "true")
    return {key: str(value) for key, value in settings.items()} | switches


OVERRIDDEN_BY = {
    "directMemoryBudgetMb": ("dbStorage_writeCacheMaxSizeMb", "dbStorage_readAheadCacheMaxSizeMb"),
    "isThrottleByBytes": ("compactionRate", "compactionRateByEntries"),
    "compactionUnlimitedWhenUrgent": ("compactionRate", "compactionRateByEntries", "compactionRateByBytes"),
}
"""A default is dropped if the user sets one of these keys, which it would defeat."""
