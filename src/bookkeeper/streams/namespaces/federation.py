"""Read access to federated namespaces (spec streams §11).

A stream is in one subnamespace: the root, or a child of `<namespace>/.subnamespaces` with the same layout. Java puts a
new stream into any that has capacity, so a lookup checks all of them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from ...errors import StreamMetadataError
from ...metadata.tree import RecordTree
from ..catalog import layout
from ..catalog.naming import stream_name
from ..catalog.paths import LogPaths
from ..catalog.streams import Logs

PARTS = layout.SUBNAMESPACES.name


class Federation:
    """Finds streams in the subnamespaces of a federated namespace."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    async def home(self, name: str) -> Logs | None:
        """Return the subnamespace that holds a stream, or None. Raises `StreamMetadataError` if several do."""
        parts = await self._parts()
        nodes = await self._tree.get_many([LogPaths(part, stream_name(name)).segments for part in parts])
        having = [part for part, node in zip(parts, nodes, strict=True) if node is not None]
        if len(having) > 1:
            raise StreamMetadataError(f"stream {name} is ambiguous: it exists in {' and in '.join(having)}")
        return Logs(self._tree, having[0]) if having else None

    async def names(self, prefix: str) -> AsyncGenerator[str, None]:
        """Yield the names that start with `prefix`, one subnamespace at a time."""
        for part in await self._parts():
            async with aclosing(Logs(self._tree, part).names(recursive=True)) as names:
                async for name in names:
                    if name.startswith(prefix):
                        yield name

    async def _parts(self) -> list[str]:
        above = f"{self._namespace}/{PARTS}"
        listing = await self._tree.children(above, fresh=True)
        return [self._namespace, *(f"{above}/{name}" for name in (() if listing is None else listing.names))]
