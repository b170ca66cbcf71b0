"""Deletes a sink: on request, or once all its streams are gone (spec streams §10.10). Its receipts then expire."""

from __future__ import annotations

import logging
from contextlib import suppress

from ...errors import IncorrectParameterError, RecordRefused, StreamConflictError, StreamMetadataError
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..catalog import sinks
from ..context import NamespaceContext
from ..formats.sink_marker import State
from .collecting import Collector
from .publisher import Publisher

log = logging.getLogger(__name__)


async def delete_sink(context: NamespaceContext, sink: str, lock_timeout: float | None) -> None:
    """Finish a sink's committed batch, abandon its other runs, and delete it. See `Namespace.delete_sink`."""
    publisher = Publisher(context)
    await publisher.finish(sink, lock_timeout)
    marker, version = await publisher.load(sink)
    if version is None:
        raise IncorrectParameterError(f"there is no sink {sink} in {context.path}")
    if marker is not None and marker.state is State.PUBLISHING:
        raise StreamConflictError(f"sink {sink} is in use: stop its query first")
    await Collector(context, lost_after=0).collect_sink(sink)
    await sinks.delete_sink(context.tree, context.path, sink, expected=version)


async def drop_unused_sinks(context: NamespaceContext) -> None:
    """Delete the sinks without runs that have never published, or whose streams are all gone."""

    async def drop_if_unused(sink: str) -> None:
        with suppress(RecordRefused, StreamConflictError, StreamMetadataError):
            marker = await sinks.delete_sink_if_unused(context.tree, context.path, sink)
            if marker is not None:
                log.info("deleted the marker of sink %s at epoch %d, because its streams are gone", sink, marker.epoch)

    await gather_bounded(drop_if_unused, await sinks.sink_names(context.tree, context.path), AT_ONCE)
