"""The *truncation mark*: the record that says how far a stream is truncated (spec streams §10.1).

    <namespace>/.retention/<stream>.<incarnation>    empty, or {"before": "<position>", "v": 1} with optional fields

The position never decreases. The mark is written before segments are flagged as truncated, and each transaction that
rewrites a segment's record checks the mark's version. So a slow client cannot undo a later truncation, and any client
can finish an interrupted one.

The mark is deleted when its stream is deleted or renamed, and is never created again. So a transaction that requires it
cannot change a later stream of the same name.

A stream's *incarnation* is the `write_id` of its root record: the id of the store's transaction that created it. Its
*layout record* (`paths.version`) holds `LAYOUT_VERSION`, except during a rename in steps, when it holds both names.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ...errors import StreamMetadataError
from ...metadata.transactions import Conflict, TreeTransaction, transact
from ...metadata.tree import Check, Node, RecordTree, Write
from ...metadata.versions import Version
from ...record_format import RecordFormat, Style
from ..dlsn import DLSN, stored_text
from ..formats.label import Cut
from . import layout
from .paths import LAYOUT_VERSION, LogPaths, check_layout

NOWHERE = DLSN(0, 0, 0)
"""A position before all records."""

Sightings = tuple[tuple[int, int], ...]
"""Ascending pairs of a segment number and a time: all segments up to that number were completed before that time."""


@dataclass(frozen=True, slots=True)
class Mark:
    """A snapshot of a stream's truncation mark."""

    path: str
    before: DLSN
    """The records in ledgers before this position are truncated. Retention and offload advance only this."""
    version: Version
    superseded: int = 0
    """The stream was overwritten from this segment on, which also hides earlier offloaded copies."""
    discarded: DLSN = NOWHERE
    """The application has truncated the stream here, so earlier records are hidden in offloaded copies too."""
    deleted: DLSN = NOWHERE
    """The end of the newest deleted segment. A reader that resumes there has missed nothing."""
    seen: Sightings = ()
    """When retention first saw segments completed, which bounds their age if their writer's clock is in doubt."""
    seen_dirty: Sightings = ()
    """The same for compaction's minimum lag, which keeps these times for a different period."""
    offset: int | None = None
    """The sequence id at `before`, so that a partition's start does not depend on its oldest ledger."""
    receipt: tuple[str, Cut] | None = None
    """The name and contents of the newest receipt of a truncation, which replaces the earlier ones."""

    def cut(self, freed: int) -> Cut:
        """Describe this truncation for a receipt, from which a restore can repeat it.

        `freed` is the highest number of a segment that is to be deleted.
        """
        if self.receipt is not None:  # the new receipt replaces the previous one, so it must free those segments too
            _, previous = self.receipt
            freed = max(freed, previous.freed)
        return Cut(stored_text(self.before), stored_text(self.discarded), self.offset, freed)

    def advanced(self, before: DLSN, *, discard: bool = False, offset: int | None = None) -> Mark:
        """Return a copy that truncates the records before a position. A mark never moves back.

        - `discard`: hide these records in offloaded copies too, and not only in ledgers.
        - `offset`: the sequence id at `before`, if it is known. It is ignored unless the mark moves there.
        """
        mark = self
        if before > self.before:
            mark = replace(mark, before=before, offset=offset)
        if discard:
            mark = replace(mark, discarded=max(before, self.discarded))
        return mark

    def overwritten(self, first: int) -> Mark:
        """Return a copy that hides all segments before number `first`, even if they are offloaded."""
        return replace(self, superseded=first).advanced(DLSN(first, 0, 0))


def store_mark(tx: TreeTransaction, mark: Mark) -> None:
    """Write a changed copy of a mark. The commit fails if another client has written the mark since it was read."""
    tx.include(Write(mark.path, _encode(mark), mark.version))


def raise_mark_version(tx: TreeTransaction, mark: Mark) -> None:
    """Write a mark unchanged, so that each concurrent transaction that depends on its version has to read again.

    Like `require_unchanged`, this also makes the commit fail if another client has written the mark since it was read.
    """
    store_mark(tx, mark)


def require_unchanged(tx: TreeTransaction, mark: Mark) -> None:
    """Make the commit fail if another client has written the mark since it was read."""
    tx.include(Check(mark.path, mark.version))


async def require_incarnation(tx: TreeTransaction, paths: LogPaths, mark_path: str) -> None:
    """Make the commit fail unless the stream that owns the truncation mark at `mark_path` still exists.

    That path contains the stream's incarnation, so no later stream of the same name has it. Only the mark's existence
    is checked, so a concurrent truncation causes no conflict.

    Raises `StreamNotFoundError` once that stream is gone, and `StreamMetadataError` while it is being renamed.
    """
    if await tx.peek(mark_path) is None:
        # A rename in steps deletes the mark first. `check_layout` then raises the error that says how to finish it.
        layout_record = await tx.peek(paths.version)
        if layout_record is not None:
            check_layout(layout_record.data, paths)
        raise paths.not_found()
    tx.include(Check(mark_path))


async def read_mark(tree: RecordTree, paths: LogPaths) -> Mark | None:
    """Read a stream's truncation mark, or None if it has none. Unlike `load_mark`, this never creates it.

    Raises `StreamNotFoundError`, `StreamMetadataError`.
    """
    root = await tree.get(paths.root)
    if root is None:
        raise paths.not_found()
    path = paths.truncation(incarnation=root.write_id)  # the write that created the root identifies the stream
    node = await tree.get(path, fresh=True)
    return None if node is None else _decode(path, node)


