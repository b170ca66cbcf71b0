"""Validates topic configurations, and derives the stream policy that they imply (spec broker §2.3). No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..streams.policies.compaction import CompactionPolicy
from ..streams.policies.quorums import MIN_QUORUMS
from ..streams.policies.writing import WritePolicy
from ..streams.retention import policies
from ..streams.retention.choice import RetentionMode, RetentionPolicy
from ..streams.retention.policies import INHERITING, MIN_ROLL_AGE, StreamPolicy, decode_policy, encode_policy
from .config_table import MAX_LONG, SETTINGS, TOPIC_ROLL_AGE, Effect, Kind, names_for
from .errors import InvalidTopicConfigError
from .replicas import min_quorums
from .tier_settings import LOCAL_BYTES, LOCAL_MS, REMOTE_STORAGE, check_local_limits, tier_warnings
from .topic import Configs, Topic, has_retention

MAX_VALUE_LENGTH = 200

LARGEST_RECORD = 5_000_000
"""A record's size limit: uncompressed, with key, headers and 12 bytes. It fits the default `nettyMaxFrameSizeBytes`."""

STREAM_ROLL_AGE = 7200.0
"""The default of `WritePolicy`, and up to release 0.4.0 also that of topics."""

RETENTION, ROLLING = frozenset(names_for(Effect.RETENTION)), frozenset(names_for(Effect.ROLLING))
COMPACTING = names_for(Effect.COMPACTION)
LAGS = "min.compaction.lag.ms", "max.compaction.lag.ms"
GRACE = "file.delete.delay.ms"

MANY_COPIES = 10
"""A topic gets a warning if it can be rewritten more often than this before the replaced ledgers are deleted."""

Settings = Mapping[str, Any]


def checked_configs(configs: Configs) -> dict[str, str | None]:
    """Return the configurations with their values in Kafka's spelling. Raises `InvalidTopicConfigError`."""
    for name in configs:
        if name not in SETTINGS:
            raise InvalidTopicConfigError(f"unknown topic configuration {name[:MAX_VALUE_LENGTH]!r}")
    return {name: None if value is None else _checked(name, str(value)) for name, value in configs.items()}


def _checked(name: str, given: str) -> str:
    value = ",".join(map(str.strip, given.split(",")))
    kind, valid, expected = SETTINGS[name].values
    if len(value) > MAX_VALUE_LENGTH:
        expected = f"at most {MAX_VALUE_LENGTH} characters"
    elif (name, value) == ("compression.gzip.level", "0"):
        expected += " other than 0"
    elif isinstance(valid, range):
        if re.fullmatch("[-+]?[0-9]+", value) and int(value) in valid:
            return str(int(value))
    elif re.fullmatch(valid, value):
        return value.lower() if kind is Kind.BOOLEAN else value
    raise InvalidTopicConfigError(f"{name}={ascii(value[:MAX_VALUE_LENGTH])[1:-1]} is invalid: expected {expected}")


def unsupported_configs(configs: Configs, *, has_bucket: bool) -> dict[str, str]:
    """Return the reason for each of a topic's configurations that promises what no broker does here."""
    reasons = {}
    if configs.get(REMOTE_STORAGE) == "true" and not has_bucket:
        reasons[REMOTE_STORAGE] = "the cluster has no bucket; set one with `bookkeeper tier enable URL`"
        for name in LOCAL_MS, LOCAL_BYTES:
            if _is_below(configs.get(name), MAX_LONG):
                reasons[name] = "the cluster has no bucket, so only retention.ms and retention.bytes free the disks"
    if _is_below(configs.get("message.timestamp.difference.max.ms"), MAX_LONG):
        reasons["message.timestamp.difference.max.ms"] = (
            "Kafka 4 has replaced it with message.timestamp.before.max.ms and message.timestamp.after.max.ms"
        )
    if _is_below(configs.get("max.decompressed.message.bytes"), LARGEST_RECORD):
        reasons["max.decompressed.message.bytes"] = f"the limit of an uncompressed record is {LARGEST_RECORD} bytes"
    return reasons


def _is_below(value: str | None, limit: int) -> bool:
    return value is not None and value.isdecimal() and int(value) < limit


def check_supported(configs: Configs, changed: Collection[str], *, has_bucket: bool) -> None:
    """Raise `InvalidTopicConfigError` if one of the `changed` configurations would not have its effect."""
    if has_bucket:
        check_local_limits(configs, changed)
    for name, reason in unsupported_configs(configs, has_bucket=has_bucket).items():
        if name in changed:
            raise InvalidTopicConfigError(f"{name}={configs[name]} is not supported, so omit it: {reason}")


def merged_configs(old: Configs, changes: Configs) -> dict[str, str | None]:
    """Return a topic's configurations with validated changes applied. A value of None marks one that was reset."""
    return {name: value for name, value in {**old, **changes}.items() if value is not None or name in old}


