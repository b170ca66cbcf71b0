"""Kafka topics and consumer groups as they are stored in a namespace (spec broker §2, §5).

Nothing here needs a running broker or the `broker` extra, so tools and Spark use it directly:

    topics = Topics(namespace)
    for topic in await topics.list():
        print(topic.name, topic.streams, await partition_offsets(namespace, topic))
    for name, group in (await read_groups(namespace)).items():
        print(name, await group_lag(namespace, group))
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .catalog import Topics
    from .errors import (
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
    from .groups import CommittedOffset, StoredGroup, StoredMember, read_groups
    from .members import Node, read_brokers
    from .offsets import Lag, Offsets, Progress, group_lag, group_progress, groups_lag, partition_offsets
    from .topic import Topic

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


def __getattr__(name: str) -> Any:
    """Import on first use, so that Spark's planning processes can check a topic's name without loading the client."""
    for home in ("errors", "topic", "members", "catalog", "groups", "offsets") if name in __all__ else ():
        if hasattr(module := importlib.import_module(f".{home}", __name__), name):
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
