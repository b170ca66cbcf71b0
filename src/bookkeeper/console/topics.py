"""The Topics view. It reads what brokers have stored, and needs no running broker."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from .. import Namespace
from ..namespace.tools.management import topic_subscribers
from ..namespace.tools.topic_details import main_settings, topic_acls
from ..runtime.concurrency import concurrently
from ..topics.errors import TopicNotFoundError
from ..topics.topic import State, Topic
from ..topics.transactions.blockages import find_blockages
from ..web.messages import Request
from . import groups, topic_records
from .census import Census
from .listing import Listing, Row
from .meter import StreamMeter
from .monitor import Monitor
from .namespaces import Namespaces
from .parts import part
from .risk import health, ledgers_of

RECORDS_SECONDS = 20.0
RECORD_PARAMETERS = ("from", "before", "q")
"""With one of these, a topic's page shows only records, and is not refreshed."""


class TopicViews:
    """Serves the list of topics, and the page of each."""

    def __init__(self, monitor: Monitor, namespaces: Namespaces, registry: Mapping[str, str] | None) -> None:
        self._monitor = monitor
        self._namespaces = namespaces
        self._registry = registry

    async def search(self, request: Request) -> dict[str, Any]:
        """Return a page of the topics whose name contains `q`."""
        listing = Listing.of(request, "name")
        census = await self._namespaces.existing(request)
        if census is None:
            return {"namespaces": self._namespaces.allowed, "topics": listing.page([]), "brokers": []}
        census.check_catalog()
        page = listing.page(self._summary(census, topic) for topic in census.topics.values())
        led = Counter(leader for topic in census.topics.values() for leader in topic.leaders)
        brokers = sorted(census.brokers.values())
        return {
            "namespaces": self._namespaces.allowed,
            "topics": page,
            "brokers": [{"id": node.id, "address": node.address, "partitions": led[node.id]} for node in brokers],
            "census": census.show(name for row in page["rows"] for name in census.topics[row["name"]].streams),
        }

    async def detail(self, request: Request) -> dict[str, Any]:
        census = await self._namespaces.requested(request)
        name = request.parameters.get("name", "")
        namespace = census.namespace
        topic = await census.catalog.get(name)
        if topic is None:
            raise TopicNotFoundError(f"there is no topic {name}")
        records = part(topic_records.page(namespace, topic, request, self._registry), RECORDS_SECONDS)
        if any(map(request.parameters.get, RECORD_PARAMETERS)):
            return {"name": name, "page": await records}
        parts = {
            "page": records,
            "blockages": part(_blockages(namespace, topic)),
            "settings": part(main_settings(namespace, topic)),
            "subscribers": part(_subscribers(namespace, name)),
            "acls": part(topic_acls(namespace, name)),
        }
        results = await concurrently(parts.values())
        meters = census.meters_of(topic)
        partitions = [self._partition(census, topic, index, meter) for index, meter in enumerate(meters)]
        return {
            **self._summary(census, topic),
            **dict(zip(parts, results, strict=True)),
            **groups.listed(census, Listing.of(request, "-lag", "groups"), name),
            "space": census.usage(name, meters).as_json(),
            "rows": Listing.of(request, "partition", "partitions").page(partitions, ("stream", "leader")),
            "history": [point._asdict() for point in census.history.get(name, ())],
            "census": census.show(topic.streams),
        }

    def _summary(self, census: Census, topic: Topic) -> Row:
        meters = census.meters_of(topic)
        offline = len(topic.offline(census.brokers)) if census.checked_at is not None else None
        return {
            "name": topic.name,
            "state": _state(topic, offline),
            "partitions": topic.partitions,
            "offline": offline,
            "compaction": "enabled" if topic.compacts else "not enabled" if topic.awaits_compaction else None,
            **census.totals(meters),
            **census.largest_lag(topic.name),
            **health(self._monitor, ledgers_of(meters)),
        }

    def _partition(self, census: Census, topic: Topic, index: int, meter: StreamMeter) -> Row:
        leader = census.brokers.get(topic.leaders[index])
        return {
            "partition": index,
            "stream": meter.name,
            "leader": leader and leader.address,
            "start": meter.offsets and meter.offsets.start,
            "end": meter.offsets and meter.offsets.end,
            **census.totals([meter]),
            **health(self._monitor, meter.ledger_ids),
            "failure": meter.error,
        }


def _state(topic: Topic, offline: int | None) -> str:
    if topic.state is not State.READY:
        return topic.state
    if not topic.id:
        return "unused"
    if offline is None:
        return "checking"
    return "offline" if offline else "online"


async def _blockages(namespace: Namespace, topic: Topic) -> list[dict[str, Any]]:
    return [each._asdict() for each in await find_blockages(namespace, topic.streams)]


async def _subscribers(namespace: Namespace, name: str) -> list[tuple[str, int]]:
    return [(who, len(partitions)) for who, partitions in (await topic_subscribers(namespace, name)).items()]
