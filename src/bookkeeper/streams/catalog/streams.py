"""Creates, loads and lists streams (spec streams §3). `renaming` and `deletion` end them.

A stream exists once all its records do. One transaction creates those that are missing, which also completes a stream
that an old client left half created.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from functools import partial

from ...errors import NamespaceNotBoundError, StreamExistsError, StreamNotFoundError
from ...metadata.api import Versioned
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, Operation, RecordTree, Write
from ...runtime.concurrency import AT_ONCE, concurrently, gather_bounded
from . import layout
from .naming import is_reserved, stream_name
from .paths import LogPaths, check_layout, parse_allocation, parse_max_segment, parse_max_txid
from .records import child_names
from .retired_names import shows_retired

PARENTS_CHECKED = 200
"""Bounds the listings with which `Logs.parents` looks for nested streams."""

DROPPED = b"dropped"
"""The data of a stream's record `reused` once it has lost a segment. A coordinator clears it after its repair."""

_LevelsBelow = dict[str, int | None]
"""Paths, each with the number of levels of records below it, or None if that is unknown. With 0 it needs no listing."""


@dataclass(frozen=True, slots=True)
class LogRecords:
    """A snapshot of a stream's metadata apart from its segments, with versions for compare-and-set."""

    paths: LogPaths
    max_segment: Versioned[int]
    """The highest number that a segment ever had, or 0 if there was none."""
    max_txid: Versioned[int]
    """The highest transaction id of the completed segments."""
    allocation: Versioned[int | None]
    """The ledger allocated for a segment that has not been started."""
    incarnation: int = 0
    """Differs between streams that had the same name."""
    layout_write_id: int = 0
    """The write id of the record `version`. It identifies the stream too, and that record also shows a rename."""
    reused: bool = False
    """Whether the stream has given up segment numbers that held records, or was renamed to or from a used name."""
    retired: bool = False
    """Whether the stream's name may have belonged to an earlier stream that had segments."""
    topic_mark: str | None = None
    """The random value from which the topic's id derives, if an existing stream was made a topic."""

    def check_incarnation(self, expected: int | None) -> None:
        """Raise `StreamNotFoundError` if this is another stream than the one whose incarnation was read earlier."""
        if expected is not None and expected != self.incarnation:
            raise StreamNotFoundError(f"stream {self.paths.name} was deleted and created again; nothing was changed")


