"""Passes a topic's records to a blocking iterator in bulk, because a step per record would cost more than the read."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any

from .. import TopicAdmin, TopicRecord
from ..topics.records import size_of
from .iterator import Items


def read_in_bulk(topics: TopicAdmin, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Items[TopicRecord], None]:
    """Take the arguments of `TopicAdmin.read`. Wrong ones raise `TypeError` at once."""
    return _measured(topics._read_batches(*args, **kwargs))


async def _measured(batches: AsyncGenerator[Sequence[TopicRecord], None]) -> AsyncGenerator[Items[TopicRecord], None]:
    async with aclosing(batches):
        async for batch in batches:
            yield Items(batch, size_of(batch))
