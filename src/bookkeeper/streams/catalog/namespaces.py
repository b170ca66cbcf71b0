"""Stores a namespace's binding and settings (spec streams §2.2, §2.3, §15.4).

The data of a namespace's record is its *binding*, which names the cluster that stores the ledgers. A namespace without
one inherits that of its nearest ancestor.

Settings are JSON objects in `<namespace>/.config` and `<namespace>/.config/streams/<name>`. A stream's keys override
the namespace's. This module interprets neither bindings nor settings.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any, NamedTuple

from ...errors import (
    NamespaceExistsError,
    NamespaceNotBoundError,
    NamespaceNotEmptyError,
    StreamMetadataError,
)
from ...metadata.api import Versioned
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Delete, Node, RecordTree, Write, parent_of
from ...record_format import RecordFormat, Style
from .naming import is_reserved
from .paths import SETTINGS

CLUSTER = ".cluster"
"""Below a bound namespace: the instance id of its cluster."""

_FORMAT = RecordFormat(dict[str, Any], "settings", Style.SORTED, StreamMetadataError)


Stamped = list[tuple[dict[str, Any], int]]
"""Settings, each with its write id."""


class Bound(NamedTuple):
    """The encoded address of a namespace's BookKeeper cluster, and the metadata path at which it was found."""

    path: str
    """The namespace or one of its ancestors."""
    data: bytes


async def bind(tree: RecordTree, path: str, binding: bytes, *, replace: bool = False) -> None:
    """Create a namespace by storing the address of its BookKeeper cluster at `path`. Raises `NamespaceExistsError` if a
    different address is stored there, unless `replace` is set."""

    async def store(tx: TreeTransaction) -> None:
        if (node := await tx.get(path)) and node.data and node.data != binding and not replace:
            raise NamespaceExistsError(f"a namespace already exists at {path}")
        tx.put(path, binding)

    await transact(tree, store)


async def resolve(tree: RecordTree, path: str) -> Bound:
    """Return the cluster address stored for a namespace or its nearest ancestor. Raises `NamespaceNotBoundError`."""
    at = path
    while at != "/":
        node = await tree.get(at, fresh=at == path)
        if node is not None and node.data:
            return Bound(at, node.data)
        at = parent_of(at)
    raise NamespaceNotBoundError(f"there is no namespace at {path} or above it: open the namespace with create=True")


async def unbind(tree: RecordTree, path: str, *, force: bool = False) -> None:
    """Remove a namespace's link to its cluster. Raises `NamespaceNotEmptyError` if there are streams, unless forced."""
    listing = await tree.children(path, fresh=True)
    if listing is None:
        raise NamespaceNotBoundError(f"there is no namespace at {path}")
    streams = [name for name in listing.names if not is_reserved(name)]
    if streams and not force:
        raise NamespaceNotEmptyError(f"namespace {path} has streams, such as {streams[0]}: delete them first")
    unpin = [Delete(f"{path}/{CLUSTER}")] if CLUSTER in listing.names and not streams else []
    await tree.commit([Write(path, b""), *unpin])


async def watch_names(tree: RecordTree, path: str) -> AsyncGenerator[frozenset[str], None]:
    """Yield the first components of a namespace's stream names, now and after each change."""
    async with aclosing(tree.watch_children(path)) as listings:
        async for listing in listings:
            yield frozenset(name for name in listing.names if not is_reserved(name)) if listing else frozenset()


def settings_path(namespace: str, stream: str | None) -> str:
    """Return the path of a stream's settings, or with None of the namespace's."""
    return f"{namespace}/.config" if stream is None else SETTINGS.path(namespace, stream)


def decode_settings(node: Node | None, path: str) -> dict[str, Any]:
    """Parse a record of settings. A missing one is empty. Raises `StreamMetadataError`."""
    return _FORMAT.decode(node.data, path) if node and node.data else {}


def encode_settings(settings: Mapping[str, Any]) -> bytes:
    return _FORMAT.encode(dict(settings))


class NamespaceSettings:
    """The settings of a namespace and its streams, as JSON objects."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    def _path(self, stream: str | None) -> str:
        return settings_path(self._namespace, stream)

    async def get(self, stream: str | None = None) -> Versioned[dict[str, Any]] | None:
        """Return a stream's stored settings (the namespace's if `stream` is None), or None if there are none. Raises
        `StreamMetadataError`."""
        path = self._path(stream)
        node = await self._tree.get(path, fresh=True)
        return None if node is None or not node.data else Versioned(_FORMAT.decode(node.data, path), node.version)

    async def stamped(self, *streams: str | None) -> Stamped:
        """Read several settings together, each with its write id. Missing ones are empty, with the id 0."""
        paths = [*map(self._path, streams)]
        return [
            (decode_settings(node, path), node.write_id if node else 0)
            for path, node in zip(paths, await self._tree.get_fresh(paths), strict=True)
        ]

    async def effective(self, stream: str) -> dict[str, Any]:
        """Return a stream's settings merged over the namespace's."""
        (defaults, _), (own, _) = await self.stamped(None, stream)
        return defaults | own

    async def put(self, settings: Mapping[str, Any], *, stream: str | None = None) -> None:
        """Replace the settings of the namespace or a stream, even if they are unreadable."""

        async def put(tx: TreeTransaction) -> None:
            tx.put(self._path(stream), encode_settings(settings))

        await transact(self._tree, put)

    async def watch(self, stream: str | None = None) -> AsyncGenerator[dict[str, Any], None]:
        """Yield the stored settings, now and after each change. Missing ones are empty, and malformed ones skipped."""
        path = self._path(stream)
        async with aclosing(self._tree.watch(path)) as nodes:
            async for node in nodes:
                if node is None or not node.data:
                    yield {}
                    continue
                if (settings := _FORMAT.decode_or_none(node.data)) is not None:
                    yield settings
