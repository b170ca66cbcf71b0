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
        pause = pauses.next()  # count a failure in advance, so that unexpected errors are followed by a pause too
        with guarded(what):  # logs an unexpected error, so that the loop continues
            try:
                await step()
                pauses.reset()
                pause = 0.0
            except BookKeeperError as error:
                is_power_of_two = pauses.failures.bit_count() == 1
                if is_power_of_two:  # log rarely, because a thousand partitions may be failing
                    log.warning("%s failed (attempt %d) and will be retried: %s", what, pauses.failures, error)
        await asyncio.sleep(max(pause, interval))
