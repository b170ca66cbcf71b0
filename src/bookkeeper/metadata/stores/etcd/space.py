"""Measures an etcd member's database, and estimates what fills it. Nothing here writes or takes a lease."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress
from typing import Any

from ....errors import MetadataError
from ...space import Space, Usage
from ..records.store import Table
from .connection import AccessDenied, Connection
from .keys import Keys, Span, prefixed
from .messages import ALARM, RANGE, STATUS

DEFAULT_QUOTA = 2 << 30
ALARMS = {1: "NOSPACE", 2: "CORRUPT"}

USAGE_SECONDS = 15.0
SAMPLE_KEYS = 16
PAGE_KEYS = 500


async def read_space(connection: Connection, key: bytes) -> Space | None:
    """Return the space of the connection's only member, or None if it does not respond. `key` must be readable.

    Before etcd 3.6 only the metrics have the quota. They also stand in for the status if that needs the root user.
    """
    try:
        revision = (await connection.call(RANGE, {"key": key})).header.revision
    except MetadataError:
        revision = 0  # the alarm CORRUPT refuses reads
    size = in_use = quota = 0
    try:
        with suppress(AccessDenied):
            status = await connection.call(STATUS, {})
            size, in_use, quota = status.size, status.in_use, status.quota
        listed = (await connection.call(ALARM, {})).alarms
    except AccessDenied:
        listed = []
    except MetadataError:
        return None
    if not quota:
        page = await connection.metrics()
        size = size or _gauge(page, "etcd_mvcc_db_total_size_in_bytes")
        in_use = in_use or _gauge(page, "etcd_mvcc_db_total_size_in_use_in_bytes")
        quota = _gauge(page, "etcd_server_quota_backend_bytes")
    alarms = tuple(sorted({ALARMS.get(each.kind, str(each.kind)) for each in listed}))
    limit = 1 << 62 if quota < 0 else quota or DEFAULT_QUOTA  # a negative quota turns it off
    return Space(connection.url, size, in_use, limit, bool(quota), alarms, revision)


def _gauge(page: str, name: str) -> int:
    found = re.search(rf"^{name} (-?\d+(\.\d+)?(e\+\d\d)?)$", page, re.MULTILINE)
    return int(float(found[1])) if found else 0


async def estimate_usage(connection: Connection, layout: Keys) -> Usage:
    """Estimate the bytes of ledgers, of repair marks, of keys outside the scope, and of each stream or topic."""
    sizes, complete = Counter[str](), False
    with suppress(MetadataError, TimeoutError):
        async with asyncio.timeout(USAGE_SECONDS):
            sizes["ledgers"] = await _estimate(connection, layout.span(Table.LEDGERS))
            sizes["marks for repair"] = await _estimate(connection, layout.span(Table.MARKS))
            start, end = prefixed(layout.below(""))
            for outside in (b"\0", layout.scope), (layout.scope + b"\0", start), (end, b"\0"):
                with suppress(AccessDenied):
                    sizes[f"keys outside {layout.scope.decode()}"] += await _estimate(connection, outside)
            await _add_tree(connection, layout.span(Table.TREE), sizes)
            complete = True
    return Usage(tuple((+sizes).most_common()), complete)


async def _read(connection: Connection, span: Span, limit: int) -> Any:
    return await connection.call(RANGE, {"key": span[0], "range_end": span[1], "limit": limit}, timeout=USAGE_SECONDS)


async def _estimate(connection: Connection, span: Span) -> int:
    """Multiply the number of keys in a range by the mean size of its first ones."""
    page = await _read(connection, span, SAMPLE_KEYS)
    return int(page.count * sum(len(each.key) + len(each.value) for each in page.kvs) / max(len(page.kvs), 1))


async def _add_tree(connection: Connection, span: Span, sizes: Counter[str]) -> None:
    """Add the tree's records by the first two parts of their paths. A group that outlasts a page is only sampled."""
    start, end = span
    while page := (await _read(connection, (start, end), PAGE_KEYS)).kvs:
        for each in page:
            depth, *names = each.key.removeprefix(span[0]).split(b"/")
            group = b"/" + b"/".join(names[:2])
            sizes[name := group.decode(errors="replace")] += len(each.key) + len(each.value)
        start = page[-1].key + b"\0"
        if len(names) > 2:
            _, after = prefixed(span[0] + depth + group + b"/")
            sizes[name] += await _estimate(connection, (start, after))
            start = after
