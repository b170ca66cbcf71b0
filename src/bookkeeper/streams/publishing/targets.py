"""Tracks the streams that a sink has ever published to, its *targets* (spec streams §10.10).

A marker's `streams` cover only the last batch, but the marker also keeps earlier batches from being repeated in other
streams. A target is a name, and stands for the stream of that name and all streams below it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from urllib.parse import unquote

from ...errors import StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from ..catalog.staging import SINKS, sink_path
from ..context import NamespaceContext
from ..formats.sink_marker import Marker, decode_marker, encode_marker

MAX_BYTES = 2000
"""The limit on a marker's targets, which every batch writes again."""


def covers(targets: Iterable[str], name: str) -> bool:
    return any(f"{name}/".startswith(f"{each}/") for each in targets)


def extended(marker: Marker | None, names: Iterable[str]) -> tuple[str, ...] | None:
    """Return a sink's targets with these streams added. Too many are replaced by their directories, or else by None."""
    if (known := () if marker is None else marker.targets) is None:
        return None
    targets = {*known, *(name for name in names if not covers(known, name))}
    while len(json.dumps([*targets])) > MAX_BYTES:
        if not (depth := max(each.count("/") for each in targets)):
            return None
        targets = {"/".join(each.split("/")[:depth]) for each in targets}
    return tuple(sorted(targets))


async def sink_records(tree: RecordTree, namespace: str) -> dict[str, Node]:
    """Read the record of every sink, by name."""
    listing = await tree.children(directory := f"{namespace}/{SINKS}", fresh=True)
    names = listing.names if listing else ()
    nodes = await tree.get_many([f"{directory}/{name}" for name in names])
    return {unquote(name): node for name, node in zip(names, nodes, strict=True) if node is not None}


async def follow_rename(context: NamespaceContext, old: str, new: str) -> None:
    """Add a stream's new name to its sinks' targets. Call this before the rename, while holding the stream's lock."""

    def extend(path: str, node: Node | None) -> bytes | None:
        with suppress(StreamMetadataError):  # maintenance keeps an unreadable marker
            if node and node.data and covers((marker := decode_marker(node.data, path)).targets or (), old):
                return encode_marker(replace(marker, targets=extended(marker, [new])))
        return None

    async def update(path: str, tx: TreeTransaction) -> None:
        if (data := extend(path, await tx.get(path))) is not None:
            tx.put(path, data)

    for sink, found in (await sink_records(context.tree, context.path)).items():
        if extend(path := sink_path(context.path, sink), found) is not None:
            await transact(context.tree, partial(update, path))
