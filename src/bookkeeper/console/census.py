"""The figures of all streams, topics and consumer groups of a namespace, kept up to date while a page is open.

Lists are sorted by these figures, so no request reads more than its own page. A *round* checks each stream for new
records (`meter`), measures those that need it, and then reads the groups. In that order a group that keeps up shows no
lag, although the two are not read at the same moment.

Measurements cost some fifty times more than checks, so they are rationed. New streams are measured at once. Changed and
failed ones use an allowance, which covers a burst such as a broker's restart. The others take turns, to show changes
that no check notices, and those on an open page go first.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from .. import Namespace
from ..errors import StreamMetadataError
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..topics.catalog import Topics
from ..topics.members import Node, read_brokers
from ..topics.topic import OFFSETS_TOPIC, Topic
from ..topics.usage import Usage
from . import pacing
from .lags import GroupLag, GroupLogs, PartitionLag, group_lag, total_lag
from .meter import Partition, StreamMeter
from .monitor import Monitor

NEW_PER_ROUND = 500
"""So that a large namespace shows its first figures within seconds."""
MAX_ALLOWANCE = 2000.0
ALLOWANCE_PER_INTERVAL = 1.0
TURNS_PER_INTERVAL = 1.0
TURNS_AT_ONCE = 32
"""Concurrent measurements share their requests, which makes each about five times cheaper."""
SHOWN_AT_ONCE = 25
LEDGERS_PER_MEASUREMENT = 50
"""A stream counts as one more measurement for this many ledgers."""
CHART_POINTS = 240
MAX_CHART_POINTS = 250_000
"""For all topics together."""


class Point(NamedTuple):
    """A topic's figures after one round. None was not measured."""

    time: int
    rate: float | None
    lag: int | None
    size: int | None


