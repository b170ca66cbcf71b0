"""Streams by name: what programs use (spec streams §15.3).

    async with bookkeeper.open_namespace("distributedlog://zk1:2181/orders", create=True) as namespace:
        async with namespace.open_writer("clicks", create=True) as writer:
            position = await writer.append(b"hello")
        async with namespace.open_reader("clicks") as reader:
            async for record in reader:
                print(record.position, record.payload)

A namespace's records are in one metadata store, its ledgers in one cluster, often in the same store. Everything opened
here uses the namespace's session and its client, and ends with it; writers are not closed by that, the next owner
recovers their segment. As with the client, a call ends when its task is cancelled, and `asyncio.timeout` limits it;
calls of the metadata store end after `metadataTimeoutSec` by themselves.
"""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Self, TypeVar
from urllib.parse import unquote

from ..client.client import BookKeeper
from ..client.opening import Opening
from ..errors import (
    BookKeeperError,
    IncorrectParameterError,
    LockError,
    MetadataStoreError,
    NotOwnerError,
    ServiceUnavailable,
    SessionLost,
    StreamConflictError,
    StreamNotFoundError,
    Unsupported,
)
from ..metadata.tree import Check, Operation, RecordTree
from ..runtime.waiting.backoff import Backoff, Pauses
from .abandoned import Abandoned
from .dlsn import DLSN
from .errors import SchemaError
from .formats.keyed import Codec
from .formats.records import END_TXID
from .formats.segment import SegmentMetadata, decode_segment
from .ledgers import Meant, Replication, StreamLedgers, is_unused, stores
from .named_segments import NamedSegments
from .names.federation import Federation
from .names.lock import LogLock
from .names.logs import Logs
from .names.namespaces import NamespaceSettings, unbind, watch_names
from .names.paths import check_layout
from .orphans import GRACE_SECONDS, OrphanCollector
from .policy import WritePolicy
from .publishing.collecting import Collected, Collector
from .publishing.drafts import SegmentDraft
from .publishing.marker import Marker, PublishKey
from .publishing.publisher import MOST_ATTEMPTS, Published, Publisher
from .publishing.staged import Staging
from .publishing.staging import SINKS, begin_run, join_run, open_run, run_path, sink_path
from .reading.history import Catalog, History
from .reading.queries import count_records, first_record, last_record
from .reading.reader import EARLIEST, Record, StreamReader, TxId
from .reading.right import ReadRight
from .reading.starts import StartAt, checked_position, checked_start
from .reading.subscriptions import Subscriptions
from .reading.verify import CheckedSegment, verify_stream
from .recovery import recover_stream
from .retention.choice import RetentionMode, RetentionPolicy
from .retention.maintenance import Maintained, lead, maintain
from .retention.mark import load_mark, read_mark
from .retention.offloaded import Offloaded, OffloadIndex
from .retention.policies import CODEC, INHERITING, StreamPolicy, decode_policy, encode_policy
from .retention.truncation import Retained, Truncation
from .rows.ddl import parse_columns
from .rows.schema import SCHEMA, StreamSchema
from .rows.types import DataType
from .segments import SegmentStore
from .tags import check_position
from .writer import StreamWriter, open_writer

log = logging.getLogger(__name__)

T = TypeVar("T")

NEVER_MS = -(1 << 62)
"""A present time at which no segment has expired."""

STANDBY_BACKOFF = Backoff(first=0.2, longest=2.0)

LEADER = ".config/leader"
"""Below the namespace: the lock of who maintains it."""

LOST_AFTER = 24 * 3600.0
"""Seconds after which a run that nobody has heard of counts as dead."""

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
        return sum(segment.records for segment in self.segments)


@dataclass(frozen=True, slots=True)
class _Owned:
    """Streams as a publisher wants them."""

    lock: Callable[[str, float | None], Awaitable[LogLock]]
    segments: Callable[[str, LogLock], NamedSegments]
    supersede: Callable[[str, int], Awaitable[Sequence[Operation]]]


