"""Stores receipts for streams that become topics, so that a restore keeps the topic ids that groups' commits name."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ...errors import BookKeeperError, StreamError
from ...metadata.walking import gather_bounded
from ..context import NamespaceContext
from ..formats.label import Kind, Label, StreamLabel
from ..stream import Stream

log = logging.getLogger(__name__)

STREAMS_PER_RECEIPT = 64


async def store_adoptions(context: NamespaceContext, names: Sequence[str]) -> None:
    """Only logs a failure, because a stream must stay readable as a topic while too few bookies are writable."""

    async def describe(name: str) -> StreamLabel | None:
        try:
            stream = await Stream.load(context, name)
            stream.segments.read_only_newest(1)
            completed = [each for each in (await stream.segments.load()).segments if each.completed]
            return (await stream.settings.describe(stream.records)).with_segments(completed[-1] if completed else None)
        except StreamError:  # deleted or damaged, so no group can read it
            return None

    try:
        receipts = context.receipts(await context.defaults.own_policy())
        for start in range(0, len(names), STREAMS_PER_RECEIPT):
            labels = await gather_bounded(describe, names[start : start + STREAMS_PER_RECEIPT], STREAMS_PER_RECEIPT)
            await receipts.store(Label(Kind.RECEIPT, context.path, [*filter(None, labels)], []))
    except BookKeeperError as error:
        log.warning(
            "until the next metadata backup, a restore would lose groups' commits on %d new topics, such as %s: %s",
            len(names),
            names[-1],
            error,
        )
