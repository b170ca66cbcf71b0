"""Pages of a stream's records, and a bounded search in them. Takes no lock and recovers nothing."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any

from .. import CorruptEntryError, EndOfStreamError, Namespace, Record, SchemaError, StalePositionError, StreamReader
from ..errors import IncorrectParameterError
from ..namespace.tools.outline import start_before
from ..runtime import Runtime
from ..streams.dlsn import position_text
from ..streams.reading.starts import CLOCK_TXIDS, parse_start, shown_time, start_of
from ..streams.rows.values import to_json
from ..streams.segments.tags import check_position
from ..streams.stream import Stream
from ..topics.offsets import Offsets, offsets_of
from ..web.messages import BadBodyError
from .backwards import newest_first
from .listing import PAGE_SIZE
from .previews import contents
from .search import Search

SEEK_SECONDS = 15.0
READ_AT_ONCE = 500

GONE = "this record has been deleted or compacted away"


async def page(runtime: Runtime, namespace: Namespace, name: str, start: str, query: str) -> dict[str, Any]:
    """Return the records from `start` on that contain `query`, and the starts of the neighbouring pages."""
    search = Search(query, runtime.now)
    async with await _open(runtime, namespace, name, start or f"last:{PAGE_SIZE}") as reader:
        found, last = await _matches(_forwards(reader, READ_AT_ONCE if query else PAGE_SIZE), search)
        following = reader.position if last is None else last.position.next()
    has_older = (
        not query
        and await namespace.count(name, until=found[0].position if found else following, recover_abandoned=False) > 0
    )
    older = None
    if has_older:
        previous = await start_before(namespace, name, found[0], PAGE_SIZE) if found else None
        older = f"last:{PAGE_SIZE}" if previous is None else f"sequence:{previous.sequence_id}"
    remaining = await namespace.count(name, following, recover_abandoned=False)
    return {
        "records": [describe(record) for record in found],
        "scanned": search.scanned,
        "remaining": remaining,
        "older": older,
        "newer": position_text(following) if remaining else None,
    }


async def search_back(namespace: Namespace, name: str, before: int | None, query: str) -> dict[str, Any]:
    """Return the newest records below the sequence id `before` that contain `query`, and where to continue."""
    runtime = namespace.context.runtime
    history = (await Stream.load(namespace.context, name)).history
    segments = await history.ends()
    if any(segment.completed and segment.sequence_id < 0 for segment in segments):  # from an old Java writer
        return await page(runtime, namespace, name, "earliest", query)
    start, end = await offsets_of(name, history, await history.with_sequence_ids(segments))
    search = Search(query, runtime.now)
    offsets = Offsets(start, end if before is None else min(before, end))
    found, last = await _matches(_backwards(namespace, name, offsets), search)
    remaining = 0 if last is None else await namespace.count(name, until=last.position, recover_abandoned=False)
    return {
        "records": [describe(record) for record in found],
        "scanned": search.scanned,
        "remaining": remaining,
        "is_backward": True,
        "before": str(last.sequence_id) if last and remaining else None,
    }


async def whole(namespace: Namespace, name: str, position: str) -> dict[str, Any]:
    """Return all of the record at a position."""
    reader = await _open(namespace.context.runtime, namespace, name, position)
    async with reader, aclosing(_forwards(reader, 1)) as batches:
        found = await anext(batches, None)
    if not found or position_text(found[0].position) != position:
        raise BadBodyError(GONE)
    return {"records": [describe(found[0], is_whole=True)]}


async def _open(runtime: Runtime, namespace: Namespace, name: str, text: str) -> StreamReader:
    limit = asyncio.timeout(SEEK_SECONDS)
    try:
        async with limit:
            start = start_of(parse_start(text, runtime.wall_ms), name)
            if isinstance(start, tuple):  # `skip_truncated` would silently move a stale position
                check_position(await (await Stream.load(namespace.context, name)).history.near(start), start)
            return await namespace.open_reader(name, start, tail=False, skip_truncated=True, recover_abandoned=False)
    except (IncorrectParameterError, StalePositionError) as error:
        raise BadBodyError(str(error)) from None
    except TimeoutError:
        if not limit.expired():
            raise
        raise TimeoutError(f"finding {text} took more than {SEEK_SECONDS:g} s; start at a position") from None


async def _forwards(reader: StreamReader, batch_size: int) -> AsyncGenerator[Sequence[Record], None]:
    with suppress(EndOfStreamError):
        while batch := await reader.read(batch_size):
            yield batch


async def _backwards(namespace: Namespace, name: str, offsets: Offsets) -> AsyncGenerator[Sequence[Record], None]:
    async with aclosing(newest_first(namespace, {name: offsets})) as batches:
        async for batch in batches:
            yield [record for _, record in batch]


async def _matches(
    batches: AsyncGenerator[Sequence[Record], None], search: Search
) -> tuple[list[Record], Record | None]:
    """Return a page of matches, and the last record that was examined."""
    found: list[Record] = []
    last = None
    async with aclosing(batches):
        async for batch in batches:
            for last in batch:
                if _is_match(search, last):
                    found.append(last)
                if len(found) == PAGE_SIZE or search.is_exhausted:
                    return found, last
            await asyncio.sleep(0)
    return found, last


def _is_match(search: Search, record: Record) -> bool:
    try:
        return search.matches(record.key, record.headers, _value(record))
    except (CorruptEntryError, SchemaError):
        return search.matches(None, (), record.payload)


def _value(record: Record) -> bytes | None:
    if record.schema is None or record.value is None:
        return record.value
    return json.dumps(to_json(record.row), ensure_ascii=False).encode()


def valid_time(time_ms: int | None) -> int | None:
    """Return a record's time if a browser can show it as a date."""
    return time_ms if time_ms is not None and abs(time_ms) < CLOCK_TXIDS.stop else None


def describe(record: Record, *, is_whole: bool = False) -> dict[str, Any]:
    """Return a record as JSON. One that cannot be decoded is shown as its stored bytes, with the reason."""
    found: dict[str, Any] = {
        "position": position_text(record.position),
        "txid": str(record.txid),
        "sequence": str(record.sequence_id),
    }
    try:
        shown = contents(record.key, record.headers, _value(record), is_whole=is_whole)
        return found | shown | {"time_ms": valid_time(shown_time(record))}
    except (CorruptEntryError, SchemaError) as error:
        return found | contents(None, (), record.payload, is_whole=is_whole) | {"error": str(error)}
