"""Deletes a sink's marker: on request, or once all its streams are gone (spec streams §10.10).

The marker keeps a batch from being stored twice, so it never expires. Maintenance deletes it in a transaction that
fails if the marker has changed, a run has begun, or one of the sink's targets exists. Its receipts then expire.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from ...errors import IncorrectParameterError, RecordRefused, StreamConflictError, StreamMetadataError
from ...metadata.tree import Delete, Node, Operation, RecordTree, Write
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..catalog.staging import sink_path
from ..catalog.stale_records import while_absent
from ..context import NamespaceContext
from ..formats.sink_marker import State, decode_marker
from .collecting import Collector
from .publisher import Publisher
from .targets import sink_records

log = logging.getLogger(__name__)


async def delete_sink(context: NamespaceContext, sink: str, lock_timeout: float | None) -> None:
    """Finish a sink's committed batch, abandon its other runs, and delete it. See `Namespace.delete_sink`."""
    publisher = Publisher(context)
    await publisher.finish(sink, lock_timeout)
    marker, version = await publisher.load(sink)
    if version is None:
        raise IncorrectParameterError(f"there is no sink {sink} in {context.path}")
    if marker is None or marker.state is State.DONE:
        await Collector(context, lost_after=0).collect_sink(sink)
        with suppress(RecordRefused):
            return await _delete(context.tree, Delete(sink_path(context.path, sink), version))
    raise StreamConflictError(f"sink {sink} is in use: stop its query first")


async def drop_unused_sinks(context: NamespaceContext) -> None:
    """Delete the sinks without runs that have never published, or whose streams are all gone."""

    async def visit(record: tuple[str, Node]) -> None:
        with suppress(RecordRefused, StreamMetadataError):
            await _drop_if_unused(context, *record)

    await gather_bounded(visit, (await sink_records(context.tree, context.path)).items(), AT_ONCE)


async def _drop_if_unused(context: NamespaceContext, sink: str, node: Node) -> None:
    tree, path = context.tree, sink_path(context.path, sink)
    if not node.data:
        await _delete(tree, Delete(path, node.version))
        return
    marker = decode_marker(node.data, path)
    guard = await while_absent(tree, context.path, (f"{context.path}/{name}" for name in marker.targets or ()))
    if not guard:  # a target exists, or none is known
        return
    if marker.state is State.PUBLISHING:  # it cannot be finished, and keeps its runs from being collected
        await tree.commit([*guard, Write(path, b"", node.version)])
    else:
        await _delete(tree, Delete(path, node.version), guard)
    log.info("deleted the marker of sink %s at epoch %d, because its streams are gone", sink, marker.epoch)


async def _delete(tree: RecordTree, marker: Delete, guard: Sequence[Operation] = ()) -> None:
    """Delete a sink's records. Raises `RecordRefused`, for example if it has a run."""
    listing = await tree.children(marker.path, fresh=True)
    children = [Delete(f"{marker.path}/{name}") for name in (listing.names if listing else ())]
    await tree.commit([*guard, *children, marker])
