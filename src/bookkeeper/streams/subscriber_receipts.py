"""Stores the receipts from which a restore puts subscribers back (spec streams §11)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from ..errors import StreamMetadataError, StreamNotFoundError
from .catalog.stale_records import FIRST_POSITION
from .catalog.subscribers import StoredSubscribers, SubscriberChange
from .context import NamespaceContext
from .formats.label import Action, Decision
from .stream import Stream


def subscribers_of(context: NamespaceContext, name: str) -> StoredSubscribers:
    """Return a stream's subscribers, whose changes get receipts. Raises `InvalidStreamNameError`, `Unsupported`."""
    context.check_writable()
    return StoredSubscribers(context.tree, context.logs.paths(name), partial(changing_subscriber, context, name))


@asynccontextmanager
async def changing_subscriber(context: NamespaceContext, name: str, change: SubscriberChange) -> AsyncIterator[None]:
    """Store a receipt for the block's change of a subscriber of the stream `name`, which need not exist yet."""
    if await context.gate.check():  # a receipt would pass the backup's settings off as newer than those of the labels
        yield
        await context.decisions.request_backup()
        return
    streams = []
    with suppress(StreamNotFoundError, StreamMetadataError):
        streams.append(await (await Stream.load(context, name)).describe())
    is_beyond_start = change.position is not None and change.position > FIRST_POSITION
    if is_beyond_start and not streams:  # a deleted stream's position, which maintenance removes (`sweeping`)
        yield
        return
    decision = Decision(Action.SETTINGS, streams, rows=[change.row(name)], stamp=change.write_id)

    async def done() -> Decision:
        return decision

    async def refused() -> Decision:
        return replace(decision, rows=[])

    async with context.decisions.around(decision, done, refused):
        yield
