"""The Streams and Space views. They take no lock, fence no writer and move no subscriber.

Lag and records need bookies. They fail separately, so that a stream's metadata is shown while its bookies are down.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from typing import Any, TypeVar

from .. import EARLIEST, Namespace, Record, SequenceId, StreamEmptyError, open_namespace
from ..errors import BookKeeperError, NamespaceNotBoundError, NoSuchLedgerError
from ..namespace.tools.outline import Outline, outline, start_before
from ..runtime import TaskScope
from ..runtime.concurrency import concurrently
from ..runtime.shielding import shielded
from ..streams.dlsn import DLSN, position_text
from ..streams.formats.segment import SegmentMetadata
from ..streams.stream import Stream
from ..topics.topic import OFFSETS_TOPIC
from ..topics.usage import Usage, namespace_usage
from ..web.messages import BadBodyError, Request
from . import records
from .monitor import Monitor
from .previews import PREVIEW_BYTES

T = TypeVar("T")

PAGE_SIZE = 25
LATEST_RECORDS = 10
MAX_SUBSCRIBERS = 100
PART_TIMEOUT_SECONDS = 8.0
LISTING_PAUSE_FACTOR = 20
"""A listing of stream names or sizes is reused for this multiple of its duration."""
MAX_LISTING_AGE_SECONDS = 120.0


class Streams:
    """The configured namespaces. A request cannot name any other."""

    def __init__(self, monitor: Monitor, namespaces: Sequence[str]) -> None:
        self._monitor = monitor
        self.allowed = namespaces
        self._held = AsyncExitStack()
        self._opening = asyncio.Lock()
        self._opened: dict[str, Namespace] = {}
        self._tasks = TaskScope(monitor.runtime, "stream names", lambda *_: None)  # requests report the errors
        self._listings: dict[Namespace, asyncio.Task[tuple[float, list[str]]]] = {}
        self._usages: dict[Namespace, asyncio.Task[tuple[float, list[Usage]]]] = {}

    async def close(self) -> None:
        await self._tasks.close()
        await self._held.aclose()

    async def search(self, request: Request) -> dict[str, Any]:
        """Return a page of the streams whose name contains `q`."""
        try:
            namespace = await self.namespace(request)
        except NamespaceNotBoundError:
            return {"namespaces": self.allowed, "streams": [], "next": None}
        names, following = page_of(await self._cached(self._listings, namespace, _names), request)
        rows = await concurrently(self._row(namespace, name) for name in names)
        return {"namespaces": self.allowed, "streams": rows, "next": following}

    async def space(self, request: Request) -> dict[str, Any]:
        """Return a page of the topics and streams whose name contains `q`, the largest first."""
        usages: list[Usage] = []
        with suppress(NamespaceNotBoundError):
            usages = await self._cached(self._usages, await self.namespace(request), namespace_usage)
        query, start = request.parameters.get("q", "").strip().lower(), max(request.integer("start"), 0)
        usages = [each for each in usages if query in each.name.lower()]
        rows = [
            {"name": each.name, "view": _view_of(each), **each.as_json()} for each in usages[start : start + PAGE_SIZE]
        ]
        following = str(start + PAGE_SIZE) if len(usages) > start + PAGE_SIZE else None
        return {"namespaces": self.allowed, "rows": rows, "next": following}

    async def detail(self, request: Request) -> dict[str, Any]:
        namespace, name = await self.namespace(request), request.parameters.get("name", "")
        start = request.integer("start")
        info = await outline(await Stream.load(namespace.context, name), start + PAGE_SIZE + 1)
        live = {segment.ledger_id for segment in info.segments}
        copies = {copy.segment.ledger_id: copy.segment for copy in info.offloaded}
        segments = [*(copy for ledger_id, copy in copies.items() if ledger_id not in live), *info.segments][::-1]
        summary, subscribers, latest = await asyncio.gather(
            self._summary(namespace, info),
            part(_subscribers(namespace, name), 2 * PART_TIMEOUT_SECONDS),
            part(_latest(namespace, name)),
        )
        return {
            **summary,
            "columns": None if (schema := await namespace.schema(name)) is None else list(schema.columns.items()),
            "segments": [
                _segment(segment, segment.ledger_id in live, segment.ledger_id in copies)
                for segment in segments[start : start + PAGE_SIZE]
            ],
            "next": str(start + PAGE_SIZE) if len(segments) > start + PAGE_SIZE else None,
            "subscribers": subscribers,
            "latest": latest,
        }

    async def records(self, request: Request) -> dict[str, Any]:
        """Return a page of the records that contain `q`. `from` is a start as for `stream read`."""
        name, start, query = (request.parameters.get(key, "") for key in ("name", "from", "q"))
        return await records.page(self._monitor.runtime, await self.namespace(request), name, start.strip(), query)

    async def _row(self, namespace: Namespace, name: str) -> dict[str, Any]:
        try:
            info = await outline(await Stream.load(namespace.context, name))
            summary, lag = await asyncio.gather(self._summary(namespace, info), part(_largest_lag(namespace, name)))
        except BookKeeperError as error:
            return {"name": name, "error": str(error)}
        return {**summary, "lag": lag}

    async def _summary(self, namespace: Namespace, info: Outline) -> dict[str, Any]:
        is_open = bool(info.segments) and not info.segments[-1].completed
        return {
            "name": info.name,
            "owner": info.owner,
            "sealed": info.sealed,
            "open": is_open,
            "writes": "" if info.owner is None else await self._writes(namespace, info, is_open),
            "records": info.records,
            "count": await part(namespace.count(info.name, recover_abandoned=False)),
            "segment_count": info.segment_count,
            "offloaded_count": info.offloaded_count,
        }

    async def _writes(self, namespace: Namespace, info: Outline, is_open: bool) -> str:
        """Whether the bookies that are up let the owner append: "writing", "degraded" or "blocked"."""
        working = sum(self._monitor.state(bookie) == "writable" for bookie in self._monitor.available)
        stored = (await namespace.context.settings(info.name).policy()).replication
        ensemble, spare = 1 if stored is None else stored.ensemble_size, 0  # the writer may have its own quorums
        if info.segments:
            with suppress(NoSuchLedgerError):
                ledger = await namespace.client.get_ledger_metadata(info.segments[-1].ledger_id)
                ensemble, spare = ledger.ensemble_size, ledger.write_quorum - ledger.ack_quorum if is_open else 0
        return "blocked" if working < ensemble - spare else "degraded" if working < ensemble else "writing"

    async def namespace(self, request: Request) -> Namespace:
        where = request.parameters.get("namespace") or self.allowed[0]
        if where not in self.allowed:
            raise BadBodyError("unknown namespace; add it to the console with --namespace")
        return await self.open(where)

    async def open(self, where: str) -> Namespace:
        client = (await self._monitor.admin()).client
        async with self._opening:
            if where not in self._opened:
                config, runtime = self._monitor.config.client_settings(), self._monitor.runtime
                opening = open_namespace(where, client=client, config=config, runtime=runtime)
                namespace = await self._held.enter_async_context(opening)
                await namespace.context.start_archive_list()
                self._opened[where] = namespace
        return self._opened[where]

    async def _cached(
        self,
        cache: dict[Namespace, asyncio.Task[tuple[float, T]]],
        namespace: Namespace,
        read: Callable[[Namespace], Awaitable[T]],
    ) -> T:
        """Return a recent result of `read`. A long listing outlives the request that started it."""
        now = self._monitor.runtime.now

        async def listing() -> tuple[float, T]:
            started, found = now(), await read(namespace)
            return now() + min(MAX_LISTING_AGE_SECONDS, LISTING_PAUSE_FACTOR * (now() - started)), found

        task = cache.get(namespace)
        if task is None or (task.done() and (task.exception() or task.result()[0] < now())):
            task = cache[namespace] = self._tasks.spawn(listing(), name=namespace.path)
        return (await shielded(task))[1]


async def _names(namespace: Namespace) -> list[str]:
    return sorted([name async for name in namespace.list(recursive=True)])


def _view_of(usage: Usage) -> str:
    return "stream" if usage.topic is None else "groups" if usage.name == OFFSETS_TOPIC else "topic"


def page_of(ordered: Iterable[str], request: Request) -> tuple[list[str], str | None]:
    """Return a page of the sorted names that contain `q`, and the first name of the next page."""
    query = request.parameters.get("q", "").strip().lower()
    names = [name for name in ordered if query in name.lower()]
    names = names[bisect_left(names, request.parameters.get("start", "")) :]
    return names[:PAGE_SIZE], names[PAGE_SIZE] if len(names) > PAGE_SIZE else None


async def part(work: Awaitable[Any], timeout: float | None = None) -> dict[str, Any]:
    """Await one part of a view, and return its value or its error as JSON."""
    try:
        async with asyncio.timeout(timeout or PART_TIMEOUT_SECONDS):
            return {"value": await work}
    except (BookKeeperError, OSError) as error:
        return {"error": str(error) or "the request timed out"}


def _segment(segment: SegmentMetadata, live: bool, offloaded: bool) -> dict[str, Any]:
    return {
        "number": segment.number,
        **({} if segment.merged is None else {"last_number": segment.last_number}),
        "ledger": str(segment.stored_ledger_id) if live and segment.stored_ledger_id is not None else None,
        "compacted": segment.cleaned is not None,
        "offloaded": offloaded,
        "truncation": segment.truncation.name.lower(),
        "records": segment.stored_records if segment.completed else None,
        "completed_ms": segment.completed_ms if segment.completed else None,
    }


async def _positions(namespace: Namespace, name: str) -> list[tuple[DLSN, str]]:
    """The subscribers, the slowest first."""
    return sorted((at or EARLIEST, who) for who, at in (await namespace.subscriptions(name).list()).items())


async def _largest_lag(namespace: Namespace, name: str) -> int | None:
    positions = await _positions(namespace, name)
    return await namespace.count(name, positions[0][0], recover_abandoned=False) if positions else None


async def _subscribers(namespace: Namespace, name: str) -> dict[str, Any]:
    async def describe(position: DLSN, subscriber: str) -> dict[str, Any]:
        return {
            "name": subscriber,
            "position": position_text(position),
            "lag": await part(namespace.count(name, position, recover_abandoned=False)),
        }

    positions = await _positions(namespace, name)
    slowest = await concurrently(describe(*each) for each in positions[:MAX_SUBSCRIBERS])
    return {"count": len(positions), "slowest": slowest}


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
    return [records.describe(record, PREVIEW_BYTES) for record in reversed(found)]
