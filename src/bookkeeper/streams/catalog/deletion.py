"""Deletes streams (spec streams §10.4).

Every deletion takes the same steps:

1. **Prepare the ledgers.** An open ledger is fenced, because a writer that has lost its lock may still use it. A ledger
   that lacks a creator's id, such as Java's, gets one.
2. **Delete the records.** The same transaction releases their ledgers (`released_ledgers`).
3. **Delete the released ledgers**, and then the records that track them.

So no segment ever lacks its ledger, and a crash leaks no ledger. Step 2 never deletes a stream in use: a client that
enters one of the stream's locks adds a child to the lock's directory, and deleting that directory then fails. Step 2
also deletes the truncation mark, whose path has the stream's incarnation. So it cannot hit a later stream of that name,
and the truncations and changes of settings that are in flight fail.

`LockedDeletion` deletes any stream under its write lock, and repeats the steps for the oldest segments of a long one.
An *idle* stream needs no lock: it is short, nobody uses it, and step 1 has nothing to do. One transaction deletes many.

The transactions are optimistic. If a record that was read with `tx.get` changes, the commit fails and `transact` runs
the function again. `tx.peek` and `tx.children` read without that check. `tx.prefetch(records, directories)` only loads
records and listings in bulk, so that those three calls need no request.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from ...errors import (
    LockError,
    MetadataSerializationError,
    NoSuchLedgerOnMetadataError,
    RecordTooLarge,
    StreamError,
    Unsupported,
)
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.transactions import Conflict, TreeTransaction, transact
from ...metadata.tree import EphemeralNode, Node, RecordTree
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ...runtime.tasks import both, overlapped
from ..formats.segment import SegmentMetadata, decode_segment
from ..ledgers import MARK, StreamLedgers, is_unused, stores
from . import layout
from .pages import count_segments, segment_records
from .paths import INPROGRESS, LAYOUT_VERSION, LogPaths, check_layout, parse_allocation
from .records import delete_paths
from .released_ledgers import ReleasedLedger, delete_released, release, released_directory, released_path
from .retired_names import retire_name
from .rewriting import replace_with_pages
from .stale_records import drop_name
from .streams import read_subtree
from .truncation_mark import load_mark

T = TypeVar("T")

MAX_SEGMENTS = 500
"""The most segments of one stream that a transaction deletes. It is the size of a page."""


class _Ledger(NamedTuple):
    """A ledger to delete, and what it needs before it can be released."""

    released: ReleasedLedger
    needs_fencing: bool = False
    needs_creator_id: bool = False

    @property
    def is_prepared(self) -> bool:
        return not self.needs_fencing and not self.needs_creator_id


@dataclass(frozen=True, slots=True)
class StreamContents:
    """What a transaction has read of a stream in order to delete all of it."""

    paths: LogPaths
    incarnation: int
    record_paths: Sequence[str]
    """The stream's root and all records below it."""
    segments: Sequence[SegmentMetadata]
    allocated_ledger_id: int | None
    """The ledger that was created for the stream's next segment."""


# --- the parts that both kinds of deletion share ---


def oldest_first(segment_names: Sequence[str]) -> list[str]:
    """Order the names of segment records by age.

    The store lists them alphabetically: first `inprogress_<number>`, the newest, and then `logrecs_<number>`, the
    completed ones from the oldest on. So a stable sort only has to move the former to the end.

    Removing segments in this order keeps a reader from taking a partly removed stream for one that ends earlier.
    """
    return sorted(segment_names, key=lambda name: name.startswith(INPROGRESS))


async def require_sole_user(
    tx: TreeTransaction, paths: LogPaths, records: Mapping[str, Node], lock: EphemeralNode
) -> None:
    """Raise `LockError` unless the caller holds the write lock, and nobody else holds or awaits a lock of the stream.

    `records` are the stream's root and the records below it, and `lock` is the caller's ephemeral record in the lock.
    The commit then fails if the caller loses the lock. Raises `StreamNotFoundError` if there are no records.
    """
    if not records:
        raise paths.not_found()
    if await tx.get(lock.path) is None:
        raise LockError(f"the lock of stream {paths.name} was lost with the metadata session; try again")
    if _lock_members(records) != [lock.path]:
        raise LockError(f"stream {paths.name} is in use; close its subscribers and waiting writers first")


