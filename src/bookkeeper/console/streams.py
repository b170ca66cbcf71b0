"""The Streams and Space views. They take no lock, fence no writer and move no subscriber.

Lag and records need bookies. They fail separately, so that a stream's metadata is shown while its bookies are down.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing
from typing import Any

from .. import EARLIEST, Namespace, Record, SequenceId, StreamEmptyError
from ..namespace.tools.outline import Outline, outline, start_before
from ..runtime.concurrency import concurrently
from ..streams.dlsn import DLSN, position_text
from ..streams.formats.segment import SegmentMetadata, Truncation
from ..streams.segments.windows import ALL
from ..streams.stream import Stream
from ..web.messages import Request
from . import records
from .census import Census
from .listing import Listing, Row
from .meter import StreamMeter, Users, is_open, read_writer
from .monitor import Monitor
from .namespaces import Namespaces
from .parts import PART_TIMEOUT_SECONDS, part
from .risk import health, holders

LATEST_RECORDS = 10
NEWEST_FIRST = "-number"


class StreamViews:
    """Serves the views of streams, their records and their sizes."""

    def __init__(self, monitor: Monitor, namespaces: Namespaces) -> None:
        self._monitor = monitor
        self._namespaces = namespaces

    async def search(self, request: Request) -> dict[str, Any]:
        """Return a page of the streams whose name or owner contains `q`."""
        listing = Listing.of(request, "name")
        census = await self._namespaces.existing(request)
        if census is None:
            return {"namespaces": self._namespaces.allowed, "streams": listing.page([])}

        def page() -> dict[str, Any]:
            working = self._working()
            meters = (census.meters[name] for name in sorted(census.meters))
            rows = (self._row(census, meter, working) for meter in meters if not meter.is_deleted)
            return listing.page(rows, ("name", "owner"))

        await concurrently(census.meters[row["name"]].check_users() for row in page()["rows"])
        streams = page()
        ages = census.show(row["name"] for row in streams["rows"])
        return {"namespaces": self._namespaces.allowed, "streams": streams, "census": ages}

    async def space(self, request: Request) -> dict[str, Any]:
        """Return a page of the topics and streams whose name or subscribers contain `q`."""
        listing = Listing.of(request, "-total")
        census = await self._namespaces.existing(request)
        if census is None:
            return {"namespaces": self._namespaces.allowed, "sizes": listing.page([])}
        found = sorted(holders(census), key=lambda holder: holder.name)
        rows = []
        for name, view, meters in found:
            usage = census.usage(name, meters)
            sizes = usage.as_json() if usage.streams else dict.fromkeys(usage.as_json())
            rows.append({"name": name, "view": view, **sizes, "held_by": list(usage.held_by.items())})
        page = listing.page(rows, ("name", "held_by"))
        shown = {row["name"] for row in page["rows"]}
        ages = census.show(meter.name for holder in found if holder.name in shown for meter in holder.meters)
        return {"namespaces": self._namespaces.allowed, "sizes": page, "census": ages}

    async def detail(self, request: Request) -> dict[str, Any]:
        namespace = (await self._namespaces.requested(request)).namespace
        stream = await Stream.load(namespace.context, request.parameters.get("name", ""))
        listing = Listing.of(request, NEWEST_FIRST, "segments")
        needs_all = bool(listing.query) or listing.sort != NEWEST_FIRST
        info = await outline(stream, ALL if needs_all else listing.start + listing.size + 1)
        users = await read_writer(stream, info)
        schema = await namespace.schema(info.name)
        count, subscribers, latest = await asyncio.gather(
            part(namespace.count(info.name, recover_abandoned=False)),
            part(_subscribers(namespace, info.name, request), 2 * PART_TIMEOUT_SECONDS),
            part(_latest(namespace, info.name)),
        )
        segments = self._segments(info)
        page = listing.page(segments, ("number", "ledger", "states", "health"))
        if not needs_all and len(segments) > listing.start + listing.size:  # the older ones may not have been read
            page["total"] = None if info.offloaded_count else info.segment_count
        return {
            "name": info.name,
            "state": _state(info, users, self._working()),
            "owner": users.owner,
            "open": is_open(info),
            "completed_records": info.records,
            "count": count,
            "segment_count": info.segment_count,
            "offloaded_count": info.offloaded_count,
            "columns": None if schema is None else list(schema.columns.items()),
            "segments": page,
            "subscribers": subscribers,
            "latest": latest,
        }

    async def records(self, request: Request) -> dict[str, Any]:
        namespace = (await self._namespaces.requested(request)).namespace
        name, start, query = (request.parameters.get(key, "") for key in ("name", "from", "q"))
        if request.flag("whole"):
            return await records.whole(namespace, name, start)
        if query and not start.strip():
            before = request.integer("before") if "before" in request.parameters else None
            return await records.search_back(namespace, name, before, query)
        return await records.page(self._monitor.runtime, namespace, name, start.strip(), query)

    def _working(self) -> int:
        return sum(self._monitor.state(bookie) == "writable" for bookie in self._monitor.available)

    def _row(self, census: Census, meter: StreamMeter, working: int) -> Row:
        info = meter.outline
        return {
            "name": meter.name,
            "state": None if info is None else _state(info, meter.users, working),
            "owner": meter.users.owner,
            "segment_count": None if info is None else info.segment_count,
            "lag": meter.users.lag,
            **census.totals([meter]),
            **health(self._monitor, meter.ledger_ids),
            "failure": meter.error,
        }

    def _segments(self, info: Outline) -> list[Row]:
        live = {segment.ledger_id for segment in info.segments}
        copies = {copy.segment.ledger_id: copy.segment for copy in info.offloaded}
        only_copies = [copy for ledger_id, copy in copies.items() if ledger_id not in live]
        rows = []
        for segment in (*only_copies, *info.segments):
            ledger_id = segment.stored_ledger_id if segment.ledger_id in live else None
            row = _segment(segment, ledger_id, is_offloaded=segment.ledger_id in copies)
            rows.append(row | health(self._monitor, [] if ledger_id is None else [ledger_id]))
        return rows


def _state(info: Outline, users: Users, working: int) -> str:
    """Say whether a stream is being written, and whether `working` bookies are enough for that."""
    if users.owner is None and is_open(info):
        return "open, no writer"
    if working < users.bookies_to_write:
        return "too few bookies to write"
    if working < users.bookies_to_roll:
        return "too few bookies to roll"
    if info.sealed:
        return "sealed"
    return "idle" if users.owner is None else "writing"


def _segment(segment: SegmentMetadata, ledger_id: int | None, *, is_offloaded: bool) -> Row:
    states = {
        "completed" if segment.completed else "open": True,
        "partly truncated": segment.truncation is Truncation.PARTLY,
        "truncated": segment.truncation is Truncation.TRUNCATED,
        "offloaded": is_offloaded,
        "compacted": segment.cleaned is not None,
    }
    return {
        "number": segment.number,
        "last_number": segment.last_number,
        "ledger": None if ledger_id is None else str(ledger_id),
        "states": [state for state, holds in states.items() if holds],
        "records": segment.stored_records if segment.completed else None,
        "completed_ms": segment.completed_ms if segment.completed else None,
    }


async def _subscribers(namespace: Namespace, name: str, request: Request) -> dict[str, Any]:
    """Return a page of the subscribers. Their positions give the order of their lags, so only that page is counted."""
    stored = await namespace.subscriptions(name).list()
    positions = {subscriber: position or EARLIEST for subscriber, position in stored.items()}
    slowest_last = sorted(positions, key=lambda subscriber: (positions[subscriber], subscriber), reverse=True)
    rows = [{"name": subscriber, "behind": rank} for rank, subscriber in enumerate(slowest_last)]
    page = Listing.of(request, "-behind", "subscribers").page(rows)

    async def describe(row: Row) -> Row:
        position = positions[row["name"]]
        lag = await part(namespace.count(name, position, recover_abandoned=False))
        return row | {"position": position_text(position), "lag": lag}

    return page | {"rows": await concurrently(map(describe, page["rows"]))}


async def _latest(namespace: Namespace, name: str) -> list[dict[str, Any]]:
    """The last records, newest first."""
    try:
        last = await namespace.last(name, recover_abandoned=False)
    except StreamEmptyError:
        return []
    start: DLSN | SequenceId = DLSN(last.segment, max(0, last.entry - LATEST_RECORDS), 0)
    if last.sequence_id >= 0:
        start = await start_before(namespace, name, last, LATEST_RECORDS - 1)
    found: deque[Record] = deque(maxlen=LATEST_RECORDS)
    opening = namespace.open_reader(
        name, start, until=last.position.next(), tail=False, skip_truncated=True, recover_abandoned=False
    )
    async with opening as reader, aclosing(reader.batches()) as batches:
        async for batch in batches:
            found.extend(batch.records())
    return [records.describe(record) for record in reversed(found)]
