"""Renames a stream (spec streams §10.5).

One transaction moves the stream's records, and deletes the caller's member of its write lock. That fails while another
client holds or awaits a lock, and leaves no moment between unlocking and moving in which a writer could start. Streams
with longer names below the old one are not affected.

A stream that one transaction cannot hold is renamed in steps. The first creates an empty stream under the new name, and
writes both names into the `version` records of both streams, which keeps other clients out of them. The next steps move
segments, so each segment is always in exactly one stream. The last moves the rest, and restores the `version` record.
Repeating the call resumes the steps after a crash.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from ...errors import RecordTooLarge, StreamExistsError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import EphemeralNode, Node, RecordTree
from . import layout
from .deletion import oldest_first, require_sole_user
from .paths import LAYOUT_VERSION, RENAMING, LogPaths
from .retired_names import is_retired, retire_name
from .stale_records import drop_name
from .streams import LogRecords, create_stream, load_stream, read_subtree

MOVED_AT_ONCE = 1000
"""The most segment records that one step moves."""


class Renaming:
    """One call to rename a stream. `lock` is the caller's member of the write lock of `source`."""

    def __init__(self, tree: RecordTree, source: LogPaths, target: LogPaths, lock: EphemeralNode) -> None:
        self._tree = tree
        self._source = source
        self._target = target
        self._lock = lock
        self._both_names = RENAMING + f"{source.name} {target.name}".encode()
        """The data of both streams' `version` records while this rename is done in steps."""

    async def run(self) -> None:
        """Rename the stream, with its subscribers and settings, or finish an interrupted rename.

        Raises `StreamNotFoundError`, `StreamExistsError`, and `LockError` if another client uses the stream.
        """
        await self._move_stream()
        # Delete the directory `<namespace>/<old name>` and its ancestors, as far as they are empty now. After renaming
        # `a` to `a/b` none is, because they hold the new stream.
        is_nested_in_old_name = self._target.top.startswith(f"{self._source.top}/")
        if not is_nested_in_old_name:
            await drop_name(self._tree, self._source)

    async def _move_stream(self) -> None:
        """Move all records: in one transaction if they fit, and otherwise in steps, which may have begun earlier."""
        version = await self._tree.get(self._source.version, fresh=True)
        was_interrupted = version is not None and version.data == self._both_names
        if was_interrupted:
            await self._finish_in_steps()
            return
        try:
            await transact(self._tree, self._rename_at_once)
        except RecordTooLarge:  # the transaction exceeds the store's limits, and has changed nothing
            await transact(self._tree, self._begin_steps)
            await self._finish_in_steps()

    async def _rename_at_once(self, tx: TreeTransaction) -> None:
        """Move the whole stream in one transaction. `_move_other_records` checks that nobody else uses it."""
        await self._begin_rename(tx)
        await self._move_segments(tx, await tx.children(self._source.segments))
        await self._move_other_records(tx)

    async def _begin_steps(self, tx: TreeTransaction) -> None:
        """Create an empty stream under the new name, and keep other clients out of both streams."""
        await self._begin_rename(tx)
        await self._require_sole_user(tx)
        create_stream(tx, self._target)
        tx.put(self._target.version, self._both_names)
        tx.put(self._source.version, self._both_names)
        await self._shut_out_former_writers(tx)

    async def _shut_out_former_writers(self, tx: TreeTransaction) -> None:
        """Keep a writer that has lost its lock, and so has not noticed the rename, from changing the segments.

        Each such change requires that nobody else has written the record with the stream's highest segment number. So
        this writes that record again, with the same number.
        """
        highest_segment = await tx.get(self._source.segments)
        assert highest_segment is not None
        tx.put(self._source.segments, highest_segment.data)

    async def _finish_in_steps(self) -> None:
        """Move all of the stream's records, in as many transactions as the store's limits require."""
        step_size = MOVED_AT_ONCE
        is_done = False
        while not is_done:  # each round moves segments, or halves the step
            try:
                is_done = await transact(self._tree, partial(self._next_step, step_size))
            except RecordTooLarge:
                if step_size == 1:
                    raise
                step_size //= 2

    async def _next_step(self, step_size: int, tx: TreeTransaction) -> bool:
        """Move the oldest segments, or if there are none, all other records. Return whether the rename is complete."""
        segment_names = oldest_first(await tx.children(self._source.segments))
        if not segment_names:
            await self._move_other_records(tx)
            return True
        await self._require_sole_user(tx)
        await self._move_segments(tx, segment_names[:step_size])
        return False

    async def _begin_rename(self, tx: TreeTransaction) -> None:
        """Start a rename, in its first transaction: give up the old name, and check the new one. Moves nothing.

        Raises `StreamNotFoundError` if the old stream is missing, and `StreamExistsError` if the new name is taken.
        """
        stream = await load_stream(self._tree, self._source)
        if await tx.get(self._target.root) is not None:
            raise StreamExistsError(f"stream {self._target.name} already exists")
        await retire_name(tx, self._source)  # so that a later stream of the old name rejects this one's positions
        await self._tag_positions_if_name_was_used(tx, stream)
        await self._end_incarnation(tx, stream.incarnation)

    async def _tag_positions_if_name_was_used(self, tx: TreeTransaction, stream: LogRecords) -> None:
        """Make the renamed stream tag its new segments, if an earlier stream had its old name or its new one.

        Readers may still hold positions of that earlier stream, which only a tag tells from this stream's.
        """
        either_name_was_used = stream.retired or await is_retired(self._tree, self._target)
        if either_name_was_used:
            tx.make(self._target.reused)  # a stream with this record tags its new segments

    async def _end_incarnation(self, tx: TreeTransaction, incarnation: int) -> None:
        """Delete the old stream's truncation mark, which fails the truncations and compactions that are in flight.

        The mark is not moved, because it belongs to one incarnation and the renamed stream gets a new one. Segments
        that are flagged as truncated stay so.

        The offload index belongs to an incarnation too, but can have children. It is left to maintenance's sweep.
        """
        for path, directory in self._source.external_records(incarnation).items():
            if directory.scope is layout.Scope.INCARNATION and not directory.has_nested_children:
                await tx.get(path)  # makes the commit fail if the record is changed or created meanwhile
                tx.delete(path)

    async def _require_sole_user(self, tx: TreeTransaction) -> None:
        """Raise `LockError` if another client uses the old stream. The commit fails if the caller loses its lock."""
        await self._read_source(tx)

    async def _read_source(self, tx: TreeTransaction) -> dict[str, Node]:
        """Return the old stream's records apart from its segments. Raises `LockError` if another client uses it."""
        records = await read_subtree(tx, self._source)
        await require_sole_user(tx, self._source, records, self._lock)
        return records

    async def _move_segments(self, tx: TreeTransaction, names: Sequence[str]) -> None:
        await tx.prefetch(self._source.segment(name) for name in names)
        for name in names:
            await _move(tx, self._source.segment(name), self._target.segment(name))

    async def _move_other_records(self, tx: TreeTransaction) -> None:
        """Move the stream's records apart from its segments, and release the caller's lock.

        Raises `LockError` if another client uses the stream.
        """
        records = await self._read_source(tx)
        for path, node in records.items():
            await tx.get(path)  # makes the commit fail if the record has changed, so that no update is lost
            tx.delete(path)
            if path != self._lock.path:  # the caller's member of the lock is only deleted
                self._copy_to_target(tx, path, node.data)
        await self._move_external_records(tx)

    def _copy_to_target(self, tx: TreeTransaction, path: str, data: bytes) -> None:
        """Store the new stream's counterpart of the old stream's record at `path`."""
        new_path = self._target.root + path.removeprefix(self._source.root)
        if path == self._source.root:
            # Unlike `put`, `make` leaves alone a root that `_begin_steps` has created. Writing it again would change
            # the stream's incarnation, which is the id of the store's transaction that wrote the root.
            tx.make(new_path, data)
        elif path == self._source.version:
            tx.put(new_path, LAYOUT_VERSION)  # after a rename in steps, this lets clients in again
        else:
            tx.put(new_path, data)

    async def _move_external_records(self, tx: TreeTransaction) -> None:
        """Move the records that are outside the stream's root and are named after the stream, such as its settings."""
        for directory in layout.PER_STREAM_DIRECTORIES:
            if directory.scope is layout.Scope.STREAM_NAME:
                old_path = directory.child_for(self._source.namespace, self._source.name)
                new_path = directory.child_for(self._target.namespace, self._target.name)
                await _move(tx, old_path, new_path)


async def _move(tx: TreeTransaction, old_path: str, new_path: str) -> None:
    """Move a record. If it does not exist, delete whatever an earlier stream has left at the new path."""
    node = await tx.get(old_path)
    if node is None:
        tx.delete(new_path)
    else:
        tx.put(new_path, node.data)
        tx.delete(old_path)
