"""Pages of a stream's records, and a bounded search in them. Takes no lock and recovers nothing."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Any

from .. import CorruptEntryError, EndOfStreamError, Namespace, Record, SchemaError, StalePositionError, StreamReader
from ..errors import IncorrectParameterError
from ..namespace.tools.outline import start_before
from ..namespace.tools.search import contains
from ..runtime import Runtime
from ..streams.dlsn import position_text
from ..streams.reading.starts import CLOCK_TXIDS, parse_start, shown_time, start_of
from ..streams.rows.values import to_json
from ..streams.segments.tags import check_position
from ..streams.stream import Stream
from ..web.messages import BadBodyError
from .previews import formatted, preview

PAGE_SIZE = 25
VALUE_BYTES = 16 * 1024
MAX_HEADERS = 50

SEARCH_RECORDS = 100_000
SEARCH_BYTES = 64 << 20
SEARCH_SECONDS = 5.0
"""One request searches no further than any of these."""

SEEK_SECONDS = 15.0
READ_AT_ONCE = 500


async def page(runtime: Runtime, namespace: Namespace, name: str, start: str, query: str) -> dict[str, Any]:
    """Return the records from `start` on that contain `query`, and the starts of the neighbouring pages."""
    reader = await _open(runtime, namespace, name, start or ("earliest" if query else f"last:{PAGE_SIZE}"))
    async with reader:
        found, scanned, last = await _search(runtime, reader, query)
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
        "name": name,
        "records": [describe(record, VALUE_BYTES) for record in found],
        "scanned": scanned,
        "remaining": remaining,
        "older": older,
        "newer": position_text(following) if remaining else None,
    }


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


async def _search(runtime: Runtime, reader: StreamReader, query: str) -> tuple[list[Record], int, Record | None]:
    """Return the matches, the number of records examined, and the last of those."""
    found: list[Record] = []
    scanned, size, last, deadline = 0, 0, None, runtime.now() + SEARCH_SECONDS
    with suppress(EndOfStreamError):
        while records := await reader.read(READ_AT_ONCE if query else PAGE_SIZE - len(found)):
            for last in records:
                scanned, size = scanned + 1, size + len(last.payload)
                if not query or contains(_searchable(last), query):
                    found.append(last)
                if len(found) == PAGE_SIZE or scanned >= SEARCH_RECORDS or size >= SEARCH_BYTES:
                    return found, scanned, last
            if query and runtime.now() > deadline:
                break
            await asyncio.sleep(0)
    return found, scanned, last


def _searchable(record: Record) -> str:
    """The key, headers and value as they are shown, without indentation."""
    try:
        parts = [
            record.key,
            *(name.encode() + b": " + (value or b"") for name, value in record.headers),
            _value(record),
        ]
    except (CorruptEntryError, SchemaError):
        parts = [record.payload]
    return b"\n".join(filter(None, parts)).decode(errors="replace")


def _value(record: Record) -> bytes | None:
    if record.schema is None or record.value is None:
        return record.value
    return json.dumps(to_json(record.row), ensure_ascii=False).encode()


def describe(record: Record, value_bytes: int) -> dict[str, Any]:
    """Return a record as JSON. One that cannot be decoded is shown as its stored bytes, with the reason."""
    found: dict[str, Any] = {
        "position": position_text(record.position),
        "txid": str(record.txid),
        "sequence": str(record.sequence_id),
    }
    try:
        time, headers = shown_time(record), record.headers
        return found | {
            "time_ms": time if time is not None and abs(time) < CLOCK_TXIDS.stop else None,
            "key": preview(record.key),
            "headers": [[preview(name.encode()), preview(value)] for name, value in headers[:MAX_HEADERS]],
            "more_headers": max(len(headers) - MAX_HEADERS, 0),
            "value": formatted(_value(record), value_bytes),
        }
    except (CorruptEntryError, SchemaError) as error:
        return found | {"key": None, "headers": [], "value": preview(record.payload, value_bytes), "error": str(error)}