def _lock_members(records: Mapping[str, Node]) -> list[str]:
    """Return the paths of the ephemeral records, each of which stands for a client that holds or awaits a lock."""
    return [path for path, node in records.items() if node.session]


def _incarnation(paths: LogPaths, records: Mapping[str, Node]) -> int:
    """Return a stream's incarnation, which is the id of the store's transaction that created its root."""
    return records[paths.root].write_id


async def _read_segments(tx: TreeTransaction, paths: LogPaths, names: Sequence[str]) -> list[SegmentMetadata]:
    """Return the segments in the named segment records, each of which holds one segment or a page of many.

    The commit fails if one of the records changes. If one is gone already, `Conflict` restarts the transaction.
    """
    await tx.prefetch(paths.segment(name) for name in names)
    segments = []
    for name in names:
        node = await tx.get(paths.segment(name))
        if node is None:  # retention or compaction may have moved its segments to a record that was not listed
            raise Conflict(f"{paths.segment(name)} was deleted")
        segments += [decode_segment(data) for data in segment_records(name, node.data)]
    return segments


async def _read_contents(tx: TreeTransaction, paths: LogPaths, records: Mapping[str, Node]) -> StreamContents:
    """Read a stream's segments, and combine them with `records`, its other records, which the caller has read.

    Raises `StreamError` or `Unsupported` if a record is damaged.
    """
    segment_names = await tx.children(paths.segments)
    segment_paths = [paths.segment(name) for name in segment_names]
    allocated_ledger_id = None
    if paths.allocation in records:
        allocated_ledger_id = parse_allocation(records[paths.allocation].data, paths.allocation)
    return StreamContents(
        paths,
        incarnation=_incarnation(paths, records),
        record_paths=[*records, *segment_paths],
        segments=await _read_segments(tx, paths, segment_names),
        allocated_ledger_id=allocated_ledger_id,
    )


async def _read_ledgers(
    ledgers: StreamLedgers, segments: Sequence[SegmentMetadata], allocated_ledger_id: int | None = None
) -> list[_Ledger]:
    """Read the metadata of the segments' ledgers and of the allocated one, and return those that must be deleted."""
    segment_by_ledger: dict[int, SegmentMetadata | None] = {}  # None for the allocated ledger, unless a segment uses it
    if allocated_ledger_id is not None:
        segment_by_ledger[allocated_ledger_id] = None
    for segment in segments:
        if segment.stored_ledger_id is not None:  # a segment that compaction has emptied has no ledger
            segment_by_ledger[segment.stored_ledger_id] = segment

    async def read(ledger_id: int) -> _Ledger | None:
        return await _read_ledger(ledgers, ledger_id, segment_by_ledger[ledger_id])

    found = await gather_bounded(read, segment_by_ledger, AT_ONCE)
    return [ledger for ledger in found if ledger is not None]


async def _read_ledger(ledgers: StreamLedgers, ledger_id: int, segment: SegmentMetadata | None) -> _Ledger | None:
    """Read a ledger's metadata, and return what deleting the ledger takes.

    `segment` is the segment that it stores, or None for the ledger that was allocated for the next segment.
    Return None if there is nothing to delete: the ledger is gone, or its metadata shows that it has another use.

    The result has the metadata's version and the creator's id. Step 3 deletes the ledger only if one of them still
    matches, and so spares a later ledger with the same ledger id.
    """
    own_creator_id = ledgers.mark.encode()  # this client's random id; a ledger's metadata has one under the key `MARK`
    try:
        found = await ledgers.versioned_metadata(ledger_id)
    except NoSuchLedgerOnMetadataError:
        return None
    except MetadataSerializationError:
        # The creator's id is unreadable. Any will do here, because damaged metadata is deleted without that check.
        return _Ledger(ReleasedLedger(ledger_id, own_creator_id, version=None))

    metadata = found.value
    if not _belongs_to_stream(metadata, segment):
        return None
    creator_id = metadata.custom_metadata.get(MARK, own_creator_id)  # `_prepare` stores ours if there is none
    return _Ledger(
        ReleasedLedger(ledger_id, creator_id, found.version),
        needs_fencing=segment is not None and not metadata.closed,  # only a segment's ledger takes user records
        needs_creator_id=MARK not in metadata.custom_metadata,
    )


