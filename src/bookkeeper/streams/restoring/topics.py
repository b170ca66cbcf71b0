"""Restores the topics and partitions that are newer than the backup, from the descriptions in their labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from ...metadata.walking import gather_bounded
from ..names.namespaces import NamespaceSettings
from ..operations import Streams
from ..topics.catalog import CONCURRENT_STREAMS, MAX_PARTITIONS, Topics
from ..topics.errors import TopicLimitError
from ..topics.topic import OFFSETS_TOPIC, State, Topic, described_topic
from .lineages import Lineage


def _topic_of(lineage: Lineage) -> Topic | None:
    return described_topic(lineage.name, lineage.sightings[-1].stream.settings) if lineage.sightings else None


class RestoredTopics:
    """The topics of one namespace."""

    def __init__(self, namespace: Streams, lineages: Sequence[Lineage]) -> None:
        self._context = namespace.context
        self._topics = Topics(namespace)
        self._lineages = lineages
        self._labelled: dict[str, tuple[Topic, Lineage]] = {}
        """The newest description of each topic, and the partition that has it."""
        described = [(topic, each) for each in lineages if not each.displaced and (topic := _topic_of(each))]
        ids = {topic.name: topic.id for topic, _ in sorted(described, key=lambda pair: pair[1].rank)}
        for topic, each in sorted(
            described, key=lambda pair: (pair[0].partitions, pair[1].sightings[-1].label.ledger_id)
        ):
            if topic.id == ids[topic.name]:
                self._labelled[topic.name] = topic, each
            else:
                each.displaced = True

    async def displace_partitions(self) -> None:
        """Take the names from the backup's partitions of each topic that was deleted and created again."""
        stored, outdated = await self._topics.stored() if self._labelled else {}, set[str]()
        for name, (topic, lineage) in self._labelled.items():
            if name in stored and stored[name].id != topic.id and lineage.saved is None and not topic.adopted:
                outdated.update(map(stored[name].stream, range(len(stored[name].leaders))))
        for each in self._lineages:
            each.displaced |= each.saved is not None and each.name in outdated

    def new_names(self) -> list[str]:
        """Return the names under which Kafka clients can reach records that no restored ACL was written for."""
        old = {
            each.name.partition("/")[0]
            for each in self._lineages
            if each.saved_path == each.path and not each.displaced
        }
        return sorted({each.home.partition("/")[0] for each in self._lineages} - old - {OFFSETS_TOPIC})

    async def restore(self) -> dict[str, str]:
        """Store the topics, and create their partitions that have no records. Return each partition's topic."""
        stored = await self._topics.stored()
        for topic, lineage in self._labelled.values():
            if _change(topic, stored):
                create = partial(self._create_partition, lineage.sightings[-1].stream.settings)
                await gather_bounded(create, topic.streams, CONCURRENT_STREAMS)
                stored = await self._topics.update(partial(_change, topic))
        adopted = [each.name.removesuffix("/0") for each in self._lineages if each.topic_mark and not each.displaced]
        if adopted:  # coordinators drop the commits of topics that are not listed
            with suppress(TopicLimitError):
                await self._topics._register(adopted, MAX_PARTITIONS)
            stored = await self._topics.stored()
        return {stream: name for name, topic in stored.items() for stream in topic.streams}

    async def _create_partition(self, settings: Mapping[str, Any], name: str) -> None:
        context = self._context
        if not (await context.logs.create(name, exist_ok=True)).max_segment.value:
            await NamespaceSettings(context.tree, context.path).put(settings, stream=name)


def _change(topic: Topic, stored: Mapping[str, Topic]) -> dict[str, Topic]:
    old = stored.get(topic.name)
    if old is None or (old.id != topic.id and topic.name != OFFSETS_TOPIC):
        return {topic.name: topic}
    if old.partitions >= topic.partitions or old.state is State.DELETING:
        return {}
    return {
        topic.name: replace(old, partitions=topic.partitions, leaders=old.leaders + topic.leaders[len(old.leaders) :])
    }
