"""The Topics and Groups views. They read what brokers have stored, and need no running broker.

Offsets, groups and lag need bookies. They fail separately, so that topics are shown while bookies are down.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from typing import Any

from .. import Namespace
from ..errors import NamespaceNotBoundError
from ..namespace.tools.management import topic_subscribers
from ..namespace.tools.topic_details import main_settings, topic_acls
from ..runtime.concurrency import concurrently
from ..topics.catalog import Topics
from ..topics.errors import GroupNotFoundError, TopicNotFoundError
from ..topics.group_admin import summarize_groups
from ..topics.groups import StoredGroup, read_groups
from ..topics.members import read_brokers
from ..topics.offsets import Progress, group_progress, partition_offsets, stream_offsets
from ..topics.topic import OFFSETS_TOPIC, Topic
from ..topics.transactions.blockages import find_blockages
from ..topics.usage import topic_usage
from ..web.messages import Request
from . import topic_records
from .monitor import Monitor
from .streams import LISTING_PAUSE_FACTOR, PAGE_SIZE, Streams, page_of, part

PARTITIONS_PER_PAGE = 100
RECORDS_SECONDS = 20.0
MEASURE_SECONDS = 3.0
MAX_GROUPS_AGE_SECONDS = 30.0


class TopicViews:
    """Serves the Topics and Groups views for the configured namespaces."""

    def __init__(self, monitor: Monitor, streams: Streams, registry: Mapping[str, str] | None = None) -> None:
        self._registry = registry
        self._now = monitor.runtime.now
        self._streams = streams
        self._groups: dict[Namespace, tuple[float, dict[str, StoredGroup]]] = {}

    async def topics(self, request: Request) -> dict[str, Any]:
        """Return a page of the topics whose name contains `q`."""
        try:
            namespace = await self._streams.namespace(request)
        except NamespaceNotBoundError:
            return {"namespaces": self._streams.allowed, "topics": [], "brokers": [], "next": None}
        catalog, brokers = Topics(namespace), await read_brokers(namespace)
        names, following = page_of(await catalog.names(), request)
        stored = [topic for topic in (await catalog.stored()).values() if topic.name != OFFSETS_TOPIC]
        led = Counter(leader for topic in stored for leader in topic.leaders)

        async def records(topic: Topic) -> int:
            return sum(end - start for start, end in await partition_offsets(namespace, topic))

        async def row(topic: Topic) -> dict[str, Any]:
            return {**_summary(topic, brokers), "records": await part(records(topic))}

        return {
            "namespaces": self._streams.allowed,
            "topics": await concurrently(map(row, await catalog.find(names))),
            "brokers": [
                {"id": n, "address": node.address, "partitions": led[n]} for n, node in sorted(brokers.items())
            ],
            "next": following,
        }

    async def topic(self, request: Request) -> dict[str, Any]:
        namespace, name = await self._streams.namespace(request), request.parameters.get("name", "")
        topic, brokers = await Topics(namespace).get(name), await read_brokers(namespace)
        if topic is None:
            raise TopicNotFoundError(f"there is no topic {name}")
        start = max(request.integer("start"), 0)
        stop = min(start + PARTITIONS_PER_PAGE, topic.partitions)

        async def row(index: int) -> dict[str, Any]:
            leader, stream = brokers.get(topic.leaders[index]), topic.stream(index)
            offsets = await part(stream_offsets(namespace, stream))
            return {"partition": index, "stream": stream, "leader": leader and leader.address, "offsets": offsets}

        async def consumers() -> list[dict[str, Any]]:
            groups = (await self._all_groups(namespace)).items()
            reading = [(group_id, group) for group_id, group in groups if name in group.topics]
            return await _group_rows(namespace, dict(reading[:PAGE_SIZE]), name)

        parts = {
            "groups": part(consumers()),
            "page": part(topic_records.page(namespace, topic, request, self._registry), RECORDS_SECONDS),
            "blockages": part(_blockages(namespace, topic)),
            "bytes": part(_bytes(namespace, topic)),
            "settings": part(main_settings(namespace, topic)),
            "subscribers": part(_subscribers(namespace, name)),
            "acls": part(topic_acls(namespace, name)),
        }
        results = await concurrently([*parts.values(), *map(row, range(start, stop))])
        return {
            **_summary(topic, brokers),
            "configs": sorted((key, value) for key, value in topic.configs.items() if value is not None),
            "rows": results[len(parts) :],
            **dict(zip(parts, results, strict=False)),
            "next": str(stop) if stop < topic.partitions else None,
        }

    async def groups(self, request: Request) -> dict[str, Any]:
        """Return a page of the consumer groups whose name contains `q`."""
        try:
            namespace = await self._streams.namespace(request)
        except NamespaceNotBoundError:
            return {"namespaces": self._streams.allowed, "groups": [], "next": None}
        groups = await self._all_groups(namespace)
        names, following = page_of(groups, request)
        rows = await _group_rows(namespace, {name: groups[name] for name in names})
        return {"namespaces": self._streams.allowed, "groups": rows, "next": following}

    async def group(self, request: Request) -> dict[str, Any]:
        namespace, name = await self._streams.namespace(request), request.parameters.get("name", "")
        if (group := (await read_groups(namespace, name)).get(name)) is None:
            raise GroupNotFoundError(f"there is no consumer group {name}")
        result, start = await part(group_progress(namespace, group)), max(request.integer("start"), 0)
        rows: list[Progress] = result.get("value", [])
        shown = [
            row._asdict() | {"member": row.member and f"{row.member.client_id} at {row.member.client_host}"}
            for row in rows[start : start + PARTITIONS_PER_PAGE]
        ]
        return {
            "name": name,
            "members": len(group.members),
            "protocol": group.protocol,
            "group_protocol": group.group_protocol,
            "generation": group.generation,
            "rebalanced_ms": group.time_ms or None,
            "lag": result if "error" in result else {"value": sum(row.lag or 0 for row in rows)},
            "uncommitted": sum(row.end - row.start for row in rows if row.committed is None),
            "rows": result if "error" in result else {"value": shown},
            "next": str(start + PARTITIONS_PER_PAGE) if len(rows) > start + PARTITIONS_PER_PAGE else None,
        }

    async def _all_groups(self, namespace: Namespace) -> dict[str, StoredGroup]:
        """Return all groups. Replaying their logs is costly, so the result is cached for a multiple of that time."""
        if namespace not in self._groups or self._groups[namespace][0] < self._now():
            started, groups = self._now(), await read_groups(namespace)
            age = min(MAX_GROUPS_AGE_SECONDS, LISTING_PAUSE_FACTOR * (self._now() - started))
            self._groups[namespace] = self._now() + age, groups
        return self._groups[namespace][1]


async def _bytes(namespace: Namespace, topic: Topic) -> dict[str, Any]:
    return (await topic_usage(namespace, [topic], MEASURE_SECONDS))[0].as_json()


async def _blockages(namespace: Namespace, topic: Topic) -> list[dict[str, Any]]:
    found = sorted(await find_blockages(namespace, topic.streams), key=lambda each: -each.records)
    return [each._asdict() for each in found[:PARTITIONS_PER_PAGE]]


async def _subscribers(namespace: Namespace, name: str) -> list[tuple[str, int]]:
    return [(who, len(partitions)) for who, partitions in (await topic_subscribers(namespace, name)).items()]


def _summary(topic: Topic, brokers: Container[int]) -> dict[str, Any]:
    return {
        "name": topic.name,
        "state": topic.state,
        "listed": bool(topic.id),
        "partitions": topic.partitions,
        "offline": len(topic.offline(brokers)),
        "compacted": topic.compacted,
        "compaction": "enabled" if topic.compacts else "not enabled" if topic.awaits_compaction else None,
    }


async def _group_rows(
    namespace: Namespace, groups: Mapping[str, StoredGroup], topic: str | None = None
) -> list[dict[str, Any]]:
    result = await part(summarize_groups(namespace, groups, topic))
    known = {e.name: {"lag": {"value": e.lag}, "uncommitted": e.uncommitted} for e in result.get("value", ())}
    return [
        {"name": name, "members": len(group.members), "topics": group.topics, **known.get(name, {"lag": result})}
        for name, group in groups.items()
    ]
