"""Tells what retention will delete once garbage collection resumes after a restore."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass

from ..errors import StreamError
from ..runtime.concurrency import gather_bounded
from ..streams.catalog.settings import NamespaceSettings
from ..streams.operations import Streams
from ..streams.retention.choice import RetentionPolicy
from ..streams.retention.policies import decode_policy
from ..streams.stream import Stream
from ..topics.catalog import CONCURRENT_STREAMS, Topics
from ..topics.configs import effective_policy
from ..topics.topic import Topic


@dataclass(frozen=True, slots=True)
class Expiring:
    """The records of one stream that have expired."""

    namespace: str
    name: str
    records: int
    uncertain: bool = False
    """Whether its settings may have been changed after the backup. A compacted stream is then listed too."""

    def __str__(self) -> str:
        what = f"retention deletes {self.records:,} record{'s' * (self.records != 1)}"
        return f"{what if self.records else 'compaction removes records'} of {self.name} in {self.namespace}"


async def find_expiring(namespace: Streams, uncertain: Container[tuple[str, str]]) -> list[Expiring]:
    """Return the streams of a namespace that are about to lose records. Changes nothing."""
    context, path = namespace.context, namespace.path
    topics: dict[str, Topic] = {}
    with suppress(StreamError):
        topics = {stream: topic for topic in (await Topics(namespace).stored()).values() for stream in topic.streams}

    async def examine(name: str) -> Expiring | None:
        with suppress(StreamError):  # retention fails on it as well
            records = 0
            topic, is_uncertain = topics.get(name), (path, name) in uncertain
            (defaults, _), (own, _) = await NamespaceSettings(context.tree, path).stamped(None, name)
            policy = effective_policy(topic, own, defaults) if topic else decode_policy(defaults | own, name)
            if policy.retention is not None and policy.retention != RetentionPolicy():
                truncation = (await Stream.load(context, name)).truncation()
                expired = await truncation.expiring(policy.retention, context.runtime.wall_ms())
                records = sum(each.stored_records for each in expired)
            if records or (is_uncertain and policy.compaction):
                return Expiring(path, name, records, is_uncertain or (path, "") in uncertain)
        return None

    names = [name async for name in namespace.list(recursive=True)]
    return [*filter(None, await gather_bounded(examine, names, CONCURRENT_STREAMS))]