class Logs:
    """Creates, loads and lists the streams of one namespace. DistributedLog calls a stream a *log*."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    def paths(self, name: str) -> LogPaths:
        """Return the metadata paths of a stream. Raises `InvalidStreamNameError`."""
        return LogPaths(self._namespace, stream_name(name))

    async def create(self, name: str, *, exist_ok: bool = False) -> LogRecords:
        """Create a stream's metadata and return it.

        Raises `NamespaceNotBoundError`, and `StreamExistsError` if the stream exists, unless `exist_ok` is set.
        """
        paths = self.paths(name)

        async def create_missing(tx: TreeTransaction) -> bool:
            """Create the stream's missing records, and return whether there were any."""
            await tx.prefetch([self._namespace, *paths.records()])
            if await tx.peek(self._namespace) is None:
                raise NamespaceNotBoundError(f"there is no namespace at {self._namespace}")
            nodes = [await tx.peek(path) for path in paths.records()]
            create_stream(tx, paths)
            return None in nodes

        was_created = await transact(self._tree, create_missing)
        if not was_created and not exist_ok:
            raise StreamExistsError(f"stream {paths.name} already exists")
        return await self.load(name)

    async def load(self, name: str) -> LogRecords:
        """Read a stream's metadata apart from its segments. Raises `StreamNotFoundError`, `StreamMetadataError`."""
        return await load_stream(self._tree, self.paths(name))

    async def max_segment(self, name: str) -> int:
        """Return the highest segment number that a stream has had, without listing segments; 0 if it is missing."""
        try:
            records = await self.load(name)
        except StreamNotFoundError:
            return 0
        return records.max_segment.value

    async def exists(self, name: str) -> bool:
        return await self._tree.get(self.paths(name).segments, fresh=True) is not None

    async def names(self, prefix: str = "", *, recursive: bool = False) -> AsyncGenerator[str, None]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all below."""
        names = await self._names_below(prefix, fresh=True)
        if not recursive:
            for name in await self._streams_among(names):
                yield name
            return
        for start in range(0, len(names), AT_ONCE):
            for name in await self._streams_from(names[start : start + AT_ONCE]):
                yield name

    async def _streams_from(self, names: list[str]) -> list[str]:
        """Return the streams with these names and below them, each before those below it. Lists a level at a time."""
        found = []
        while names:
            found += await self._streams_among(names)
            listings = await gather_bounded(partial(self._names_below, fresh=True), names, AT_ONCE)
            names = [name for listing in listings for name in listing]
        return sorted(found, key=lambda name: name.split("/"))

    async def _streams_among(self, names: Sequence[str]) -> list[str]:
        """Drop the names without a segment list, which are only directories."""
        nodes = await self._tree.get_many([LogPaths(self._namespace, name).segments for name in names])
        return [name for name, node in zip(names, nodes, strict=True) if node is not None]

    async def parents(self, prefix: str, streams: Sequence[str]) -> list[str]:
        """Return the names directly below `prefix` that act as directories, such as `orders` for `orders/eu`.

        `streams` lists the streams directly below `prefix`, each of which may be a directory too. Checking a name takes
        a listing, so only `PARENTS_CHECKED` streams and as many other names are checked. The result may be incomplete.
        """
        names = await self._names_below(prefix)
        other_names = sorted(set(names).difference(streams))
        candidates = [*other_names[:PARENTS_CHECKED], *streams[:PARENTS_CHECKED]]
        listings = await concurrently(child_names(self._tree, f"{self._namespace}/{name}") for name in candidates)
        parents = []
        for name, children in zip(candidates, listings, strict=True):
            has_nested_names = any(not is_reserved(child) for child in children)  # a stream's own root is reserved
            if has_nested_names:
                parents.append(name)
        return sorted(parents)

    async def _names_below(self, prefix: str, *, fresh: bool = False) -> list[str]:
        """Return the full names of the streams and directories directly below `prefix`, in ascending order."""
        directory = self._namespace
        name_prefix = ""
        if prefix:
            directory = self.paths(prefix).top
            name_prefix = f"{stream_name(prefix)}/"
        children = await child_names(self._tree, directory, fresh=fresh)
        return [name_prefix + child for child in children if not is_reserved(child)]


def create_stream(tx: TreeTransaction, paths: LogPaths) -> None:
    """Create those of a stream's records that do not exist yet."""
    for path, data in paths.records().items():
        tx.make(path, data)


async def load_stream(tree: RecordTree, paths: LogPaths) -> LogRecords:
    """Read a stream's metadata apart from its segments. Raises `StreamNotFoundError`, `StreamMetadataError`."""
    required = [  # a stream exists only if all of these do, so even those whose data is not needed are read
        paths.root,
        paths.segments,
        paths.max_txid,
        paths.allocation,
        paths.version,
        paths.lock,
        paths.read_lock,
    ]
    # These give the fields `reused`, `retired` (from two records) and `topic_mark`.
    optional = [paths.reused, paths.retired, paths.retired_names, paths.topic]
    wanted = required + optional
    nodes = await tree.get_fresh(wanted)
    found = {path: node for path, node in zip(wanted, nodes, strict=True) if node is not None}
    if any(path not in found for path in required):
        raise paths.not_found()
    check_layout(found[paths.version].data, paths)  # raises during a rename, and for an unknown layout

    segments = found[paths.segments]
    max_txid = found[paths.max_txid]
    allocation = found[paths.allocation]
    topic = found.get(paths.topic)
    return LogRecords(
        paths,
        max_segment=Versioned(parse_max_segment(segments.data, paths.segments), segments.version),
        max_txid=Versioned(parse_max_txid(max_txid.data), max_txid.version),
        allocation=Versioned(parse_allocation(allocation.data, paths.allocation), allocation.version),
        incarnation=found[paths.root].write_id,  # the id of the store's transaction that created the root
        layout_write_id=found[paths.version].write_id,
        reused=paths.reused in found,
        retired=shows_retired(paths, found.get(paths.retired), found.get(paths.retired_names)),
        topic_mark=None if topic is None else topic.data.decode("latin-1"),
    )


