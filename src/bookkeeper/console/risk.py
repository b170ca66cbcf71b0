"""Names the topics and streams whose ledgers are at risk, by joining the ledger scan with each census. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Set
from itertools import chain
from typing import Any, NamedTuple

from ..topics.topic import OFFSETS_TOPIC
from .census import Census
from .ledger_index import PROBLEMS
from .meter import StreamMeter
from .monitor import Monitor
from .namespaces import Namespaces


class Holder(NamedTuple):
    """A topic with its partitions, or a stream that belongs to no topic."""

    name: str
    view: str
    """The page that shows it."""
    meters: list[StreamMeter]


def holders(census: Census) -> Iterator[Holder]:
    """Yield what a namespace stores, with each stream once. A stream counts as a topic once a broker has adopted it."""
    topics = [topic for topic in (*census.topics.values(), census.group_logs) if topic is not None and topic.id]
    for topic in topics:
        yield Holder(topic.name, "groups" if topic.name == OFFSETS_TOPIC else "topic", census.meters_of(topic))
    partitions = {name for topic in topics for name in topic.streams}
    for name, meter in census.meters.items():
        if name not in partitions and not meter.is_deleted:
            yield Holder(name, "stream", [meter])


def ledgers_of(meters: Iterable[StreamMeter]) -> Iterator[int]:
    return chain.from_iterable(meter.ledger_ids for meter in meters)


def health(monitor: Monitor, ledger_ids: Iterable[int]) -> dict[str, Any]:
    """Return the worst problem of some ledgers with its rank, and how many of them have any problem."""
    index = monitor.scan.index
    at_risk = index.at_risk.keys() & ledger_ids if index.at_risk else set()
    rank = max((index.at_risk[ledger_id] for ledger_id in at_risk), default=0)
    return {"health": PROBLEMS[-rank] if rank else None, "risk": rank, "ledgers_at_risk": len(at_risk)}


def data_at_risk(monitor: Monitor, namespaces: Namespaces) -> list[dict[str, Any]]:
    """List the topics and streams that have a ledger at risk, and a topic's affected partitions."""
    if not monitor.scan.index.at_risk:
        return []
    rows = []
    for where, census in namespaces.opened.items():
        for name, view, meters in holders(census):
            affected = [meter for meter in meters if health(monitor, meter.ledger_ids)["risk"]]
            if affected:
                streams = ", ".join(meter.name for meter in affected)
                row = {"name": name, "view": view, "namespace": where, "streams": streams}
                rows.append(row | health(monitor, ledgers_of(affected)))
    return rows


def streams_of(namespaces: Namespaces, ledger_ids: Collection[int]) -> dict[int, dict[str, str]]:
    """Return the namespace and the name of the stream to which each ledger belongs, if one is known."""
    wanted = set(ledger_ids)
    return {
        ledger_id: {"namespace": where, "name": meter.name}
        for where, census in namespaces.opened.items()
        for meter in census.meters.values()
        for ledger_id in wanted.intersection(meter.ledger_ids)
    }


def ledgers_named(namespaces: Namespaces, name: str) -> Set[int]:
    """Return the ledgers of the streams and topics with this name."""
    meters = []
    for census in namespaces.opened.values():
        meters += [meter for meter in census.meters.values() if meter.name == name]
        meters += [meter for holder in holders(census) if holder.name == name for meter in holder.meters]
    return set(ledgers_of(meters))