def _belongs_to_stream(metadata: LedgerMetadata, segment: SegmentMetadata | None) -> bool:
    """Return whether a ledger is still the stream's, although an application may reuse the id of a deleted ledger."""
    if segment is None:  # the ledger that was allocated for the next segment must have no entries
        return is_unused(metadata)
    is_ledger_of_segment = stores(segment)
    return is_ledger_of_segment(metadata)


async def _delete_records(tx: TreeTransaction, stream: StreamContents, ledgers: Sequence[ReleasedLedger]) -> None:
    """Delete all records of a stream, and release its ledgers: list them for deletion after the commit."""
    await _delete_subtree(tx, stream)
    await _delete_external_records(tx, stream)
    # Note that the name was used. A later stream of this name then tags its positions, and so can reject this one's.
    await retire_name(tx, stream.paths)
    for ledger in ledgers:
        release(tx, stream.paths.namespace, ledger)


async def _delete_subtree(tx: TreeTransaction, stream: StreamContents) -> None:
    """Delete a stream's root and the records below it. The commit fails if one of them has changed.

    The subscribers' records are exempt from that check. A Spark job stores its subscriber's position without a lock,
    and those writes must not hold the deletion up.
    """
    for path in stream.record_paths:
        is_subscriber = path.startswith(f"{stream.paths.subscribers}/")
        if not is_subscriber:
            await tx.get(path)  # makes the commit depend on the record's version
        tx.delete(path)


async def _delete_external_records(tx: TreeTransaction, stream: StreamContents) -> None:
    """Delete the records outside a stream's root: its settings, truncation mark and index of offloaded segments.

    The index is normally gone: an idle stream has none, and the caller of a `LockedDeletion` deletes it first. If an
    offload job has just created it again, it is left for maintenance to sweep (`stale_records`), because the store
    refuses to delete a record that has children.
    """
    for path, directory in stream.paths.external_records(stream.incarnation).items():
        exists = await tx.get(path) is not None
        is_recreated_index = exists and directory is layout.OFFLOAD_INDEXES
        if not is_recreated_index:
            tx.delete(path)


# --- one stream, under its write lock ---


class _Step(NamedTuple):
    """The outcome of one transaction of a `LockedDeletion`."""

    released: Sequence[ReleasedLedger] = ()
    """The ledgers whose segments it has deleted, and which must be deleted next."""
    is_last: bool = False
    """Whether it has deleted the stream itself."""
    unprepared: Sequence[_Ledger] = ()
    """The ledgers that must first be fenced or get a creator's id. If there are any, it has changed nothing."""