class Census:
    """Call `step` once per interval."""

    def __init__(self, monitor: Monitor, namespace: Namespace) -> None:
        self.namespace = namespace
        self.catalog = Topics(namespace)
        self.topics: dict[str, Topic] = {}
        """Those that Kafka clients can use, which includes streams that no broker has adopted yet."""
        self.group_logs: Topic | None = None
        self.brokers: Mapping[int, Node] = {}
        self.meters: dict[str, StreamMeter] = {}
        self.partitions: dict[str, Partition] = {}
        """By stream."""
        self.groups: dict[str, GroupLag] = {}
        self.logs = GroupLogs(namespace)
        self.history: dict[str, deque[Point]] = {}
        self.checked_at: float | None = None
        self._monitor = monitor
        self._now = monitor.runtime.now
        self._rounds = pacing.Pace(monitor.runtime, monitor.interval, pacing.ROUND)
        self._listings = pacing.Pace(monitor.runtime, monitor.interval, pacing.NAMES)
        self._catalog_error: str | None = None
        self._listed: set[str] = set()
        self._lags: dict[str, dict[str, Any]] = {}
        """By topic, the total of the group that is furthest behind."""
        self._condition: Hashable = None
        self._allowance = MAX_ALLOWANCE
        self._turns = 0.0
        self._shown: set[str] = set()
        self._is_continuous = False

    async def close(self) -> None:
        await gather_bounded(StreamMeter.close, self.meters.values(), AT_ONCE)

    async def step(self) -> None:
        """Run a round if one is due."""
        if not self._monitor.is_viewed:
            self._is_continuous = False
            return
        condition = self._monitor.condition
        self._allowance = min(self._allowance + ALLOWANCE_PER_INTERVAL, MAX_ALLOWANCE)
        self._turns = min(self._turns + TURNS_PER_INTERVAL, TURNS_AT_ONCE)
        if condition != self._condition:
            self._allowance = MAX_ALLOWANCE
            self._condition = condition
        if self._listings.is_due():
            with self._listings.run():
                self._listed = {name async for name in self.namespace.list(recursive=True)}
        if self._rounds.is_due(condition) or self._unmeasured():
            with self._rounds.run(condition):
                await self._read_catalog()
                await gather_bounded(StreamMeter.check, self.meters.values(), AT_ONCE)
                with self._rounds.untimed():
                    await self._measure([*self._unmeasured()[:NEW_PER_ROUND], *self._changed(), *self._in_turn()])
                await self._read_groups()
                self._finish_round()

    def check_catalog(self) -> None:
        """Raise `StreamMetadataError` if the topics and groups are missing because their records are damaged."""
        if self._catalog_error is not None:
            raise StreamMetadataError(self._catalog_error)

    def show(self, streams: Iterable[str]) -> dict[str, Any]:
        """Note that these streams are on an open page, and return how old and how complete their figures are."""
        meters = [self.meters[name] for name in streams if name in self.meters]
        self._shown.update(meter.name for meter in meters)
        times = [meter.measured_at for meter in meters if meter.measured_at is not None]
        return {
            "checked_age": None if self.checked_at is None else self._now() - self.checked_at,
            "measured_age": self._now() - min(times) if times else None,
            "unmeasured": len(self._unmeasured()),
        }

    def meters_of(self, topic: Topic) -> list[StreamMeter]:
        """Return the meter of each partition. That of a partition which no round has seen yet has no figures."""
        return [self.meters.get(name) or StreamMeter(self.namespace, name) for name in topic.streams]

    def usage(self, name: str, meters: Sequence[StreamMeter]) -> Usage:
        measured = [meter.space for meter in meters if meter.space is not None]
        return Usage(self.namespace.path, name, None, measured, unmeasured=len(meters) - len(measured))

    def totals(self, meters: Sequence[StreamMeter]) -> dict[str, Any]:
        """Add up the figures of streams. A sum is unknown if one of its terms is, but a size is then a lower bound."""
        usage = self.usage("", meters)
        return {
            "rate": _total([meter.rate for meter in meters]),
            "records": _total([meter.records for meter in meters]),
            "size": usage.total if usage.streams else None,
            "exact": usage.exact,
            "last_write_ms": max((meter.last_write_ms or 0 for meter in meters), default=0) or None,
            "outdated": any(meter.is_outdated and not meter.error for meter in meters),
            "failure": next((f"{meter.name}: {meter.error}" for meter in meters if meter.error), None),
        }

    def largest_lag(self, topic: str) -> dict[str, Any]:
        """Return the lag of the group that is furthest behind in a topic, and whether a group may be missing."""
        found = self._lags.get(topic, {})
        return {
            "lag": found.get("lag"),
            "uncommitted": found.get("uncommitted", 0),
            "lag_incomplete": bool(self.logs.errors),
        }

    async def _read_catalog(self) -> None:
        topics: dict[str, Topic] = {}
        group_logs = None
        try:
            self.brokers = await read_brokers(self.namespace, self.brokers)
            group_logs = (await self.catalog.stored()).get(OFFSETS_TOPIC)
            topics = {topic.name: topic for topic in await self.catalog.list()}
            self._catalog_error = None
        except StreamMetadataError as error:  # streams work without the topic list
            self._catalog_error = str(error)
        self.history = {name: self.history[name] for name in self.history if _is_same(self.topics, topics, name)}
        self.topics = topics
        self.group_logs = group_logs
        every_topic = filter(None, [group_logs, *topics.values()])  # the logs first, so that they are measured first
        await self._track({name: Partition(each, n) for each in every_topic for n, name in enumerate(each.streams)})

    async def _track(self, partitions: dict[str, Partition]) -> None:
        """Keep one meter for each of these partitions, and for each other stream that was listed."""
        self._listed -= {name for name, meter in self.meters.items() if meter.is_deleted}
        for name in partitions.keys() & self.partitions.keys():
            if partitions[name].topic.configs != self.partitions[name].topic.configs:
                self.meters[name].is_outdated = True
        old = self.meters
        names = [*partitions, *sorted(self._listed - partitions.keys())]
        self.partitions = partitions
        self.meters = {name: old.get(name) or StreamMeter(self.namespace, name) for name in names}
        await gather_bounded(StreamMeter.close, [old[name] for name in old.keys() - self.meters.keys()], AT_ONCE)

    def _unmeasured(self) -> list[StreamMeter]:
        return [meter for meter in self.meters.values() if meter.measured_at is None]

    def _changed(self) -> list[StreamMeter]:
        """Choose as many outdated streams as the allowance covers."""
        chosen = []
        for meter in _oldest_first(meter for meter in self.meters.values() if meter.is_outdated):
            if self._allowance <= 0:
                break
            self._allowance -= _cost(meter)
            chosen.append(meter)
        return chosen

    def _in_turn(self) -> list[StreamMeter]:
        """Choose the unchanged streams that are measured again, once enough turns have accrued to share requests."""
        waiting = _oldest_first(meter for meter in self.meters.values() if not meter.is_outdated)
        if self._turns < min(len(waiting), TURNS_AT_ONCE):
            return []
        shown = [meter for meter in waiting if meter.name in self._shown][:SHOWN_AT_ONCE]
        chosen = [*dict.fromkeys([*shown, *waiting])][:TURNS_AT_ONCE]
        self._shown.clear()
        self._turns -= sum(map(_cost, chosen))
        return chosen

    async def _measure(self, meters: Sequence[StreamMeter]) -> None:
        await gather_bounded(lambda meter: meter.measure(self.partitions.get(meter.name)), meters, AT_ONCE)

    async def _read_groups(self) -> None:
        stored = await self.logs.read(self.meters_of(self.group_logs) if self.group_logs else ())
        self.groups = {name: await group_lag(group, self.topics, self.meters) for name, group in stored.items()}
        self._lags = {}
        for group in self.groups.values():
            by_topic: dict[str, list[PartitionLag]] = {}
            for partition in group.partitions:
                by_topic.setdefault(partition.topic, []).append(partition)
            for topic, partitions in by_topic.items():
                totals = [total_lag(partitions), self._lags.get(topic)]
                self._lags[topic] = max(filter(None, totals), key=lambda total: total["lag"] or 0)

    def _finish_round(self) -> None:
        for meter in self.meters.values():
            meter.update_rate(is_continuous=self._is_continuous)
        if not self._is_continuous:
            for points in self.history.values():
                points.append(Point(points[-1].time, None, None, None))  # a gap in the charts
        self._is_continuous = True
        self.checked_at = self._now()
        offline = sum(len(topic.offline(self.brokers)) for topic in self.topics.values() if topic.id)
        self._monitor.offline_partitions[self.namespace.path] = offline
        time = self._monitor.runtime.wall_ms()
        length = min(CHART_POINTS, math.ceil(MAX_CHART_POINTS / max(len(self.topics), 1)))
        for name, topic in self.topics.items():
            totals = self.totals(self.meters_of(topic))
            lag = None if self.logs.errors else self.largest_lag(name)["lag"]
            points = self.history.setdefault(name, deque())
            points.append(Point(time, totals["rate"], lag, totals["size"] if totals["exact"] else None))
            while len(points) > length:
                points.popleft()


def _total(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if len(known) == len(values) else None


def _is_same(old: Mapping[str, Topic], new: Mapping[str, Topic], name: str) -> bool:
    """Return whether a topic still exists, and was not created again. It gets its id when a broker adopts it."""
    return name in new and old[name].id in ("", new[name].id)


def _oldest_first(meters: Iterable[StreamMeter]) -> list[StreamMeter]:
    measured = [meter for meter in meters if meter.measured_at is not None]
    return sorted(measured, key=lambda meter: meter.measured_at or 0)


def _cost(meter: StreamMeter) -> float:
    return 1 + len(meter.ledger_ids) // LEDGERS_PER_MEASUREMENT
