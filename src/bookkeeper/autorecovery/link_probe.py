"""Compares the network links to two bookies (spec cluster §12).

It sends reads of a ledger that does not exist, padded with a master key, which only a fencing read uses. The amount
grows only while the link keeps up, so a probe takes little of a narrow one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ..client.context import ClientContext
from ..errors import RequestTimeoutError
from ..protocol.messages import ReadRequest
from ..quorum.lag import PEER_FACTOR
from ..types import BookieId

PADDING = bytes(16 << 10)
COUNTS = 1, 4, 16, 64, 256
NO_LEDGER = (1 << 63) - 1

MIN_SECONDS, MAX_SECONDS = 0.1, 2.0
ROUND_TRIPS = 5
"""TCP needs several round trips to reach a link's speed, so a distant machine may take this many."""


async def has_slow_link(context: ClientContext, suspect: BookieId, reference: BookieId) -> bool:
    """Return whether data takes far longer to reach `suspect` than `reference`. Raises `BKError`."""
    await asyncio.gather(*(_transfer(context, each, b"\0", 1) for each in (suspect, reference)))  # this connects
    allowed = min(max(MIN_SECONDS, ROUND_TRIPS * await _transfer(context, suspect, b"\0", 1)), MAX_SECONDS / 2)
    for count in COUNTS:
        if (seconds := await _transfer(context, suspect, PADDING, count)) > allowed:
            return seconds > PEER_FACTOR * await _transfer(context, reference, PADDING, count)
    return False


async def _transfer(context: ClientContext, bookie: BookieId, padding: bytes, count: int) -> float:
    """Return the seconds until all requests have a response, or about `MAX_SECONDS`."""
    started = context.runtime.now()
    with suppress(TimeoutError, RequestTimeoutError):
        async with asyncio.timeout(MAX_SECONDS):
            requests = (ReadRequest(NO_LEDGER, 0, master_key=padding) for _ in range(count))
            for each in await asyncio.gather(
                *(context.bookies.request(bookie, request) for request in requests), return_exceptions=True
            ):
                if isinstance(each, Exception):
                    raise each
    return context.runtime.now() - started