async def read_subtree(tx: TreeTransaction, paths: LogPaths) -> dict[str, Node]:
    """Read a stream's root and all records below it except those of its segments, by path and parents first.

    This includes the members of its locks, and records that the layout does not declare. The result is empty if there
    is no root. The commit does not depend on these records, unless the caller reads them again with `tx.get`.
    """
    # The layout declares how deep each directory of a stream is, which saves listing records that have no children.
    declared: _LevelsBelow = {directory.below(paths.root): directory.depth for directory in layout.STREAM_DIRECTORIES}
    declared[paths.segments] = 0  # as if it had no children, which keeps the walk out of the segments

    found = {}
    level: _LevelsBelow = {paths.root: None}
    while level:
        paths_to_list = [path for path, levels_below in level.items() if levels_below != 0]
        await tx.prefetch(level, directories=paths_to_list)  # caches the records and listings that this round reads
        for path in level:
            node = await tx.peek(path)
            if node is not None:
                found[path] = node
        level = await _next_level(tx, level, declared)
    return found


async def _next_level(tx: TreeTransaction, level: _LevelsBelow, declared: _LevelsBelow) -> _LevelsBelow:
    """List the children of the records in `level`. Each has one level less below it, unless it is in `declared`."""
    children: _LevelsBelow = {}
    for parent, levels_below in level.items():
        if levels_below == 0:
            continue
        levels_below_child = None if levels_below is None else levels_below - 1
        for name in await tx.children(parent):
            child = f"{parent}/{name}"
            children[child] = declared.get(child, levels_below_child)
    return children


async def note_dropped_segment(tree: RecordTree, paths: LogPaths, *, notify_coordinator: bool) -> None:
    """Record that a stream gives up a segment that may have held records, whose number it will use again.

    This creates the record `reused`, so later segments get tags that tell their positions from the dropped one's.
    Raises `StreamNotFoundError`.

    Set `notify_coordinator` if the stream may be the log in which a broker, as coordinator, stores the states of
    Kafka's transactions. The record's data is then `DROPPED`. That tells the next coordinator to rebuild the lost
    states from their copies in the metadata store (the notices).
    """

    async def note(tx: TreeTransaction) -> None:
        if await tx.get(paths.version) is None:
            raise paths.not_found()
        if notify_coordinator:
            tx.put(paths.reused, DROPPED)
        else:
            tx.make(paths.reused)  # leaves an existing record alone, and so keeps an earlier `DROPPED`

    await transact(tree, note)


def note_unrepaired(paths: LogPaths) -> Operation:
    """Return the operation by which a coordinator notes that its log, which has dropped a segment, needs a repair."""
    return Write(paths.reused, DROPPED)


def note_repaired(paths: LogPaths) -> Operation:
    """Return the operation that undoes `note_unrepaired`. The record stays, because positions still need tags."""
    return Write(paths.reused, b"")


async def assign_topic_mark(tree: RecordTree, paths: LogPaths, proposed: bytes) -> bytes | None:
    """Store the value from which a topic's id derives, unless the stream has one already.

    Return the value that the stream then has, or None if the stream does not exist.
    """

    async def assign(tx: TreeTransaction) -> bytes | None:
        await tx.prefetch([paths.root, paths.topic])
        if await tx.get(paths.root) is None:
            return None
        stored = await tx.get(paths.topic)
        if stored is not None:
            return stored.data
        tx.put(paths.topic, proposed)
        return proposed

    return await transact(tree, assign)


def store_producer_state(tx: TreeTransaction, paths: LogPaths, data: bytes) -> None:
    """Store the encoded state of a stream's Kafka producers."""
    tx.put(paths.producers, data)
