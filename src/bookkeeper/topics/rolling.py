"""Chooses when a broker rolls a partition to a new segment (spec broker §2.3). No I/O.

Each segment stays in the metadata store as long as its records, so time alone should add few. But retention,
compaction and eviction process only completed segments, so they shorten the default age.
"""

from __future__ import annotations

from dataclasses import replace

from ..streams.policies.writing import WritePolicy
from ..streams.retention.choice import RetentionMode
from ..streams.retention.merge_choice import DELAY_SHARE
from ..streams.retention.policies import StreamPolicy
from .config_table import TOPIC_ROLL_AGE
from .configs import STREAM_ROLL_AGE, number
from .tier_settings import LocalPolicy
from .topic import Topic

SMALL_SEGMENT_BYTES = 64 << 20
"""A limit on retained bytes shrinks the default segment to no less than this, so that fast writers seldom roll."""

LEAST_LOCAL_ROLL_AGE = 600.0
"""`local.retention.ms` shortens rolling to no less than this, because an evicted segment keeps its metadata."""


def with_rolling(topic: Topic, policy: StreamPolicy, *, has_bucket: bool = False) -> StreamPolicy:
    """Return a partition's policy with the rolling that it needs."""
    local = LocalPolicy.of(topic.configs) if has_bucket else LocalPolicy()
    policy = _with_default_rolling(topic, policy, local)
    if local.ms < 0:
        return policy
    write = policy.write or WritePolicy(roll_age=TOPIC_ROLL_AGE)
    longest = max(local.ms / 1000, LEAST_LOCAL_ROLL_AGE)
    return replace(policy, write=replace(write, roll_age=min(write.roll_age or longest, longest)))


def _with_default_rolling(topic: Topic, policy: StreamPolicy, local: LocalPolicy) -> StreamPolicy:
    """Return a partition's policy with segments that suit its limits, unless the topic or the policy sets an age."""
    write = policy.write or WritePolicy(roll_age=TOPIC_ROLL_AGE)
    if topic.configs.get("segment.ms") or write.roll_age != TOPIC_ROLL_AGE:
        return policy
    age, size = STREAM_ROLL_AGE if policy.compaction else TOPIC_ROLL_AGE, write.roll_bytes
    kept_ages = [local.ms / 1000] if local.ms >= 0 else []
    kept_sizes = [local.bytes] if local.bytes >= 0 else []
    if (retention := policy.retention) is not None and retention.mode is RetentionMode.AUTO:
        if retention.max_age is not None:
            kept_ages.append(retention.max_age)
        kept = retention.max_bytes if retention.keep_bytes is None else retention.keep_bytes
        if kept is not None:
            kept_sizes.append(kept)
    if kept_ages:
        age = min(age, max(min(kept_ages) * DELAY_SHARE, STREAM_ROLL_AGE))
    if kept_sizes and size == number({}, "segment.bytes") and not topic.configs.get("segment.bytes"):
        size = min(size, max(min(kept_sizes), SMALL_SEGMENT_BYTES))
    return replace(policy, write=replace(write, roll_age=age, roll_bytes=size))
