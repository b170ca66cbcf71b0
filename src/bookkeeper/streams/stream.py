"""The internal interface to one stream: its lock, segment list, settings and truncation.

Load a `Stream` once and pass it on. It stands for the stream that had the name at that time: once that one is deleted
or renamed, locking, truncating and reading its history raise `StreamNotFoundError`, even if the name is in use again.
So a decision made for one stream is never applied to its successor (spec streams §10.6).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

from ..errors import (
    BKError,
    BookKeeperError,
    NotOwnerError,
    StreamMetadataError,
    StreamNotFoundError,
    UnsafeOperationError,
    Unsupported,
)
from ..metadata.tree import Listing
from ..runtime.tasks import both, overlapped
from .catalog import layout
from .catalog.compaction_ledgers import CompactionLedgers, fits_a_rename
from .catalog.deletion import LockedDeletion
from .catalog.locks import LogLock
from .catalog.paths import GROUP_LOGS
from .catalog.renaming import Renaming
from .catalog.retired_names import is_retired
from .catalog.settings import NamespaceSettings
from .catalog.streams import LogRecords, Logs, note_dropped_segment
from .catalog.subscribers import StoredSubscribers
from .compaction.compactor import MEMORY, Compacted, Compactor
from .compaction.source import Pause
from .context import NamespaceContext
from .dlsn import DLSN, position_text
from .errors import SegmentFormatError
from .formats.keyed import Codec
from .formats.label import Action, Cut, Decision, StreamLabel
from .formats.segment import SegmentMetadata
from .offloaded_files import StreamFiles
from .policies.compaction import CompactionPolicy
from .policies.quorums import min_quorums_in
from .policies.writing import WritePolicy
from .producer_state import StoredProducers
from .reading.history import History
from .reading.queries import may_hold_records
from .reading.segment_list import after, retained
from .reading.starts import EARLIEST
from .retention.choice import OffloadedFiles, RetentionMode, RetentionPolicy
from .retention.offloaded import OffloadIndex
from .retention.policies import COMPACTION, StreamPolicy
from .retention.truncation import CutReceipts, Retained, Truncation
from .segments.abandoned import Abandoned
from .segments.named import NamedSegments
from .segments.orphans import GRACE_SECONDS
from .segments.recovery import recover_stream
from .segments.tags import check_position
from .segments.windows import NEWEST, omits_older
from .settings import policy_of, schema_in
from .writing.writer import StreamWriter, open_writer

log = logging.getLogger(__name__)

NEVER_MS = -(1 << 62)
"""A current time at which no segment has expired."""

Confirm = Callable[[], Awaitable[None]]
"""Checks that the caller may take a stream over, and raises otherwise. It runs concurrently with reads."""

BeforeRename = Callable[[NamespaceContext, str, str], Awaitable[None]]
"""Updates the records of higher layers that name a stream. It gets both names, and runs under the stream's lock."""


