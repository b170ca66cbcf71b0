"""Validates and applies changes to the settings of a running process (spec bookie-server §6.3).

A change is validated as a whole, with the startup checks, before any component sees it. Components then receive the
new configuration in one step of the event loop. Nothing is stored: a restart reads the file and the environment again.
"""

from __future__ import annotations

import difflib
import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..config import IGNORED_KEYS, ServerConfiguration
from ..errors import ConfigurationError
from ..promises import as_written
from .host.validate import validate

log = logging.getLogger(__name__)

LOG_LEVEL = "logLevel"
"""The setting that changes a running bookie's log level. It is not valid in the configuration file."""
LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR")

_LIVE = """
    compactionRateByEntries compactionRateByBytes isThrottleByBytes compactionHours
    minorCompactionThreshold minorCompactionInterval minorCompactionMaxTimeMillis
    majorCompactionThreshold majorCompactionInterval majorCompactionMaxTimeMillis
    gcWaitTime gcMetadataOpRateLimit gcOverreplicatedLedgerWaitTime
    diskUsageThreshold diskUsageWarnThreshold diskUsageLwmThreshold
    dbStorage_writeCacheMaxSizeMb dbStorage_readAheadCacheMaxSizeMb skipListSizeLimit
    dbStorage_readAheadCacheBatchSize dbStorage_readAheadCacheBatchBytesSize
    localScrubRateLimit localScrubRateByBytes
    dataIntegrityRateByBytes replicationRateByBytes replicationTimeShare
"""
LIVE_KEYS = frozenset([LOG_LEVEL, *_LIVE.split()])

MAX_NUMBER = 2**63 - 1

Follower = Callable[[ServerConfiguration], object]


@dataclass(frozen=True, slots=True)
class Change:
    """One setting's old, new and startup values, in the syntax of the configuration file."""

    before: str
    after: str
    at_start: str


class LiveSettings:
    """The current settings of one process: its startup configuration plus the changes made since."""

    def __init__(self, config: ServerConfiguration, inherited: LiveSettings | None = None) -> None:
        """Track run-time changes to `config`. `inherited` carries them over a restart after a disk error."""
        self._initial = config
        self._initial_level: str = inherited._initial_level if inherited else _log_level()
        self._checks: list[Follower] = []
        self._followers: list[Follower] = []
        self.changed: dict[str, str] = dict(inherited.changed) if inherited else {}
        """The current value, as text, of each setting that has changed since startup."""
        self.current = self._with(self.changed)
        self.refused = 0
        """The number of requests to change settings that were rejected."""

    def follow(self, apply: Follower, check: Follower | None = None) -> None:
        """Register `apply` to be called with the new settings after each change. It must not fail.

        `check` is called before each change, and may reject the change by raising `ConfigurationError`.
        """
        self._followers.append(apply)
        self._checks += filter(None, [check])
        if self.changed:
            apply(self.current)

    def change(self, values: Mapping[str, object], *, dry_run: bool = False) -> dict[str, Change]:
        """Change bookie settings atomically. A value of None restores the startup one. Raises `ConfigurationError`."""
        try:
            wanted = self.changed | _texts(values)
            wanted = {key: text for key, text in wanted.items() if values.get(key, text) is not None}
            config = self._with(wanted)
            validate(config)
            for check in self._checks:
                check(config)
        except ConfigurationError:
            self.refused += 1
            raise
        before = _written(self.current, self.changed.get(LOG_LEVEL, self._initial_level))
        after = _written(config, wanted.get(LOG_LEVEL, self._initial_level))
        initial = _written(self._initial, self._initial_level)
        changes = {key: Change(before[key], after[key], initial[key]) for key in values}
        if dry_run:
            return changes
        self.changed = {key: after[key] for key in sorted(wanted) if after[key] != initial[key]}
        self.current = self._with(self.changed)
        for key, each in changes.items():
            log.warning("%s changes from %r to %r until the next restart", key, each.before, each.after)
        if LOG_LEVEL in values:
            _set_log_level(after[LOG_LEVEL])
        for apply in self._followers:
            apply(self.current)
        return changes

    def _with(self, changed: Mapping[str, str]) -> ServerConfiguration:
        texts = {key: text for key, text in changed.items() if key != LOG_LEVEL}
        if not texts:
            return self._initial
        parsed = ServerConfiguration.from_mapping(texts, source="invalid value")
        update = {key: getattr(parsed, key) for key in texts}
        for key, value in update.items():
            if isinstance(value, int | float) and not (abs(value) <= MAX_NUMBER and math.isfinite(value)):
                raise ConfigurationError(f"invalid value: {key}={texts[key]} is out of range")
        return self._initial.model_copy(update=update)


def _texts(values: Mapping[str, object]) -> dict[str, str]:
    """Check requested setting changes and convert their values to text. Raises `ConfigurationError` naming each
    rejected setting. The message omits values, which could be secret."""
    known = {*ServerConfiguration.known_keys(), *IGNORED_KEYS}
    problems = [f"{key} can only change with a restart" for key in values if key in known and key not in LIVE_KEYS]
    for key, value in values.items():
        if key not in known and key not in LIVE_KEYS:
            near = difflib.get_close_matches(key[:100], sorted(known | LIVE_KEYS), 1, cutoff=0.8)
            problems.append(f"{key[:100]} is not a setting" + (f" (did you mean {near[0]}?)" if near else ""))
        elif not isinstance(value, str | int | float | None):
            problems.append(f"{key} needs a string, a number or a boolean")
        elif key == LOG_LEVEL and value is not None and str(value).upper() not in LOG_LEVELS:
            problems.append(f"{key} must be one of {', '.join(LOG_LEVELS)}")
    if problems:
        raise ConfigurationError("; ".join(problems))
    texts = {key: as_written(value).strip() for key, value in values.items() if value is not None}
    return {key: text.upper() if key == LOG_LEVEL else text for key, text in texts.items()}


def _written(config: ServerConfiguration, level: str) -> dict[str, str]:
    values = {key: getattr(config, key) for key in LIVE_KEYS - {LOG_LEVEL}}
    texts = {key: "" if value is None else as_written(_plain(value)) for key, value in values.items()}
    return {LOG_LEVEL: level, **texts}


def _plain(value: object) -> object:
    """Convert a whole `float` to `int`, so that a changed value of 5.0 prints the same as a default of 5."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _log_level() -> str:
    return logging.getLevelName(logging.getLogger().level)


def _set_log_level(level: str) -> None:
    logging.getLogger().setLevel(level)
    # Below WARNING, kazoo logs its requests with their credentials.
    logging.getLogger("kazoo").setLevel(max(logging.WARNING, logging.getLogger().level))
