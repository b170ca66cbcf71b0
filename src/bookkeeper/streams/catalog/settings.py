"""Stores the settings of a namespace and of its streams, as JSON objects (spec streams §15.4).

    <namespace>/.config                    the defaults of all streams
    <namespace>/.config/streams/<name>     a stream's own settings, whose keys override the defaults

This module does not interpret the keys. Wherever it takes a stream's name, None stands for the namespace's defaults.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any

from ...errors import StreamMetadataError
from ...metadata.api import Versioned
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from ...record_format import RecordFormat, Style
from . import layout

_FORMAT = RecordFormat(dict[str, Any], "settings", Style.SORTED, StreamMetadataError)

Stamped = list[tuple[dict[str, Any], int]]
"""Settings, each with the id of the store's transaction that wrote it."""


def settings_path(namespace: str, stream: str | None) -> str:
    """Return the path of a stream's settings, or with None of the namespace's."""
    if stream is None:
        return layout.DEFAULT_SETTINGS.below(namespace)
    return layout.STREAM_SETTINGS.child_for(namespace, stream)


def decode_settings(node: Node | None, path: str) -> dict[str, Any]:
    """Parse a record of settings. A missing one is empty. Raises `StreamMetadataError`."""
    if node is None or not node.data:
        return {}
    return _FORMAT.decode(node.data, path)


def encode_settings(settings: Mapping[str, Any]) -> bytes:
    return _FORMAT.encode(dict(settings))


async def read_settings(tx: TreeTransaction, namespace: str, stream: str | None) -> dict[str, Any]:
    """Read stored settings, without inherited ones. The commit fails if they change. Raises `StreamMetadataError`."""
    path = settings_path(namespace, stream)
    return decode_settings(await tx.get(path), path)


def store_settings(tx: TreeTransaction, namespace: str, stream: str | None, settings: Mapping[str, Any]) -> None:
    """Replace the stored settings of a stream or the namespace."""
    tx.put(settings_path(namespace, stream), encode_settings(settings))


class NamespaceSettings:
    """The settings of a namespace and its streams."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    async def get(self, stream: str | None = None) -> Versioned[dict[str, Any]] | None:
        """Return stored settings with their version, or None if there are none. Raises `StreamMetadataError`."""
        path = settings_path(self._namespace, stream)
        node = await self._tree.get(path, fresh=True)
        if node is None or not node.data:
            return None
        return Versioned(decode_settings(node, path), node.version)

    async def stamped(self, *streams: str | None) -> Stamped:
        """Read the settings of several streams together. None stands for the namespace's defaults.

        Return a pair for each: the settings and their write id, the id of the store's transaction that last wrote them.
        Labels and receipts keep it with their copy of the settings, so that a restore can tell which copy is newer.
        Missing settings are empty, with the write id 0.
        """
        paths = [settings_path(self._namespace, stream) for stream in streams]
        nodes = await self._tree.get_fresh(paths)
        found = []
        for path, node in zip(paths, nodes, strict=True):
            write_id = 0 if node is None else node.write_id
            found.append((decode_settings(node, path), write_id))
        return found

    async def effective(self, stream: str) -> dict[str, Any]:
        """Return a stream's settings merged over the namespace's."""
        (defaults, _), (own, _) = await self.stamped(None, stream)
        return defaults | own

    async def put(self, settings: Mapping[str, Any], *, stream: str | None = None) -> None:
        """Replace the settings of the namespace or a stream, even if they are unreadable."""

        async def store(tx: TreeTransaction) -> None:
            store_settings(tx, self._namespace, stream, settings)

        await transact(self._tree, store)

    async def watch(self, stream: str | None = None) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the stored settings, now and after each change. Missing ones are empty, and malformed ones skipped."""
        async with aclosing(self._tree.watch(settings_path(self._namespace, stream))) as nodes:
            async for node in nodes:
                if node is None or not node.data:
                    yield {}
                    continue
                settings = _FORMAT.decode_or_none(node.data)
                if settings is not None:
                    yield settings
