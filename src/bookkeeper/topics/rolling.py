"""Chooses when a broker rolls a partition to a new segment (spec broker §2.3). No I/O.

Each segment stays in the metadata store as long as its records, so time alone should add few. But retention and
compaction process only completed segments, so they shorten the default age.
"""

from __future__ import annotations

from dataclasses import replace

from ..streams.policies.writing import WritePolicy
from ..streams.retention.choice import RetentionMode
from ..streams.retention.merge_choice import DELAY_SHARE
from ..streams.retention.policies import StreamPolicy
from .config_table import TOPIC_ROLL_AGE
from .configs import STREAM_ROLL_AGE, number
from .topic import Topic

SMALL_SEGMENT_BYTES = 64 << 20
"""A limit on retained bytes shrinks the default segment to no less than this, so that fast writers seldom roll."""


def with_rolling(topic: Topic, policy: StreamPolicy) -> StreamPolicy:
    """Return a partition's policy with the rolling that it needs, unless the topic or the policy sets an age."""
    write = policy.write or WritePolicy(roll_age=TOPIC_ROLL_AGE)
    if topic.configs.get("segment.ms") or write.roll_age != TOPIC_ROLL_AGE:
        return policy
    age, size = STREAM_ROLL_AGE if policy.compaction else TOPIC_ROLL_AGE, write.roll_bytes
    if (retention := policy.retention) is not None and retention.mode is RetentionMode.AUTO:
        if retention.max_age is not None:
            age = min(age, max(retention.max_age * DELAY_SHARE, STREAM_ROLL_AGE))
        kept = retention.max_bytes if retention.keep_bytes is None else retention.keep_bytes
        if kept is not None and size == number({}, "segment.bytes") and not topic.configs.get("segment.bytes"):
            size = min(size, max(kept, SMALL_SEGMENT_BYTES))
    return replace(policy, write=replace(write, roll_age=age, roll_bytes=size))
