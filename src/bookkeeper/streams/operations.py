"""The operations on the streams of a namespace (spec streams §15.3). Topics are built on these."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Self, TypeVar
from urllib.parse import unquote

from ..client.client import BookKeeper
from ..client.opening import Opening
from ..errors import (
    BookKeeperError,
    IncorrectParameterError,
    LockError,
    MetadataStoreError,
    StreamNotFoundError,
    UnsafeOperationError,
)
from ..metadata.tree import RecordTree
from ..runtime.waiting.backoff import Backoff, Pauses
from .catalog.namespaces import unbind, watch_names
from .catalog.staging import SINKS, begin_run, join_run, open_run, sink_path
from .compaction.compactor import Compacted
from .context import NamespaceContext
from .dlsn import DLSN
from .formats.keyed import Codec
from .formats.label import Action, Decision
from .formats.records import END_TXID
from .formats.segment import SegmentMetadata
from .formats.sink_marker import Marker, PublishKey
from .guards import Guards
from .ledgers import Replication
from .maintenance import Maintained, lead, maintain, recover_abandoned
from .policies.writing import WritePolicy
from .policy_updates import PolicyUpdate
from .publishing.collecting import LOST_AFTER, Collected, Collector
from .publishing.drafts import SegmentDraft
from .publishing.publisher import Published, Publisher
from .publishing.removal import delete_sink
from .publishing.staged import Staging
from .publishing.targets import follow_rename
from .reading.locks import ReaderLocks
from .reading.queries import count_records, last_record
from .reading.reader import EARLIEST, Record, StreamReader, TxId, first_record
from .reading.starts import Start, StartAt, checked_position
from .reading.subscriptions import Subscriptions
from .reading.verify import CheckedSegment, verify_stream
from .restore_gate import RollForward
from .retention.choice import OffloadedFiles, RetentionPolicy, checked_choice
from .retention.offloaded import Offloaded
from .retention.policies import StreamPolicy
from .retention.truncation import Retained
from .rows.ddl import parse_columns
from .rows.schema import StreamSchema
from .segments.orphans import GRACE_SECONDS
from .settings import require_columns
from .stream import Stream, changing_settings, check_no_files, check_unused_name, rename_stream
from .subscriber_receipts import changing_subscriber
from .sweeping import sweep
from .writing.arguments import checked_value
from .writing.writer import StreamWriter

log = logging.getLogger(__name__)

T = TypeVar("T")

STANDBY_BACKOFF = Backoff(first=0.2, longest=2.0)

Columns = str | Mapping[str, str]
"""Names and Spark SQL types: `"id bigint, note string"` or `{"id": "bigint", "note": "string"}`."""

Position = DLSN
"""The position of a record. Store `str(position)` and restore it with `Position.parse`."""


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


class Streams:
    """The streams of a namespace. Applications get a `Namespace`, which adds topics."""

    def __init__(
        self,
        client: BookKeeper,
        tree: RecordTree,
        path: str,
        replication: Replication | None,
        client_id: str | None,
        opened: AsyncExitStack,
        *,
        federated: bool = False,
    ) -> None:
        self.path = path
        """The namespace's path in its metadata store."""
        self.context = NamespaceContext(client, tree, path, replication, client_id, federated, self._roller())
        self._opened = opened
        self._closed = False

    def _roller(self) -> RollForward | None:
        """Return the function that rolls a restored store forward. It needs topics, so `Namespace` provides it."""
        return None

    @cached_property
    def _guards(self) -> Guards:
        return Guards()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the metadata session, and the client unless it was passed in. Close writers first. Idempotent."""
        self._closed = True
        await self._opened.aclose()

    def __repr__(self) -> str:
        return f"<Namespace {self.path}>"

    @property
    def client(self) -> BookKeeper:
        """The client of the cluster that stores the ledgers."""
        return self.context.client

    # --- streams ---

    async def create(
        self, name: str, *, exist_ok: bool = False, columns: Columns | None = None, ignore_topic: bool = False
    ) -> None:
        """Create a stream.

        - `columns`: make it a typed stream, as for `add_columns`. An existing typed stream must already have them.
        - `ignore_topic`: allow the name of a topic, although the topic's consumers will not read this stream.

        Raises `StreamExistsError` (unless `exist_ok`), `TopicExistsError`, `InvalidStreamNameError`, `SchemaError`.
        """
        row = None if columns is None else parse_columns(columns)
        if row is not None:
            StreamSchema.of(row)  # invalid columns must not leave an untyped stream behind
        self.context.check_writable()
        if not ignore_topic:
            await self._guards.check_name(name)
        records = await self.context.logs.create(name, exist_ok=exist_ok)
        if row is not None:
            await self.context.settings(name).change_schema(row, require_columns)
        if records.retired and not exist_ok:  # a restore that repeats the name's deletion must also repeat this
            with suppress(StreamNotFoundError):
                created = await Stream(self.context, self.context.logs, records).describe()
                await self.context.decisions.store(Decision(Action.SETTINGS, [created]))

    async def exists(self, name: str) -> bool:
        """Return whether the stream exists. Raises `InvalidStreamNameError`."""
        return await (await self.context.locate(name)).exists(name)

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

        - `offloaded_files`: `"keep"` or `"delete"`. Default: what the stream's policy says.

        Raises `UnsafeOperationError` if the stream has offloaded files and neither decides, or they cannot be deleted;
        `StreamNotFoundError` (unless `missing_ok`), `NotOwnerError`; `LockError` if a subscriber or a waiting writer
        uses the stream; `TopicError` for a topic's partition, unless `ignore_topic`.
        """
        try:
            await self._delete(name, None, lock_timeout, ignore_topic, checked_choice(offloaded_files))
        except StreamNotFoundError:
            if not missing_ok:
                raise

    async def _delete(
        self, name: str, life: int | None, lock_timeout: float | None, ignore_topic: bool, files: OffloadedFiles | None
    ) -> None:
        self.context.check_writable()
        stream = await Stream.load(self.context, name, life)
        if not ignore_topic:
            await self._guards.check_removal(name)
        await stream.files.check_deletion(files)
        await stream.delete_with_receipt(await stream.lock(lock_timeout), files)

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

        - `reuse_name`: allow a name that an earlier stream may have had. First discard the positions that readers have
          saved for that stream, because this one accepts them.

        Raises `UnsafeOperationError` for such a name without `reuse_name`; `StreamNotFoundError`, `StreamExistsError`,
        `NotOwnerError`, `LockError`; `Unsupported` if it has offloaded segments or records of Kafka's transactions;
        `TopicError` if it is a topic's partition, or the new name is a topic's, unless `ignore_topic`.
        """

        async def prepare(context: NamespaceContext, source: str, target: str) -> None:
            await check_no_files(context, source)
            if not reuse_name:
                await check_unused_name(context, source, target)
            await follow_rename(context, source, target)

        if not ignore_topic:
            await self._guards.check_removal(old)
            await self._guards.check_name(new)
        await rename_stream(self.context, old, new, lock_timeout, prepare)

    async def info(self, name: str) -> StreamInfo:
        """Return a stream's metadata. Raises `StreamNotFoundError`."""
        stream = await self._stream(name)
        state, owner, copies = await stream.segments.load(), await stream.owner(), await stream.offloads.load()
        return StreamInfo(stream.name, state.segments, state.max_txid, owner, tuple(copies.values()))

    # --- queries and recovery ---

    async def first(self, name: str) -> Record:
        """Return the oldest retained record. Raises `StreamEmptyError`, `StreamNotFoundError`."""
        stream = await self._stream(name)
        return await first_record(stream.history)

    async def last(self, name: str, *, recover_abandoned: bool = True) -> Record:
        """Return the newest visible record. Raises `StreamEmptyError`, `StreamNotFoundError`.

        - `recover_abandoned`: as for `open_reader`.
        """
        stream = await self._for_query(name, recover_abandoned)
        return await last_record(stream.history)

    async def count(
        self,
        name: str,
        start: DLSN | str = EARLIEST,
        until: DLSN | str | None = None,
        *,
        recover_abandoned: bool = True,
    ) -> int:
        """Count the retained, visible records from `start` to before `until`.

        - `recover_abandoned`: as for `open_reader`.

        Reads only the entries at both ends. Raises `StreamNotFoundError`; `SegmentFormatError` for an invalid position.
        """
        end = None if until is None else checked_position(until)
        stream = await self._for_query(name, recover_abandoned)
        return await count_records(stream.history, checked_position(start), end)

    async def lag(self, name: str, subscriber: str, *, recover_abandoned: bool = True) -> int:
        """Return how many retained, visible records a subscriber has not acknowledged, as `count` does.

        Raises `StreamNotFoundError`; `IncorrectParameterError` for an unknown subscriber.
        """
        await self._stream(name)
        positions = await self.subscriptions(name).list()
        if subscriber not in positions:
            raise IncorrectParameterError(f"stream {name} has no subscriber {subscriber}")
        return await self.count(name, positions[subscriber] or EARLIEST, recover_abandoned=recover_abandoned)

    async def position_for(self, name: str, *, txid: int | None = None, time: datetime | None = None) -> DLSN:
        """Return the position of the first record at or after `txid` or `time`, else the end of the stream.

        Pass exactly one of the two. A naive time is local time. Raises `StreamNotFoundError`.
        """
        if txid is not None and time is None:
            wanted: StartAt = TxId(txid)
        elif time is not None and txid is None:
            wanted = time
        else:
            raise IncorrectParameterError("pass exactly one of txid and time")
        stream = await self._stream(name)
        return await StreamReader(stream.segments, wanted, tail=False, catalog=stream.history).locate()

    async def verify(self, name: str) -> AsyncGenerator[CheckedSegment, None]:
        """Read a stream's ledgers and offloaded files, compare them with the metadata, and yield each segment's result.

        Changes nothing. Damage and read errors appear in `findings`. Raises `StreamNotFoundError`.
        """
        stream = await self._stream(name)
        async with aclosing(verify_stream(stream.segments, stream.history)) as segments:
            async for checked in segments:
                yield checked

    async def recover(self, name: str, *, lock_timeout: float | None = 30.0, drop_missing: bool = False) -> None:
        """Complete the segments that a failed writer left open. `open_writer` does this automatically.

        - `lock_timeout`: seconds to wait for the stream's write lock.
        - `drop_missing`: remove open segments whose ledgers do not exist, giving up any records they had.

        Raises the same errors as `open_writer`, and `StreamStateError` if a ledger is missing without `drop_missing`.
        """
        await (await self._writable(name)).recover(lock_timeout, drop_missing=drop_missing)

    async def recover_abandoned(self, name: str) -> bool:
        """Make the last acknowledged records of a dead writer visible, and return whether there were any.

        Readers and `maintain` do this automatically. This method acts only if records stay invisible for two seconds,
        so unlike `recover` it never fences a live writer that has lost its lock. Both methods raise the same errors.
        """
        return await recover_abandoned(self.context, name)

    # --- truncation and maintenance ---

    async def truncate(self, name: str, before: DLSN | str, *, delete: bool = False, force: bool = False) -> Retained:
        """Hide the records before a position from all readers, including offloaded records.

        An open segment is not truncated: roll it first. The writer is not disturbed. An interrupted truncation is
        finished by the next `truncate` or `purge`.

        - `before`: the position of the first record to keep, or its text.
        - `delete`: also delete the fully truncated segments, except the newest completed one. Otherwise `purge` deletes
          them according to the retention policy.
        - `force`: also hide records that a subscriber has not acknowledged, and accept a position beyond the end. That
          truncates every completed segment; later records are not affected.

        Raises `UnsafeOperationError` in these two cases without `force`; `StreamNotFoundError`, `StalePositionError`;
        `SegmentFormatError` for an invalid position.
        """
        position = checked_position(before)
        stream = await self._writable(name)
        if not force and (risk := await stream.truncation_risk(position)):
            raise UnsafeOperationError(f"{risk}. To truncate all the same, pass force=True")
        return await stream.truncate(position, delete=delete)

    async def purge(self, name: str, policy: RetentionPolicy | None = None) -> Retained:
        """Apply a retention policy to a stream once and return the result.

        `policy` defaults to the one stored by `set_policy`. If there is no policy, nothing is deleted.

        Offloaded records expire only if the stored policy's `offloaded_files` is `DELETE`. Otherwise a stream that has
        any keeps each ledger until it is offloaded too.

        Ages are checked against the bookies' clocks, so nothing expires by age while no bookie responds. If the clock
        of a segment's writer was never verified, the segment's age counts from the first purge that sees it. Raises
        `StreamNotFoundError`, `StreamMetadataError`, `ArchiveError`.
        """
        stream = await self._writable(name)
        done = await stream.purge(policy)
        return Retained(await stream.files.begins(done.truncated), done.deleted)

    async def compact(self, name: str, *, force: bool = False) -> Compacted:
        """Apply a stream's compaction and merging policies once and return the result.

        - `force`: compact regardless of `min_dirty_ratio`.

        Only completed segments that all subscribers have read are compacted. Without a policy, this only deletes the
        ledgers that earlier calls replaced. Raises `StreamNotFoundError`, and the errors of reading and writing.
        """
        return await (await self._writable(name)).apply_compaction(force=force)

    async def enable_merging(self) -> None:
        """Allow this namespace's streams to merge small segments: compacted ones, and those with a `MergingPolicy`.

        Releases up to 0.3.0 cannot use a merged stream, so a namespace that they created needs this call once all
        clients are upgraded. Idempotent. Raises `Unsupported` while a broker of such a release is registered.
        """
        self.context.check_writable()
        await self.context.defaults.enable_merging()

    async def seal(self, name: str, *, lock_timeout: float | None = 30.0) -> None:
        """Seal a stream permanently, waiting up to `lock_timeout` seconds for its writer to leave. Idempotent.

        Later appends raise `EndOfStreamError`, and so do tailing readers that reach the end of the stream. This call
        raises the same errors as `open_writer`.
        """
        if (await self._stream(name)).records.max_txid.value == END_TXID:
            return
        async with self.open_writer(name, lock_timeout=lock_timeout) as writer:
            if writer.last_txid != END_TXID:
                await writer.mark_end()

    async def maintain(self, *, orphan_grace: float = GRACE_SECONDS) -> Maintained:
        """Recover streams whose writer died, apply retention and compaction, and resolve interrupted segment commits.

        It also removes the records that deleted streams and topics have left in the metadata store.

        - `orphan_grace`: the minimum seconds between finding a crashed writer's unused ledger and deleting it in a
          later call. If this time is too short, a live writer can fail with `NotOwnerError`, but no record is lost.
        """
        _check_grace(orphan_grace)
        await self.context.gate.enter()
        try:
            await self._finish_transactions()
        except BookKeeperError as error:
            log.warning("could not finish Kafka's overdue transactions: %s", error)
        await sweep(self.context, self._sweep_topics)
        await self.context.start_archive_list()
        return await maintain(self.context, [name async for name in self.list(recursive=True)], orphan_grace)

    async def _finish_transactions(self) -> None:
        """Overridden by `Namespace`, which knows topics."""

    async def _sweep_topics(self) -> None:
        """Overridden by `Namespace`, which knows topics."""

    async def run_maintenance(self, *, interval: float = 60.0, orphan_grace: float = GRACE_SECONDS) -> None:
        """Call `maintain` every `interval` seconds until cancelled.

        Several processes may run this: one is elected, and another takes over if it fails.
        """
        _check_grace(orphan_grace)
        await lead(self.context, partial(self.maintain, orphan_grace=orphan_grace), interval)

    # --- publishing ---

    async def stage(self, sink: str, epoch: int, *, query: str | None = None, run: str | None = None) -> Staging:
        """Start a staging run: a set of ledgers to be appended to streams together, as batch `epoch` of a sink.

        - `query`: identifies the query that owns the sink.
        - `run`: a unique alphanumeric name; callers that pass the same name join the same run. Default: a random name.

        Raises `StagingLostError` if the named run has ended.
        """
        path, now_ms = sink_path(self.path, sink), (await self.context.ledgers.clock.bounds()).latest
        if run is not None:
            return await self.join_staging((await join_run(self.context.tree, path, epoch, run, query, now_ms)).path)
        begun = await begin_run(self.context.tree, path, epoch, Publisher(self.context).new_run(), query, now_ms)
        return await self.join_staging(begun.path)

    async def give_up_staging(self, sink: str, path: str) -> None:
        """Abandon a sink's staged write unless it was committed, and delete its uncommitted ledgers. Idempotent."""
        await Collector(self.context).end_run(sink, path)

    async def last_published(self, sink: str) -> Marker | None:
        """Return the metadata of a sink's latest commit, even if unfinished, or None. Raises `StreamMetadataError`."""
        marker, _ = await Publisher(self.context).load(sink)
        return marker

    async def sinks(self) -> AsyncGenerator[str, None]:
        """Yield in ascending order the names of the sinks: the identities under which jobs publish segments."""
        listing = await self.context.tree.children(f"{self.path}/{SINKS}", fresh=True)
        for name in sorted(map(unquote, listing.names)) if listing is not None else ():
            yield name

    async def delete_sink(self, sink: str, *, lock_timeout: float | None = 30.0) -> None:
        """Forget a sink whose job will never run again. Its published records stay, and its staging runs are abandoned.

        A batch that the job repeats afterwards is stored twice. An interrupted commit is finished first, with
        `lock_timeout` and the errors of `publish_segments`. Raises `IncorrectParameterError` for an unknown sink, and
        `StreamConflictError` if the sink is written meanwhile.
        """
        self.context.check_writable()
        await delete_sink(self.context, sink, lock_timeout)

    async def join_staging(self, path: str) -> Staging:
        """Join another process's staging run, to write ledgers for it. Raises `StagingLostError` if it has ended."""
        await open_run(self.context.tree, path)
        context = self.context
        return Staging(context.tree, context.runtime, path, context.ledgers_of, context.ledgers.clock, self.codec)

    async def publish_segments(
        self,
        drafts: Mapping[str, Sequence[SegmentDraft]],
        key: PublishKey | None = None,
        *,
        staging: Staging | str | None = None,
        reset: bool = False,
        supersede: bool = False,
        force: bool = False,
        lock_timeout: float | None = 30.0,
    ) -> Published:
        """Append closed ledgers to streams as segments, all or none and exactly once.

        - `drafts`: the new segments of each stream, in order. If empty, the call only records the `key`.
        - `key`: a sink name and batch number (epoch) that make the call idempotent. Without a key, a repeated call is
          recognised only while its segments are in the stream.
        - `staging`: the `Staging` that tracks the ledgers, or its path. Its ledgers not in `drafts` are deleted.
        - `reset`: let another query take the sink over with its own epochs. A key without a query id may then also
          repeat an epoch with another fingerprint, or use a lower epoch.
        - `supersede`: atomically truncate the streams' existing records. `purge` or `truncate` deletes their ledgers.
        - `force`: with `supersede`, also truncate records that a subscriber has not acknowledged.
        - `lock_timeout`: seconds to wait for each stream's writer to leave; None waits indefinitely.

        Segments without transaction ids get the current time, or the stream's highest id if that is higher. A publish
        too large for one metadata transaction becomes visible in parts; after a crash, the sink's next publish or
        `collect_staged` finishes it.

        After `ServiceUnavailable` the outcome is unknown: repeat the call with the same key. Raises without publishing:
        `EpochConflictError`, `TxidOrderError`, `EndOfStreamError`, `NotOwnerError`, `StagingLostError`,
        `StreamNotFoundError`, `SegmentLimitError`, `IncorrectParameterError` (a ledger differs from its draft),
        `RecordTooLarge` (too many segments without a key or with `supersede`), `Unsupported` (old segments that cannot
        be truncated), `UnsafeOperationError` (unacknowledged records without `force`).
        """
        by_name = {self.context.logs.paths(name).name: tuple(some) for name, some in drafts.items()}
        run = staging if staging is None or isinstance(staging, str) else staging.path
        publisher = Publisher(self.context)
        done = await publisher.publish(
            by_name, key, run, reset=reset, lock_timeout=lock_timeout, supersede=supersede, force=force
        )
        if key is not None:
            try:
                await Collector(self.context).collect_sink(key.sink)
            except BookKeeperError as error:
                log.warning("sink %s: could not delete unpublished ledgers: %s", key.sink, error)
        return done

    async def collect_staged(self, *, lost_after: float = LOST_AFTER, lock_timeout: float | None = 30.0) -> Collected:
        """Finish interrupted `publish_segments` calls, and delete the uncommitted ledgers that jobs have abandoned.

        A job's ledgers count as abandoned after `lost_after` seconds without a heartbeat. Raises `NotOwnerError` if a
        writer holds a target stream for longer than `lock_timeout` seconds.
        """
        return await Collector(self.context, lost_after).collect(lock_timeout)

    # --- policies ---

    async def policy(self, name: str | None = None) -> StreamPolicy:
        """Return a stream's own stored policy, or without a name the namespace's. Raises `StreamMetadataError`."""
        return await (self.context.settings(name) if name else self.context.defaults).own_policy()

    async def set_policy(
        self,
        policy: StreamPolicy,
        name: str | None = None,
        *,
        replace: bool = False,
        ignore_topic: bool = False,
        encoded: bool = False,
    ) -> None:
        """Store the whole policy of a stream, or the namespace's default policy if `name` is None.

        The policy applies to writers opened later and to the next `purge`. A partition or a stream with keyed records
        keeps its codec unless the policy names another, because readers would otherwise get the records undecoded.

        - `replace`: remove the stored fields that `policy` lacks. To keep them, use `update_policy`.
        - `ignore_topic`: store the policy as it is, even if that changes the codec or compaction of a partition.
        - `encoded`: change to the codec kv1 without first checking that no stored value looks like an encoded record.

        Raises `UnsafeOperationError` if a stored field would be removed without `replace`, or the new codec would alter
        a value; `StreamNotFoundError`; `StreamMetadataError` for an invalid policy; `StreamConflictError` on a
        concurrent change; `ConfigurationError` for a change that only a partition's topic may make.
        """
        first: object = policy
        if isinstance(first, str):
            raise IncorrectParameterError("set_policy takes the policy first, and then the stream's name")
        update = await self._policy_update(name, ignore_topic=ignore_topic, encoded=encoded)
        await update.set(policy, replace=replace)

    async def update_policy(
        self, name: str | None = None, *, ignore_topic: bool = False, encoded: bool = False, **changes: Any
    ) -> None:
        """Change single fields of a stream's policy, or of the namespace's if `name` is None, and keep all others.

            await namespace.update_policy("audit", max_age=365 * 86400, ack_quorum=3)

        - `changes`: fields of `StreamPolicy`, which None removes, or fields of its parts, such as `max_bytes`,
          `roll_age`, `write_quorum` or `min_lag`. Those of `MergingPolicy` have the prefix `merge_`. The booleans
          `compact` and `merge` switch these features. A `max_age` or `max_bytes` turns automatic retention on, unless
          `mode` is given or is `EXPLICIT`.
        - `ignore_topic`, `encoded`: as for `set_policy`.

        Raises `IncorrectParameterError` for an unknown field, `ConfigurationError`, and the errors of `set_policy`.
        """
        update = await self._policy_update(name, ignore_topic=ignore_topic, encoded=encoded)
        await update.update(changes)

    async def _policy_update(self, name: str | None, *, ignore_topic: bool, encoded: bool) -> PolicyUpdate:
        self.context.check_writable()
        stream = None if name is None else await self._to_open(name)
        return PolicyUpdate(self.context, self._guards, stream, ignore_topic=ignore_topic, encoded=encoded)

    async def codec(self, name: str) -> Codec:
        """Return a stream's payload encoding. If the stream sets none or does not exist, return the namespace's
        default, which is `raw` unless configured. Raises `StreamMetadataError`."""
        return (await self.context.settings(name).policy()).codec or Codec.RAW

    async def schema(self, name: str) -> StreamSchema | None:
        """Return a stream's row schema, or None if it has none or does not exist. Raises `StreamMetadataError`."""
        return await self.context.settings(name).schema()

    async def add_columns(self, name: str, columns: Columns) -> StreamSchema:
        """Add nullable columns to a typed or empty stream, or widen them without loss, and return the schema.

        - `columns`: names and Spark SQL types, such as `"note string, price decimal(10,2)"` or `{"note": "string"}`.

        Earlier rows read as null in new columns. Open writers keep the schema that they opened with. Idempotent.
        Raises `StreamNotFoundError`; `SchemaError` for an invalid type, a conflict or a stream with untyped records.
        """
        row, stream = parse_columns(columns), await self._writable(name)
        async with changing_settings(self.context, stream):
            return await stream.settings.change_schema(row, StreamSchema.with_columns)

    # --- archives ---

    async def archives(self) -> Sequence[str]:
        """Return the addresses below which offloaded files may be written, read and deleted."""
        return await self.context.archives.in_effect()

    async def add_archive(self, address: str) -> None:
        """Allow offloaded files below a directory or URI. Servers then open them with their own permissions, so the
        role `write` may not call this. Idempotent. Raises `ConfigurationError` for an invalid address."""
        await self.context.allow_archive(address)

    async def remove_archive(self, address: str) -> None:
        """Undo `add_archive`. The files stay, but their records cannot be read meanwhile. Raises `NotFoundError`."""
        await self.context.disallow_archive(address)

    # --- helpers ---

    async def _stream(self, name: str) -> Stream:
        return await Stream.load(self.context, name)

    async def _to_open(self, name: str) -> Stream:
        try:
            return await self._stream(name)
        except StreamNotFoundError as error:
            if advice := await self._guards.advice(name):
                raise StreamNotFoundError(f"{error}: {advice}") from None
            raise

    async def _for_query(self, name: str, recover: bool) -> Stream:
        stream = await self._stream(name)
        if recover and self.context.federation is None:
            await stream.abandoned().try_recover()
        return stream

    async def _writable(self, name: str) -> Stream:
        self.context.check_writable()
        return await self._stream(name)

    async def _standing_by(self, opened: Callable[[], Awaitable[T]], lock_timeout: float | None) -> T:
        """Await `opened()` to open a writer or reader. If `lock_timeout` is None, retry during metadata outages."""
        pauses = Pauses(STANDBY_BACKOFF)
        while True:
            try:
                return await opened()
            except (LockError, MetadataStoreError) as error:
                if lock_timeout is not None or self._closed:
                    raise
                self.context.ledgers.check_open()
                log.warning("still waiting for the lock: %s", error)
                await asyncio.sleep(pauses.next())

    # --- writing and reading ---

    def open_writer(
        self,
        name: str,
        *,
        policy: WritePolicy | None = None,
        create: bool = False,
        lock_timeout: float | None = 30.0,
        keyed: bool = False,
        reopen: bool = False,
        reopen_timeout: float | None = 300.0,
        ignore_topic: bool = False,
        encoded: bool = False,
    ) -> Opening[StreamWriter]:
        """Become the exclusive writer of a stream. Await the result or use it in `async with`.

        - `policy`: batching, visibility and rolling. Default: the policy stored by `set_policy`, else `WritePolicy()`.
        - `create`: create the stream if it does not exist.
        - `lock_timeout`: seconds to wait for another writer to leave. None waits indefinitely, also through outages
          of the metadata store.
        - `keyed`: require the record format with keys and headers. An empty stream is switched to that format.
        - `reopen`: survive bookie and metadata outages by recovering the segment and resending what was not stored,
          in order and without duplicates. The writer still fails if another one takes the stream over.
        - `reopen_timeout`: stop retrying after this many seconds without progress; None retries indefinitely.
        - `ignore_topic`: as for `create`.
        - `encoded`: on a keyed stream, payloads without `key` are encoded records, such as another keyed stream's
          `Record.payload`. By default they are values, and one that readers would take for such a record is refused.

        The previous writer is fenced and its segment recovered first. Raises `NotOwnerError`, whose `owner` names the
        current writer; `StreamNotFoundError`; `TopicExistsError` if `create` would take a topic's name.
        """

        async def opened() -> StreamWriter:
            if reopen_timeout is not None and not reopen_timeout >= 0:
                raise IncorrectParameterError(f"reopen_timeout must be at least 0 or None, not {reopen_timeout}")
            if create:
                await self.create(name, exist_ok=True, ignore_topic=ignore_topic)
            self.context.check_writable()
            stream = await self._to_open(name)
            if keyed:
                await stream.settings.require_keyed()
            retry_for = (math.inf if reopen_timeout is None else reopen_timeout) if reopen else 0.0
            lock = await stream.writer_lock(lock_timeout)
            writer = await stream.open_writer(lock, lambda stored: stored.for_writer(policy), reopen_timeout=retry_for)
            if writer.core.keyed and not encoded:
                writer.core.check_payload = checked_value
            self._guards.attach(stream, writer)
            return writer

        return Opening(self._standing_by(opened, lock_timeout), "Namespace.open_writer")

    def open_reader(
        self,
        name: str,
        start: Start | None = None,
        *,
        until: DLSN | str | None = None,
        tail: bool = True,
        idle_timeout: float | None = None,
        ignore_truncation: bool = False,
        subscriber: str | None = None,
        exclusive: bool = False,
        lock_timeout: float | None = 30.0,
        skip_truncated: bool = False,
        default_start: Start = EARLIEST,
        skip_lost: bool = False,
        recover_abandoned: bool = True,
    ) -> Opening[StreamReader]:
        """Open a reader. Await the result or use it in `async with`. The start is resolved before it returns.

        - `start`: `EARLIEST`, `LATEST`, a position or its text, a `SequenceId`, a `TxId`, a datetime, or any other
          start of `topics.read`, such as -10 or `"1h ago"`. None: the subscriber's stored position, else
          `default_start`. A position beyond the end omits all records before it, including those appended later.
        - `until`: stop before this position.
        - `tail`: wait for new records at the end of the stream.
        - `idle_timeout`: raise `IdleReaderError` after this many seconds without a record.
        - `ignore_truncation`: also read truncated records whose ledgers still exist.
        - `subscriber`: the name under which `ack` stores the position. A subscriber has one reader at a time, and
          retention keeps its unread records.
        - `exclusive`: keep out other readers that pass `exclusive=True`.
        - `lock_timeout`: seconds to wait for another reader to leave; None waits indefinitely.
        - `skip_truncated`: continue after truncated records instead of raising `TruncatedError`. From a stale
          position, continue at the first new record.
        - `default_start`: where a subscriber without a stored position starts, such as `LATEST`. Stored at once.
          A time or `TxId` that the stream has not reached still applies on resuming, but `position` and `lag` omit it.
        - `skip_lost`: continue after entries that no bookie can ever serve again, and list them in `reader.skipped`.
          An outage still raises.
        - `recover_abandoned`: complete a dead writer's segment if its last records are hidden. With False the reader
          changes nothing, and sees them after the next `maintain` or writer.

        Raises `StreamNotFoundError`, `TruncatedError`, `StalePositionError`; `SegmentFormatError` or `WrongTypeError`
        for an invalid position; `NotOwnerError`, whose `owner` names the reader that holds the lock.
        """

        async def opened() -> StreamReader:
            await self._guards.note_reader(stream := await self._to_open(name))
            right = ReaderLocks(self.subscriptions(name), subscriber) if exclusive or subscriber is not None else None
            reader = StreamReader(
                stream.segments,
                default_start if start is None else start,
                until=None if until is None else checked_position(until),
                tail=tail,
                idle_timeout=idle_timeout,
                ignore_truncation=ignore_truncation,
                right=right,
                skip_truncated=skip_truncated,
                catalog=stream.history,
                skip_lost=skip_lost,
                abandoned=stream.abandoned() if recover_abandoned and self.context.federation is None else None,
            )
            try:
                await self._take_read_locks(reader, name, subscriber, exclusive, lock_timeout)
                await self._resolve_start(reader, name, subscriber, resume=start is None)
            except BaseException:
                await reader.close()
                raise
            return reader

        locks = exclusive or subscriber is not None
        return Opening(self._standing_by(opened, lock_timeout if locks else 0), "Namespace.open_reader")

    async def _resolve_start(self, reader: StreamReader, name: str, subscriber: str | None, *, resume: bool) -> None:
        if subscriber is None or not (resume or reader.position == EARLIEST):
            await reader._resolve()
            if subscriber is not None:
                await self.subscriptions(name)._announce(subscriber)
            return
        subscriptions = self.subscriptions(name)
        stored, min_txid = await subscriptions._stored(subscriber), -1
        if resume and stored is not None:
            reader.position, min_txid = stored, await subscriptions._min_txid(subscriber, stored)
        await reader._resolve(min_txid)
        if stored in (None, EARLIEST):
            await reader.ack()  # both ends of the stream may move before the first ack

    async def _take_read_locks(
        self, reader: StreamReader, name: str, subscriber: str | None, exclusive: bool, timeout: float | None
    ) -> None:
        if (right := reader._right) is None:
            return
        paths = self.context.logs.paths(name)
        directories = [paths.read_lock] if exclusive else []
        if subscriber is not None:
            directories.append(paths.subscriber_lock(subscriber))
        for directory in directories:
            await right.take(self.context.tree, directory, partial(self.context.new_lock, directory), timeout)
        right.validate_with(reader._check_history)

    def subscriptions(self, name: str) -> Subscriptions:
        """Return access to a stream's subscribers and their positions. Raises `InvalidStreamNameError`."""

        async def segments(position: DLSN | None) -> Sequence[SegmentMetadata]:
            return await (await self._stream(name)).history.near(position)

        self.context.check_writable()
        with_receipt = partial(changing_subscriber, self.context, name)
        return Subscriptions(self.context.tree, self.context.logs.paths(name), segments, with_receipt)

    def list(self, prefix: str = "", *, recursive: bool = False) -> AsyncGenerator[str, None]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all below it.

        A federated namespace is always listed recursively, one subnamespace at a time.
        """
        if self.context.federation is None:
            return self.context.logs.names(prefix, recursive=recursive)
        return self.context.federation.names(f"{prefix}/" if prefix else "")

    async def watch(self) -> AsyncGenerator[frozenset[str], None]:
        """Yield the set of top-level stream names, now and after each change."""
        before: frozenset[str] | None = None
        self.context.check_writable()
        async with aclosing(watch_names(self.context.tree, self.path)) as changes:
            async for _ in changes:
                names = frozenset([name async for name in self.list()])
                if names != before:
                    before = names
                    yield names

    async def watch_segments(self, name: str) -> AsyncGenerator[Sequence[SegmentMetadata], None]:
        """Yield a stream's segments, now and after each change. Raises `StreamNotFoundError`."""
        async with aclosing((await self._stream(name)).segments.watch()) as lists:
            async for segments in lists:
                yield segments

    async def unbind(self, *, force: bool = False) -> None:
        """Remove the record that names the namespace's BookKeeper cluster. Policies and streams are kept.

        Raises `NamespaceNotEmptyError` if there are streams, unless `force` is set; they are then inaccessible until
        the namespace is created again.
        """
        self.context.check_writable()
        await unbind(self.context.tree, self.path, force=force)


def _check_grace(seconds: float) -> None:
    if not seconds >= 0:
        raise IncorrectParameterError(f"orphan_grace must be at least 0 seconds, not {seconds}")
