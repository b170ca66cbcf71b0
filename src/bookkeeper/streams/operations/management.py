"""Creates, lists, renames and deletes streams (spec streams §15.3)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

from ...errors import (
    StreamNotFoundError,
)
from ..catalog.namespaces import unbind, watch_names
from ..catalog.offloads import Offloaded
from ..catalog.streams import LogRecords
from ..context import NamespaceContext
from ..formats.label import Action, Decision
from ..formats.records import END_TXID
from ..formats.segment import SegmentMetadata
from ..publishing.targets import follow_rename
from ..retention.choice import OffloadedFiles, checked_choice
from ..retention.policies import StreamPolicy
from ..rows.ddl import parse_columns
from ..rows.schema import StreamSchema
from ..settings import require_columns
from ..stream import Stream, check_no_files, check_unused_name, rename_stream
from .base import Columns, StreamsBase


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """A stream's metadata, returned by `Namespace.info`."""

    name: str
    """Its name in the namespace."""
    segments: Sequence[SegmentMetadata]
    """The segments in the cluster, in order; only the last ones can be open."""
    last_txid: int
    """The highest transaction id of completed segments; 0 if there is none."""
    owner: str | None
    """The client id of the lock holder, or None."""
    offloaded: Sequence[Offloaded] = ()
    """The segments that have a copy in an archive, in order; they may no longer be in `segments`."""

    @property
    def sealed(self) -> bool:
        """Whether the stream was sealed and accepts no more records."""
        return self.last_txid == END_TXID

    @property
    def records(self) -> int:
        """The number of records in the completed `segments`."""
        return sum(segment.stored_records for segment in self.segments)


