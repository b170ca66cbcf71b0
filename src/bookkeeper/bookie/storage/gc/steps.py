"""Splits work on many ledgers into steps, so that the event loop serves requests in between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import TypeVar

T = TypeVar("T")

STEP = 4096
"""How many items, such as ledger ids, are processed before yielding to the event loop: 1 to 2 ms of simple work."""


async def in_steps(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield `items` in lists of up to `STEP`, letting the event loop run in between. `items` must not change."""
    remaining = iter(items)
    while part := list(islice(remaining, STEP)):
        yield part
        await asyncio.sleep(0)
