"""Stores receipts for streams that become topics, so that a restore keeps the topic ids that groups' commits name."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from ..errors import BookKeeperError, StreamError, StreamMetadataError
from ..runtime.concurrency import gather_bounded
from ..runtime.tasks import both
from ..streams.catalog.settings import NamespaceSettings, Stamped
from ..streams.context import NamespaceContext
from ..streams.formats.label import Kind, Label, StreamLabel
from ..streams.settings import label_of
from ..streams.stream import Stream

log = logging.getLogger(__name__)

STREAMS_PER_RECEIPT = 64


async def describe_stream(context: NamespaceContext, name: str) -> StreamLabel | None:
    """Like `Stream.describe`, in one read if it has no segment. Return None for a stream that is deleted or damaged."""

    async def read_settings() -> Stamped | None:
        with suppress(StreamMetadataError):
            return await NamespaceSettings(context.tree, context.path).stamped(None, name)
        return None

    with suppress(StreamError):
        stream, stamped = await both(Stream.load(context, name), read_settings())
        if stamped is None or stream.records.max_segment.value:
            return await stream.describe()
        return label_of(stream.records, stamped)
    return None


async def store_adoptions(context: NamespaceContext, names: Sequence[str]) -> None:
    """Only logs a failure, because a stream must stay readable as a topic while too few bookies are writable."""

    describe = partial(describe_stream, context)
    try:
        receipts = await context.default_receipts()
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
