"""Create, load, list, delete and rename streams (spec streams §3, §10).

A stream exists once all its metadata records do. One transaction creates those that are missing, which also completes a
stream that an old client left half created. Loading returns the highest segment number and txid, with the versions that
an owner's changes need.

Deletion and renaming remove the stream's records in one transaction, together with the caller's lock node. That fails
while any other client is in the lock, and leaves no moment between unlocking and removal in which a writer could start.
Streams with longer names below it are not affected.

A stream with more segments than one transaction holds is renamed in steps. The first creates the target and marks the
version records of both streams, which keeps other clients out of them. The next ones move segments, so each is always
in exactly one stream. The last moves the rest and clears the mark. Calling `rename` again resumes after a crash.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

from ...errors import (
    LockError,
    NamespaceNotBoundError,
    NoSuchRecord,
    RecordExists,
    RecordNotEmpty,
    RecordRefused,
    StreamExistsError,
    StreamNotFoundError,
)
from ...metadata.api import Versioned
from ...metadata.tree import Check, Create, Delete, EphemeralNode, Node, Operation, RecordTree, Write
from ...runtime.concurrency import concurrently
from .naming import is_reserved, stream_name
from .pages import segment_records
from .paths import (
    IDENTIFIER,
    INPROGRESS,
    LAYOUT_VERSION,
    RENAMING,
    SIDE_RECORDS,
    LogPaths,
    SideRecord,
    check_layout,
    parse_allocation,
    parse_max_segment,
    parse_max_txid,
)
from .retired_names import is_retired, shows_retired
from .stale_records import drop_name

MOVED_AT_ONCE = 1000
PARENTS_CHECKED = 200
MAX_LISTINGS = 100

_LEAVES = [kind for kind in SIDE_RECORDS if not kind.has_children]

DeleteLedger = Callable[[int], Awaitable[object]]
"""Deletes a ledger if it exists."""


@dataclass(frozen=True, slots=True)
class LogRecords:
    """A snapshot of a stream's metadata apart from its segments, with versions for compare-and-set."""

    paths: LogPaths
    max_segment: Versioned[int]
    """Highest number that a segment ever had; 0: there was none."""
    max_txid: Versioned[int]
    """Highest txid of completed segments."""
    allocation: Versioned[int | None]
    """The ledger allocated for a segment that has not been started."""
    life: int = 0
    """Differs between streams that had the same name."""
    layout_write_id: int = 0
    """The write id of the layout version record. It identifies the stream too, and that record shows a rename."""
    reused: bool = False
    """Whether the stream has given up segment numbers that held records, or was renamed to or from a used name."""
    retired: bool = False
    """Whether the stream's name may have belonged to an earlier stream that had segments."""
    topic_mark: str | None = None
    """The random value from which the topic's id derives, if a broker has adopted the stream."""

    def check_life(self, life: int | None) -> None:
        """Raise `StreamNotFoundError` if the stream was deleted and recreated since its identity `life` was read."""
        if life not in (None, self.life):
            raise StreamNotFoundError(f"stream {self.paths.name} was deleted and created again; nothing was changed")