def config_warnings(topic: Topic, *, has_bucket: bool = False) -> Iterator[str]:
    """Yield a warning for each valid configuration whose effect would surprise a user of Kafka."""
    yield from tier_warnings(topic, has_bucket=has_bucket)
    if (size := number(topic.configs, "max.message.bytes")) > LARGEST_RECORD:
        yield f"topic {topic.name} has max.message.bytes={size}, but a record above {LARGEST_RECORD} bytes is refused"
    with suppress(InvalidTopicConfigError):
        if (policy := compaction_policy(topic)) is None:
            return
        if policy.max_lag and (copies := policy.grace / max(policy.max_lag, MIN_ROLL_AGE)) > MANY_COPIES:
            yield f"topic {topic.name} can use {copies:.0f} times its size on disk: raise {LAGS[1]} or lower {GRACE}"


def largest_record(frame: int) -> int:
    """Return the size limit of a stored record, given the ledger client's `nettyMaxFrameSizeBytes`."""
    return min(LARGEST_RECORD, frame - frame // 200 - 512)  # LZ4 can enlarge an entry


def number(configs: Configs, name: str) -> int:
    """Return the value or the default of a numeric configuration."""
    return int(configs.get(name) or SETTINGS[name].default)


def check_lags(configs: Configs) -> None:
    """Raise `InvalidTopicConfigError` if the minimum compaction lag exceeds the maximum."""
    lags = checked_configs({name: configs.get(name) for name in LAGS})
    low, high = (number(lags, name) for name in LAGS)
    if low > high:
        raise InvalidTopicConfigError(f"{LAGS[0]}={low} is invalid: expected at most {LAGS[1]}, which is {high}")


def compaction_policy(topic: Topic) -> CompactionPolicy | None:
    """Return a topic's compaction policy, or None if the topic is not compacted. Raises `InvalidTopicConfigError` for
    an invalid stored configuration, which is possible because release 0.2.0 did not validate these values."""
    if not topic.compacts:
        return None
    try:
        check_lags(configs := checked_configs({name: topic.configs.get(name) for name in COMPACTING}))
    except InvalidTopicConfigError as error:
        raise InvalidTopicConfigError(f"{error}; correct it with `bookkeeper topic alter {topic.name}`") from None
    min_lag, max_lag = (number(configs, name) for name in LAGS)
    return CompactionPolicy(
        min_lag=min_lag / 1000,
        max_lag=None if max_lag == MAX_LONG else max_lag / 1000,
        min_dirty_ratio=float(configs["min.cleanable.dirty.ratio"] or SETTINGS["min.cleanable.dirty.ratio"].default),
        delete_retention=number(configs, "delete.retention.ms") / 1000,
        grace=number(configs, GRACE) / 1000,
    )


def with_compaction(topic: Topic, own: Settings) -> Settings:
    """Return a partition's stream settings (`own`) with the topic's compaction policy applied, if the topic has
    compaction enabled. If that policy is invalid, the result has no compaction policy."""
    if not topic.compaction_enabled:
        return own
    settings = {key: value for key, value in own.items() if key != policies.COMPACTION}
    with suppress(InvalidTopicConfigError):
        settings[policies.LAST_GRACE] = number(checked_configs({GRACE: topic.configs.get(GRACE)}), GRACE) / 1000
        settings |= encode_policy(StreamPolicy(compaction=compaction_policy(topic)), {})
    return settings


def _with_min_quorums(topic: Topic, own: Settings) -> Settings:
    settings = {key: value for key, value in own.items() if key != MIN_QUORUMS}
    quorums = min_quorums(topic)
    if quorums is not None:
        settings[MIN_QUORUMS] = quorums._asdict()
    return settings


def configured_settings(topic: Topic, own: Settings, model: Settings, default: StreamPolicy) -> dict[str, Any]:
    """Return a partition's stream settings with the topic's retention and segment configurations applied.

    `own` holds the partition's current settings. `model` supplies the retention limits that the topic does not set:
    pass `own` for an existing partition, and the settings of partition 0 for a new one.
    """
    own = _with_min_quorums(topic, with_compaction(topic, own))
    configs, policy, inherits = topic.configs, decode_policy(own, topic.name), False
    if RETENTION & configs.keys():
        before = None if _inherits(topic, model) else decode_policy(model, topic.name).retention
        policy, inherits = replace(policy, retention=_retention(topic, before)), before is None
    if configs.get("cleanup.policy") is not None and not topic.requests_compaction:
        policy = replace(policy, compaction=None)  # also one that was set natively
    if ROLLING & configs.keys():
        roll_age = max(number(configs, "segment.ms") / 1000, MIN_ROLL_AGE)
        write = policy.write or default.write or WritePolicy()
        policy = replace(policy, write=replace(write, roll_age=roll_age, roll_bytes=number(configs, "segment.bytes")))
    settings = encode_policy(policy, {key: value for key, value in own.items() if key != INHERITING})
    return (
        settings | {INHERITING: [topic.id, settings[policies.RETENTION]]} if inherits and policy.retention else settings
    )


def _inherits(topic: Topic, settings: Settings) -> bool:
    """Return whether a partition uses the namespace's retention limits where its topic sets none. A renamed stream does
    not: it becomes a new topic without the old configurations, so it keeps its stored limits."""
    group = settings.get(policies.RETENTION)
    return group is None or settings.get(INHERITING) == [topic.id, group]


def _retention(topic: Topic, before: RetentionPolicy | None) -> RetentionPolicy | None:
    """Convert a topic's Kafka retention configurations to a stream retention policy, or None if it sets none.

    Limits that the topic does not set come from `before`, the policy already stored for the stream.
    """
    configs = topic.configs
    if not has_retention(topic):
        return RetentionPolicy()
    if not any(map(configs.get, RETENTION - {"cleanup.policy"} if before is None else RETENTION)):
        return None
    age, sizes = _limits(before)
    if "retention.ms" in configs:
        age = None if (millis := number(configs, "retention.ms")) == -1 else millis / 1000
    if "retention.bytes" in configs:
        size, segment = number(configs, "retention.bytes"), max(number(configs, "segment.bytes"), 1 << 30)
        sizes = (None, None) if size == -1 else (size + segment, size)
    return _limited(before or RetentionPolicy(), age, *sizes)


def _limits(policy: RetentionPolicy | None) -> tuple[float | None, tuple[int | None, int | None]]:
    if policy is None or policy.mode is not RetentionMode.AUTO:
        return None, (None, None)
    return policy.max_age, (policy.max_bytes, policy.keep_bytes)


def _limited(policy: RetentionPolicy, age: float | None, most: int | None, least: int | None) -> RetentionPolicy:
    if age is None and most is None:
        return RetentionPolicy()
    return replace(policy, mode=RetentionMode.AUTO, max_age=age, max_bytes=most, keep_bytes=least)


def upgraded_settings(topic: Topic, own: Settings) -> Settings:
    """Return a partition's settings with a size limit from release 0.2.0 migrated. That release stored only
    `retention.bytes + segment.bytes`, so the exact `retention.bytes` is added as `keep_bytes`."""
    retention, size = decode_policy(own, topic.name).retention, number(topic.configs, "retention.bytes")
    if retention is None or size in (-1, retention.keep_bytes) or not has_retention(topic):
        return own
    if retention.max_bytes != size + number(topic.configs, "segment.bytes"):
        return own
    others = {key: value for key, value in own.items() if key != INHERITING}
    return others | {policies.RETENTION: own[policies.RETENTION] | {"keep_bytes": size}}


def effective_policy(topic: Topic, own: Settings, default: Settings) -> StreamPolicy:
    """Return a partition's stream policy, combining topic configs, stream settings and namespace defaults."""
    own = with_compaction(topic, upgraded_settings(topic, own))
    policy, configs = decode_policy({**default, **own}, topic.name), topic.configs
    stored_default = ROLLING & configs.keys() and not configs.get("segment.ms")
    if stored_default and policy.write is not None and policy.write.roll_age == STREAM_ROLL_AGE:  # by release 0.4.0
        policy = replace(policy, write=replace(policy.write, roll_age=TOPIC_ROLL_AGE))
    if policy.retention is None or policies.RETENTION not in own or not has_retention(topic):
        return policy
    retention = policy.retention
    if _inherits(topic, own):
        age, sizes = _limits(retention)
        default_age, default_sizes = _limits(inherited := decode_policy(default, "the namespace").retention)
        retention = replace(retention, min_segments=inherited.min_segments if inherited else 0)
        age = age if configs.get("retention.ms") else default_age
        retention = _limited(retention, age, *(sizes if configs.get("retention.bytes") else default_sizes))
    return replace(policy, retention=retention)


def new_policy(topic: Topic, default: Settings) -> StreamPolicy:
    """Return the stream policy of a new topic's partitions, given the namespace's settings."""
    return effective_policy(topic, configured_settings(topic, {}, {}, decode_policy(default, "the namespace")), default)


def default_configs(effective: StreamPolicy, *, has_bucket: bool = False) -> dict[str, str]:
    """Return the default values of Kafka's topic configs, taking retention and segment limits from a stream policy."""
    values = {name: setting.default for name, setting in SETTINGS.items() if setting.portable}
    if has_bucket:
        values[REMOTE_STORAGE] = "true"
    if (retention := effective.retention) is not None and retention.mode is RetentionMode.AUTO:
        values["retention.ms"] = -1 if retention.max_age is None else round(min(retention.max_age * 1000, MAX_LONG))
        values["retention.bytes"] = -1 if retention.max_bytes is None else retention.max_bytes
    if (write := effective.write) is not None:
        values["segment.ms"] = MAX_LONG if write.roll_age is None else round(min(write.roll_age * 1000, MAX_LONG))
        values["segment.bytes"] = min(write.roll_bytes or MAX_LONG, (1 << 31) - 1)
    return {name: str(value) for name, value in values.items()}
