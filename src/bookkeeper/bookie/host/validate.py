"""Checks combinations of settings at startup (spec bookie-server §6.2).

`config` validates each setting alone. A problem found here exits with code 1 and one line that names the settings,
their values and the remedy.
"""

from __future__ import annotations

import logging
from itertools import permutations
from pathlib import PurePosixPath
from posixpath import normpath

import google_crc32c

from ... import promises
from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ..file_names import CURRENT
from ..storage.gc.hours import CompactionHours

log = logging.getLogger(__name__)

MIB = 1 << 20

_DATA_KEYS = ("journalDirectories", "ledgerDirectories")


def validate(config: ServerConfiguration) -> None:
    """Check that the settings are consistent with each other. Raises `ConfigurationError` for the first problem."""
    for check in (_network, _journal, _integrity, _directories, _disks, _compaction):
        problem = check(config)
        if problem is not None:
            raise ConfigurationError(problem)


def check_directories_are_named(config: ServerConfiguration) -> None:
    """Raises `ConfigurationError` if a bookie would keep its data in Java's default directories."""
    if unset := [key for key in _DATA_KEYS if key not in config.model_fields_set]:
        former = " and ".join(f"{key}={getattr(config, key)[0]}" for key in unset)
        raise ConfigurationError(
            f"set {' and '.join(unset)}, because a reboot or a cleanup can empty the default in /tmp. A bookie that "
            f"has already run with that default keeps its data with {former}"
        )


def check_user(config: ServerConfiguration, user: str) -> None:
    """Raises `ConfigurationError` if `user` may not create this bookie's files."""
    permitted = config.permittedStartupUsers
    if permitted and user not in permitted:
        raise ConfigurationError(
            f"user {user} is not in permittedStartupUsers={','.join(permitted)}: run this as a listed user"
        )


def _network(config: ServerConfiguration) -> str | None:
    if config.bookiePort == 0 and not config.allowEphemeralPorts:
        return "bookiePort=0 means any free port: choose one, or set allowEphemeralPorts=true"
    if config.bookiePort == 0 and not config.bookieId:
        return "bookiePort=0 changes the bookie id at each start: set bookieId too"
    if config.serverWriteBufferLowWaterMark > config.serverWriteBufferHighWaterMark:
        return (
            f"serverWriteBufferLowWaterMark={config.serverWriteBufferLowWaterMark} is above "
            f"serverWriteBufferHighWaterMark={config.serverWriteBufferHighWaterMark}: lower it"
        )
    return None


def _journal(config: ServerConfiguration) -> str | None:
    alignment = config.journalAlignmentSize
    if alignment < 512 or alignment % 512:
        return f"journalAlignmentSize={alignment} is not a multiple of 512: use 512 or 4096"
    if alignment > config.journalPreAllocSizeMB * MIB:
        return (
            f"journalAlignmentSize={alignment} is more than journalPreAllocSizeMB={config.journalPreAllocSizeMB}: "
            "lower the first or raise the second"
        )
    return None


def _integrity(config: ServerConfiguration) -> str | None:
    if config.dataIntegrityChecking:
        return None
    if not config.journalWriteData:
        return (
            "journalWriteData=false without dataIntegrityChecking: after a crash the bookie would deny entries that it "
            "has acknowledged; set dataIntegrityChecking=true"
        )
    if config.dataIntegrityStampMissingCookies:
        return "dataIntegrityStampMissingCookies=true does nothing without dataIntegrityChecking=true: set both"
    return None


def _directories(config: ServerConfiguration) -> str | None:
    """Return an error message if a setting lists a directory twice, or if one directory is inside another's `current`
    subdirectory (SEC-52).

    Journal, ledger and index directories may be the same, or nested outside `current`. Only the names are compared:
    links are not followed, and relative paths do not match absolute ones.
    """
    if not config.journalDirectories or not config.ledgerDirectories:
        return "journalDirectories and ledgerDirectories must each name at least one directory"
    keys = {
        "journalDirectories": config.journalDirectories,
        "ledgerDirectories": config.ledgerDirectories,
        "indexDirectories": config.indexDirectories or [],
    }
    places = {key: [PurePosixPath(normpath(root)) for root in roots] for key, roots in keys.items()}
    for key, paths in places.items():
        if len(set(paths)) != len(paths):
            return f"{key}={','.join(keys[key])} names a directory twice: name each once"
    named = [(key, path) for key, paths in places.items() for path in paths]
    for (key, path), (outer_key, outer) in permutations(named, 2):
        files = outer / CURRENT
        if path == files or files in path.parents:
            return (
                f"{path} of {key} is inside the data directory of {outer} of {outer_key}: give it a directory of "
                "its own"
            )
    return None


def _disks(config: ServerConfiguration) -> str | None:
    full = config.diskUsageThreshold
    if config.diskUsageWarnThreshold > full:
        return f"diskUsageWarnThreshold={config.diskUsageWarnThreshold} is above diskUsageThreshold={full}: lower it"
    low = config.diskUsageLwmThreshold
    if low is not None and low > full:
        return f"diskUsageLwmThreshold={low} is above diskUsageThreshold={full}: lower it"
    if config.forceReadOnlyBookie and not config.readOnlyModeEnabled:
        return "forceReadOnlyBookie=true needs readOnlyModeEnabled=true"
    return None


def _compaction(config: ServerConfiguration) -> str | None:
    CompactionHours(config)
    wait = config.gcWaitTime / 1000
    intervals = {
        "minorCompactionInterval": config.minorCompactionInterval,
        "majorCompactionInterval": config.majorCompactionInterval,
        "entryLocationCompactionInterval": config.entryLocationCompactionInterval,
    }
    for key, seconds in intervals.items():
        if 0 < seconds < wait:
            return f"{key}={seconds} (s) is shorter than gcWaitTime={config.gcWaitTime} (ms): raise the first"
    thresholds = (config.minorCompactionThreshold, config.majorCompactionThreshold)
    if max(thresholds) > 1.0:
        return "minorCompactionThreshold and majorCompactionThreshold are fractions of an entry log: use at most 1.0"
    minor = config.minorCompactionInterval > 0 and config.minorCompactionThreshold > 0
    major = config.majorCompactionInterval > 0 and config.majorCompactionThreshold > 0
    if minor and major:
        if config.minorCompactionInterval >= config.majorCompactionInterval:
            return "minorCompactionInterval must be shorter than majorCompactionInterval, or one of them 0 (off)"
        if config.minorCompactionThreshold >= config.majorCompactionThreshold:
            return "minorCompactionThreshold must be below majorCompactionThreshold, or one of them 0 (off)"
    return None


def warn(config: ServerConfiguration) -> None:
    """Warn about settings that have no effect or are unsafe."""
    if google_crc32c.implementation != "c":
        log.warning("google-crc32c has no C extension here, so checksums are very slow: use a glibc-based image")
    for name in _DATA_KEYS:
        if (paths := getattr(config, name)) == type(config).model_fields[name].get_default(call_default_factory=True):
            log.warning("%s is %s, which a reboot or a cleanup can empty: use a permanent directory", name, *paths)
    idle = promises.without_effect(config)
    if idle:
        log.warning("settings that have no effect yet (docs/reference/compatibility.md): %s", ", ".join(idle))
    if not config.journalSyncData and not config.dataIntegrityChecking:
        log.warning(
            "journalSyncData=false without dataIntegrityChecking: after a loss of power this bookie may deny entries "
            "that it has acknowledged"
        )
