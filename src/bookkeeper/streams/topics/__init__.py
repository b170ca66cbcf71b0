"""Kafka topics and consumer groups as they are stored in a namespace (spec broker §2, §5).

Nothing here needs a running broker or the `broker` extra, so tools and Spark use it directly:

    topics = Topics(namespace)
    for topic in await topics.list():
        print(topic.name, topic.streams, await partition_offsets(namespace, topic))
    for name, group in (await read_groups(namespace)).items():
        print(name, await group_lag(namespace, group))
"""

from ...topics.catalog import Topics
from ...topics.errors import (
    GroupNotFoundError,
    InvalidPartitionsError,
    InvalidTopicConfigError,
    InvalidTopicError,
    OldBrokerError,
    TopicError,
    TopicExistsError,
    TopicLimitError,
    TopicNotFoundError,
)
from ...topics.groups import CommittedOffset, StoredGroup, StoredMember, read_groups
from ...topics.members import Node, read_brokers
from ...topics.offsets import Lag, Offsets, Progress, group_lag, group_progress, groups_lag, partition_offsets
from ...topics.topic import Topic

__all__ = [
    "CommittedOffset",
    "GroupNotFoundError",
    "InvalidPartitionsError",
    "InvalidTopicConfigError",
    "InvalidTopicError",
    "Lag",
    "Node",
    "Offsets",
    "OldBrokerError",
    "Progress",
    "StoredGroup",
    "StoredMember",
    "Topic",
    "TopicError",
    "TopicExistsError",
    "TopicLimitError",
    "TopicNotFoundError",
    "Topics",
    "group_lag",
    "group_progress",
    "groups_lag",
    "partition_offsets",
    "read_brokers",
    "read_groups",
]
