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

from ...errors import StreamMetadataError
from ...metadata.tree import Node
from ..catalog.sinks import sink_path, sink_records, update_marker
from ..context import NamespaceContext
from ..formats.sink_marker import Marker, decode_marker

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


async def follow_rename(context: NamespaceContext, old: str, new: str) -> None:
    """Add a stream's new name to its sinks' targets. Call this before the rename, while holding the stream's lock."""

    def with_new_name(path: str, node: Node | None) -> Marker | None:
        if node is None or not node.data:
            return None
        with suppress(StreamMetadataError):  # maintenance keeps an unreadable marker
            marker = decode_marker(node.data, path)
            if covers(marker.targets or (), old):
                return replace(marker, targets=extended(marker, [new]))
        return None

    for sink, node in (await sink_records(context.tree, context.path)).items():
        path = sink_path(context.path, sink)
        if with_new_name(path, node) is not None:
            await update_marker(context.tree, path, partial(with_new_name, path))
