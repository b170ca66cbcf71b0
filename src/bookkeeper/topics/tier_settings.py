"""Kafka's settings for tiered storage, and what they mean in a cluster with a bucket (spec broker §2.9). No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple, Self

from ..metadata.cluster_state.tier_record import NEVER
from .config_table import SETTINGS, Effect, names_for
from .errors import InvalidTopicConfigError
from .topic import Configs, Topic

REMOTE_STORAGE = "remote.storage.enable"
LOCAL_MS = "local.retention.ms"
LOCAL_BYTES = "local.retention.bytes"
TIERING = frozenset(names_for(Effect.TIERING))

UNLIMITED = -1
CLUSTER_DEFAULT = -2

_TOTAL_LIMITS = {LOCAL_MS: "retention.ms", LOCAL_BYTES: "retention.bytes"}
_IGNORED = [name for name in SETTINGS if name.startswith(("remote.log.", "remote.copy.lag."))]


class LocalPolicy(NamedTuple):
    """How long the bookies keep a topic's uploaded segments."""

    pinned: bool = False
    ms: int = CLUSTER_DEFAULT
    bytes: int = CLUSTER_DEFAULT

    @classmethod
    def of(cls, configs: Configs) -> Self:
        if configs.get(REMOTE_STORAGE) == "false":
            return cls(pinned=True)
        return cls(ms=_limit(configs, LOCAL_MS, CLUSTER_DEFAULT), bytes=_limit(configs, LOCAL_BYTES, CLUSTER_DEFAULT))

    def evict_ms(self, *, completed_ms: int, newer_bytes: int) -> int | None:
        """Return when a segment is due, given the size of the completed ones after it. None is the default time."""
        is_beyond_size = 0 <= self.bytes <= newer_bytes
        if is_beyond_size:
            return completed_ms  # any past time would do, and every leader derives the same one
        if self.ms == UNLIMITED:
            return NEVER
        if self.ms == CLUSTER_DEFAULT:
            return None
        return min(completed_ms + self.ms, NEVER)


def _limit(configs: Configs, name: str, default: int) -> int:
    """Return a numeric setting. An invalid one counts as absent, because early releases stored any text."""
    text = configs.get(name) or ""
    return max(int(text), CLUSTER_DEFAULT) if text.removeprefix("-").isdecimal() else default


def depends_on_bucket(configs: Configs) -> bool:
    """Return whether the validity of these configurations, or their warnings, depend on the cluster having a bucket."""
    return any(configs.get(name) is not None for name in TIERING)


def check_local_limits(configs: Configs, changed: Collection[str]) -> None:
    """Raise `InvalidTopicConfigError` if a change makes a local limit exceed the total one, as Kafka does."""
    if LocalPolicy.of(configs).pinned:
        return
    for local_name, total_name in _TOTAL_LIMITS.items():
        local = _limit(configs, local_name, CLUSTER_DEFAULT)
        total = _limit(configs, total_name, UNLIMITED)
        is_affected = not {local_name, total_name, REMOTE_STORAGE}.isdisjoint(changed)
        exceeds_total = total >= 0 and (local == UNLIMITED or local > total)
        if is_affected and exceeds_total:
            raise InvalidTopicConfigError(
                f"{local_name}={local} is invalid: expected -2, or 0 to {total_name}, which is {total}"
            )


def tier_warnings(topic: Topic, *, has_bucket: bool) -> Iterator[str]:
    """Yield a warning for each setting of tiered storage that does something else than in Kafka."""
    if has_bucket and LocalPolicy.of(topic.configs).pinned:
        yield (
            f"topic {topic.name} has {REMOTE_STORAGE}=false, but is still uploaded to the bucket, for recovery: "
            "the setting only keeps its records on the bookies too"
        )
    for name in _IGNORED:
        value = topic.configs.get(name)
        if value not in (None, str(SETTINGS[name].default)):
            yield f"topic {topic.name} has {name}={value}, which has no effect: a bucket gets every completed segment"