class LockedDeletion:
    """One call to delete a stream. `lock` is the caller's record in the stream's write lock, and is deleted too."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers, lock: EphemeralNode) -> None:
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers
        self._lock = lock
        self._prepared_ids: set[int] = set()
        """The ledgers for which `_prepare` has run. It runs only once for each, because a ledger whose bookies are lost
        still looks unprepared afterwards, and must not block the deletion."""

    async def check_sole_user(self) -> None:
        """Raise `LockError` if another client uses the stream, or the caller has lost the lock. Changes nothing."""
        await transact(self._tree, self._read_records)

    async def run(self) -> None:
        """Delete the stream and its ledgers. Raises `StreamNotFoundError`, and the errors of `check_sole_user`.

        Each round tries to delete up to `step_size` segments in one transaction. It then deletes their ledgers, or, if
        the transaction has found ledgers that are not prepared, prepares those for the next round.
        """
        step_size = MAX_SEGMENTS
        is_done = False
        while not is_done:
            try:
                step = await transact(self._tree, partial(self._delete_next, step_size))
            except RecordTooLarge:  # the transaction exceeds the store's limits, so retry with fewer segments
                if step_size <= 1:
                    raise
                step_size //= 2
                continue
            await self._follow_up(step)
            is_done = step.is_last
        await drop_name(self._tree, self._paths)  # deletes the directories above the root, if they are now empty

    async def _follow_up(self, step: _Step) -> None:
        """Prepare or delete the ledgers that a transaction has returned. At most one of its two lists has any."""
        # These ledgers kept the transaction from deleting anything. Prepare them, so that the next transaction can.
        await gather_bounded(self._prepare, step.unprepared, AT_ONCE)

        # The transaction has deleted these ledgers' segments. Delete the ledgers, and then the records that track them.
        tracking_paths = await delete_released(self._ledgers, self._paths.namespace, step.released)
        await delete_paths(self._tree, tracking_paths)

    async def _read_records(self, tx: TreeTransaction) -> dict[str, Node]:
        """Return the stream's records apart from its segments, after checking that only the caller uses it."""
        records = await read_subtree(tx, self._paths)
        await require_sole_user(tx, self._paths, records, self._lock)
        if self._paths.version in records:
            check_layout(records[self._paths.version].data, self._paths)  # raises during a rename
        return records

    async def _delete_next(self, step_size: int, tx: TreeTransaction) -> _Step:
        """Delete the whole stream if it has at most `step_size` segments, and otherwise that many of its oldest.

        If some of their ledgers must be prepared first, change nothing and return those.
        """
        records = await self._read_records(tx)
        incarnation = _incarnation(self._paths, records)
        # Compaction takes no lock, and may give a segment a new ledger meanwhile. This transaction would then release
        # the old ledger and leak the new one. But compaction also writes the truncation mark when it commits, so
        # reading the mark here makes this commit fail.
        await tx.get(self._paths.truncation(incarnation))
        segment_names = oldest_first(await tx.children(self._paths.segments))
        if count_segments(segment_names) > step_size:
            return await self._delete_oldest(tx, segment_names, step_size)
        return await self._delete_whole(tx, records)

    async def _delete_whole(self, tx: TreeTransaction, records: Mapping[str, Node]) -> _Step:
        """Delete the stream with all its segments, or only return those of its ledgers that must be prepared first."""
        stream = await _read_contents(tx, self._paths, records)
        ledgers = await _read_ledgers(self._ledgers, stream.segments, stream.allocated_ledger_id)
        unprepared = self._unprepared(ledgers)
        if unprepared:
            return _Step(unprepared=unprepared)
        released = [ledger.released for ledger in ledgers]
        await _delete_records(tx, stream, released)
        return _Step(released, is_last=True)

    async def _delete_oldest(self, tx: TreeTransaction, segment_names: Sequence[str], count: int) -> _Step:
        """Delete the `count` oldest segments, or only return those of their ledgers that must be prepared first.

        A page is one record with many segments. If only some of a page's segments are deleted, the others move to a
        new page.
        """
        names = _names_holding(segment_names, count)
        segments = await _read_segments(tx, self._paths, names)
        ledgers = await _read_ledgers(self._ledgers, segments[:count])
        unprepared = self._unprepared(ledgers)
        if unprepared:
            return _Step(unprepared=unprepared)

        for name in names:
            tx.delete(self._paths.segment(name))
        rest_of_page = segments[count:]
        if rest_of_page:
            await self._store_as_page(tx, rest_of_page)
        for ledger in ledgers:
            release(tx, self._paths.namespace, ledger.released)
        return _Step([ledger.released for ledger in ledgers])

    async def _store_as_page(self, tx: TreeTransaction, segments: Sequence[SegmentMetadata]) -> None:
        """Put segments into a new page. The caller has deleted their old one, so there is none to replace."""
        mark = await load_mark(self._tree, self._paths)  # the new page must not undo a concurrent truncation
        replace_with_pages(tx, self._paths, mark, old_names=(), segments=segments)

    def _unprepared(self, ledgers: Sequence[_Ledger]) -> list[_Ledger]:
        """Select the ledgers that need `_prepare`, apart from those for which it has run already."""
        return [
            ledger
            for ledger in ledgers
            if not ledger.is_prepared and ledger.released.ledger_id not in self._prepared_ids
        ]

    async def _prepare(self, ledger: _Ledger) -> None:
        """Make a ledger safe to release: stop its writer, and make it distinguishable from a later one with its id."""
        ledger_id = ledger.released.ledger_id
        if ledger.needs_fencing:
            await self._ledgers.fence(ledger_id)
        if ledger.needs_creator_id:
            await self._ledgers.add_mark(ledger_id)
        self._prepared_ids.add(ledger_id)


def _names_holding(segment_names: Sequence[str], count: int) -> list[str]:
    """Return the shortest prefix of a list of segment records that holds at least `count` segments."""
    names = []
    held = 0
    for name in segment_names:
        if held >= count:
            break
        names.append(name)
        held += count_segments([name])
    return names