class Management(StreamsBase):
    """The operations on whole streams and their names."""

    async def create(
        self, name: str, *, exist_ok: bool = False, columns: Columns | None = None, ignore_topic: bool = False
    ) -> None:
        """Create a stream.

        - `columns`: make it a typed stream, as for `add_columns`. An existing typed stream must already have them.
        - `ignore_topic`: allow the name of a topic, although the topic's consumers will not read this stream.

        Raises `StreamExistsError` (unless `exist_ok`), `TopicExistsError`, `InvalidStreamNameError`, `SchemaError`.
        """
        row_type = None if columns is None else parse_columns(columns)
        if row_type is not None:
            # Called only to raise for invalid columns now. A later error would leave an untyped stream behind.
            StreamSchema.of(row_type)
        self.context.check_writable()
        if not ignore_topic:
            await self._guards.check_name(name)
        metadata = await self.context.logs.create(name, exist_ok=exist_ok)
        if row_type is not None:
            # An empty stream without a schema gets these columns. An existing schema is passed to `require_columns`,
            # which leaves it unchanged, and raises if it lacks one of them.
            await self.context.settings(name).change_schema(row_type, require_columns)

        # A restore repeats the deletion of an earlier stream of this name, so it must learn of this creation too.
        name_may_be_reused = metadata.retired  # an earlier stream with segments may have had this name
        is_surely_new = not exist_ok  # with `exist_ok`, the stream may have existed before this call
        if name_may_be_reused and is_surely_new:
            await self._store_creation_receipt(metadata)

    async def _store_creation_receipt(self, records: LogRecords) -> None:
        """Store a receipt for a new stream that has a deleted one's name.

        A receipt is a small ledger from which a restore repeats a change that its backup lacks. The deletion has one,
        so without this one a restore would repeat the deletion but not the creation.
        """
        with suppress(StreamNotFoundError):  # the new stream is already gone again
            description = await Stream(self.context, self.context.logs, records).describe()
            # `Action` has no member for a creation. `SETTINGS` serves too, because the description names the stream
            # and its incarnation.
            await self.context.decisions.store(Decision(Action.SETTINGS, [description]))

    async def exists(self, name: str) -> bool:
        """Return whether the stream exists. Raises `InvalidStreamNameError`."""
        logs = await self.context.locate(name)
        return await logs.exists(name)

    async def delete(
        self,
        name: str,
        *,
        missing_ok: bool = False,
        lock_timeout: float | None = 30.0,
        ignore_topic: bool = False,
        offloaded_files: OffloadedFiles | str | None = None,
    ) -> None:
        """Delete a stream and its ledgers, waiting up to `lock_timeout` seconds for its writer to leave.

        - `offloaded_files`: `"keep"` or `"delete"`. Default: what the stream's policy says. If the stream has such
          files, either this argument or the policy must choose.

        Raises `UnsafeOperationError` if that choice is missing, or the files cannot be deleted; `StreamNotFoundError`
        (unless `missing_ok`), `NotOwnerError`; `LockError` if a subscriber or a waiting writer uses the stream;
        `TopicError` for a topic's partition, unless `ignore_topic`.
        """
        files = checked_choice(offloaded_files)
        try:
            await self._delete(
                name, incarnation=None, lock_timeout=lock_timeout, ignore_topic=ignore_topic, files=files
            )
        except StreamNotFoundError:
            # This may be the retry of a call that removed the stream, and failed before it had deleted the ledgers.
            await self._finish_interrupted_deletions()
            if not missing_ok:
                raise

    async def _finish_interrupted_deletions(self) -> None:
        """Delete the ledgers that are left because a call of `delete` was interrupted after removing their stream."""
        # Removing a stream *releases* its ledgers: it lists them beside the receipts, until they are deleted.
        receipts = self.context.receipts(StreamPolicy())  # any policy will do: it applies only to new receipts
        await receipts.delete_released()

    async def _delete(
        self,
        name: str,
        incarnation: int | None,
        lock_timeout: float | None,
        ignore_topic: bool,
        files: OffloadedFiles | None,
    ) -> None:
        """Lock a stream and delete it, with the arguments and errors of `delete`.

        An `incarnation` identifies one of the streams that have had this name, and any other then counts as not found.
        With None, whichever stream has the name now is deleted.
        """
        self.context.check_writable()
        stream = await Stream.load(self.context, name, incarnation)
        if not ignore_topic:
            await self._guards.check_removal(name)
        await stream.files.check_deletion(files)  # raises before the wait for the lock if offloaded files prevent this
        lock = await stream.lock(lock_timeout)
        await stream.delete_with_receipt(lock, files)

    async def rename(
        self,
        old: str,
        new: str,
        *,
        lock_timeout: float | None = 30.0,
        ignore_topic: bool = False,
        reuse_name: bool = False,
    ) -> None:
        """Rename a stream, waiting up to `lock_timeout` seconds for its writer to leave.

        A long stream is moved in steps and is unavailable meanwhile. If that is interrupted, repeat the call.

        - `reuse_name`: allow a name that an earlier stream may have had. Before you pass it, discard the positions that
          readers have saved for that stream. The renamed stream would accept them, so readers would skip its records.

        Raises `UnsafeOperationError` for such a name without `reuse_name`; `StreamNotFoundError`, `StreamExistsError`,
        `NotOwnerError`, `LockError`; `Unsupported` if it has offloaded segments or records of Kafka's transactions;
        `TopicError` if it is a topic's partition, or the new name is a topic's, unless `ignore_topic`.
        """

        async def prepare(context: NamespaceContext, source: str, target: str) -> None:
            """Do the steps that need the stream's write lock. `rename_stream` calls this just before the move.

            `source` and `target` are the old and the new name.
            """
            # The stream may still list offloaded files of truncated records. A rename drops that list, so the files
            # could never be deleted. This raises if there are any, unless the stream's policy says to keep them.
            await check_no_files(context, source)
            if not reuse_name:
                await check_unused_name(context, source, target)
            # Maintenance deletes a sink once all streams that it lists are gone, so add the new name to those lists.
            await follow_rename(context, source, target)

        if not ignore_topic:
            await self._guards.check_removal(old)  # raises for a topic's partition
            await self._guards.check_name(new)  # raises for a topic's name
        await rename_stream(self.context, old, new, lock_timeout, prepare)

    async def info(self, name: str) -> StreamInfo:
        """Return a stream's metadata. Raises `StreamNotFoundError`."""
        stream = await self._stream(name)
        state = await stream.segments.load()
        owner = await stream.owner()
        copies = await stream.offloads.load()
        return StreamInfo(stream.name, state.segments, state.max_txid, owner, tuple(copies.values()))

    def list(self, prefix: str = "", *, recursive: bool = False) -> AsyncGenerator[str, None]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all below it.

        A federated namespace, which DistributedLog has split into subnamespaces, is always listed recursively, one
        subnamespace at a time.
        """
        if self.context.federation is None:
            return self.context.logs.names(prefix, recursive=recursive)
        # The federation compares plain text, so without the slash the prefix `a` would also match the stream `ab`.
        return self.context.federation.names(f"{prefix}/" if prefix else "")

    async def watch(self) -> AsyncGenerator[frozenset[str], None]:
        """Yield the set of top-level stream names, now and after each change. Raises `Unsupported` if federated."""
        # The watch below covers one directory, and a federated namespace has its streams in several.
        self.context.check_writable()  # raises only for a federated namespace
        previous: frozenset[str] | None = None
        async with aclosing(watch_names(self.context.tree, self.path)) as changes:
            async for _ in changes:  # the watch's own names include directories that are no streams, so list again
                names = frozenset([name async for name in self.list()])
                if names != previous:
                    previous = names
                    yield names

    async def watch_segments(self, name: str) -> AsyncGenerator[Sequence[SegmentMetadata], None]:
        """Yield a stream's segments, now and after each change. Raises `StreamNotFoundError`."""
        stream = await self._stream(name)
        async with aclosing(stream.segments.watch()) as lists:
            async for segments in lists:
                yield segments

    async def unbind(self, *, force: bool = False) -> None:
        """Remove the record that names the namespace's BookKeeper cluster. Policies and streams are kept.

        Raises `NamespaceNotEmptyError` if there are streams, unless `force` is set; they are then inaccessible until
        the namespace is created again.
        """
        self.context.check_writable()
        await unbind(self.context.tree, self.path, force=force)
