"""Keeps stream commands from taking a Kafka topic's name or removing one of its partitions, and warns of effects
on its readers."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from ...errors import BookKeeperError
from ..operations import Streams
from .catalog import ONLY_PARTITION_0, Topics
from .errors import TopicError, TopicExistsError
from .groups import read_groups
from .topic import OFFSETS_TOPIC, Origin

log = logging.getLogger(__name__)

GROUPS_TIMEOUT_SECONDS = 5.0


async def refuse_topic(namespace: Streams, name: str) -> None:
    """Raise `TopicExistsError` if a new stream would have a topic's name, because no consumer would read it."""
    topic = (await Topics(namespace).stored()).get(name)
    if topic and topic.origin is Origin.CREATED and not await namespace.exists(name):
        raise TopicExistsError(f"{name} is a topic: use another name, or one of its partitions, such as {name}/0")


async def refuse_partition(namespace: Streams, stream: str) -> None:
    """Raise `TopicError` if a stream about to be deleted or renamed is a partition of a Kafka topic."""
    name = stream.removeprefix("/").partition("/")[0]
    topic = (await Topics(namespace).stored()).get(name)
    if topic and (topic.origin is Origin.CREATED or topic.grown) and stream.removeprefix("/") in topic.streams:
        if name == OFFSETS_TOPIC:
            raise TopicError(f"{stream} stores consumer groups; delete a group with a Kafka client")
        raise TopicError(f"{stream} is a partition of a topic; `bookkeeper topic delete {name}` deletes the topic")


async def warn_of_partitions(namespace: Streams, stream: str) -> None:
    """Warn if a stream has become the first of several partitions."""
    with suppress(BookKeeperError):
        if (topic := (await Topics(namespace).stored()).get(stream.removeprefix("/"))) and topic.grown:
            log.warning(ONLY_PARTITION_0, topic.name)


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