# --- many idle streams, without their locks ---


class IdleStream(NamedTuple):
    """A stream that `delete_idle` can delete."""

    contents: StreamContents
    ledgers: Sequence[ReleasedLedger]


@dataclass(frozen=True, slots=True)
class FoundStreams(Generic[T]):
    """The result of `find_idle`, which omits the streams that do not exist."""

    idle: Sequence[IdleStream]
    need_lock: Sequence[LogPaths]
    confirmation: T
    """The result of the caller's `confirm`."""


async def find_idle(
    tx: TreeTransaction, ledgers: StreamLedgers, streams: Sequence[LogPaths], confirm: Callable[[], Awaitable[T]]
) -> FoundStreams[T]:
    """Sort streams into idle ones and those that only a `LockedDeletion` can delete.

    `confirm` reads what the caller needs in order to decide that it still wants to delete them, such as the list of
    topics. Its result is only passed back. It runs after the transaction has read the streams' incarnations. So the
    result is never older than the streams, and a commit cannot delete a later stream that takes one of their names.
    """
    existing = await _prefetch_records(tx, streams)
    candidates = []
    for paths in existing:
        contents = await _contents_if_idle(tx, paths)
        if contents is not None:
            candidates.append(contents)

    # The caller's check is independent of the ledgers, so the two share a round trip.
    ledger_lists, confirmation = await both(_read_ledgers_of_each(tx, ledgers, candidates), confirm())

    idle = []
    for contents, stream_ledgers in zip(candidates, ledger_lists, strict=True):
        if all(ledger.is_prepared for ledger in stream_ledgers):  # only a `LockedDeletion` prepares ledgers
            idle.append(IdleStream(contents, [ledger.released for ledger in stream_ledgers]))
    idle_paths = {stream.contents.paths for stream in idle}
    need_lock = [paths for paths in existing if paths not in idle_paths]
    return FoundStreams(idle, need_lock, confirmation)


async def _read_ledgers_of_each(
    tx: TreeTransaction, ledgers: StreamLedgers, streams: Sequence[StreamContents]
) -> list[list[_Ledger]]:
    """Return each stream's ledgers. Meanwhile, prefetch the records that the commit needs in order to release them."""

    async def read(stream: StreamContents) -> list[_Ledger]:
        return await _read_ledgers(ledgers, stream.segments, stream.allocated_ledger_id)

    prefetching = tx.prefetch(_released_paths(streams))
    return await overlapped(prefetching, gather_bounded(read, streams, AT_ONCE))


async def _prefetch_records(tx: TreeTransaction, streams: Sequence[LogPaths]) -> list[LogPaths]:
    """Load what deleting these streams usually reads, and return the streams that exist.

    That takes two round trips, because the first reveals the incarnations and children that the second asks for.
    """
    records = []
    directories = []
    for paths in streams:
        records += _fixed_paths(paths)
        directories += [paths.top, paths.root, *_stream_directories(paths)]
    await tx.prefetch(records, directories)

    existing = []
    dependent_records: list[str] = []
    for paths in streams:
        root = await tx.peek(paths.root)
        if root is None or await tx.peek(paths.segments) is None:  # a root with only subscribers is no stream
            continue
        existing.append(paths)
        dependent_records += await _dependent_paths(tx, paths, incarnation=root.write_id)
    await tx.prefetch(dependent_records)
    return existing


def _fixed_paths(paths: LogPaths) -> list[str]:
    """Return the records that deleting a stream reads, as far as their paths follow from the stream's name alone."""
    records = [paths.top, paths.root]  # the record of the stream's name, and the root below it
    records += [paths.retired, paths.retired_names]  # for `retire_name`
    # A commit must know whether the ancestors of its records exist: here those of released ledgers' records, which are
    # stored among the receipts, and those of the stream's external records.
    records += [layout.RECEIPTS.below(paths.namespace), released_directory(paths.namespace)]
    records += [directory.below(paths.namespace) for directory in layout.PER_STREAM_DIRECTORIES]
    records += [directory.below(paths.root) for directory in layout.STREAM_DIRECTORIES]  # the root's children
    return records