class Logs:
    """Creates, lists, renames and deletes the metadata of one namespace's streams."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    def paths(self, name: str) -> LogPaths:
        """Return the metadata paths of a stream. Raises `InvalidStreamNameError`."""
        return LogPaths(self._namespace, stream_name(name))

    # --- one stream ---

    async def create(self, name: str, *, exist_ok: bool = False) -> LogRecords:
        """Create a stream's metadata and return it. Raises `StreamExistsError`, `NamespaceNotBoundError`."""
        paths = self.paths(name)
        made = False
        while True:
            records = paths.records()
            nodes = await self._tree.get_many(list(records))
            missing = [path for path, node in zip(records, nodes, strict=True) if node is None]
            if not missing and not (made or exist_ok):
                raise StreamExistsError(f"stream {paths.name} already exists")
            if not missing:
                return await self.load(name)
            try:
                await self._tree.commit([Create(path, records[path]) for path in missing])
                made = True
            except RecordExists:
                continue  # another client is creating it
            except NoSuchRecord as error:
                if error.path == self._namespace:
                    raise NamespaceNotBoundError(f"there is no namespace at {self._namespace}") from None

    async def load(self, name: str) -> LogRecords:
        """Read a stream's identity, highest segment and txid. Raises `StreamNotFoundError`, `StreamMetadataError`."""
        paths = self.paths(name)
        wanted = (paths.root, paths.segments, paths.max_txid, paths.allocation, paths.version)
        *nodes, reused, retired, bitmap, topic = await self._tree.get_fresh(
            (*wanted, paths.lock, paths.read_lock, paths.reused, paths.retired, paths.retired_names, paths.topic)
        )
        there = [node for node in nodes if node is not None]
        if len(there) < len(nodes):
            raise StreamNotFoundError(f"there is no stream {paths.name} in {self._namespace}")
        root, segments, txid, allocation, version, *_ = there
        check_layout(version.data, paths)
        return LogRecords(
            paths,
            Versioned(parse_max_segment(segments.data, paths.segments), segments.version),
            Versioned(parse_max_txid(txid.data), txid.version),
            Versioned(parse_allocation(allocation.data, paths.allocation), allocation.version),
            root.write_id,
            version.write_id,
            reused is not None,
            shows_retired(paths, retired, bitmap),
            None if topic is None else topic.data.decode("latin-1"),
        )

    async def max_segment(self, name: str) -> int:
        """Return the highest segment number that a stream has had, without listing segments; 0 if it is missing."""
        try:
            return (await self.load(name)).max_segment.value
        except StreamNotFoundError:
            return 0

    async def exists(self, name: str) -> bool:
        return await self._tree.get(self.paths(name).segments, fresh=True) is not None

    # --- listing ---

    async def names(self, prefix: str = "", *, recursive: bool = False) -> AsyncGenerator[str, None]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all below."""
        at = f"{self._namespace}/{stream_name(prefix)}" if prefix else self._namespace
        listing = await self._tree.children(at, fresh=True)
        parts = [part for part in (() if listing is None else listing.names) if not is_reserved(part)]
        names = [f"{stream_name(prefix)}/{part}" if prefix else part for part in parts]
        nodes = await self._tree.get_many([LogPaths(self._namespace, name).segments for name in names])
        for name, node in zip(names, nodes, strict=True):
            if node is not None:
                yield name
            if recursive:
                async for below in self.names(name, recursive=True):
                    yield below

    async def parents(self, prefix: str, streams: Sequence[str]) -> list[str]:
        """Return the names directly below `prefix` that act as directories, such as `orders` for `orders/eu`.

        `streams` lists the streams directly below `prefix`. Checks up to `PARENTS_CHECKED` streams and as many other
        names.
        """
        start = f"{stream_name(prefix)}/" if prefix else ""
        listing = await self._tree.children(f"{self._namespace}/{start}".removesuffix("/"))
        names = {start + part for part in (listing.names if listing else ()) if not is_reserved(part)}
        candidates = [*sorted(names.difference(streams))[:PARENTS_CHECKED], *streams[:PARENTS_CHECKED]]
        below = await concurrently(self._tree.children(f"{self._namespace}/{name}") for name in candidates)
        found = zip(candidates, below, strict=True)
        return sorted(name for name, each in found if each and not all(map(is_reserved, each.names)))

    # --- deleting and renaming ---

    async def delete(
        self,
        name: str,
        lock: EphemeralNode,
        *,
        ledger_of: Callable[[bytes], int],
        delete_ledger: DeleteLedger,
        before: Callable[[int], Awaitable[object]] | None = None,
    ) -> None:
        """Delete a stream and its ledgers while holding its write lock. Raises `StreamNotFoundError`, `LockError`.

        Each ledger is deleted before its segment's metadata, so a failed call leaks no ledger and can be repeated. A
        stream that another client is using stays intact. The callback `before` receives the stream's unique id before
        anything is deleted. It must delete the side records that have children.
        """
        records = await self.load(name)
        paths = records.paths
        found = await self._unused(paths, lock)
        segments = {
            path: [*map(ledger_of, segment_records(path, node.data))] for path, node in _oldest_first(paths, found)
        }
        await self._retire(records)
        if before is not None:
            await before(records.life)
        try:
            for path, ledger_ids in segments.items():
                for ledger_id in ledger_ids:
                    await delete_ledger(ledger_id)
                await self._tree.commit([Check(lock.path), Delete(path)])
            if records.allocation.value is not None:
                await delete_ledger(records.allocation.value)
            await self._tree.commit(await self._removal(paths, lock))
        except (RecordNotEmpty, NoSuchRecord) as error:
            raise LockError(f"stream {paths.name} is in use: {error}") from None
        await drop_name(self._tree, paths)

    async def _retire(self, records: LogRecords) -> None:
        """Record that a stream's name was used, so that a later stream of that name can detect stale read positions."""
        if records.max_segment.value and not records.retired:
            await self._tree.make(records.paths.retired)

    async def rename(self, old: str, new: str, lock: EphemeralNode) -> None:
        """Rename a stream, keeping its subscribers and settings. The caller must hold the stream's write lock. Raises
        `StreamNotFoundError`, `StreamExistsError`, `LockError`."""
        source, target = self.paths(old), self.paths(new)
        also = await self._side_moves(source, target)
        intent = RENAMING + f"{source.name} {target.name}".encode()
        version = await self._tree.get(source.version, fresh=True)
        try:
            resumed = version is not None and version.data == intent
            if resumed or not await self._start_rename(source, target, lock, intent, also):
                await self._finish_rename(source, target, lock, also)
        except RecordExists:
            raise StreamExistsError(f"stream {target.name} already exists") from None
        except RecordRefused as error:
            raise LockError(f"stream {source.name} is in use: {error}; repeat the rename") from None
        if not target.top.startswith(f"{source.top}/"):
            await drop_name(self._tree, source)

    async def _start_rename(
        self, source: LogPaths, target: LogPaths, lock: EphemeralNode, intent: bytes, also: Sequence[Operation]
    ) -> bool:
        """Rename a stream in one metadata transaction and return True. If that transaction would be too large, only
        flag the old and new names as being renamed, and return False."""
        loaded = await self.load(source.name)
        if await self._tree.get(target.root, fresh=True) is not None:
            raise StreamExistsError(f"stream {target.name} already exists")
        above = [path for path in target.records() if not path.startswith(target.root)]
        records = await self._unused(source, lock)
        name_reused = loaded.retired or await is_retired(self._tree, target)
        await self._retire(loaded)
        if name_reused and source.reused not in dict(records):
            await self._tree.make(source.reused)
            records = await self._unused(source, lock)
        ending = await self._side_records(source, records[0][1].write_id, (kind for kind in _LEAVES if kind.by_life))
        changes: list[Operation] = [*map(Delete, ending)]
        whole = [*changes, *_moves(source, target, records), *also]
        if self._tree.limits.fits([*map(Create, above), *whole]):
            await self._commit_below(above, whole)
            return True
        skeleton = target.records() | {target.version: intent}
        changes += [Create(path, data) for path, data in skeleton.items() if path not in above]
        head = dict(records)[source.segments]  # rewritten, so that the next change by a former writer fails
        changes += [Check(lock.path), Write(source.segments, head.data, head.version), Write(source.version, intent)]
        await self._commit_below(above, changes)
        return False

    async def _commit_below(self, directories: Sequence[str], changes: Sequence[Operation]) -> None:
        """Commit changes together with their missing directories, which other clients may create or remove."""
        for attempt in range(1, MAX_LISTINGS + 1):
            nodes = zip(directories, await self._tree.get_many(directories), strict=True)
            try:
                await self._tree.commit([*(Create(path) for path, node in nodes if node is None), *changes])
                return
            except (NoSuchRecord, RecordExists) as error:
                if error.path not in directories or attempt == MAX_LISTINGS:
                    raise

    async def _finish_rename(
        self, source: LogPaths, target: LogPaths, lock: EphemeralNode, also: Sequence[Operation]
    ) -> None:
        segments = _oldest_first(source, await self._unused(source, lock))
        count = MOVED_AT_ONCE
        while segments:
            step = [Check(lock.path), *_moves(source, target, segments[:count])]
            if count > 1 and not self._tree.limits.fits(step):
                count //= 2
                continue
            await self._tree.commit(step)
            del segments[:count]
        skeleton = target.records()
        last: list[Operation] = []
        for change in _moves(source, target, await self._unused(source, lock)):
            if not isinstance(change, Create) or change.path not in skeleton:
                last.append(change)
            elif change.path != target.root:
                last.append(Write(change.path, LAYOUT_VERSION if change.path == target.version else change.data))
        await self._tree.commit([*last, *also])

    async def _unused(self, paths: LogPaths, lock: EphemeralNode) -> list[tuple[str, Node]]:
        """Check that no other client uses a stream and `lock` is still held, and return the stream's metadata nodes.
        Raises `LockError` if either check fails."""
        for _ in range(MAX_LISTINGS):
            if (records := await self._below(paths)) is not None:
                break
        else:
            raise LockError(f"stream {paths.name} is in use: its segments keep changing; try again")
        if not records:
            raise StreamNotFoundError(f"there is no stream {paths.name} in {self._namespace}")
        if any(node.session and path != lock.path for path, node in records):
            raise LockError(f"stream {paths.name} is in use; close its subscribers and waiting writers first")
        if await self._tree.get(lock.path, fresh=True) is None:
            raise LockError(f"the lock of stream {paths.name} was lost with the metadata session; try again")
        return records

    async def _removal(self, paths: LogPaths, lock: EphemeralNode) -> list[Operation]:
        """Return the operations that delete a stream's metadata. Raises `LockError` if another client is using it."""
        records = await self._unused(paths, lock)
        if _oldest_first(paths, records):  # removing them here would leak their ledgers
            raise LockError(f"stream {paths.name} is in use: its segments changed during the deletion; try again")
        moving = f"{paths.subscribers}/"  # a Spark job stores its position without a lock, and may do so at any time
        removal = [
            Delete(path) if path.startswith(moving) else Delete(path, node.version) for path, node in records[::-1]
        ]
        return [*removal, *map(Delete, await self._side_records(paths, records[0][1].write_id))]

    async def _side_records(self, paths: LogPaths, life: int, kinds: Iterable[SideRecord] = _LEAVES) -> list[str]:
        """Return the paths of a stream's side records, for the transaction that ends it, and create the missing ones.

        Otherwise a client could create one just before that transaction, and leave it to the next stream of that name.
        """
        found = [kind.path(paths.namespace, paths.name, life) for kind in kinds]
        for path in found:
            await self._tree.make(path)
        return found

    async def _side_moves(self, source: LogPaths, target: LogPaths) -> list[Operation]:
        """Return the operations that move the side records which follow a stream's name."""
        moves: list[Operation] = []
        kinds = [kind for kind in _LEAVES if not kind.by_life]
        for kind, old in zip(kinds, await self._side_records(source, 0, kinds), strict=True):
            node, leftover = await self._tree.get_fresh([old, new := kind.path(target.namespace, target.name)])
            moves += [] if leftover is None else [Delete(new)]
            moves += [] if node is None else [Create(new, node.data), Delete(old, node.version)]
        return moves

    async def _below(self, paths: LogPaths) -> list[tuple[str, Node]] | None:
        """Read all of a stream's metadata nodes, parents first. Return None if a segment's node has vanished since it
        was listed, because retention and compaction move segments to other nodes without the stream's lock."""
        found: list[tuple[str, Node]] = []
        level = [paths.root]
        while level:
            nodes = await self._tree.get_many(level)
            there = [(path, node) for path, node in zip(level, nodes, strict=True) if node is not None]
            if any(path.startswith(f"{paths.segments}/") for path in set(level).difference(dict(there))):
                return None
            found += there
            level = []
            for path, node in there:
                leaf = node.session or path.startswith(f"{paths.segments}/")
                listing = None if leaf else await self._tree.children(path)
                level += [f"{path}/{name}" for name in (() if listing is None else listing.names)]
        return found


def _oldest_first(paths: LogPaths, records: Sequence[tuple[str, Node]]) -> list[tuple[str, Node]]:
    """Return the segments' metadata nodes in deletion order: oldest first, and in-progress segments last. This keeps an
    active reader from mistaking a partly deleted stream for one that ends earlier."""
    segments = [each for each in records if each[0].startswith(f"{paths.segments}/")]
    return sorted(segments, key=lambda each: each[0].startswith(paths.segment(INPROGRESS)))


def _moves(source: LogPaths, target: LogPaths, records: Sequence[tuple[str, Node]]) -> list[Operation]:
    """Return the operations that move a renamed stream's metadata nodes to its new path, dropping ephemeral nodes."""
    return [
        *(
            Create(target.root + path.removeprefix(source.root), node.data)
            for path, node in records
            if not node.session
        ),
        *(Delete(path, node.version) for path, node in reversed(records)),
    ]


assert IDENTIFIER.startswith("<"), "so that no name of a stream can be the record of another"
