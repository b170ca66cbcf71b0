"""Keeps stream operations from hiding records from a topic's readers, or breaking the topic (spec broker §2.8)."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from dataclasses import replace

from ..errors import BookKeeperError, ConfigurationError, StreamMetadataError
from ..streams.catalog.naming import stream_name
from ..streams.formats.keyed import Codec
from ..streams.guards import Guards
from ..streams.operations import Streams
from ..streams.retention.policies import StreamPolicy
from ..streams.stream import Stream
from ..streams.writing.writer import StreamWriter
from .admission import StreamAdmission
from .catalog import ONLY_PARTITION_0, Topics
from .errors import TopicError, TopicExistsError
from .groups import read_groups
from .topic import OFFSETS_TOPIC, Origin, Topic, described_topic

log = logging.getLogger(__name__)

GROUPS_TIMEOUT_SECONDS = 5.0
MAX_WARNINGS = 10_000


_OVERRIDE = "To do it anyway, pass ignore_topic=True or --ignore-topic"


def is_shadow(topic: Topic, stream: str) -> bool:
    """Return whether a stream is named like a topic or one of its partitions, without being a partition."""
    if stream == topic.name:
        return topic.origin is not Origin.STREAM
    if not re.fullmatch("[-+]?[0-9]{1,18}|None", index := stream.removeprefix(f"{topic.name}/")):
        return False
    return not (index.isdecimal() and int(index) < len(topic.leaders) and topic.stream(int(index)) == stream)


def is_declared(topic: Topic) -> bool:
    """Return whether users have asked for a topic. Brokers adopt other streams unasked."""
    return topic.origin is Origin.CREATED or topic.grown


class TopicGuards(Guards):
    def __init__(self, namespace: Streams) -> None:
        self._namespace, self._catalog = namespace, Topics(namespace)
        self._warned: set[tuple[str, str]] = set()

    async def _topic_above(self, stream: str) -> Topic | None:
        try:
            return (await self._catalog.stored()).get(stream.partition("/")[0])
        except StreamMetadataError as error:  # streams must stay usable
            log.warning("cannot check whether %s belongs to a topic: %s", stream, error)
            return None

    async def _owner(self, stream: str) -> Topic | None:
        """Return the topic that cannot do without this stream. One that was merely adopted follows its stream."""
        topic = await self._topic_above(stream)
        return topic if topic and is_declared(topic) and stream in topic.streams else None

    def _warn_once(self, topic: Topic, kind: str, message: str) -> None:
        if (topic.name, kind) not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add((topic.name, kind))
            log.warning("%s", message)

    async def advice(self, stream: str) -> str | None:
        if (topic := await self._topic_above(stream := stream_name(stream))) is None or not is_shadow(topic, stream):
            return None
        if stream != topic.name:
            first, last = topic.stream(0), topic.stream(len(topic.leaders) - 1)
            return f"the first partition of topic {topic.name} is the stream {first}, and the last partition is {last}"
        return (
            f"{stream} is a topic; use namespace.topics.open_producer and read, `bookkeeper topic produce` and "
            f"`consume`, or one of its partitions, such as {stream}/0"
        )

    async def check_name(self, stream: str) -> None:
        if not await self._namespace.exists(stream) and (advice := await self.advice(stream)):
            message = f"no consumer would read a stream named {stream}: {advice}"
            if (topic := await self._topic_above(stream_name(stream))) and is_declared(topic):
                raise TopicExistsError(f"{message}. {_OVERRIDE}")
            log.warning("%s", message)

    async def check_removal(self, stream: str) -> None:
        if (topic := await self._owner(stream := stream_name(stream))) is None:
            return
        if topic.name == OFFSETS_TOPIC:
            raise TopicError(f"{stream} stores consumer groups; use `bookkeeper group delete`. {_OVERRIDE}")
        raise TopicError(
            f"{stream} is a partition of a topic; `bookkeeper topic delete {topic.name}` deletes the topic. {_OVERRIDE}"
        )

    async def checked_policy(self, stream: str, policy: StreamPolicy) -> StreamPolicy:
        settings = self._namespace.context.settings(stream := stream_name(stream))
        try:
            own = await settings.own_policy()
        except StreamMetadataError:  # replacing a policy is the way to repair it
            own = replace(policy, codec=Codec.KV1 if await settings.keyed() else None)
        drops_keys = own.codec is Codec.KV1 and policy.codec is not Codec.KV1
        if not (drops_keys or policy.compaction != own.compaction):
            return policy
        topic = await self._owner(stream)
        if drops_keys and policy.codec is None and (topic or await self._namespace.context.logs.max_segment(stream)):
            policy, drops_keys = replace(policy, codec=own.codec), False
        if topic is not None:
            partition = f"{stream} is a partition of topic {topic.name}"
            if policy.compaction != own.compaction and not topic.adopted:
                raise ConfigurationError(
                    f"{partition}, whose cleanup.policy controls compaction: change that and its other settings with "
                    f"`topic alter`. To change another field and keep them, call update_policy. {_OVERRIDE}"
                )
            if drops_keys:
                raise ConfigurationError(f"{partition}, whose consumers need the codec kv1. {_OVERRIDE}")
        return policy

    async def with_topic_limits(self, stream: str, own: StreamPolicy) -> StreamPolicy:
        stream = stream_name(stream)
        topic = None if own.retention is None else await self._catalog.get(stream.partition("/")[0])
        if topic is None or stream not in topic.streams:
            return own
        applied = await self._catalog.policy(topic, topic.streams.index(stream))
        return replace(own, retention=applied.retention)

    def attach(self, stream: Stream, writer: StreamWriter) -> None:
        with suppress(StreamMetadataError):
            if (topic := described_topic(stream.name, writer.core.settings)) is not None:
                now_ms = stream.context.runtime.wall_ms
                writer.core.admit = StreamAdmission(topic, now_ms, keyed=writer.core.keyed).admit

    async def note_reader(self, stream: Stream) -> None:
        if stream.records.topic_mark and "/" not in stream.name:
            with suppress(BookKeeperError):
                if (topic := await self._topic_above(stream.name)) and topic.grown:
                    self._warn_once(topic, "grown", ONLY_PARTITION_0 % topic.name)


async def warn_of_groups(namespace: Streams, name: str) -> None:
    """Name the groups that use a topic. Unreadable groups must not prevent its deletion."""
    try:
        async with asyncio.timeout(GROUPS_TIMEOUT_SECONDS):
            groups = await read_groups(namespace)
    except (BookKeeperError, TimeoutError):
        log.warning("cannot check which groups consume topic %s", name)
        return
    if users := [key for key, group in groups.items() if name in dict([*group.offsets, *group.owners])]:
        log.warning("these groups consume topic %s, and lose its unread records: %s", name, ", ".join(sorted(users)))
