"""Lets the parts of a view fail separately, so that metadata is shown while bookies are down."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

from ..errors import BookKeeperError

PART_TIMEOUT_SECONDS = 8.0


def reason(error: BaseException) -> str:
    return str(error) or "the request timed out"


async def part(work: Awaitable[Any], timeout: float | None = None) -> dict[str, Any]:
    """Await one part of a view, and return its value or its error as JSON."""
    try:
        async with asyncio.timeout(timeout or PART_TIMEOUT_SECONDS):
            return {"value": await work}
    except (BookKeeperError, OSError) as error:
        return {"error": reason(error)}
