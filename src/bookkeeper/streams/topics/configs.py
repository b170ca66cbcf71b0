"""Kafka's topic configurations, and the stream policy that they imply (spec broker §2.3). No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..policies.compaction import CompactionPolicy
from ..policies.writing import WritePolicy
from ..retention import policies
from ..retention.choice import RetentionMode, RetentionPolicy
from ..retention.policies import INHERITING, MIN_ROLL_AGE, StreamPolicy, decode_policy, encode_policy
from .errors import InvalidTopicConfigError
from .topic import Configs, Topic, has_retention

MAX_INT, MAX_LONG = (1 << 31) - 1, (1 << 63) - 1
MAX_VALUE_LENGTH = 200

LARGEST_RECORD_AT_LEVEL_0 = (1 << 20) - 20
LARGEST_RECORD = 5_000_000
"""A record's size limit: uncompressed, with key, headers and 12 bytes. It fits the default `nettyMaxFrameSizeBytes`."""

TOPIC_ROLL_AGE = 7 * 86400.0
STREAM_ROLL_AGE = 7200.0
"""The default of `WritePolicy`, and up to release 0.4.0 also that of topics."""

NUMBERS = {
    "retention.ms": (-1, -1, MAX_LONG),
    "retention.bytes": (-1, -1, MAX_LONG),
    "segment.ms": (1, int(TOPIC_ROLL_AGE * 1000), MAX_LONG),
    "segment.bytes": (1024, 1 << 30, MAX_LONG),
    "max.message.bytes": (0, 1_048_588, MAX_LONG),
    "message.timestamp.after.max.ms": (0, 3_600_000, MAX_LONG),
    "message.timestamp.before.max.ms": (0, MAX_LONG, MAX_LONG),
    "compression.gzip.level": (-1, -1, 9),
    "compression.lz4.level": (1, 9, 17),
    "compression.zstd.level": (-131_072, 3, 22),
    "delete.retention.ms": (0, 86_400_000, MAX_LONG),
    "file.delete.delay.ms": (0, 86_400_000, MAX_LONG),
    "flush.messages": (1, 1, MAX_LONG),
    "flush.ms": (0, 0, MAX_LONG),
    "index.interval.bytes": (0, 4096, MAX_INT),
    "local.retention.bytes": (-2, -2, MAX_LONG),
    "local.retention.ms": (-2, -2, MAX_LONG),
    "max.compaction.lag.ms": (1, MAX_LONG, MAX_LONG),
    "max.decompressed.message.bytes": (1, MAX_INT - 8, MAX_INT - 8),
    "message.timestamp.difference.max.ms": (0, MAX_LONG, MAX_LONG),
    "min.compaction.lag.ms": (0, 0, MAX_LONG),
    "min.insync.replicas": (1, 1, MAX_INT),
    "remote.copy.lag.bytes": (-1, -1, MAX_LONG),
    "remote.copy.lag.ms": (-1, 0, MAX_LONG),
    "segment.index.bytes": (4, 10 << 20, MAX_INT),
    "segment.jitter.ms": (0, 0, MAX_LONG),
}
"""The minimum, default and maximum of each integer. The first seven and those in `COMPACTING` have an effect."""

_BOOLEAN = "(?i)true|false", "false", "true or false"
_REPLICAS = r"\*|([0-9]+:[0-9]+(,|$))*", "", "* or a list of PARTITION:BROKER"
TEXTS = {
    "cleanup.policy": (
        "|(compact|delete)(,compact|,delete)?",
        "delete",
        "delete or compact or compact,delete or nothing",
    ),
    "message.timestamp.type": ("CreateTime|LogAppendTime", "CreateTime", "CreateTime or LogAppendTime"),
    "compression.type": ("producer|uncompressed|gzip|snappy|lz4|zstd", "producer", "producer, uncompressed or a codec"),
    "min.cleanable.dirty.ratio": (r"0|0?\.[0-9]+|1(\.0*)?|[0-9](\.[0-9]+)?[eE]-0*[1-9][0-9]*", "0.5", "0 to 1"),
    "errors.deadletterqueue.group.enable": _BOOLEAN,
    "follower.replication.throttled.replicas": _REPLICAS,
    "leader.replication.throttled.replicas": _REPLICAS,
    "message.downconversion.enable": _BOOLEAN,
    "message.format.version": (r"[0-9.]+(-IV[0-9])?", "3.0-IV1", "a version of Kafka"),
    "preallocate": _BOOLEAN,
    "remote.log.copy.disable": _BOOLEAN,
    "remote.log.delete.on.disable": _BOOLEAN,
    "remote.storage.enable": _BOOLEAN,
    "unclean.leader.election.enable": _BOOLEAN,
}
"""The pattern, default and description of each other configuration. The first two and the ratio have an effect."""

NAMES = frozenset({*NUMBERS, *TEXTS})
BOOLEANS = frozenset(name for name, kind in TEXTS.items() if kind is _BOOLEAN)
KAFKA_3 = frozenset({"message.downconversion.enable", "message.format.version", "message.timestamp.difference.max.ms"})
"""Kafka 4 refuses these, so they are reported only where they are set."""

KAFKA_4_4 = frozenset(
    {
        "errors.deadletterqueue.group.enable",
        "max.decompressed.message.bytes",
        "remote.copy.lag.bytes",
        "remote.copy.lag.ms",
    }
)
"""Earlier Kafka refuses these, so they too are reported only where they are set."""

LEVELS = {"remote.log.copy.disable": 1, "remote.log.delete.on.disable": 1} | dict.fromkeys(KAFKA_4_4, 2)
"""The feature level that introduced each later configuration. A broker below it refuses AlterConfigs for a topic whose
record has that key, even if it was reset."""

