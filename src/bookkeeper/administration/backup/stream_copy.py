"""Copies the metadata of one stream while it is in use (spec metadata §12.9).

Every transaction that adds, completes or pages a segment creates a node in the list of segments. So an attempt lists
them, reads the stream's nodes, and lists them again: without a new name, all belong to one state. Completed segments
are kept between attempts, so that a later attempt is short however long the stream is.

Retention needs no further attempt, because it only removes the oldest segments. The truncation mark and the offload
index are read after the segments, and so cover each one that is missing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from ...errors import BookKeeperError
from ...metadata.cluster_state.backup_file import BackupError
from ...metadata.tree import Node, RecordTree
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ...streams.catalog import layout
from ...streams.catalog.pages import is_page
from ...streams.catalog.paths import COMPLETED, RENAMING, LogPaths
from ...streams.formats.segment import Truncation, decode_segment

ATTEMPTS = 1000

Nodes = dict[str, Node]
OnOpen = Callable[[Sequence[int]], Awaitable[object]]
"""Receives the ledger ids of a stream's open segments. An attempt counts only if they stayed open during the call."""


async def read_nodes(tree: RecordTree, paths: Iterable[str]) -> Nodes:
    """Read those of these nodes that exist and are persistent."""
    paths = list(paths)
    nodes = await tree.get_many(paths) if paths else []
    return {path: node for path, node in zip(paths, nodes, strict=True) if node is not None and not node.session}


async def child_paths(tree: RecordTree, parent: str) -> list[str]:
    listing = await tree.children(parent)
    return [f"{parent}/{name}" for name in (listing.names if listing else ())]


class StreamCopy:
    """A stream's nodes, with its settings, truncation mark and offload index."""

    def __init__(self, tree: RecordTree, paths: LogPaths, on_open: OnOpen) -> None:
        self.paths = paths
        self.nodes: Nodes = {}
        """The result of the last successful `read`."""
        self._tree = tree
        self._on_open = on_open
        self._root: Node | None = None
        self._cache: Nodes = {}
        """Completed segments and offload records, of which an older state is still valid."""
        self._truncation: dict[str, Truncation] = {}

    @property
    def identity(self) -> Nodes:
        """The nodes that change only if the stream is deleted or renamed."""
        return {path: self.nodes[path] for path in (self.paths.root, self.paths.version) if path in self.nodes}

    @property
    def renaming(self) -> bool:
        return self.paths.version in self.nodes and self.nodes[self.paths.version].data.startswith(RENAMING)

    async def read(self) -> None:
        """Update `nodes`, unless the stream no longer exists. Raises `BackupError`."""
        subscribers = None
        for _ in range(ATTEMPTS):
            if (root := await self._tree.get(self.paths.root, fresh=True)) is None:
                return
            if root != self._root:
                self._root, self._cache, self._truncation, subscribers = root, {}, {}, None
            if subscribers is None:  # first and only once: they change constantly, and an older position is valid
                subscribers = await self._below([self.paths.subscribers])
            if (nodes := await self._attempt(root)) is not None:
                self.nodes = subscribers | nodes
                return
        raise BackupError(f"stream {self.paths.top} got a new segment during each of {ATTEMPTS} attempts to read it")

    async def _attempt(self, root: Node) -> Nodes | None:
        tree, paths = self._tree, self.paths
        listed = await child_paths(tree, paths.segments)
        own = await read_nodes(tree, await child_paths(tree, paths.root))
        segments = await self._cached(listed)
        if len(segments) < len(listed):  # the cache may have older ones that are gone too
            segments = {path: segments[path] for path in await child_paths(tree, paths.segments) if path in segments}
        leaves = {row.below(paths.root) for row in layout.STREAM_DIRECTORIES if row.depth == 0}
        leaves |= {paths.segments, paths.subscribers, paths.lock, paths.read_lock}
        below = await self._below([path for path in own if path not in leaves])
        external = paths.external_records(root.write_id)
        outside = await read_nodes(tree, external)
        for path, directory in external.items():
            if directory.has_nested_children and path in outside:
                outside |= await self._cached(await child_paths(tree, path))
        if ledger_ids := open_ledgers({path: node.data for path, node in segments.items()}):
            await self._on_open(ledger_ids)
        nodes = {paths.root: root} | own | segments | below | outside
        if not segments.keys() >= set(await child_paths(tree, paths.segments)):
            return None
        watched = [paths.root, paths.version, paths.segments, *self._unsettled(segments, paths.compaction in own)]
        now = await read_nodes(tree, watched)
        if changed := [path for path in watched if now.get(path) != nodes.get(path)]:
            for path in changed:
                self._cache.pop(path, None)
            return None
        return nodes

    def _unsettled(self, segments: Nodes, compacted: bool) -> list[str]:
        """Return the segment nodes whose older state would not fit the others.

        An old page may have a value whose tombstone a newer page has lost. A segment that was read before its
        truncation would leave a gap if a later one was read after it.
        """
        marked = [path for path in segments if self._truncation.get(path, Truncation.ACTIVE) is not Truncation.ACTIVE]
        last = max(marked, default="")
        return [
            path
            for path in segments
            if not _is_completed(path)
            or (compacted and is_page(path))
            or (path < last and self._truncation.get(path) is not Truncation.TRUNCATED)
        ]

    async def _cached(self, paths: Sequence[str]) -> Nodes:
        """Return those of these segments or offload records that are in the cache or can be read."""
        read = await read_nodes(self._tree, (path for path in paths if path not in self._cache))
        for path, node in read.items():
            if not path.startswith(f"{self.paths.segments}/"):
                self._cache[path] = node
            elif _is_completed(path):
                self._cache[path] = node
                with suppress(BookKeeperError):  # a page, or an unreadable record
                    self._truncation[path] = decode_segment(node.data).truncation
        return {path: found for path in paths if (found := self._cache.get(path) or read.get(path))}

    async def _below(self, level: Sequence[str]) -> Nodes:
        found: Nodes = {}
        while level:
            listed = await gather_bounded(lambda path: child_paths(self._tree, path), level, AT_ONCE)
            nodes = await read_nodes(self._tree, (path for some in listed for path in some))
            found |= nodes
            level = [path for path in nodes if not path.startswith(f"{self.paths.compaction}/")]
        return found


def _is_completed(path: str) -> bool:
    return path.rpartition("/")[2].startswith(COMPLETED)


def open_ledgers(segments: Mapping[str, bytes]) -> list[int]:
    """Return the ledger ids of the open ones among these segment nodes. Unreadable records are skipped."""
    ledger_ids = []
    for path, data in segments.items():
        if not _is_completed(path):
            with suppress(BookKeeperError):
                ledger_ids.append(decode_segment(data).ledger_id)
    return ledger_ids