async def _dependent_paths(tx: TreeTransaction, paths: LogPaths, incarnation: int) -> list[str]:
    """Return the records that deleting a stream reads, and whose paths follow from its incarnation and its listings."""
    records = list(paths.external_records(incarnation))
    for directory in _stream_directories(paths):
        names = await tx.children(directory)
        if len(names) <= MAX_SEGMENTS:  # with more, the stream is not idle
            records += [f"{directory}/{name}" for name in names]
    return records


def _stream_directories(paths: LogPaths) -> list[str]:
    """Return the children of a stream's root that can have children."""
    return [directory.below(paths.root) for directory in layout.STREAM_DIRECTORIES if directory.depth != 0]


async def _contents_if_idle(tx: TreeTransaction, paths: LogPaths) -> StreamContents | None:
    """Read a stream, or return None if its records show that deleting it needs its lock."""
    if not await _may_be_idle(tx, paths):
        return None

    records = await read_subtree(tx, paths)
    is_in_use = bool(_lock_members(records))
    is_too_large = len(records) > MAX_SEGMENTS  # the limit of one transaction applies to its other records too
    if is_in_use or is_too_large:
        return None
    if await _external_records_need_lock(tx, paths, _incarnation(paths, records)):
        return None

    try:
        return await _read_contents(tx, paths, records)
    except (StreamError, Unsupported):
        return None  # a record is damaged, which the deletion under the lock reports for this stream alone


async def _may_be_idle(tx: TreeTransaction, paths: LogPaths) -> bool:
    """Return False if the prefetched records already rule a stream out, which saves reading all its records."""
    is_long = count_segments(await tx.children(paths.segments)) > MAX_SEGMENTS
    has_compaction_ledgers = bool(await tx.children(paths.compaction))  # they must be deleted before the stream
    version = await tx.peek(paths.version)
    has_usual_version = version is not None and version.data == LAYOUT_VERSION  # a rename stores other data there
    return has_usual_version and not is_long and not has_compaction_ledgers


async def _external_records_need_lock(tx: TreeTransaction, paths: LogPaths, incarnation: int) -> bool:
    """Return whether a stream's external records rule out deleting it without its lock."""
    # The mark's path has the incarnation, so a commit that deletes the mark fails if a new stream has taken the name.
    # Without a mark, only the lock keeps the deletion from hitting such a new stream.
    lacks_truncation_mark = await tx.peek(paths.truncation(incarnation)) is None
    # Offloaded files and their index are dealt with before the stream's records are deleted, and only under the lock.
    has_offload_index = await tx.peek(paths.offload(incarnation)) is not None
    return lacks_truncation_mark or has_offload_index


def _released_paths(streams: Collection[StreamContents]) -> list[str]:
    """Return the paths of the records that will track the ledgers of these streams' segments."""
    paths = []
    for stream in streams:
        ledger_ids = [segment.stored_ledger_id for segment in stream.segments]
        paths += [released_path(stream.paths.namespace, ledger_id) for ledger_id in ledger_ids if ledger_id is not None]
    return paths


async def delete_idle(tx: TreeTransaction, stream: IdleStream) -> None:
    """Delete an idle stream's records. After the commit, pass its ledgers to `delete_released`."""
    await _delete_records(tx, stream.contents, stream.ledgers)
    await _delete_name_record(tx, stream.contents.paths.top)


async def _delete_name_record(tx: TreeTransaction, name_path: str) -> None:
    """Delete the record `<namespace>/<stream name>`, if it exists only as the parent of the root that `tx` deletes.

    For the stream `orders`, that root is `orders/<default>`. Any other child is a nested name, such as `orders/eu`.
    """
    name_record = await tx.peek(name_path)
    is_plain_directory = name_record is not None and not name_record.data  # a nested namespace has data
    children = await tx.children(name_path)  # as before this transaction, so still with the root
    has_nested_streams = list(children) != [layout.STREAM_ROOT]
    if is_plain_directory and not has_nested_streams:
        tx.delete(name_path)


async def delete_directory_if_empty(tx: TreeTransaction, path: str) -> None:
    """Delete a directory of streams, such as `orders` once `orders/0` is gone, unless it has data or children."""
    node = await tx.peek(path)
    if node is None or node.data:
        return
    if not await tx.children(path):
        await tx.get(path)  # makes the commit fail if the directory has got data since
        tx.delete(path)
