"""Kafka's broker settings that this broker lacks, and that it must not ignore. No I/O.

Without their effect, records would be kept longer, deleted earlier, accepted or replicated less than the operator
expects. Kafka's other settings, such as its numbers of threads, are ignored.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable
from typing import NamedTuple

from ..errors import ConfigurationError
from ..topics.config_table import MAX_LONG, SETTINGS
from ..topics.replicas import DEFAULT_ACKS, DEFAULT_COPIES

_NAMESPACE_RETENTION = (
    "set retention.ms or retention.bytes on each topic. `bookkeeper stream policy --default` sets a limit for all "
    "topics and streams of the namespace"
)
_NAMESPACE_QUORUMS = "set the namespace's quorums with `bookkeeper stream policy --default`"

_DECIDE_ABOUT_DATA = (
    "delete.topic.enable",
    "default.replication.factor",
    "log.cleaner.enable",
    "offsets.retention.minutes",
    "producer.id.expiration.ms",
    "transactional.id.expiration.ms",
)
"""Settings that this broker has. A misspelled one must not be ignored either."""

_SIMILARITY = 0.93
"""One or two wrong letters. Kafka has unrelated settings whose names are nearly as similar."""


class _Unsupported(NamedTuple):
    holds: Callable[[str], bool]
    """Whether the broker behaves as this value asks in any case."""
    remedy: str


def _equal_to(wanted: object, remedy: str) -> _Unsupported:
    return _Unsupported(lambda value: value.lower() == str(wanted).lower(), remedy)


def _at_most(limit: int, remedy: str) -> _Unsupported:
    return _Unsupported(lambda value: value.isdecimal() and int(value) <= limit, remedy)


def _topic_default(name: str) -> _Unsupported:
    return _equal_to(SETTINGS[name].default, f"set {name} on each topic")


_UNSUPPORTED = {
    "log.retention.ms": _equal_to(-1, _NAMESPACE_RETENTION),
    "log.retention.minutes": _equal_to(-1, _NAMESPACE_RETENTION),
    "log.retention.hours": _equal_to(-1, _NAMESPACE_RETENTION),
    "log.retention.bytes": _equal_to(-1, _NAMESPACE_RETENTION),
    "log.cleanup.policy": _topic_default("cleanup.policy"),
    "log.roll.ms": _topic_default("segment.ms"),
    "log.roll.hours": _equal_to(int(SETTINGS["segment.ms"].default) // 3_600_000, "set segment.ms on each topic"),
    "log.cleaner.delete.retention.ms": _topic_default("delete.retention.ms"),
    "log.cleaner.min.compaction.lag.ms": _topic_default("min.compaction.lag.ms"),
    "log.cleaner.max.compaction.lag.ms": _topic_default("max.compaction.lag.ms"),
    "message.max.bytes": _topic_default("max.message.bytes"),
    "log.message.timestamp.type": _topic_default("message.timestamp.type"),
    "log.message.timestamp.after.max.ms": _topic_default("message.timestamp.after.max.ms"),
    "log.message.timestamp.before.max.ms": _topic_default("message.timestamp.before.max.ms"),
    "log.message.timestamp.difference.max.ms": _equal_to(
        MAX_LONG, "set message.timestamp.before.max.ms and message.timestamp.after.max.ms on each topic"
    ),
    "min.insync.replicas": _at_most(DEFAULT_ACKS, f"set it on each topic, or {_NAMESPACE_QUORUMS}"),
    "offsets.topic.replication.factor": _at_most(DEFAULT_COPIES, _NAMESPACE_QUORUMS),
    "transaction.state.log.replication.factor": _at_most(DEFAULT_COPIES, _NAMESPACE_QUORUMS),
    "transaction.state.log.min.isr": _at_most(DEFAULT_ACKS, _NAMESPACE_QUORUMS),
    "remote.log.storage.system.enable": _equal_to(False, "plan the bookies' disks for all retained records"),
}


def check_ignorable(key: str, value: object) -> None:
    """Raise `ConfigurationError` if a setting that the broker does not know is unsafe to ignore."""
    text = str(value).strip()
    if not text:
        return
    if key in _UNSUPPORTED:
        if _UNSUPPORTED[key].holds(text):
            return
        raise ConfigurationError(
            f"the setting {key}={text} would have no effect: remove it, and {_UNSUPPORTED[key].remedy}"
        )
    intended = difflib.get_close_matches(key, [*_DECIDE_ABOUT_DATA, *_UNSUPPORTED], 1, _SIMILARITY)
    if intended:
        if intended[0] in _UNSUPPORTED:
            check_ignorable(intended[0], text)  # correcting the name would not help
        raise ConfigurationError(f"there is no setting {key}; did you mean {intended[0]}?")
