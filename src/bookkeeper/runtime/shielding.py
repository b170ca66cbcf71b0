"""Waits for work that must outlive a cancelled caller."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def shielded(work: asyncio.Future[T]) -> T:
    """Return the result of `work`, which continues if the caller is cancelled.

    From Python 3.14 on, `asyncio.shield` logs a traceback if the work then fails, even though its owner or another
    caller handles the error.
    """
    if not work.done():
        try:
            await asyncio.wait([work])
        finally:
            if work.done() and not work.cancelled():
                work.exception()  # an error that arrives with the cancellation counts as retrieved
    return work.result()