_RELEASES = "0.2.0", "0.3.0"
"""By feature level."""

RETENTION = frozenset({"retention.ms", "retention.bytes", "cleanup.policy"})
ROLLING = frozenset({"segment.ms", "segment.bytes"})
LAGS = "min.compaction.lag.ms", "max.compaction.lag.ms"
GRACE = "file.delete.delay.ms"
COMPACTING = *LAGS, "min.cleanable.dirty.ratio", "delete.retention.ms", GRACE

MANY_COPIES = 10
"""A topic gets a warning if it can be rewritten more often than this before the replaced ledgers are deleted."""

Settings = Mapping[str, Any]


def checked_configs(configs: Configs) -> dict[str, str | None]:
    """Return the configurations with their values in Kafka's spelling. Raises `InvalidTopicConfigError`."""
    for name in configs:
        if name not in NAMES:
            raise InvalidTopicConfigError(f"unknown topic configuration {name[:MAX_VALUE_LENGTH]!r}")
    return {name: None if value is None else _checked(name, value) for name, value in configs.items()}


def _checked(name: str, given: str) -> str:
    value = ",".join(map(str.strip, given.split(",")))
    if len(value) > MAX_VALUE_LENGTH:
        expected = f"at most {MAX_VALUE_LENGTH} characters"
    elif name in NUMBERS:
        low, _, high = NUMBERS[name]
        expected = f"an integer from {low} to {'2^63 - 1' if high == MAX_LONG else high}"
        if (name, value) == ("compression.gzip.level", "0"):
            expected += " other than 0"
        elif re.fullmatch("[-+]?[0-9]+", value) and low <= int(value) <= high:
            return str(int(value))
    else:
        pattern, _, expected = TEXTS[name]
        if re.fullmatch(pattern, value):
            return value.lower() if name in BOOLEANS else value
    raise InvalidTopicConfigError(f"{name}={ascii(value[:MAX_VALUE_LENGTH])[1:-1]} is invalid: expected {expected}")


def for_level(configs: Configs, level: int) -> dict[str, str | None]:
    """Return a topic's configurations with the keys that brokers of a feature level lack set to None, so that they can
    read them. Raises `InvalidTopicConfigError` if one of these keys has a non-default value."""
    unknown = sorted(name for name in configs if LEVELS.get(name, 0) > level)
    for name in unknown:
        if configs[name] not in (None, str((NUMBERS.get(name) or TEXTS[name])[1])):
            raise InvalidTopicConfigError(
                f"{name} cannot be set while a broker of release {_RELEASES[level]} runs: upgrade it first"
            )
    return {**configs, **dict.fromkeys(unknown)}


def merged_configs(old: Configs, changes: Configs) -> dict[str, str | None]:
    """Return a topic's configurations with validated changes applied. A value of None marks one that was reset."""
    resettable = old.keys() - LEVELS.keys()
    return {name: value for name, value in {**old, **changes}.items() if value is not None or name in resettable}


def config_warnings(topic: Topic) -> Iterator[str]:
    """Yield a warning for each valid configuration whose effect would surprise a user of Kafka."""
    if (size := number(topic.configs, "max.message.bytes")) > LARGEST_RECORD:
        yield f"topic {topic.name} has max.message.bytes={size}, but a record above {LARGEST_RECORD} bytes is refused"
    with suppress(InvalidTopicConfigError):
        if (policy := compaction_policy(topic)) is None:
            return
        if policy.max_lag and (copies := policy.grace / max(policy.max_lag, MIN_ROLL_AGE)) > MANY_COPIES:
            yield f"topic {topic.name} can use {copies:.0f} times its size on disk: raise {LAGS[1]} or lower {GRACE}"


def largest_record(frame: int, level: int) -> int:
    """Return the size limit of a stored record, given the ledger client's `nettyMaxFrameSizeBytes` and the lowest
    feature level of the running brokers, which must all be able to read it."""
    largest = LARGEST_RECORD if level else LARGEST_RECORD_AT_LEVEL_0
    return min(largest, frame - frame // 200 - 512)  # LZ4 can enlarge an entry


def number(configs: Configs, name: str) -> int:
    """Return the value or the default of a numeric configuration."""
    return int(configs.get(name) or NUMBERS[name][1])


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
        min_dirty_ratio=float(configs["min.cleanable.dirty.ratio"] or TEXTS["min.cleanable.dirty.ratio"][1]),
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


def configured_settings(topic: Topic, own: Settings, model: Settings, default: StreamPolicy) -> dict[str, Any]:
    """Return a partition's stream settings with the topic's retention and segment configurations applied.

    `own` holds the partition's current settings. `model` supplies the retention limits that the topic does not set:
    pass `own` for an existing partition, and the settings of partition 0 for a new one.
    """
    own = with_compaction(topic, own)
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


def default_configs(effective: StreamPolicy) -> dict[str, str]:
    """Return the default values of Kafka's topic configs, taking retention and segment limits from a stream policy."""
    values = {name: default for name, (_, default, _) in NUMBERS.items()}
    if (retention := effective.retention) is not None and retention.mode is RetentionMode.AUTO:
        values["retention.ms"] = -1 if retention.max_age is None else round(min(retention.max_age * 1000, MAX_LONG))
        values["retention.bytes"] = -1 if retention.max_bytes is None else retention.max_bytes
    if (write := effective.write) is not None:
        values["segment.ms"] = MAX_LONG if write.roll_age is None else round(min(write.roll_age * 1000, MAX_LONG))
        values["segment.bytes"] = min(write.roll_bytes or MAX_LONG, (1 << 31) - 1)
    texts = {name: default for name, (_, default, _) in TEXTS.items()}
    return {name: str(value) for name, value in (values | texts).items() if name not in KAFKA_3 | KAFKA_4_4}
