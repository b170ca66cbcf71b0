"""Computes a streaming query's lag from its progress report (spec streams §17.7).

Python sources cannot report metrics, but the report has the offset reached and the latest available one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from ... import Namespace
from ...errors import StreamNotFoundError
from ...streams.dlsn import DLSN
from .offsets import STREAMS, Offset


async def records_behind(namespace: Namespace, progress: Mapping[str, Any]) -> dict[str, int]:
    """Count the unread records of each stream of a query. Deleted streams and other sources are omitted.

    `progress` is `query.lastProgress`, or a listener's `event.progress`. Raises `OptionError` for a malformed offset.
    """
    found: dict[str, int] = {}
    for source in progress["sources"]:
        reached, tails = _offset(source["endOffset"]), _offset(source["latestOffset"])
        if reached is None or tails is None:
            continue
        for name, end in tails.positions.items():
            start = reached.positions.get(name)
            try:
                first = DLSN(*start) if start is not None else (await namespace.info(name)).segments[0].first
                found[name] = await namespace.count(name, first, DLSN(*end), recover_abandoned=False)
            except (StreamNotFoundError, IndexError):
                continue
    return found


def _offset(given: Any) -> Offset | None:
    value = json.loads(given) if isinstance(given, str) else given
    return Offset.from_json(value) if isinstance(value, dict) and STREAMS in value and "v" in value else None