class Namespace:
    """A set of named streams, returned by `open_namespace`. An async context manager."""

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
        self._client = client
        self._runtime = client.context.runtime
        self._tree = tree
        self._logs = Logs(tree, path)
        self._federation = Federation(tree, path) if federated else None
        self._settings = NamespaceSettings(tree, path)
        self._ledgers = StreamLedgers(client, replication or Replication())
        self._obeys_policies = replication is None
        self._client_id = client_id or self._runtime.hostname()
        self._opened = opened
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the session, and the client unless it was passed in. Close writers first. Idempotent."""
        self._closed = True
        await self._opened.aclose()

    def __repr__(self) -> str:
        return f"<Namespace {self.path}>"

    @property
    def client(self) -> BookKeeper:
        """The client of the cluster that stores the ledgers."""
        return self._client

    # --- streams ---

    async def create(self, name: str, *, exist_ok: bool = False, columns: Columns | None = None) -> None:
        """Create a stream.

        - `columns`: make it a typed stream, as for `add_columns`. An existing typed stream must already have them.

        Raises `StreamExistsError` (unless `exist_ok`), `InvalidStreamNameError`, `SchemaError`.
        """
        if columns is not None:
            StreamSchema.of(parse_columns(columns))  # invalid columns must not leave an untyped stream behind
        await self._changeable().create(name, exist_ok=exist_ok)
        if columns is not None:
            await self._store_schema(name, partial(self._next_schema, name, parse_columns(columns), _unchanged))

    async def exists(self, name: str) -> bool:
        """Return whether the stream exists. Raises `InvalidStreamNameError`."""
        return await (await self._home(name)).exists(name)

    async def delete(self, name: str, *, missing_ok: bool = False, lock_timeout: float | None = 30.0) -> None:
        """Delete a stream and its ledgers, waiting up to `lock_timeout` seconds for its writer to leave.

        Offloaded files are kept. Raises `StreamNotFoundError` (unless `missing_ok`), `NotOwnerError`; `LockError` if a
        subscriber or a waiting writer uses the stream.
        """
        try:
            lock = await self._locked(name, lock_timeout)
        except StreamNotFoundError:
            if missing_ok:
                return
            raise
        await self._delete_locked(name, lock)

    async def _delete_locked(self, name: str, lock: LogLock, life: int | None = None) -> None:
        """Delete the stream that `lock` belongs to, and release the lock. `life` is as for `_truncate`."""
        meant: dict[int, Meant] = {}

        def ledger_of(data: bytes) -> int:
            segment = decode_segment(data)
            meant[segment.ledger_id] = stores(segment)
            return segment.ledger_id

        try:
            if life is not None and life != await self._life(name):
                raise StreamNotFoundError(f"stream {name} was deleted and created again; nothing was changed")
            await self._logs.delete(
                name,
                lock.member,
                ledger_of=ledger_of,
                delete_ledger=lambda ledger_id: self._ledgers.delete(ledger_id, meant.get(ledger_id, is_unused)),
                before=self.offloads(name).clear,
                also=await self._settings.removal(self._logs.paths(name).name),
            )
        finally:
            await lock.release()

    async def rename(self, old: str, new: str, *, lock_timeout: float | None = 30.0) -> None:
        """Rename a stream, waiting up to `lock_timeout` seconds for its writer to leave.

        A long stream is moved in steps and is unavailable meanwhile. If that is interrupted, repeat the call. Raises
        `StreamNotFoundError`, `StreamExistsError`, `NotOwnerError`, `LockError`; `Unsupported` if it has offloaded
        segments.
        """
        source, target = self._changeable().paths(old), self._logs.paths(new)
        await self._existing(old)  # not loaded: an interrupted rename makes that fail
        lock = self._lock_in(source.lock)
        await lock.acquire(lock_timeout)
        try:
            if await self.offloads(old).load():
                raise Unsupported(f"stream {old} cannot be renamed: it has segments offloaded to Parquet files")
            await self._logs.rename(old, new, lock.member, await self._settings.move(source.name, target.name))
        finally:
            await lock.release()

    async def info(self, name: str) -> StreamInfo:
        """Return a stream's metadata. Raises `StreamNotFoundError`."""
        logs = await self._home(name)
        state = await NamedSegments(self._tree, logs, name, self._ledgers).load()
        owner = await self._lock_in(logs.paths(name).lock).owner()
        copies = await OffloadIndex(self._tree, logs.paths(name)).load()
        return StreamInfo(logs.paths(name).name, state.segments, state.max_txid, owner, tuple(copies.values()))

    # --- what is in a stream ---

    async def first(self, name: str) -> Record:
        """Return the oldest retained record. Raises `StreamEmptyError`, `StreamNotFoundError`."""
        return await first_record(await self._existing(name), await self._catalog(name))

    async def last(self, name: str) -> Record:
        """Return the newest visible record. Raises `StreamEmptyError`, `StreamNotFoundError`."""
        return await last_record(await self._existing(name), await self._catalog(name))

    async def count(self, name: str, start: DLSN | str = EARLIEST, until: DLSN | str | None = None) -> int:
        """Count the retained, visible records from `start` to before `until`.

        Reads only the entries at both ends. Raises `StreamNotFoundError`; `SegmentFormatError` for an invalid position.
        """
        end = None if until is None else checked_position(until)
        return await count_records(await self._existing(name), checked_position(start), end, await self._catalog(name))

    async def lag(self, name: str, subscriber: str) -> int:
        """Return how many retained, visible records a subscriber has not acknowledged.

        Raises `StreamNotFoundError`; `IncorrectParameterError` for an unknown subscriber.
        """
        await self._existing(name)
        positions = await self.subscriptions(name).list()
        if subscriber not in positions:
            raise IncorrectParameterError(f"stream {name} has no subscriber {subscriber}")
        return await self.count(name, positions[subscriber] or EARLIEST)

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
        return await StreamReader(
            await self._existing(name), wanted, tail=False, catalog=await self._catalog(name)
        ).locate()

    async def verify(self, name: str) -> AsyncGenerator[CheckedSegment, None]:
        """Read a stream's ledgers, compare them with the metadata, and yield a result for each segment.

        Changes nothing. Damage and read errors appear in `findings`. Raises `StreamNotFoundError`.
        """
        async with aclosing(verify_stream(await self._existing(name))) as segments:
            async for checked in segments:
                yield checked

    async def recover(self, name: str, *, lock_timeout: float | None = 30.0, drop_missing: bool = False) -> None:
        """Complete the segments that a failed writer left open. `open_writer` does this automatically.

        - `lock_timeout`: seconds to wait for the writer to leave.
        - `drop_missing`: remove open segments whose ledgers do not exist, giving up any records they had.

        Raises as `open_writer`; `StreamStateError` for a missing ledger.
        """
        lock = await self._locked(name, lock_timeout)
        store = self._segments(name, lock)
        on_drop = partial(self._tree.make, self._logs.paths(name).reused)
        try:
            await recover_stream(store, self._runtime.wall_ms(), drop_missing=drop_missing, on_drop=on_drop)
        finally:
            await store.release()

    async def recover_abandoned(self, name: str) -> bool:
        """Make the last acknowledged records of a dead writer visible; return whether there were any.

        Readers and `maintain` do this automatically. Unlike `recover`, it never fences a live writer that has lost its
        lock: it acts only if records stay hidden for two seconds. Raises as `recover`.
        """
        return await self._abandoned(name).recover()

    def _abandoned(self, name: str) -> Abandoned:
        paths, recover = self._changeable().paths(name), partial(self.recover, name, lock_timeout=0)
        return Abandoned(self._client.context.tasks, self._tree, paths, self._segments(name), recover)

    async def segment_store(self, name: str) -> SegmentStore:
        """Return a caching view of a stream's segments, for repeated polling. Raises `StreamNotFoundError`."""
        return await self._existing(name)

    async def _existing(self, name: str) -> NamedSegments:
        logs = await self._home(name)
        if not await logs.exists(name):
            raise StreamNotFoundError(f"there is no stream {name} in {self.path}")
        return NamedSegments(self._tree, logs, name, self._ledgers)

    async def _catalog(self, name: str) -> Catalog:
        logs = await self._home(name)
        paths = logs.paths(name)

        async def keyed() -> bool:
            return bool((await self._settings.effective(paths.name)).get(CODEC) == Codec.KV1)

        async def identity() -> int:
            node = await self._tree.get(paths.version, fresh=True)  # it lives as long as the root, and shows a rename
            if node is None:
                raise StreamNotFoundError(f"there is no stream {name} in {self.path}")
            check_layout(node.data, paths)
            return node.stamp

        opened = await identity()

        async def check_identity() -> None:
            if await identity() != opened:
                raise StreamNotFoundError(
                    f"stream {name} was deleted and created again; discard its saved positions and open a new reader"
                )

        async def check_not_emptied() -> None:
            state = await NamedSegments(self._tree, logs, name, self._ledgers).load()
            if state.max_segment and not any(each.completed or each.number <= 1 for each in state.segments):
                raise StreamNotFoundError(f"stream {name} is being deleted; if that was interrupted, delete it again")

        offloads, mark = OffloadIndex(self._tree, paths), partial(read_mark, self._tree, paths)
        schema = partial(self.schema, name)
        return Catalog(self._runtime, offloads, mark, keyed, check_identity, check_not_emptied, schema)

    async def _home(self, name: str) -> Logs:
        """Where a stream is to be read."""
        found = None if self._federation is None else await self._federation.home(name)
        return found or self._logs

    def _changeable(self) -> Logs:
        """Where streams are to be changed. Raises `Unsupported`."""
        if self._federation is not None:
            raise Unsupported(f"namespace {self.path} is federated: its streams are read-only for this client")
        return self._logs

    # --- the old end, and the new one ---

    async def truncate(self, name: str, before: DLSN | str, *, delete: bool = False) -> Retained:
        """Hide the records before a position from all readers, including offloaded records.

        An open segment is not truncated: roll it first. The writer is not disturbed. An interrupted truncation is
        finished by the next `truncate` or `purge`.

        - `before`: the position of the first record to keep, or its text. A position beyond the end truncates every
          completed segment; later records are not affected.
        - `delete`: also delete the fully truncated segments, except the newest completed one. Otherwise `purge` deletes
          them according to the retention policy.

        Raises `StreamNotFoundError`, `StalePositionError`; `SegmentFormatError` for an invalid position.
        """
        return await self._truncate(name, checked_position(before), delete=delete)

    async def _truncate(self, name: str, before: DLSN, *, delete: bool = False, life: int | None = None) -> Retained:
        """With `life`, truncate only the stream that `_life` identified."""
        truncation = self._truncation(name, life)
        await truncation.pin()
        if before.tag is not None:
            check_position(await self._listed(name), before)
        begins = await truncation.truncate(before.tagged(None))
        return Retained(begins, await truncation.delete_truncated() if delete else ())

    async def purge(self, name: str, policy: RetentionPolicy | None = None) -> Retained:
        """Apply a retention policy once and return the result.

        - `policy`: default: the policy stored by `set_policy`. Without any, nothing is deleted.

        Ages are checked against the bookies' clocks, so nothing expires by age while no bookie responds. A segment
        whose writer's clock was not confirmed ages from the first call that sees it. Raises `StreamNotFoundError`,
        `StreamMetadataError`.
        """
        truncation = self._truncation(name)
        await truncation.pin()  # first, so that the policy is this stream's
        if policy is not None:
            return await self._retain(name, truncation, policy)
        stored = await self._retention(name)

        async def in_force() -> bool:
            return await self._retention(name) == stored

        return await self._retain(name, truncation, stored, in_force)

    async def _retention(self, name: str) -> RetentionPolicy:
        return (await self._effective(name)).retention or RetentionPolicy()

    async def _retain(
        self,
        name: str,
        truncation: Truncation,
        policy: RetentionPolicy,
        in_force: Callable[[], Awaitable[bool]] | None = None,
    ) -> Retained:
        """Apply a policy to the stream that `truncation` pinned before the policy was read."""
        if policy.age_limit is not None:
            await self._complete_expired(name, policy.age_limit)
        apply = partial(truncation.apply, policy, in_force=in_force)
        if policy.max_age is None or policy.mode is RetentionMode.NONE:
            return await apply(0)
        now, started = await self._ledgers.clock.read(fresh=True), self._runtime.now()
        if now is None:
            log.warning("stream %s: no bookie confirms the time, so no segment expires by age now", name)
            return await apply(NEVER_MS)
        return await apply(now.earliest, lambda: now.latest + int((self._runtime.now() - started) * 1000))

    async def _complete_expired(self, name: str, max_age: float) -> None:
        """Complete a dead writer's open segment, which would otherwise never expire."""
        found, now_ms = await self.info(name), self._runtime.wall_ms()
        if found.owner is not None or not found.segments or found.segments[-1].completed:
            return
        if not now_ms - max_age * 1000 < found.segments[-1].first_txid <= now_ms:
            with suppress(NotOwnerError):
                await self.recover(name, lock_timeout=0)

    async def seal(self, name: str, *, lock_timeout: float | None = 30.0) -> None:
        """Seal a stream permanently, waiting up to `lock_timeout` seconds for its writer to leave.

        Appends, and tailing readers at its end, then raise `EndOfStreamError`. Idempotent. Raises as `open_writer`.
        """
        if (await self.info(name)).sealed:
            return
        async with self.open_writer(name, lock_timeout=lock_timeout) as writer:
            if writer.last_txid != END_TXID:
                await writer.mark_end()

    async def maintain(self, *, orphan_grace: float = GRACE_SECONDS) -> Maintained:
        """Recover after dead writers, apply retention policies, and finish or clean up interrupted publishes.

        - `orphan_grace`: seconds from the call that finds a crashed writer's unused ledger to the one that deletes it.
          With too short a time, a live writer can fail with `NotOwnerError`; no record is lost.
        """
        _check_grace(orphan_grace)
        collect = partial(self.collect_staged, lock_timeout=0)
        orphans = OrphanCollector(self._client, self._tree, self.path, self._ledgers.clock, self._is_segment)
        names = self.list(recursive=True)
        return await maintain(
            names, self.purge, collect, self.recover_abandoned, partial(orphans.collect, orphan_grace)
        )

    async def run_maintenance(self, *, interval: float = 60.0, orphan_grace: float = GRACE_SECONDS) -> None:
        """Call `maintain` every `interval` seconds until cancelled.

        Several processes may run this: one is elected, and another takes over if it fails.
        """
        _check_grace(orphan_grace)
        leader = f"{self.path}/{LEADER}"
        await self._tree.make(leader)
        await lead(partial(self._lock_in, leader), partial(self.maintain, orphan_grace=orphan_grace), interval)

    async def _is_segment(self, name: str, ledger_id: int) -> bool:
        try:
            return any(segment.ledger_id == ledger_id for segment in (await self._segments(name).load()).segments)
        except StreamNotFoundError:
            return False

    def _truncation(self, name: str, life: int | None = None) -> Truncation:
        return Truncation(self._tree, self._changeable().paths(name), self._ledgers, life)

    async def _life(self, name: str) -> int:
        """Identify the stream that has this name now. Raises `StreamNotFoundError`."""
        return (await self._changeable().load(name)).life

    # --- segments that were written elsewhere ---

    async def stage(self, sink: str, epoch: int, *, query: str | None = None, run: str | None = None) -> Staging:
        """Start a run: a set of ledgers to be published together as one epoch of a sink.

        - `query`: as in `PublishKey`.
        - `run`: a unique alphanumeric name; callers that pass the same name join the same run. Default: a random name.

        Raises `StagingLostError` if the named run has ended.
        """
        path, now_ms = sink_path(self.path, sink), self._runtime.wall_ms()
        if run is not None:
            return await self.join_staging((await join_run(self._tree, path, epoch, run, query, now_ms)).path)
        begun = await begin_run(self._tree, path, epoch, self._publisher().new_run(), query, now_ms)
        return await self.join_staging(begun.path)

    async def give_up_staging(self, sink: str, path: str) -> None:
        """Abandon a run unless it was published, and delete its unpublished ledgers. Idempotent."""
        await self._collector(self._publisher()).end_run(sink, path)

    async def last_published(self, sink: str) -> Marker | None:
        """Return the marker of a sink's latest publish, finished or not, or None. Raises `StreamMetadataError`."""
        marker, _ = await self._publisher().load(sink)
        return marker

    async def sinks(self) -> AsyncGenerator[str, None]:
        """Yield the names of the namespace's sinks in ascending order."""
        listing = await self._tree.children(f"{self.path}/{SINKS}", fresh=True)
        for name in sorted(map(unquote, listing.names)) if listing is not None else ():
            yield name

    async def join_staging(self, path: str) -> Staging:
        """Join a run that another process started. Raises `StagingLostError` if it has ended."""
        await open_run(self._tree, path)
        return Staging(self._tree, self._runtime, path, self._ledgers_of)

    async def publish_segments(
        self,
        drafts: Mapping[str, Sequence[SegmentDraft]],
        key: PublishKey | None = None,
        *,
        staging: Staging | str | None = None,
        reset: bool = False,
        supersede: bool = False,
        lock_timeout: float | None = 30.0,
    ) -> Published:
        """Append closed ledgers to streams as segments, all or none and exactly once.

        - `drafts`: the new segments of each stream, in order. May be empty with a `key`, which records only the epoch.
        - `key`: makes the call idempotent. Without it, a repeated call is recognised only while its segments are in the
          stream.
        - `staging`: the run that the ledgers belong to, or its path. Its unpublished ledgers are deleted.
        - `reset`: let another query take the sink over with its own epochs. A key without a query may then also repeat
          an epoch with another fingerprint, or use a lower one.
        - `supersede`: atomically truncate the streams' existing records. `purge` or `truncate` deletes their ledgers.
        - `lock_timeout`: seconds to wait for each stream's writer to leave; None waits indefinitely.

        Segments without transaction ids get the current time, or the stream's highest id if that is higher. A publish
        too large for one metadata transaction becomes visible in parts; after a crash, the sink's next publish or
        `collect_staged` finishes it.

        After `ServiceUnavailable` the outcome is unknown: repeat the call with the same key. Raises without publishing:
        `EpochConflictError`, `TxidOrderError`, `EndOfStreamError`, `NotOwnerError`, `StagingLostError`,
        `StreamNotFoundError`, `SegmentLimitError`, `IncorrectParameterError` (a ledger differs from its draft),
        `RecordTooLarge` (too many segments without a key or with `supersede`), `Unsupported` (old segments that cannot
        be truncated).
        """
        by_name = {self._logs.paths(name).name: tuple(some) for name, some in drafts.items()}
        run = self._run_of(by_name, key, staging)
        publisher = self._publisher()
        done = await publisher.publish(by_name, key, run, reset=reset, lock_timeout=lock_timeout, supersede=supersede)
        if key is not None:
            try:
                await self._collector(publisher).collect_sink(key.sink, self._runtime.wall_ms())
            except BookKeeperError as error:
                log.warning("sink %s: could not delete unpublished ledgers: %s", key.sink, error)
        return done

    def _run_of(
        self, drafts: Mapping[str, Sequence[SegmentDraft]], key: PublishKey | None, staging: Staging | str | None
    ) -> str | None:
        """The path of the run. Raises `IncorrectParameterError` if it is not the one that the drafts and key want."""
        if staging is None:
            if any(draft.staged for some in drafts.values() for draft in some):
                raise IncorrectParameterError("these drafts belong to a run: pass it as staging")
            return None
        expected = run_path(sink_path(self.path, key.sink), key.epoch, "") if key is not None else ""
        path = staging if isinstance(staging, str) else staging.path
        if not path.startswith(expected):
            raise IncorrectParameterError(f"run {path} belongs to another sink or epoch")
        return path

    async def collect_staged(self, *, lost_after: float = LOST_AFTER, lock_timeout: float | None = 30.0) -> Collected:
        """Finish interrupted publishes and delete staged ledgers that will not be published.

        - `lost_after`: seconds without a heartbeat after which a run is abandoned.

        Raises `NotOwnerError` if a writer holds a target stream for longer than `lock_timeout` seconds.
        """
        return await self._collector(self._publisher(), lost_after).collect(self._runtime.wall_ms(), lock_timeout)

    def _publisher(self) -> Publisher:
        owned = _Owned(self._locked, self._segments, lambda name, first: self._truncation(name).supersede(first))
        return Publisher(self._tree, self.path, owned, self._ledgers, self._runtime)

    def _collector(self, publisher: Publisher, lost_after: float = LOST_AFTER) -> Collector:
        return Collector(self._tree, self.path, publisher, self._ledgers.delete, lost_after)

    # --- policies ---

    async def policy(self, name: str | None = None) -> StreamPolicy:
        """Return a stream's own stored policy, or without a name the namespace's. Raises `StreamMetadataError`."""
        found = await self._settings.get(name and self._logs.paths(name).name)
        return decode_policy(found.value, name or self.path) if found is not None else StreamPolicy()

    async def set_policy(self, policy: StreamPolicy, name: str | None = None) -> None:
        """Replace the stored policy of a stream, or without a name the namespace's.

        It applies to writers opened later and to the next `purge`. Raises `StreamNotFoundError`; `StreamMetadataError`
        for an invalid policy; `StreamConflictError` on a concurrent change.
        """
        await self._set_policy(policy, name, sets_retention=True)

    async def _set_policy(self, policy: StreamPolicy, name: str | None, *, sets_retention: bool) -> None:
        """With `sets_retention`, a topic's partition stops inheriting limits, even if its stored group is the same."""
        logs = self._changeable()
        if name is not None:
            name = (await logs.load(name)).paths.name
        guard = [] if name is None else await self._identity_guard(name)
        found = await self._settings.for_update(name)
        encoded = encode_policy(policy, found.value)
        if sets_retention:
            encoded.pop(INHERITING, None)
        decode_policy(encoded, name or self.path)  # an invalid stored policy would keep every writer out
        await self._settings.put(encoded, stream=name, expected=found.version, guard=guard)

    async def _identity_guard(self, name: str) -> list[Operation]:
        """Return operations that make a transaction fail once this stream is deleted or renamed."""
        return [Check((await load_mark(self._tree, self._logs.paths(name))).path)]

    async def codec(self, name: str) -> Codec:
        """Return a stream's effective codec, `raw` by default.

        The stream need not exist. Raises `StreamMetadataError`.
        """
        return (await self._effective(name)).codec or Codec.RAW

    async def schema(self, name: str) -> StreamSchema | None:
        """Return the schema of a typed stream; None for any other or a missing one. Raises `StreamMetadataError`."""
        found = await self._settings.get(self._logs.paths(name).name)
        return StreamSchema.from_json(found.value[SCHEMA]) if found is not None and SCHEMA in found.value else None

    async def add_columns(self, name: str, columns: Columns) -> StreamSchema:
        """Add nullable columns to a typed or empty stream, or widen them without loss, and return the schema.

        - `columns`: names and Spark SQL types, such as `"note string, price decimal(10,2)"` or `{"note": "string"}`.

        Earlier rows read as null in new columns. Open writers keep the schema that they opened with. Idempotent.
        Raises `StreamNotFoundError`; `SchemaError` for an invalid type, a conflict or a stream with untyped records.
        """
        row = parse_columns(columns)
        return await self._store_schema(name, partial(self._next_schema, name, row, StreamSchema.with_columns))

    async def _evolved_schema(self, name: str, row: DataType, *, convert: bool = False) -> StreamSchema:
        """Return the schema that a stream needs for such rows. Raises `SchemaError`."""
        return await self._next_schema(name, row, partial(StreamSchema.evolve, convert=convert))

    async def _add_schema(self, name: str, row: DataType, *, convert: bool = False) -> None:
        """Store a schema version. Idempotent. Raises `SchemaError`, `StreamNotFoundError`, `StreamConflictError`."""
        await self._store_schema(name, partial(self._evolved_schema, name, row, convert=convert))

    async def _next_schema(
        self, name: str, row: DataType, change: Callable[[StreamSchema, DataType], StreamSchema]
    ) -> StreamSchema:
        used = await self._last_segment(name)  # first: a typed stream gets its schema before its segments
        schema = await self.schema(name)
        if schema is None and used:
            raise SchemaError(
                f"stream {name} has untyped records; write typed rows to a new stream, or serialize them into a "
                "single payload column"
            )
        try:
            return StreamSchema.of(row) if schema is None else change(schema, row)
        except SchemaError as error:
            raise SchemaError(f"stream {name}: {error}") from None

    async def _store_schema(self, name: str, wanted: Callable[[], Awaitable[StreamSchema]]) -> StreamSchema:
        name = (await self._changeable().load(name)).paths.name
        for _ in range(MOST_ATTEMPTS):
            found = await self._settings.for_update(name)
            schema = await wanted()
            with suppress(StreamConflictError):
                if found.value.get(SCHEMA) != (stored := schema.to_json()):
                    await self._settings.put({**found.value, SCHEMA: stored}, stream=name, expected=found.version)
                return schema
        raise StreamConflictError(f"the schema of stream {name} has too many concurrent changes; try again")

    async def _last_segment(self, name: str) -> int:
        """Return the highest segment number that a stream has had, without listing segments; 0 if it is missing."""
        try:
            return (await self._logs.load(name)).max_segment.value
        except StreamNotFoundError:
            return 0

    async def _listed(self, name: str, position: DLSN | None = None) -> Sequence[SegmentMetadata]:
        return await (await self._history(name)).near(position)

    async def _history(self, name: str) -> History:
        return History(await self._existing(name), await self._catalog(name))

    async def _effective(self, name: str) -> StreamPolicy:
        stream = self._logs.paths(name).name
        return decode_policy(await self._settings.effective(stream), stream)

    async def _ledgers_of(self, name: str) -> StreamLedgers:
        """Those of a stream's new segments."""
        return self._ledgers_for(await self._effective(name))

    def _ledgers_for(self, policy: StreamPolicy) -> StreamLedgers:
        """A replication passed to `open_namespace` overrides the stored one, but not the placement."""
        own = self._ledgers.replication
        custom_metadata = policy.placement.metadata() if policy.placement else {}
        return self._ledgers.like(policy.applied_to(own) if self._obeys_policies else own, custom_metadata)

    # --- inside ---

    async def _locked(self, name: str, timeout: float | None) -> LogLock:
        await self._changeable().load(name)  # a lock of what is no stream would be its first record
        lock = self._lock_in(self._logs.paths(name).lock)
        await lock.acquire(timeout)
        return lock

    async def _standing_by(self, opened: Callable[[], Awaitable[T]], lock_timeout: float | None) -> T:
        """Open something. A caller that waits without a limit also waits for the metadata store to return."""
        pauses = Pauses(STANDBY_BACKOFF)
        while True:
            try:
                return await opened()
            except (LockError, ServiceUnavailable, SessionLost, MetadataStoreError) as error:
                if lock_timeout is not None or self._closed:
                    raise
                self._ledgers.check_open()
                log.warning("still waiting for the lock: %s", error)
                await asyncio.sleep(pauses.next())

    def _lock_in(self, directory: str) -> LogLock:
        return LogLock(self._tree, self._runtime, directory, self._client_id)

    def _segments(self, name: str, lock: LogLock | None = None, ledgers: StreamLedgers | None = None) -> NamedSegments:
        return NamedSegments(self._tree, self._logs, name, ledgers or self._ledgers, lock)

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
    ) -> Opening[StreamWriter]:
        """Become the exclusive writer of a stream. Await the result or use it in `async with`.

        - `policy`: batching, visibility and rolling. Default: the policy stored by `set_policy`, else `WritePolicy()`.
        - `create`: create the stream if it does not exist.
        - `lock_timeout`: seconds to wait for another writer to leave. None waits indefinitely, also through outages
          of the metadata store.
        - `keyed`: require a keyed stream (codec kv1). An empty stream is made one.
        - `reopen`: survive bookie and metadata outages by recovering the segment and resending what was not stored,
          in order and without duplicates. The writer still fails if another one takes the stream over.
        - `reopen_timeout`: stop retrying after this many seconds without progress; None retries indefinitely.

        The previous writer is fenced and its segment recovered first. Raises `NotOwnerError`, whose `owner` names the
        current writer; `StreamNotFoundError`.
        """

        async def opened() -> StreamWriter:
            if reopen_timeout is not None and not reopen_timeout >= 0:
                raise IncorrectParameterError(f"reopen_timeout must be at least 0 or None, not {reopen_timeout}")
            if create:
                await self._changeable().create(name, exist_ok=True)
            if keyed:
                await self._make_keyed(name)
            retry_for = (math.inf if reopen_timeout is None else reopen_timeout) if reopen else 0.0
            lock = await self._locked(name, lock_timeout)
            return await self._writer(name, lock, lambda stored: stored.for_writer(policy), reopen_timeout=retry_for)

        return Opening(self._standing_by(opened, lock_timeout), "Namespace.open_writer")

    async def _writer(
        self,
        name: str,
        lock: LogLock,
        policy: Callable[[StreamPolicy], WritePolicy],
        *,
        reopen_timeout: float = 0.0,
        status: int = 0,
    ) -> StreamWriter:
        """Open a writer that takes over `lock`. Its segments get the flags `status`."""
        try:
            stored, schema = await self._effective(name), await self.schema(name)
        except BaseException:
            await lock.release()
            raise
        store = self._segments(name, lock, self._ledgers_for(stored))
        store.new_status, store.windowed, lock.validate = status, True, store.check_unchanged
        keyed = stored.codec is Codec.KV1
        return await open_writer(
            self._runtime, store, policy(stored), keyed=keyed, schema=schema, reopen_timeout=reopen_timeout, lock=lock
        )

    async def _make_keyed(self, name: str) -> None:
        if await self.codec(name) is Codec.KV1:
            return
        if not (await self.info(name)).segments:
            with suppress(StreamConflictError):  # a standby may do the same
                await self._set_policy(replace(await self.policy(name), codec=Codec.KV1), name, sets_retention=False)
        if await self.codec(name) is not Codec.KV1:
            command = f"bookkeeper stream policy {shlex.quote(name)} --codec kv1"
            raise IncorrectParameterError(f"stream {name} is not keyed; convert it with `{command}`")

    def open_reader(
        self,
        name: str,
        start: StartAt | str | None = None,
        *,
        until: DLSN | str | None = None,
        tail: bool = True,
        idle_timeout: float | None = None,
        ignore_truncation: bool = False,
        subscriber: str | None = None,
        exclusive: bool = False,
        lock_timeout: float | None = 30.0,
        skip_truncated: bool = False,
        default_start: StartAt | str = EARLIEST,
        skip_lost: bool = False,
        recover_abandoned: bool = True,
    ) -> Opening[StreamReader]:
        """Open a reader. Await the result or use it in `async with`. The start is resolved before it returns.

        - `start`: `EARLIEST`, `LATEST`, a position or its text, a `SequenceId`, a `TxId` or a datetime. None: the
          subscriber's stored position, else `default_start`. A position beyond the end omits all records before it,
          including those appended later.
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
        - `skip_lost`: continue after entries that no bookie can ever serve again, and list them in `reader.skipped`.
          An outage still raises.
        - `recover_abandoned`: complete a dead writer's segment if its last records are hidden. With False the reader
          changes nothing, and sees them after the next `maintain` or writer.

        Raises `StreamNotFoundError`, `TruncatedError`, `StalePositionError`; `SegmentFormatError` or `WrongTypeError`
        for an invalid position; `NotOwnerError`, whose `owner` names the reader that holds the lock.
        """

        async def opened() -> StreamReader:
            store, catalog = await self._existing(name), await self._catalog(name)
            begin = checked_start(default_start if start is None else start)
            right = ReadRight(self.subscriptions(name), subscriber) if exclusive or subscriber is not None else None
            reader = StreamReader(
                store,
                begin,
                until=None if until is None else checked_position(until),
                tail=tail,
                idle_timeout=idle_timeout,
                ignore_truncation=ignore_truncation,
                right=right,
                skip_truncated=skip_truncated,
                catalog=catalog,
                skip_lost=skip_lost,
                abandoned=self._abandoned(name) if recover_abandoned and self._federation is None else None,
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
        paths = self._changeable().paths(name)
        directories = [paths.read_lock] if exclusive else []
        if subscriber is not None:
            directories.append(paths.subscriber_lock(subscriber))
        for directory in directories:
            await right.take(self._tree, directory, partial(self._lock_in, directory), timeout)
        right.validate_with(reader._check_history)

    def subscriptions(self, name: str) -> Subscriptions:
        """Return access to a stream's subscribers and their positions. Raises `InvalidStreamNameError`."""
        return Subscriptions(self._tree, self._changeable().paths(name), partial(self._listed, name))

    async def release_offloaded(self, name: str, segments: Sequence[SegmentMetadata]) -> Sequence[SegmentMetadata]:
        """Delete the ledgers of a stream's oldest segments for the offload job, which has verified their files.

        Returns the deleted segments. Raises `StreamNotFoundError`, `StreamConflictError`.
        """
        return await self._truncation(name).release(segments)

    def offloads(self, name: str) -> OffloadIndex:
        """Return the index of a stream's offloaded segments. Raises `InvalidStreamNameError`."""
        return OffloadIndex(self._tree, self._logs.paths(name))

    def list(self, prefix: str = "", *, recursive: bool = False) -> AsyncGenerator[str, None]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all below it.

        A federated namespace is always listed recursively, one subnamespace at a time.
        """
        if self._federation is None:
            return self._logs.names(prefix, recursive=recursive)
        return self._names_below(self._federation, f"{prefix}/" if prefix else "")

    async def _names_below(self, federation: Federation, prefix: str) -> AsyncGenerator[str, None]:
        async with aclosing(federation.names()) as names:
            async for name in names:
                if name.startswith(prefix):
                    yield name

    async def watch(self) -> AsyncGenerator[frozenset[str], None]:
        """Yield the set of top-level stream names, now and after each change."""
        before: frozenset[str] | None = None
        logs = self._changeable()
        async with aclosing(watch_names(self._tree, self.path)) as changes:
            async for _ in changes:
                names = frozenset([name async for name in logs.names()])
                if names != before:
                    before = names
                    yield names

    async def watch_segments(self, name: str) -> AsyncGenerator[Sequence[SegmentMetadata], None]:
        """Yield a stream's segments, now and after each change. Raises `StreamNotFoundError`."""
        async with aclosing((await self._existing(name)).watch()) as lists:
            async for segments in lists:
                yield segments

    async def unbind(self, *, force: bool = False) -> None:
        """Remove the namespace's binding to its cluster. Policies and streams are kept.

        Raises `NamespaceNotEmptyError` if there are streams, unless `force` is set; they are then inaccessible until
        the namespace is created again.
        """
        self._changeable()
        await unbind(self._tree, self.path, force=force)


def _unchanged(schema: StreamSchema, row: DataType) -> StreamSchema:
    """Raises `SchemaError` unless the schema can hold these columns as it is."""
    wanted = schema.with_columns(row).columns
    if different := [f"{name} {kind}" for name, kind in wanted.items() if schema.columns.get(name) != kind]:
        raise SchemaError(
            f"it exists without the columns {', '.join(different)}; add or widen them with `add_columns` or "
            "`bookkeeper stream add-columns`"
        )
    return schema


def _check_grace(seconds: float) -> None:
    if not seconds >= 0:
        raise IncorrectParameterError(f"orphan_grace must be at least 0 seconds, not {seconds}")


def at_time(time: datetime) -> TxId:
    """Where a time begins in a stream whose transaction ids are milliseconds since 1970, as writers give them."""
    return TxId(max(int(time.timestamp() * 1000), 0))
