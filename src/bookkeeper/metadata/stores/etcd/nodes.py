"""Keeps nodes of release 0.5.0 out of an upgraded cluster. `node.etcd.registry` defines the keys.

A node starts its servers only after it has read the cluster's record, and that release refuses version 2 of it.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from ....errors import ServiceUnavailable
from .connection import AccessDenied, Connection
from .keys import prefixed
from .messages import RANGE, TXN, has_revision

CLUSTER_KEY, PRESENT_PREFIX = b"/nodes/cluster", b"/nodes/present/"
UPGRADED_VERSION = 2


async def is_run_by_nodes(connection: Connection) -> bool:
    return await _cluster_record(connection) is not None


async def running_nodes(connection: Connection) -> dict[str, int]:
    """Return the format level of each running node. Release 0.5.0 reports none, which gives 0."""
    if await _cluster_record(connection) is None:
        return {}
    start, end = prefixed(PRESENT_PREFIX)
    found = (await connection.call(RANGE, {"key": start, "range_end": end})).kvs
    return {each.key.removeprefix(start).decode(): _fields(each.value).get("level", 0) for each in found}


async def exclude_older_nodes(connection: Connection) -> None:
    if (record := await _cluster_record(connection)) and (fields := _fields(record.value))["v"] < UPGRADED_VERSION:
        put = {"key": CLUSTER_KEY, "value": json.dumps(fields | {"v": UPGRADED_VERSION}).encode()}
        request = {"compare": [has_revision(CLUSTER_KEY, record.mod_revision)], "success": [{"put": put}]}
        if not (await connection.call(TXN, request, write=True)).succeeded:
            raise ServiceUnavailable("the cluster's record has changed")


async def _cluster_record(connection: Connection) -> Any:
    """Return None if nodes do not run this etcd. Its key may then be forbidden, or belong to another application."""
    with suppress(AccessDenied):
        for each in (await connection.call(RANGE, {"key": CLUSTER_KEY})).kvs:
            if _fields(each.value).keys() >= {"v", "cluster", "generation"}:
                return each
    return None


def _fields(value: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(fields := json.loads(value), dict):
            return fields
    return {}