async def load_mark(tree: RecordTree, paths: LogPaths) -> Mark:
    """Read a stream's truncation mark, after creating it if needed. Raises the errors of `read_mark`."""

    async def read_or_create(tx: TreeTransaction) -> Mark | None:
        """Return the mark if it exists. Otherwise create it and return None, because its version is not known yet."""
        # `peek` adds no check to the commit. Only a creation commits anything, and `_create_mark` has its own checks.
        root = await tx.peek(paths.root)
        if root is None:
            raise paths.not_found()
        incarnation = root.write_id  # the id of the store's transaction that created the stream's root
        path = paths.truncation(incarnation)
        node = await tx.peek(path)
        if node is not None:
            return _decode(path, node)
        await _create_mark(tx, tree, paths, incarnation)
        return None

    existing_mark = await transact(tree, read_or_create)
    if existing_mark is not None:
        return existing_mark
    new_mark = await read_mark(tree, paths)
    if new_mark is None:  # the stream was deleted or renamed right after the commit
        raise paths.not_found()
    return new_mark


async def _create_mark(tx: TreeTransaction, tree: RecordTree, paths: LogPaths, incarnation: int) -> None:
    """Create a stream's empty mark, unless it is missing because the stream was deleted or is being renamed.

    Such a mark must never come back, because other transactions take it as proof that their stream exists.
    """
    # A deletion or a rename changes the layout record, so `get` makes the commit fail if one of them comes first.
    layout_record = await tx.get(paths.version)
    if layout_record is None:
        raise paths.not_found()
    check_layout(layout_record.data, paths)  # raises during a rename

    # If the stream was recreated after the caller read `incarnation`, `layout_record` belongs to the new stream, and
    # the commit would create the old stream's mark. So read the root again, from `tree` because `tx` has cached it.
    # `Conflict` restarts the transaction.
    root = await tree.get(paths.root)
    is_same_stream = root is not None and root.write_id == incarnation
    if not is_same_stream:
        raise Conflict(f"stream {paths.name} was deleted")
    tx.make(paths.truncation(incarnation))


async def create_marks(tx: TreeTransaction, streams: Sequence[LogPaths]) -> None:
    """Create the missing truncation marks of many streams, skipping those that are gone or being renamed."""
    # Read the records of all streams together, so that the loop below finds them in the transaction's cache.
    to_prefetch = []
    for paths in streams:
        marks_directory = layout.TRUNCATION_MARKS.below(paths.namespace)  # the commit creates it if it is missing
        to_prefetch += [paths.root, paths.version, marks_directory]
    await tx.prefetch(to_prefetch)

    for paths in streams:
        # `peek` adds no check to the commit, so a stream that is skipped cannot make it fail.
        root = await tx.peek(paths.root)
        layout_record = await tx.peek(paths.version)
        if root is None or layout_record is None:
            continue
        is_being_renamed = layout_record.data != LAYOUT_VERSION  # a rename stores the two names there instead
        if is_being_renamed:
            continue
        await tx.get(paths.version)  # makes the commit fail if a deletion or a rename comes first
        tx.make(paths.truncation(incarnation=root.write_id))  # `make` leaves an existing mark as it is


class _Stored(NamedTuple):
    before: str
    superseded: int | None = None
    discarded: str | None = None
    deleted: str | None = None
    deleted_tag: int | None = None
    """Tells the newest deleted segment from others that had its number (spec streams §5.6)."""
    seen: Sightings | None = None
    seen_dirty: Sightings | None = None
    offset: int | None = None
    receipt: tuple[str, Cut] | None = None


_FORMAT = RecordFormat(_Stored, "truncation mark", Style.SORTED, StreamMetadataError, optional=_Stored._fields[1:])


def _encode(mark: Mark) -> bytes:
    """Encode a mark, omitting the fields that have their default."""
    stored = _Stored(
        before=stored_text(mark.before),
        superseded=mark.superseded or None,
        discarded=_encode_position(mark.discarded),
        deleted=_encode_position(mark.deleted),
        deleted_tag=mark.deleted.tag,
        seen=mark.seen or None,
        seen_dirty=mark.seen_dirty or None,
        offset=mark.offset,
        receipt=mark.receipt,
    )
    return _FORMAT.encode(stored)


def _decode(path: str, node: Node) -> Mark:
    """Decode a mark. An empty record is that of a stream that was never truncated."""
    if not node.data:
        return Mark(path, NOWHERE, node.version)
    with _FORMAT.decoding(node.data, path) as stored:
        return Mark(
            path,
            before=_decode_position(stored.before),
            version=node.version,
            superseded=stored.superseded or 0,
            discarded=_decode_position(stored.discarded),
            deleted=_decode_position(stored.deleted, stored.deleted_tag),
            seen=stored.seen or (),
            seen_dirty=stored.seen_dirty or (),
            offset=stored.offset,
            receipt=stored.receipt,
        )


def _encode_position(position: DLSN) -> str | None:
    return stored_text(position) if position > NOWHERE else None


def _decode_position(text: str | None, tag: int | None = None) -> DLSN:
    position = NOWHERE if text is None else DLSN.parse(text)
    return position.tagged(tag)