class Stream:
    """A handle on an existing stream. It holds no lock or watch, and needs no closing."""

    def __init__(self, context: NamespaceContext, logs: Logs, records: LogRecords) -> None:
        self.context = context
        self.paths = records.paths
        self.name = records.paths.name
        self.records = records
        """The stream's identity, highest segment number and highest txid at the time of loading."""
        self.settings = context.settings(self.name)
        self.segments = NamedSegments(context.tree, logs, records, context.ledgers)
        """The segment list. Each call lists it again, but reads only the records that are not cached."""
        self.history = History(self.segments, context, self.paths)
        self.offloads = self.history.offloads
        self.files = StreamFiles(context, records, self.history)
        self.producers = StoredProducers(context, self.paths, self.history)
        self._logs = logs

    @classmethod
    async def load(cls, context: NamespaceContext, name: str, incarnation: int | None = None) -> Stream:
        """Look up a stream without reading its segments. Raises `StreamNotFoundError`, `StreamMetadataError`.

        - `incarnation`: the one that the stream must have. A stream recreated under this name then counts as not found.
        """
        if context.gate.pending and context.gate.stops_readers:
            await context.gate.enter()
        logs = await context.locate(name)
        records = await logs.load(name)
        records.check_incarnation(incarnation)
        return cls(context, logs, records)

    # --- reading ---

    def segment_changes(self) -> AsyncGenerator[Listing | None, None]:
        """Watch the stream's list of segment nodes: yield the listing at once, and again whenever it changes."""
        return self.context.tree.watch_children(self.paths.segments)

    async def name_was_used(self) -> bool:
        """Return whether this stream's name may have belonged to an earlier stream that had segments."""
        return await is_retired(self.context.tree, self.paths)

    async def describe(self) -> StreamLabel:
        """Return what a receipt says of the stream: its identity, its settings and its last completed segment. A
        damaged part is left out, because such a stream can still be deleted."""

        async def with_settings() -> StreamLabel:
            with suppress(StreamMetadataError):
                return await self.settings.describe(self.records)
            return StreamLabel(self.name, self.records.incarnation, {}, {}, self.records.topic_mark)

        async def newest() -> Sequence[SegmentMetadata]:
            with suppress(StreamMetadataError, SegmentFormatError, Unsupported):
                return await self.segments.listed(NEWEST)
            return ()

        found, segments = await both(with_settings(), newest())
        if (completed := [each for each in segments if each.completed]) and completed[-1].sequence_id >= 0:
            found = found.with_segments(completed[-1])
        await self.segments.check_identity()
        return found

    # --- the write lock, and the operations that need it ---

    async def owner(self) -> str | None:
        """Return the client id of the write lock's holder, or None."""
        return await self.context.new_lock(self.paths.lock).owner()

    async def lock(
        self,
        timeout: float | None,
        role: str = "",
        confirm: Confirm | None = None,
        on_queued: Callable[[], None] = lambda: None,
    ) -> LogLock:
        """Acquire the write lock, waiting up to `timeout` seconds. Raises `NotOwnerError`, `LockError`."""

        async def check() -> None:
            await self.context.gate.enter()
            await self.segments.check_identity()  # queueing for a successor's lock would disturb its writer

        self.context.check_writable()
        await (check() if confirm is None else overlapped(confirm(), check()))
        lock = self.context.new_lock(self.paths.lock, role)
        lock.on_queued = on_queued
        await lock.acquire(timeout)
        return lock

    async def writer_lock(self, timeout: float | None) -> LogLock:
        """Like `lock`, with an error that tells an application who holds the stream, and how to share it."""
        try:
            return await self.lock(timeout)
        except NotOwnerError as error:
            process = None
            with suppress(BookKeeperError):
                process = await self.context.new_lock(self.paths.lock).process_of(error.owner)
            raise NotOwnerError(
                f"{error}{f' (process {process})' if process else ''}. A stream has one writer at a time: stop that "
                "one or wait longer, or write from several processes with a Kafka client",
                error.owner,
            ) from None

    async def open_writer(
        self,
        lock: LogLock,
        policy: Callable[[StreamPolicy], WritePolicy],
        *,
        reopen_timeout: float = 0.0,
        status: int = 0,
        transactional: bool = False,
        confirm: Confirm | None = None,
    ) -> StreamWriter:
        """Recover the stream and open a writer. The stream's write lock, `lock`, is released when the writer ends or
        cannot be opened. The function `policy` derives the writer's settings from the stream's stored policy, and
        `status` and `transactional` give the flags and the version of each new segment."""

        async def read() -> tuple[StreamLabel, StreamPolicy, NamedSegments]:
            stored = policy_of(description := await self.settings.describe(self.records))
            stores_groups = self.name.startswith(f"{GROUP_LOGS}/")  # consumers must be able to drain a full cluster
            ledgers = self.context.ledgers_for(stored, min_quorums_in(description.settings))
            store = self.segments.owned(lock, ledgers.prioritised(stores_groups))
            store.new_status, store.windowed, lock.validate = status, True, store.check_unchanged
            store.description, store.transactional = description, transactional
            await store.load_counters()
            return description, stored, store

        try:
            description, stored, store = await (read() if confirm is None else overlapped(confirm(), read()))
            schema = schema_in(description.settings)
        except BaseException:
            await lock.release()
            raise
        runtime, keyed = self.context.runtime, stored.codec is Codec.KV1
        writer = await open_writer(
            runtime, store, policy(stored), keyed=keyed, schema=schema, reopen_timeout=reopen_timeout, lock=lock
        )
        writer.core.needs_keys = keyed and stored.compaction is not None
        writer.core.settings = description.settings
        return writer

    async def recover(self, lock_timeout: float | None, *, drop_missing: bool = False) -> None:
        """Take the lock and complete the segments that a failed writer left open."""
        store = self.segments.owned(await self.lock(lock_timeout))
        store.windowed = True

        async def on_drop() -> None:
            context = self.context
            has_topics = await context.tree.get(layout.KAFKA.below(context.path), fresh=True) is not None
            await note_dropped_segment(context.tree, self.paths, notify_coordinator=has_topics)
            if has_topics:
                await context.client.context.driver.skip_ledger_ids()  # a new record epoch (spec broker §3.4)

        try:
            await recover_stream(store, self.context.runtime.wall_ms(), drop_missing=drop_missing, on_drop=on_drop)
        finally:
            await store.release()

    def abandoned(self) -> Abandoned:
        """Return a monitor that detects and recovers records that a dead writer left invisible to readers."""
        self.context.check_writable()
        tasks = self.context.client.context.tasks
        return Abandoned(tasks, self.context.tree, self.paths, self.segments, partial(self.recover, 0))

    async def delete_with_receipt(self, lock: LogLock, files: OffloadedFiles | None) -> None:
        """Like `delete`, for a stream that is not deleted as part of its topic."""

        async def deleted() -> Decision:
            return intent

        async def kept() -> Decision:
            return Decision(Action.SETTINGS, [await self.describe()])

        try:
            intent = Decision(Action.DELETION, [await self.describe()])
            async with self.context.decisions.around(intent, deleted, kept):
                await self.delete(lock, files)
        finally:
            await lock.release()

    async def delete(self, lock: LogLock, files: OffloadedFiles | None = OffloadedFiles.KEEP) -> None:
        """Delete the stream with its ledgers and settings, and release `lock`. Raises `LockError` if it is in use.

        - `files`: what becomes of its offloaded files. With None, its policy must say that (`OffloadedFilesError`).
        """
        context = self.context
        tracked = CompactionLedgers(context.tree, self.paths, context.ledgers)
        try:
            (await self._logs.load(self.name)).check_incarnation(self.records.incarnation)
            deletion = LockedDeletion(context.tree, self.paths, context.ledgers, lock.member)
            if await self.may_be_compacted(or_merged=True):
                await tracked.stop_compactions(lock.member.path)
            await deletion.check_sole_user()
            if files is not OffloadedFiles.KEEP and await self.files.check_deletion(files) is OffloadedFiles.DELETE:
                await self._delete_all_files()
            await self.offloads.clear(self.records.incarnation)
            await self.history.decisions.index.prune()
            await tracked.clear(self.segments.check_identity)
            await deletion.run()
        finally:
            await lock.release()

    async def _delete_all_files(self) -> None:
        """Truncate the offloaded records first, so that an interrupted deletion leaves a readable stream."""
        if numbers := await self.offloads.numbers():
            await self.truncation().truncate(DLSN(numbers[-1] + 1, 0, 0))
            await self._delete_hidden_files()

    async def may_be_compacted(self, *, or_merged: bool = False) -> bool:
        """Return whether the stream has a compaction policy, or a compaction or merge of it has ever begun. With
        `or_merged`, a merging policy counts too."""
        with suppress(StreamMetadataError):  # a stream with a damaged policy can still be deleted
            if await self.segments.was_compacted() or COMPACTION in await self.settings.own():
                return True
            return or_merged and await self.settings.merge_rule(None) is not None
        return True

    # --- compaction ---

    async def compact(
        self,
        policy: CompactionPolicy | None,
        in_force: Callable[[], Awaitable[bool]] | None = None,
        *,
        memory: int = MEMORY,
        pause: Pause | None = None,
        orphan_grace: float = GRACE_SECONDS,
        force: bool = False,
    ) -> Compacted:
        """Compact a keyed stream if the policy says so, merge small segments if its stored settings do, and delete the
        ledgers whose grace period has ended.

        - `in_force`: called before each change. If it returns False, the policy has changed, and nothing is done.
        - `memory`: the bytes for keys. With more keys, the stream is read several times.
        - `pause`: awaited after each small step, with the bytes read. Default: yield to the event loop.
        - `orphan_grace`: seconds without a sign of life after which another compaction counts as crashed.
        - `force`: ignore `min_dirty_ratio`.
        """
        self.context.check_writable()
        if policy is not None and not await self.settings.keyed():
            policy = None
        if policy is not None and policy.max_lag is not None:
            await self._complete_expired(policy.max_lag)
        compactor = Compactor(self.context, self.records, self.history, in_force, memory, pause)
        return await compactor.run(policy, orphan_grace, force=force)

    async def apply_compaction(self, *, orphan_grace: float = GRACE_SECONDS, force: bool = False) -> Compacted:
        """Apply the stored compaction policy once."""
        stored = (await self.settings.own_policy()).compaction

        async def in_force() -> bool:
            return (await self.settings.own_policy()).compaction == stored

        return await self.compact(stored, in_force, orphan_grace=orphan_grace, force=force)

    # --- truncation and retention ---

    def truncation(self) -> Truncation:
        """Return the object that truncates this stream. It deletes data, so it does not trust the cached segments."""
        context = self.context

        async def store(cut: Cut) -> str | None:
            subscribers = StoredSubscribers(context.tree, self.paths)
            label, positions = await both(self.describe(), subscribers.receipt_rows())
            return await context.decisions.store(Decision(Action.TRUNCATION, [label], cut=cut, rows=positions))

        context.check_writable()
        is_internal = self.name.startswith(f"{GROUP_LOGS}/")  # a restore reads these logs' truncated segments
        receipts = None if is_internal else CutReceipts(store, context.decisions.discard)
        return Truncation(
            context.tree,
            self.paths,
            context.ledgers,
            self.records.incarnation,
            self.producers.preserve,
            receipts,
            self.files,
        )

    async def truncate(self, before: DLSN, *, delete: bool = False) -> Retained:
        """Hide the records before a position; with `delete`, also delete the fully truncated segments, and their
        offloaded files if the policy says so."""
        truncation = self.truncation()
        if before.tag is not None:
            check_position(await self.history.near(before), before)
        with suppress(BKError):  # truncation is the way to give up unreadable records
            if undecided := await self.history.first_undecided(await self.segments.listed(NEWEST)):
                before = min(before, undecided.position)
        await self.warn_of_unread(before)
        begins = await truncation.truncate(before.tagged(None), frees=delete)
        deleted = await truncation.free() if delete else ()
        begins = await self.files.begins(begins)
        if delete and self.offloads.was_listed and await self.files.choice() is OffloadedFiles.DELETE:
            await self._delete_hidden_files()
        return Retained(begins, deleted)

    async def release_offloaded(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Delete and return offloaded segments, after storing receipts from which a restore finds their files."""
        truncation = self.truncation()
        await self.files.store_receipts(segments)
        return await truncation.release(segments)

    async def _delete_hidden_files(self) -> None:
        """Delete the files of truncated and expired records. A restore must not bring their copies back, so the
        truncation needs its receipt first."""
        await self.truncation().ensure_receipt()
        await self.files.delete_hidden()

    async def truncation_risk(self, before: DLSN) -> str | None:
        """Say why only the user can decide to truncate at a position; None if nothing speaks against it."""
        if before.tag is not None:
            check_position(await self.history.near(before), before)
        end = after(await self.segments.listed(NEWEST))
        if before > end:
            return (
                f"{position_text(before)} is beyond the end of stream {self.name} ({position_text(end)}), so this "
                "truncates every completed segment"
            )
        if names := await self.overtaken(before):
            return f"this truncates records of {self.name} that these subscribers have not read: {', '.join(names)}"
        return None

    async def overtaken(self, before: DLSN) -> list[str]:
        """Return the subscribers that have not read all records that a truncation would hide."""
        stored = await StoredSubscribers(self.context.tree, self.paths).positions()
        behind = {name: at or EARLIEST for name, at in stored.items() if at is None or at < before}
        if not behind:
            return []
        nearby = await self.history.near(DLSN(max(before.segment - 1, 0), 0, 0), ahead=1)
        hidden = [each for each in retained(nearby) if each.completed and each.first < before]
        if not hidden:
            return []

        async def has_unread(at: DLSN) -> bool:
            for segment in reversed(hidden):
                if await may_hold_records(self.history, segment, at, before):
                    return True
            return omits_older(nearby) and at.segment < nearby[0].number

        # A record that is unread at one position is unread at all earlier ones, which therefore need no reads.
        for position in sorted(set(behind.values()), reverse=True):
            if await has_unread(position):
                return sorted(name for name, at in behind.items() if at <= position)
        return []

    async def refuse_overwrite_of_unread(self, before: DLSN) -> None:
        """Raise `UnsafeOperationError` if a subscriber has not read all the records that an overwrite replaces."""
        if names := await self.overtaken(before):
            raise UnsafeOperationError(
                f"this overwrites records of {self.name} that these subscribers have not read: {', '.join(names)}. "
                "Let them catch up, or pass force=True (in Spark, the option overwriteUnread=true)"
            )

    async def warn_of_unread(self, before: DLSN) -> None:
        """Name the subscribers that a truncation passes, which the user has decided on."""
        with suppress(BookKeeperError):
            if names := await self.overtaken(before):
                log.warning(
                    "truncating records of %s that these subscribers have not read: %s", self.name, ", ".join(names)
                )

    async def purge(self, retention: RetentionPolicy | None = None) -> Retained:
        """Apply a retention policy once, by default the stored one."""
        stored = await self.settings.policy()

        async def in_force() -> bool:
            now = await self.settings.policy()
            is_same = retention is not None or now.retention == stored.retention
            return is_same and now.offloaded_files == stored.offloaded_files

        return await self.retain(retention or stored.retention or RetentionPolicy(), in_force, stored.offloaded_files)

    async def retain(
        self,
        policy: RetentionPolicy,
        in_force: Callable[[], Awaitable[bool]] | None = None,
        files: OffloadedFiles | None = None,
    ) -> Retained:
        """Apply a retention policy once, also to the offloaded files if `files` says so. Nothing is deleted if
        `in_force()` reports that these no longer apply.

        Callers must read the policy after loading the stream, to avoid using that of a deleted stream of the same name.
        """

        async def may_delete() -> bool:
            if await self.context.client.context.driver.gc_suspended():  # the restored policy may be outdated
                log.info("stream %s: nothing expires until `bookkeeper metadata resume-gc`", self.name)
                return False
            return in_force is None or await in_force()

        covers_files = files is OffloadedFiles.DELETE
        retained = await self._expire(policy, may_delete, covers_files)
        if covers_files and await self.offloads.numbers() and await may_delete():
            await self._delete_hidden_files()
        return retained

    async def _expire(
        self, policy: RetentionPolicy, may_delete: Callable[[], Awaitable[bool]], covers_files: bool
    ) -> Retained:
        runtime = self.context.runtime
        apply = partial(
            self.truncation().apply,
            policy,
            in_force=may_delete,
            decided=self.history.decided,
            covers_files=covers_files,
        )
        if policy.age_limit is not None:
            await self._complete_expired(policy.age_limit)
        if policy.max_age is None or policy.mode is RetentionMode.NONE:
            return await apply(0)
        now, started = await self.context.ledgers.clock.read(fresh=True), runtime.now()
        if now is None:
            log.warning("stream %s: too few machines confirm the time, so no segment expires by age now", self.name)
            return await apply(NEVER_MS)
        return await apply(now.earliest, lambda: now.latest + int((runtime.now() - started) * 1000))

    async def _complete_expired(self, max_age: float) -> None:
        """Complete a dead writer's open segment, which would otherwise never expire."""
        segments = await self.segments.listed(NEWEST)
        if not segments or segments[-1].completed or await self.owner() is not None:
            return
        now, first_txid = await self.context.ledgers.clock.read(fresh=True), segments[-1].first_txid
        if now is not None and (first_txid <= now.earliest - max_age * 1000 or now.is_future(first_txid)):
            with suppress(NotOwnerError):
                await self.recover(0)


@asynccontextmanager
async def changing_settings(context: NamespaceContext, stream: Stream | None) -> AsyncIterator[None]:
    """Store a receipt for the block's change of a stream's settings, or with None of the namespace's."""

    async def describe() -> Decision:
        if stream is not None:
            return Decision(Action.SETTINGS, [await stream.describe()])
        [(defaults, stamp)] = await NamespaceSettings(context.tree, context.path).stamped(None)
        return Decision(Action.SETTINGS, defaults=defaults, stamp=stamp)

    context.check_writable()
    await context.gate.enter()  # or rolling forward would replace the new settings
    async with context.decisions.around(await describe(), describe):
        yield


async def check_no_files(context: NamespaceContext, name: str) -> None:
    """Raise `Unsupported` if a rename would drop the list of truncated files that the user may want deleted."""
    if await context.offloads(name).numbers():
        choice = (await context.settings(name).policy()).offloaded_files
        if choice is not OffloadedFiles.KEEP and not await context.offloads(name).load():
            raise Unsupported(
                f"stream {name} cannot be renamed: it lists offloaded files of truncated records. Choose "
                "`bookkeeper stream policy --offloaded-files` keep, or delete and then run `bookkeeper stream purge`"
            )


async def check_unused_name(context: NamespaceContext, old: str, new: str) -> None:
    """Raise `UnsafeOperationError` if a renamed stream would accept the positions of an earlier stream named `new`.

    Only segments that are written after the rename get the tags that tell the two apart (spec streams §5.6).
    """
    if await context.logs.exists(new):
        return  # the rename fails, or resumes one that has passed this check
    if await context.logs.max_segment(old) and await is_retired(context.tree, context.logs.paths(new)):
        raise UnsafeOperationError(
            f"an earlier stream may have been named {new}, and readers that resume at its saved positions would skip "
            f"records of {old}. Choose another name, or discard those positions and pass reuse_name=True (--reuse-name)"
        )


async def rename_stream(
    context: NamespaceContext, old: str, new: str, lock_timeout: float | None, prepare: BeforeRename
) -> None:
    """Rename a stream under its write lock. Not a `Stream` method, because a half-renamed stream cannot be loaded."""
    context.check_writable()
    await context.gate.enter()
    source, target = context.logs.paths(old), context.logs.paths(new)
    if not await context.logs.exists(old):
        raise StreamNotFoundError(f"there is no stream {old} in {context.path}")
    lock = context.new_lock(source.lock)
    await lock.acquire(lock_timeout)
    try:
        if await OffloadIndex(context.tree, source).load():
            raise Unsupported(f"stream {old} cannot be renamed: it has segments offloaded to Parquet files")
        before: list[StreamLabel] = []
        newest: Sequence[SegmentMetadata] = ()
        with suppress(StreamMetadataError):  # an interrupted rename has passed this check
            stream = await Stream.load(context, old)
            newest, before = await stream.segments.listed(NEWEST), [await stream.describe()]
            if newest and newest[-1].transactional and not await context.gate.check():
                raise Unsupported(f"stream {old} cannot be renamed: Kafka's transactions refer to it by its name")
        if not await fits_a_rename(context.tree, source):
            raise Unsupported(
                f"stream {old} cannot be renamed yet: compaction has replaced too many ledgers; wait for its grace "
                "period or lower it, and run `bookkeeper stream maintain`"
            )
        await prepare(context, source.name, target.name)
        await Renaming(context.tree, source, target, lock.member).run()
        with suppress(BookKeeperError):  # the rename has succeeded, and the stream's next label shows it too
            renamed = await Stream.load(context, new)
            is_same = [*(await renamed.segments.listed(NEWEST))[-1:]] == [*newest[-1:]]  # else their segments tell
            action = Action.RENAME if is_same else Action.SETTINGS
            await context.decisions.store(Decision(action, [*before, await renamed.describe()]))
    finally:
        await lock.release()
