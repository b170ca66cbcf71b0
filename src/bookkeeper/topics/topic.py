"""A topic, and the record that lists all topics of a namespace (spec broker §2.1). No I/O."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple

from ..errors import StreamMetadataError
from ..record_format import RecordFormat, Style
from ..streams.catalog import layout
from ..streams.catalog.paths import GROUP_LOGS
from .errors import InvalidTopicError

DIRECTORY = layout.KAFKA.name
NO_LEADER = -1

OFFSETS_TOPIC = GROUP_LOGS
"""Holds the consumer groups. Its records are not in Kafka's format, so clients do not see it."""

_COMPACTION_ENABLED = "compaction.enabled"
"""Stored among the configurations, because release 0.2.0 refuses or drops a new field elsewhere in the topic list."""

_ENFORCED_FACTOR = "enforced.replication.factor"
_ENFORCED_MIN_INSYNC = "enforced.min.insync.replicas"
"""Likewise stored among the configurations, which release 0.7.0 preserves."""

_FIRST_STREAM = "adopted.stream"
"""Marks an adopted stream that has gained partitions, which is stored with the origin `created`. Earlier releases then
fail to find the stream `NAME/0`. With the origin `stream`, they would silently take `NAME` for every partition."""

_NO_CLEANUP = "none"
"""Stored for an empty `cleanup.policy`. Earlier releases take that for `delete`, but delete nothing with this."""

_NAME = re.compile(r"[a-zA-Z0-9_-][a-zA-Z0-9._-]{0,248}")

Configs = Mapping[str, str | None]
"""A topic's own configurations. None marks one that was set and later reset to its default."""


class Origin(StrEnum):
    """How a topic came to exist."""

    CREATED = "created"
    """Created as a topic, with the streams `NAME/0`, `NAME/1` and so on."""
    STREAMS = "streams"
    """Adopted from existing streams with such names."""
    STREAM = "stream"
    """Adopted from the existing stream `NAME`, which is its partition 0. Added partitions are `NAME/1` and so on."""


class State(StrEnum):
    """A topic's lifecycle state: ready, being created or changed, or being deleted."""

    READY = "ready"
    CHANGING = "changing"
    """Streams have yet to be created, or their policies updated. Existing partitions are served meanwhile."""
    DELETING = "deleting"


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic. Each partition is a stream, and a record's offset is its sequence id."""

    name: str
    id: str
    """32 hexadecimal digits, which differ for a topic that is created again. Empty until a broker adopts a stream."""
    partitions: int
    """The number of partitions in service: 0 while the topic is being created or deleted."""
    leaders: tuple[int, ...]
    """The node id of each partition's broker, or -1. Includes partitions that are still being created."""
    configs: Configs = field(default_factory=dict)
    origin: Origin = Origin.CREATED
    state: State = State.READY
    compaction_enabled: bool = False
    """Whether `cleanup.policy=compact` takes effect. It is False if that was set under release 0.2.0."""
    leader_epochs: tuple[int, ...] = ()
    """The assignment epoch in which each partition got its leader. It omits the last partitions until they have one,
    and all of them after release 0.6.0 has rewritten the topic."""
    enforced_factor: int | None = None
    """The replication factor, if it is above 3 and its new records get that many copies."""
    enforced_min_insync: int | None = None
    """`min.insync.replicas`, if it is above 2 and its new records are acknowledged only with that many copies."""

    def stream(self, partition: int) -> str:
        """Return the name of a partition's stream."""
        return self.name if self.origin is Origin.STREAM and not partition else f"{self.name}/{partition}"

    @property
    def streams(self) -> list[str]:
        """The stream of each partition, in order."""
        return [self.stream(partition) for partition in range(self.partitions)]

    def offline(self, brokers: Container[int]) -> list[int]:
        """Return the partitions whose leader is not running, given the node ids of the running brokers."""
        return [index for index in range(self.partitions) if self.leaders[index] not in brokers]

    @property
    def adopted(self) -> bool:
        return self.origin is not Origin.CREATED

    @property
    def grown(self) -> bool:
        """Whether the topic was adopted from one stream, and has or is getting more partitions."""
        return self.origin is Origin.STREAM and len(self.leaders) > 1

    @property
    def compacted(self) -> bool:
        """Whether `cleanup.policy` is `compact` without `delete`, so that retention does not apply."""
        return self.requests_compaction and not has_retention(self)

    @property
    def requests_compaction(self) -> bool:
        """Whether `cleanup.policy` includes `compact`."""
        return "compact" in (self.configs.get("cleanup.policy") or "")

    @property
    def compacts(self) -> bool:
        """Whether superseded records are removed, and new records need a key."""
        return self.compaction_enabled and self.requests_compaction

    @property
    def awaits_compaction(self) -> bool:
        """Whether the topic requests compaction, but keeps every record until an operator enables it."""
        return self.requests_compaction and not self.compaction_enabled


def with_leaders_of(topic: Topic, other: Topic) -> Topic:
    """Return `topic` with the leaders and leader epochs that its partitions have in `other`."""
    size = len(topic.leaders)
    leaders = other.leaders[:size] + topic.leaders[len(other.leaders) :]
    return replace(topic, leaders=leaders, leader_epochs=other.leader_epochs[:size])


