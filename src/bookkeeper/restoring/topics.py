"""Repeats the creations, changes and deletions of topics, from receipts and the descriptions in labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from ..runtime.concurrency import gather_bounded
from ..streams.catalog.settings import NamespaceSettings
from ..streams.formats.label import Action, Label
from ..streams.operations import Streams
from ..topics.catalog import CONCURRENT_STREAMS, MAX_PARTITIONS, Topics
from ..topics.changes import Partition
from ..topics.errors import TopicLimitError
from ..topics.topic import DESCRIPTION, OFFSETS_TOPIC, State, Topic, described_topic
from .baseline import Baseline
from .lineages import Lineage, Sighting
from .report import Notes
from .settings import lacks_settings, newer_settings


def _topic_of(lineage: Lineage) -> Topic | None:
    """Return the stream's topic, with the most partitions that any label knows. An open writer's label may be old."""
    texts = {each.stream.settings.get(DESCRIPTION): each.stream.settings for each in reversed(lineage.sightings)}
    found = [topic for each in texts.values() if (topic := described_topic(lineage.name, each))]
    return max((each for each in found if each.id == found[0].id), key=lambda each: each.partitions, default=None)


class RestoredTopics:
    """The topics of one namespace."""

    def __init__(
        self, namespace: Streams, lineages: Sequence[Lineage], labels: Sequence[Label], baseline: Baseline
    ) -> None:
        self._baseline = baseline
        self._deleted = {each.decision.topic: each for each in labels if each.decision and each.decision.topic}
        self._context = namespace.context
        self._topics = Topics(namespace)
        self._lineages = lineages
        self._labelled: dict[str, tuple[Topic, Lineage]] = {}
        """The newest description of each topic, and the partition that has it."""
        described = [(topic, each) for each in lineages if not each.displaced and (topic := _topic_of(each))]
        described = [(topic, each) for topic, each in described if not each.deleted]
        for topic, each in described:
            each.displaced = (topic.name, topic.id) in self._deleted and not topic.adopted
        described = [(topic, each) for topic, each in described if (topic.name, topic.id) not in self._deleted]
        ids = {topic.name: topic.id for topic, _ in sorted(described, key=lambda pair: pair[1].rank)}
        for topic, each in sorted(
            described, key=lambda pair: (pair[0].partitions, pair[1].sightings[-1].label.ledger_id)
        ):
            if topic.id == ids[topic.name]:
                self._labelled[topic.name] = topic, each
            else:
                each.displaced = True

    async def displace_partitions(self) -> None:
        """Take the names from the backup's partitions of each topic that was deleted."""
        stored, outdated = await self._topics.stored() if self._labelled or self._deleted else {}, set[str]()
        for topic in (each for each in stored.values() if self._is_deleted(each) and not each.adopted):
            outdated.update(map(topic.stream, range(len(topic.leaders))))
        for name, (topic, lineage) in self._labelled.items():
            if name in stored and stored[name].id != topic.id and lineage.saved is None and not topic.adopted:
                outdated.update(map(stored[name].stream, range(len(stored[name].leaders))))
        for each in self._lineages:
            each.displaced |= each.saved_path == each.path and each.name in outdated

    def _is_deleted(self, topic: Topic) -> bool:
        label = self._deleted.get((topic.name, topic.id))
        return label is not None and self._baseline.precedes(label.ledger_id, True)

    def new_names(self) -> list[str]:
        """Return the names under which Kafka clients can reach records that no ACL of the backup was written for."""
        kept = [each for each in self._lineages if not each.ends]
        old = {each.name.partition("/")[0] for each in kept if each.saved_path == each.path and not each.displaced}
        return sorted({each.home.partition("/")[0] for each in kept} - old - {OFFSETS_TOPIC})

    async def restore(self, notes: Notes) -> dict[str, str]:
        """Store the topics, and create their partitions that have no records. Return each partition's topic."""
        stored = await self._topics.update(lambda old: {name: None for name in old if self._is_deleted(old[name])})
        for (name, _), label in self._deleted.items():
            if label.ledger_id >= self._baseline.first_id:
                notes.repeated.add(f"deleted topic {name} in {self._context.path}")
        for topic, lineage in self._labelled.values():
            if _change(topic, stored):
                create = partial(self._create_partition, lineage.sightings[-1].stream.settings)
                await gather_bounded(create, topic.streams, CONCURRENT_STREAMS)
                stored = await self._topics.update(partial(_change, topic))
        current = {each.name: each for each in self._lineages if not (each.displaced or each.deleted)}
        adopted = [name.removesuffix("/0") for name, each in current.items() if each.topic_mark]
        if adopted:  # coordinators drop the commits of topics that are not listed
            with suppress(TopicLimitError):
                await self._topics._register(adopted, MAX_PARTITIONS)
            stored = await self._topics.stored()
        for name in sorted(self._labelled.keys() & stored.keys() - {OFFSETS_TOPIC}):
            with notes.unless_damaged(f"topic {name} in {self._context.path}"):
                await self._configure(stored[name], current, notes)
        return {stream: name for name, topic in stored.items() for stream in topic.streams}

    async def _configure(self, topic: Topic, current: Mapping[str, Lineage], notes: Notes) -> None:
        """Give a topic the configurations of its newest receipt, which has only the first partition's settings."""
        first, path = current.get(topic.stream(0)), self._context.path
        newest = max(first.decided(Action.TOPIC) if first else (), key=_age, default=None)
        wanted = newest and described_topic(topic.stream(0), newest.stream.settings)
        if not (
            first and newest and wanted and wanted.id == topic.id and lacks_settings(self._baseline, first, newest)
        ):
            newest = None
        elif topic.state is not State.DELETING:
            changed = partial(
                replace,
                configs=wanted.configs,
                compaction_enabled=wanted.compaction_enabled,
                enforced_factor=wanted.enforced_factor,
                enforced_min_insync=wanted.enforced_min_insync,
            )
            topic = (await self._topics.update(lambda old: {wanted.name: changed(old[wanted.name])}))[topic.name]
            configs = "".join(f", {key}={value}" for key, value in sorted(topic.configs.items()) if value is not None)
            notes.repeated.add(f"{'changed' if first.saved else 'created'} topic {topic.name} in {path}{configs}")

        async def follow(partition: int) -> None:
            lineage = current.get(name := topic.stream(partition))
            own = lineage and newer_settings(lineage, self._baseline)
            if own and (newest is None or _age(own) >= _age(newest)):
                if (seen := described_topic(name, own.stream.settings)) and seen.configs != topic.configs:
                    notes.uncertain.add((path, name))  # a later change has no receipt
            elif newest is not None:
                await self._context.transact(
                    partial(self._topics._changes.prepare, partitions=[Partition(topic, partition)])
                )

        await gather_bounded(follow, range(topic.partitions), CONCURRENT_STREAMS)

    async def _create_partition(self, settings: Mapping[str, Any], name: str) -> None:
        context = self._context
        is_empty = not (await context.logs.create(name, exist_ok=True)).max_segment.value
        if is_empty and DESCRIPTION not in await context.settings(name).own():
            await NamespaceSettings(context.tree, context.path).put(settings, stream=name)


def _age(seen: Sighting) -> tuple[int, int]:
    return seen.rank[0], seen.stream.stamp or 0


def _change(topic: Topic, stored: Mapping[str, Topic]) -> dict[str, Topic]:
    old = stored.get(topic.name)
    if old is None or (old.id != topic.id and topic.name != OFFSETS_TOPIC):
        return {topic.name: topic}
    if old.partitions >= topic.partitions or old.state is State.DELETING:
        return {}
    return {
        topic.name: replace(old, partitions=topic.partitions, leaders=old.leaders + topic.leaders[len(old.leaders) :])
    }
