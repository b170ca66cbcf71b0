"""Begins a round of maintenance by removing what deleted streams, topics and sinks have left (spec streams §10.10)."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from ..errors import BookKeeperError
from ..metadata.stores.identity import RESTORING
from .catalog.retired_names import fold_retired
from .catalog.stale_records import drop_external_records, drop_late_subscribers, drop_unused_names
from .context import NamespaceContext
from .publishing.removal import drop_unused_sinks

log = logging.getLogger(__name__)


async def sweep(context: NamespaceContext, sweep_topics: Callable[[], Awaitable[None]]) -> None:
    """Sweep a namespace once, and only log failures."""
    store = context.client.context.driver
    with _logged("records"):
        if context.federation is not None or await _is_restoring(context):
            return
        directory = await store.cluster_directory()
        names: Sequence[str] = ()
        if not any(f"{each}/".startswith(f"{context.path}/") for each in (directory, context.tree.cluster_parent)):
            with _logged("names"):  # not among the cluster's own records, some of which are empty
                names = await drop_unused_names(context.tree, context.path)
                await drop_late_subscribers(context.tree, context.path, names)
        with _logged("settings"):
            await drop_external_records(context.tree, context.path, set(names))
        with _logged("rows of topics"):
            await sweep_topics()
        await fold_retired(context.tree, context.path)
        await drop_unused_sinks(context)


async def _is_restoring(context: NamespaceContext) -> bool:
    """Return whether streams may yet return. A restore creates directories and settings before their streams."""
    store = context.client.context.driver
    instance_id = await store.instance_id()
    return (instance_id or "").startswith(RESTORING) or await store.gc_suspended()


@contextmanager
def _logged(what: str) -> Iterator[None]:
    try:
        yield
    except BookKeeperError as error:
        log.warning("could not remove unused %s, will retry: %s", what, error)