def when_ready(topic: Topic) -> Topic:
    """Return a topic as it is once its pending change is complete."""
    return replace(topic, partitions=len(topic.leaders), state=State.READY)


def same_but_for_leaders(one: Topic | None, other: Topic | None) -> bool:
    """Return whether both topics exist, and differ at most in which brokers lead their partitions."""
    return one is not None and other is not None and with_leaders_of(one, other) == other


def has_retention(topic: Topic) -> bool:
    """Return whether a topic's `cleanup.policy` includes `delete`, as the default does."""
    return (policy := topic.configs.get("cleanup.policy")) is None or "delete" in policy


def adopted_id(name: str, marker: bytes) -> str:
    """Derive the id of a topic made from an existing stream, by hashing the topic's name and the stream's random id."""
    return hashlib.sha256(name.encode() + marker).hexdigest()[:32]


def is_topic_name(name: str) -> bool:
    """Return whether Kafka clients may use this topic name."""
    return _NAME.fullmatch(name) is not None and name != OFFSETS_TOPIC


def check_topic_name(name: str) -> None:
    """Raise `InvalidTopicError` unless clients may use this name."""
    if not is_topic_name(name):
        raise InvalidTopicError(
            f"{name[:260]!r} is not a valid topic name: use up to 249 ASCII letters, digits, '.', '_' and '-', do not "
            f"start with '.', and do not use {OFFSETS_TOPIC}"
        )


class _TopicList(NamedTuple):
    topics: dict[str, tuple[str, int, tuple[int, ...], dict[str, Any], Origin, State]]


_FORMAT = RecordFormat(_TopicList, "topic list", Style.SORTED, StreamMetadataError)


def _stored_configs(topic: Topic) -> dict[str, Any]:
    configs = dict(topic.configs)
    if configs.get("cleanup.policy") == "":
        configs["cleanup.policy"] = _NO_CLEANUP
    if topic.grown:
        configs[_FIRST_STREAM] = "true"
    if topic.enforced_factor is not None:
        configs[_ENFORCED_FACTOR] = str(topic.enforced_factor)
    if topic.enforced_min_insync is not None:
        configs[_ENFORCED_MIN_INSYNC] = str(topic.enforced_min_insync)
    return configs | {_COMPACTION_ENABLED: "true"} if topic.compaction_enabled else configs


def encode_topics(topics: Mapping[str, Topic]) -> bytes:
    rows = {}
    for name, topic in topics.items():
        origin = Origin.CREATED if topic.grown else topic.origin
        rows[name] = topic.id, topic.partitions, topic.leaders, _stored_configs(topic), origin, topic.state
    return _FORMAT.encode(_TopicList(rows))


def decode_topics(data: bytes, path: str) -> dict[str, Topic]:
    """Parse the record that lists all topics. Raises `StreamMetadataError`."""
    topics, rows = {}, _FORMAT.decode(data, path).topics if data else {}
    for name, (topic_id, partitions, leaders, configs, origin, state) in rows.items():
        enabled = configs.pop(_COMPACTION_ENABLED, None) == "true"
        if configs.get("cleanup.policy") == _NO_CLEANUP:
            configs["cleanup.policy"] = ""
        grown = configs.pop(_FIRST_STREAM, None) == "true"
        topics[name] = Topic(
            name,
            topic_id,
            partitions,
            leaders,
            configs,
            Origin.STREAM if grown else origin,
            state,
            enabled,
            enforced_factor=_pop_number(configs, _ENFORCED_FACTOR),
            enforced_min_insync=_pop_number(configs, _ENFORCED_MIN_INSYNC),
        )
    return topics


def _pop_number(configs: dict[str, Any], key: str) -> int | None:
    text = str(configs.pop(key, ""))
    return int(text) if text.isdecimal() else None


DESCRIPTION = "topic"
"""The key in a partition's settings that describes its topic. Labels copy it, so that a restore finds new topics."""

_DESCRIPTION = RecordFormat(
    Topic,
    "topic description",
    Style.SORTED,
    StreamMetadataError,
    optional=["enforced_factor", "enforced_min_insync"],
    transient=["leaders", "state", "leader_epochs"],
)


def describe_topic(topic: Topic) -> str:
    """Encode a topic as it is once its pending change is finished, without its leaders."""
    return _DESCRIPTION.encode(replace(topic, partitions=len(topic.leaders), configs=dict(topic.configs))).decode()


def described_topic(stream: str, settings: Mapping[str, Any]) -> Topic | None:
    """Return the topic in a stream's settings, unless the stream was renamed since. Raises `StreamMetadataError`."""
    if not isinstance(text := settings.get(DESCRIPTION), str):
        return None
    topic = _DESCRIPTION.decode(text.encode(), stream, leaders=())
    index = stream.removeprefix(f"{topic.name}/")
    is_partition = stream == topic.stream(int(index) if index.isdecimal() and index != stream else 0)
    return replace(topic, leaders=(NO_LEADER,) * topic.partitions) if is_partition else None
