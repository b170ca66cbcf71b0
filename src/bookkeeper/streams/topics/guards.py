"""Keeps stream commands from taking a Kafka topic's name or removing one of its partitions."""

from __future__ import annotations

from ..namespace import Namespace
from .catalog import Topics
from .errors import TopicError, TopicExistsError
from .topic import OFFSETS_TOPIC, Origin


async def refuse_topic(namespace: Namespace, name: str) -> None:
    """Raise `TopicExistsError` if a new stream would have a topic's name, because no consumer would read it."""
    topic = (await Topics(namespace).stored()).get(name)
    if topic and topic.origin is Origin.CREATED and not await namespace.exists(name):
        raise TopicExistsError(f"{name} is a topic: use another name, or one of its partitions, such as {name}/0")


async def refuse_partition(namespace: Namespace, stream: str) -> None:
    """Raise `TopicError` if a stream about to be deleted or renamed is a partition of a Kafka topic."""
    name = stream.removeprefix("/").partition("/")[0]
    topic = (await Topics(namespace).stored()).get(name)
    if topic and (topic.origin is Origin.CREATED or topic.grown) and stream.removeprefix("/") in topic.streams:
        if name == OFFSETS_TOPIC:
            raise TopicError(f"{stream} stores consumer groups; delete a group with a Kafka client")
        raise TopicError(f"{stream} is a partition of a topic; `bookkeeper topic delete {name}` deletes the topic")
