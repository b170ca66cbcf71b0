"""The Groups view. It shows what brokers have stored, as of the last round of the census."""

from __future__ import annotations

from typing import Any

from ..errors import ServiceUnavailable
from ..topics.errors import GroupNotFoundError
from ..topics.groups import partition_of_group
from ..web.messages import Request
from .census import Census
from .lags import GroupLag, PartitionLag, total_lag
from .listing import Listing, Row
from .namespaces import Namespaces

PARTITIONS_PER_PAGE = 100


async def search(namespaces: Namespaces, request: Request) -> dict[str, Any]:
    """Return a page of the consumer groups whose name or topics contain `q`."""
    listing = Listing.of(request, "name")
    census = await namespaces.existing(request)
    if census is None:
        return {"namespaces": namespaces.allowed, "groups": listing.page([])}
    return {"namespaces": namespaces.allowed, **listed(census, listing), "census": census.show(())}


def listed(census: Census, listing: Listing, topic: str | None = None) -> dict[str, Any]:
    """Return a page of all groups, or of those of one topic with their lag in it, and why any may be missing."""
    census.check_catalog()
    rows = [_summary(name, group, topic) for name, group in census.groups.items()]
    rows = [row for row in rows if topic is None or topic in row["topics"]]
    return {"groups": listing.page(rows, ("name", "topics")), "unreadable_logs": sorted(census.logs.errors.items())}


async def detail(namespaces: Namespaces, request: Request) -> dict[str, Any]:
    census = await namespaces.requested(request)
    name = request.parameters.get("name", "")
    census.check_catalog()
    group = census.groups.get(name)
    if group is None:
        raise _absence(census, name)
    listing = Listing.of(request, "topic", "partitions", PARTITIONS_PER_PAGE)
    return {
        **_summary(name, group, None),
        "protocol": group.stored.protocol,
        "group_protocol": group.stored.group_protocol,
        "generation": group.stored.generation,
        "rebalanced_ms": group.stored.time_ms or None,
        "partitions": listing.page(map(_partition, group.partitions), ("topic", "member")),
        "census": census.show(()),
    }


def _absence(census: Census, name: str) -> Exception:
    if census.checked_at is None:
        return ServiceUnavailable("the consumer groups have not been read yet")
    if (logs := census.group_logs) is not None and logs.partitions:
        log = logs.stream(partition_of_group(name, logs.partitions))
        if log in census.logs.errors:
            return ServiceUnavailable(f"cannot read {log}, which stores this group: {census.logs.errors[log]}")
    return GroupNotFoundError(f"there is no consumer group {name}")


def _summary(name: str, group: GroupLag, topic: str | None) -> Row:
    return {
        "name": name,
        "members": len(group.stored.members),
        "topics": sorted({each.topic for each in group.partitions}),
        **total_lag(each for each in group.partitions if topic in (None, each.topic)),
    }


def _partition(partition: PartitionLag) -> Row:
    member = partition.member
    return partition._asdict() | {
        "member": member and f"{member.client_id} at {member.client_host}",
        "uncommitted": partition.lag if partition.committed is None else 0,
    }
