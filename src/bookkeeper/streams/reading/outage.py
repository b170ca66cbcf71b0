"""Lets a stream's reader wait while bookies refuse its reads, as they do while the bucket is down (TI-4)."""

from __future__ import annotations

import asyncio
import logging

from ...errors import TooManyRequestsError
from ...runtime.waiting.backoff import Backoff

log = logging.getLogger(__name__)

RETRY = Backoff(first=0.1, longest=5.0)
PATIENCE_SECONDS = 300.0
"""The total of the pauses after which a reader that does not tail gives up."""


class Outage:
    """The pauses of one reader since it last made progress."""

    def __init__(self, *, waits_forever: bool) -> None:
        self._waits_forever = waits_forever
        self._attempts = 0
        self._waited = 0.0

    def end(self) -> None:
        self._attempts = 0

    async def wait(self, error: TooManyRequestsError) -> None:
        """Pause before the next attempt, or raise the error if the reader has waited long enough."""
        if not self._attempts:
            self._waited = 0.0
            log.warning("the bookies are overloaded or cannot reach the bucket, so a stream's reader waits: %s", error)
        elif self._waited >= PATIENCE_SECONDS and not self._waits_forever:
            raise error
        pause = RETRY.pause(self._attempts)
        self._attempts += 1
        self._waited += pause
        await asyncio.sleep(pause)
