"""The metrics of consumer groups. The number of series is bounded, and groups with members go first."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import NamedTuple

from ...http_api.metrics.exposition import Exposition
from ...runtime.steps import one_by_one
from ...topics.groups import StoredGroup
from ...topics.topic import Topic
from .coordinator import Coordinator, groups_in_steps
from .expiry import last_use

MAX_ACTIVE_SERIES = 50_000
"""For the groups with members."""

MAX_IDLE_SERIES = 5_000
"""For the others, of which a job that uses a new group for each run leaves any number."""


class _Reported(NamedTuple):
    """A group that the metrics show, if there is room for its series."""

    name: str
    stored: StoredGroup
    members: int
    last_use_ms: int
    """The time of its last rebalance or commit. It orders idle groups, and is 0 for the others."""

    @property
    def series(self) -> int:
        """One for the number of members, and one for each committed offset."""
        return 1 + len(self.stored.offsets)


async def group_metrics(coordinators: Collection[Coordinator], topics: Mapping[str, Topic], out: Exposition) -> None:
    """Export the members and the committed offsets of as many groups as the bounds on series allow.

    Also export how many groups are left out, and how many coordinators are loading or have just failed to write.
    """
    out.gauge("broker_loading_coordinators", sum(not coordinator.is_loaded for coordinator in coordinators))
    out.gauge("broker_unwritable_coordinators", sum(coordinator.is_unwritable for coordinator in coordinators))
    active: list[_Reported] = []
    idle: list[_Reported] = []
    abandoned = 0
    for coordinator in list(coordinators):
        async for name, stored in groups_in_steps(coordinator.stored):  # lets the event loop run in between
            live = coordinator.groups.get(name)
            if live is not None and live.members:
                active.append(_Reported(name, stored, members=len(live.members), last_use_ms=0))
            elif coordinator.is_abandoned(stored):  # unused for `group.metrics.retention.minutes`, so only counted
                abandoned += 1
            else:
                idle.append(_Reported(name, stored, members=0, last_use_ms=last_use(stored)))

    active.sort(key=lambda group: group.series)  # so that a few large groups cannot displace the others
    idle.sort(key=lambda group: group.last_use_ms, reverse=True)
    reported = _within(active, MAX_ACTIVE_SERIES) + _within(idle, MAX_IDLE_SERIES)
    for group in reported:
        await _export(group, topics, out)
        await asyncio.sleep(0)  # there may be thousands, and requests must not wait for all of them
    out.gauge("broker_abandoned_groups", abandoned)
    out.gauge("broker_unreported_groups", len(active) + len(idle) - len(reported))


def _within(groups: list[_Reported], max_series: int) -> list[_Reported]:
    """Return the groups that fit into a number of series, preferring earlier ones."""
    fitting = []
    series_left = max_series
    for group in groups:
        if group.series <= series_left:
            series_left -= group.series
            fitting.append(group)
    return fitting


async def _export(group: _Reported, topics: Mapping[str, Topic], out: Exposition) -> None:
    """Export a group's number of members and its committed offsets, except for those of deleted topics."""
    out.gauge("broker_group_members", group.members, {"group": group.name})
    async for (topic, partition), committed in one_by_one(group.stored.offsets.items()):
        is_current = topic in topics and topics[topic].id == committed.topic_id
        if is_current:
            labels = {"group": group.name, "topic": topic, "partition": str(partition)}
            out.gauge("broker_group_committed_offset", committed.offset, labels)
