"""Keeps a closing client from silently dropping the copies that its slowest bookies still await (spec client §12.7).

A ledger can be closed as soon as its entries have their ack quorum. The other copies may then still be in a send
buffer, which closing the connection discards.
"""

from __future__ import annotations

import asyncio
import logging

from ...errors import MetadataError
from ...runtime.concurrency import gather_bounded
from ..context import ClientContext
from ..wire.add_channel import AddRoute
from ..wire.pool import ConnectionPool

log = logging.getLogger(__name__)

WAIT_SECONDS, SILENCE_SECONDS = 5.0, 1.0
"""The longest wait for the copies, in all and without any response."""

POLL_SECONDS = 0.005
MARK_SECONDS, MARKS = 5.0, 64
"""The time limit for all marks, and how many are in flight."""


async def finish_copies(context: ClientContext, pool: ConnectionPool) -> None:
    """Stop all writers, wait for the outstanding copies of closed ledgers, and mark those that still lack any."""
    in_use = (route for connection in pool.connections for route in connection.traffic.in_use)
    routes = [route for route in in_use if route.sink is None and route.ensemble]
    pool.stop_writers()
    now = context.runtime.now
    started = progress_at = now()
    left = _in_flight(routes)
    while left and now() < min(started + WAIT_SECONDS, progress_at + SILENCE_SECONDS):
        await asyncio.sleep(POLL_SECONDS)
        if (in_flight := _in_flight(routes)) < left:
            left, progress_at = in_flight, now()
    writable = context.placement.writable  # the auditor sees to the others
    if missing := [each for each in routes if each.sent > each.answered and each.connection.bookie in writable]:
        await _mark(context, missing)


def _in_flight(routes: list[AddRoute]) -> int:
    return sum(max(0, route.sent - route.answered) for route in routes if not route.connection.ended)


async def _mark(context: ClientContext, routes: list[AddRoute]) -> None:
    marks = context.driver.unwrapped.underreplication
    bookies = ", ".join(sorted({route.connection.bookie for route in routes}))
    try:
        async with asyncio.timeout(MARK_SECONDS):
            await gather_bounded(lambda route: marks.mark(route.ledger_id, [route.connection.bookie]), routes, MARKS)
    except (MetadataError, TimeoutError) as error:
        log.warning("copies are missing on %s, and their ledgers could not all be marked: %r", bookies, error)
    else:
        log.warning("copies are missing on %s, which did not keep up; their ledgers are marked for repair", bookies)
