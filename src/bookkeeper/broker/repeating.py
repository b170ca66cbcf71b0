"""The loop that runs each of a broker's background tasks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from ..errors import BookKeeperError
from ..runtime import guarded
from ..runtime.waiting.backoff import Backoff, Pauses

log = logging.getLogger(__name__)

RETRY = Backoff(first=0.1, longest=2.0)


async def repeat(what: str, step: Callable[[], Awaitable[object]], interval: float = 0.0) -> None:
    """Run `step` until cancelled, `interval` seconds apart. After an error, back off. `what` names it in the log."""
    pauses = Pauses(RETRY)
    while True:
        succeeded = await _attempt(what, step, attempt=pauses.failures + 1)
        if succeeded:
            pauses.reset()
            await asyncio.sleep(interval)
        else:
            await asyncio.sleep(max(pauses.next(), interval))  # `next` counts the failure, so the pauses grow


async def _attempt(what: str, step: Callable[[], Awaitable[object]], attempt: int) -> bool:
    """Run `step` once, and return whether it succeeded. `attempt` counts from 1 since the last success."""
    with guarded(what):  # logs and suppresses an unexpected error
        try:
            await step()
            return True
        except BookKeeperError as error:
            is_power_of_two = attempt.bit_count() == 1
            if is_power_of_two:  # log rarely, because a thousand partitions may be failing
                log.warning("%s failed (attempt %d) and will be retried: %s", what, attempt, error)
    return False
