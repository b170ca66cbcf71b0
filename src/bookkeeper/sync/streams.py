"""The blocking wrappers of namespaces, stream writers and stream readers.

    with bookkeeper.sync.open_namespace("distributedlog://zk1:2181/orders", create=True) as namespace:
        with namespace.open_writer("clicks", create=True) as writer:
            position = writer.append(b"hello")
        with namespace.open_reader("clicks", tail=False) as reader:
            for record in reader:
                print(record.position, record.payload)

A reader prefetches, but its `position` moves only past records that were returned, so it can be stored at any time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from copy import copy
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, TypeVar

from .. import (
    EARLIEST,
    CheckedSegment,
    Codec,
    Collected,
    Compacted,
    LostRecords,
    Maintained,
    Published,
    PublishKey,
    Record,
    Replication,
    Retained,
    RetentionPolicy,
    SegmentDraft,
    StreamClosedError,
    StreamInfo,
    StreamPolicy,
    StreamSchema,
    WritePolicy,
)
from .. import Namespace as AsyncNamespace
from .. import StagedSegment as AsyncStagedSegment
from .. import Staging as AsyncStaging
from .. import StreamReader as AsyncStreamReader
from .. import StreamWriter as AsyncStreamWriter
from .. import Subscriptions as AsyncSubscriptions
from .. import open_namespace as opened_namespace
from ..client.arguments import Payload, check_payloads
from ..config import ClientConfiguration
from ..errors import BookKeeperError, ClientClosedError
from ..runtime import Runtime
from ..runtime.loop_thread import LoopEnded, LoopThread
from ..streams.dlsn import DLSN
from ..streams.formats.segment import SegmentMetadata
from ..streams.operations import Columns
from ..streams.publishing.collecting import LOST_AFTER
from ..streams.publishing.marker import Marker
from ..streams.reading.reader import check_count
from ..streams.reading.records import RecordBatch
from ..streams.reading.starts import StartAt, checked_start
from ..streams.segments.orphans import GRACE_SECONDS
from ..streams.writing.accumulator import Batch, Positions, TxidRequest
from ..streams.writing.arguments import (
    OMITTED,
    HeadersArgument,
    Omitted,
    checked_batch,
    checked_payload,
    checked_record,
    checked_txid,
)
from ..streams.writing.ownership import LossCallback
from .appends import Post, PostQueue
from .blocking import Blocking, ClosedAtExit, Deadline, until_closed
from .client import BookKeeper
from .iterator import BlockingIterator
from .kafka import AclAdmin, GroupAdmin, TopicAdmin, UserAdmin

T = TypeVar("T")


def open_namespace(
    where: str,
    *,
    client: BookKeeper | None = None,
    create: bool = False,
    ledgers: str | None = None,
    replication: Replication | None = None,
    client_id: str | None = None,
    config: ClientConfiguration | None = None,
    runtime: Runtime | None = None,
    timeout: float | None = None,
) -> Namespace:
    """Open a namespace of streams. Use it in a `with` block or close it.

    Takes the arguments of `bookkeeper.open_namespace`, with a `bookkeeper.sync` client and a `timeout` in seconds.
    Raises the same errors, and `TimeoutError`.
    """
    thread = LoopThread("bookkeeper-sync") if client is None else client._thread

    async def start() -> AsyncNamespace:
        return await opened_namespace(
            where,
            client=None if client is None else client._client,
            create=create,
            ledgers=ledgers,
            replication=replication,
            client_id=client_id,
            config=config,
            runtime=runtime,
        )

    try:
        return Namespace(Blocking(thread)._call(start(), timeout), thread, client)
    except BaseException:
        if client is None:
            thread.stop()
        raise


class Namespace(ClosedAtExit, Blocking):
    """A set of named streams, returned by `open_namespace`.

    Every call takes a `timeout` in seconds (for iterators, per item) and raises `TimeoutError` when it expires. See
    `bookkeeper.Namespace` for arguments, results and errors.
    """

    def __init__(self, namespace: AsyncNamespace, thread: LoopThread, client: BookKeeper | None) -> None:
        super().__init__(thread)
        self._namespace = namespace
        self._owns_thread = client is None
        self.path = namespace.path
        """The namespace's path in its metadata store."""
        self.client = client or BookKeeper(namespace.client, thread)
        """The client of the cluster that stores the ledgers."""
        self.topics = TopicAdmin(namespace.topics, thread)
        """The Kafka topics."""
        self.groups = GroupAdmin(namespace.groups, thread)
        """The Kafka consumer groups."""
        self.acls = AclAdmin(namespace.acls, thread)
        """The ACLs that brokers enforce."""
        self.users = UserAdmin(namespace.users, thread)
        """The users that log in to brokers with a stored password."""

    def __repr__(self) -> str:
        return repr(self._namespace)

    def close(self, *, timeout: float | None = None) -> None:
        """Close the session, and the client unless it was passed in. Close writers first. Idempotent."""
        self._may_wait()
        if not self._thread.ended:
            with contextlib.suppress(ClientClosedError):  # another thread was faster
                self._call_started(self._namespace.close(), timeout)
        if self._owns_thread:
            self._thread.stop()

    def create(
        self, name: str, *, exist_ok: bool = False, columns: Columns | None = None, timeout: float | None = None
    ) -> None:
        """Create a stream; with `columns`, a typed one."""
        self._call(self._namespace.create(name, exist_ok=exist_ok, columns=columns), timeout)

    def add_columns(self, name: str, columns: Columns, *, timeout: float | None = None) -> StreamSchema:
        """Add nullable columns to a typed or empty stream, or widen them without loss, and return the schema."""
        return self._call(self._namespace.add_columns(name, columns), timeout)

    def exists(self, name: str, *, timeout: float | None = None) -> bool:
        """Return whether the stream exists."""
        return self._call(self._namespace.exists(name), timeout)

    def delete(
        self,
        name: str,
        *,
        missing_ok: bool = False,
        lock_timeout: float | None = 30.0,
        timeout: float | None = None,
    ) -> None:
        """Delete a stream and its ledgers, waiting up to `lock_timeout` seconds for its writer to leave."""
        self._call(self._namespace.delete(name, missing_ok=missing_ok, lock_timeout=lock_timeout), timeout)

    def rename(self, old: str, new: str, *, lock_timeout: float | None = 30.0, timeout: float | None = None) -> None:
        """Rename a stream, waiting up to `lock_timeout` seconds for its writer to leave."""
        self._call(self._namespace.rename(old, new, lock_timeout=lock_timeout), timeout)

    def first(self, name: str, *, timeout: float | None = None) -> Record:
        """Return the oldest retained record."""
        return self._call(self._namespace.first(name), timeout)

    def last(self, name: str, *, recover_abandoned: bool = True, timeout: float | None = None) -> Record:
        """Return the newest visible record."""
        return self._call(self._namespace.last(name, recover_abandoned=recover_abandoned), timeout)

    def count(
        self,
        name: str,
        start: DLSN | str = EARLIEST,
        until: DLSN | str | None = None,
        *,
        recover_abandoned: bool = True,
        timeout: float | None = None,
    ) -> int:
        """Count the retained, visible records from `start` to before `until`."""
        return self._call(self._namespace.count(name, start, until, recover_abandoned=recover_abandoned), timeout)

    def lag(self, name: str, subscriber: str, *, recover_abandoned: bool = True, timeout: float | None = None) -> int:
        """Return how many retained, visible records a subscriber has not acknowledged."""
        return self._call(self._namespace.lag(name, subscriber, recover_abandoned=recover_abandoned), timeout)

    def position_for(
        self, name: str, *, txid: int | None = None, time: datetime | None = None, timeout: float | None = None
    ) -> DLSN:
        """Return the position of the first record at or after `txid` or `time`, else the end of the stream."""
        return self._call(self._namespace.position_for(name, txid=txid, time=time), timeout)

    def verify(self, name: str, *, timeout: float | None = None) -> BlockingIterator[CheckedSegment]:
        """Read a stream's ledgers, compare them with the metadata, and yield a result for each segment."""
        return BlockingIterator(self._thread, lambda: self._namespace.verify(name), timeout)

    def recover(
        self, name: str, *, lock_timeout: float | None = 30.0, drop_missing: bool = False, timeout: float | None = None
    ) -> None:
        """Complete the segments that a failed writer left open. `open_writer` does this automatically."""
        self._call(self._namespace.recover(name, lock_timeout=lock_timeout, drop_missing=drop_missing), timeout)

    def recover_abandoned(self, name: str, *, timeout: float | None = None) -> bool:
        """Make the last acknowledged records of a dead writer visible; return whether there were any."""
        return self._call(self._namespace.recover_abandoned(name), timeout)

    def maintain(self, *, orphan_grace: float = GRACE_SECONDS, timeout: float | None = None) -> Maintained:
        """Recover after dead writers, apply retention and compaction, and finish or clean up interrupted publishes."""
        return self._call(self._namespace.maintain(orphan_grace=orphan_grace), timeout)

    def run_maintenance(
        self, *, interval: float = 60.0, orphan_grace: float = GRACE_SECONDS, timeout: float | None = None
    ) -> None:
        """Call `maintain` every `interval` seconds until cancelled."""
        self._call(self._namespace.run_maintenance(interval=interval, orphan_grace=orphan_grace), timeout)

    def truncate(
        self, name: str, before: DLSN | str, *, delete: bool = False, timeout: float | None = None
    ) -> Retained:
        """Hide the records before a position from all readers, including offloaded records."""
        return self._call(self._namespace.truncate(name, before, delete=delete), timeout)

    def purge(self, name: str, policy: RetentionPolicy | None = None, *, timeout: float | None = None) -> Retained:
        """Apply a retention policy once and return the result."""
        return self._call(self._namespace.purge(name, policy), timeout)

    def enable_merging(self, *, timeout: float | None = None) -> None:
        """Allow this namespace's streams to merge small segments, which releases up to 0.3.0 cannot read."""
        self._call(self._namespace.enable_merging(), timeout)

    def compact(self, name: str, *, force: bool = False, timeout: float | None = None) -> Compacted:
        """Apply a stream's compaction and merging policies once and return the result."""
        return self._call(self._namespace.compact(name, force=force), timeout)

    def seal(self, name: str, *, lock_timeout: float | None = 30.0, timeout: float | None = None) -> None:
        """Seal a stream permanently, waiting up to `lock_timeout` seconds for its writer to leave."""
        self._call(self._namespace.seal(name, lock_timeout=lock_timeout), timeout)

    def stage(
        self,
        sink: str,
        epoch: int,
        *,
        query: str | None = None,
        run: str | None = None,
        timeout: float | None = None,
    ) -> Staging:
        """Start a run: a set of ledgers to be published together as one epoch of a sink."""
        return Staging(self._call(self._namespace.stage(sink, epoch, query=query, run=run), timeout), self._thread)

    def give_up_staging(self, sink: str, path: str, *, timeout: float | None = None) -> None:
        """Abandon a run unless it was published, and delete its unpublished ledgers. Idempotent."""
        self._call(self._namespace.give_up_staging(sink, path), timeout)

    def last_published(self, sink: str, *, timeout: float | None = None) -> Marker | None:
        """Return the marker of a sink's latest publish, finished or not, or None."""
        return self._call(self._namespace.last_published(sink), timeout)

    def sinks(self, *, timeout: float | None = None) -> BlockingIterator[str]:
        """Yield the names of the namespace's sinks in ascending order."""
        return BlockingIterator(self._thread, self._namespace.sinks, timeout)

    def join_staging(self, path: str, *, timeout: float | None = None) -> Staging:
        """Join a run that another process started."""
        return Staging(self._call(self._namespace.join_staging(path), timeout), self._thread)

    def publish_segments(
        self,
        drafts: Mapping[str, Sequence[SegmentDraft]],
        key: PublishKey | None = None,
        *,
        staging: Staging | str | None = None,
        reset: bool = False,
        supersede: bool = False,
        lock_timeout: float | None = 30.0,
        timeout: float | None = None,
    ) -> Published:
        """Append closed ledgers to streams as segments, all or none and exactly once.

        After `TimeoutError` the outcome is unknown: repeat the call with the same key.
        """
        run = staging._staging if isinstance(staging, Staging) else staging
        publishing = self._namespace.publish_segments(
            drafts, key, staging=run, reset=reset, supersede=supersede, lock_timeout=lock_timeout
        )
        return self._call(publishing, timeout)

    def collect_staged(
        self, *, lost_after: float = LOST_AFTER, lock_timeout: float | None = 30.0, timeout: float | None = None
    ) -> Collected:
        """Finish interrupted publishes and delete staged ledgers that will not be published."""
        return self._call(self._namespace.collect_staged(lost_after=lost_after, lock_timeout=lock_timeout), timeout)

    def policy(self, name: str | None = None, *, timeout: float | None = None) -> StreamPolicy:
        """Return a stream's own stored policy, or without a name the namespace's."""
        return self._call(self._namespace.policy(name), timeout)

    def codec(self, name: str, *, timeout: float | None = None) -> Codec:
        """Return a stream's effective codec, `raw` by default."""
        return self._call(self._namespace.codec(name), timeout)

    def schema(self, name: str, *, timeout: float | None = None) -> StreamSchema | None:
        """Return the schema of a typed stream; None for any other or a missing one."""
        return self._call(self._namespace.schema(name), timeout)

    def set_policy(self, policy: StreamPolicy, name: str | None = None, *, timeout: float | None = None) -> None:
        """Replace the stored policy of a stream, or without a name the namespace's."""
        self._call(self._namespace.set_policy(policy, name), timeout)

    def info(self, name: str, *, timeout: float | None = None) -> StreamInfo:
        """Return a stream's metadata."""
        return self._call(self._namespace.info(name), timeout)

    def list(self, prefix: str = "", *, recursive: bool = False, timeout: float | None = None) -> BlockingIterator[str]:
        """Yield the names of the streams directly below `prefix` in ascending order; with `recursive`, of all
        below it.
        """
        return BlockingIterator(self._thread, lambda: self._namespace.list(prefix, recursive=recursive), timeout)

    def watch(self, *, timeout: float | None = None) -> BlockingIterator[frozenset[str]]:
        """Yield the set of top-level stream names, now and after each change."""
        return BlockingIterator(self._thread, self._namespace.watch, timeout)

    def watch_segments(self, name: str, *, timeout: float | None = None) -> BlockingIterator[Sequence[SegmentMetadata]]:
        """Yield a stream's segments, now and after each change."""
        return BlockingIterator(self._thread, lambda: self._namespace.watch_segments(name), timeout)

    def unbind(self, *, force: bool = False, timeout: float | None = None) -> None:
        """Remove the namespace's binding to its cluster. Policies and streams are kept."""
        self._call(self._namespace.unbind(force=force), timeout)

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
        timeout: float | None = None,
    ) -> StreamWriter:
        """Become the exclusive writer of a stream."""
        opening = self._namespace.open_writer(
            name,
            policy=policy,
            create=create,
            lock_timeout=lock_timeout,
            keyed=keyed,
            reopen=reopen,
            reopen_timeout=reopen_timeout,
        )
        return StreamWriter(self._open(opening, AsyncStreamWriter.abort, timeout), self._thread)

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
        timeout: float | None = None,
    ) -> StreamReader:
        """Open a reader. The start is resolved before this returns."""
        opening = self._namespace.open_reader(
            name,
            start,
            until=until,
            tail=tail,
            idle_timeout=idle_timeout,
            ignore_truncation=ignore_truncation,
            subscriber=subscriber,
            exclusive=exclusive,
            skip_truncated=skip_truncated,
            default_start=default_start,
            skip_lost=skip_lost,
            recover_abandoned=recover_abandoned,
            lock_timeout=lock_timeout,
        )
        return StreamReader(self._open(opening, AsyncStreamReader.close, timeout), self._thread)

    def _open(
        self, opening: Coroutine[Any, Any, T], release: Callable[[T], Awaitable[None]], timeout: float | None
    ) -> T:
        """Like `_call`, but release a handle that was opened just as the caller gave up, since it may hold a lock."""
        tasks: list[asyncio.Future[T]] = []

        async def start() -> T:
            tasks.append(asyncio.ensure_future(opening))
            return await tasks[0]

        async def undo() -> None:
            if not tasks:
                opening.close()
                return
            await asyncio.wait(tasks)
            if not tasks[0].cancelled() and tasks[0].exception() is None:
                await release(tasks[0].result())

        try:
            return self._call(start(), timeout)
        except BaseException:
            try:
                self._submit(undo())
            except BookKeeperError:  # the loop has ended or cannot be used from here
                if not tasks:
                    opening.close()
            raise

    def subscriptions(self, name: str) -> Subscriptions:
        """Return access to a stream's subscribers and their positions."""
        return Subscriptions(self._namespace.subscriptions(name), self._thread)


class Subscriptions(Blocking):
    """The subscribers of a stream. See `bookkeeper.Subscriptions`."""

    def __init__(self, subscriptions: AsyncSubscriptions, thread: LoopThread) -> None:
        super().__init__(thread)
        self._subscriptions = subscriptions

    def get(self, subscriber: str, *, timeout: float | None = None) -> DLSN | None:
        """Return a subscriber's stored position, or None."""
        return self._call(self._subscriptions.get(subscriber), timeout)

    def list(self, *, timeout: float | None = None) -> dict[str, DLSN | None]:
        """Return the stored position of every subscriber."""
        return self._call(self._subscriptions.list(), timeout)

    def commit(
        self, subscriber: str, position: DLSN | str, *, expected: DLSN | str | None = None, timeout: float | None = None
    ) -> None:
        """Store the position at which a subscriber resumes, creating the subscriber if necessary."""
        self._call(self._subscriptions.commit(subscriber, position, expected=expected), timeout)

    def delete(self, subscriber: str, *, timeout: float | None = None) -> None:
        """Delete a subscriber if it exists, so that retention no longer keeps its unread records."""
        self._call(self._subscriptions.delete(subscriber), timeout)


class _RecordPost(Post):
    """Records on their way to a stream writer."""

    __slots__ = ("as_sets", "queue", "txids")

    def __init__(
        self, queue: _RecordQueue, payload: bytes | list[bytes], txids: TxidRequest = None, *, as_sets: bool = False
    ) -> None:
        super().__init__(payload)
        self.queue = queue
        self.txids = txids
        self.as_sets = as_sets

    def on_accept(self) -> None:
        self.queue.check()
        if isinstance(self.txids, Sequence):
            self.queue.txids.many(self.entries, self.txids)
        else:
            self.txids = self.queue.txids.one(self.txids)


class _RecordQueue(PostQueue):
    """Applies the bound and assigns transaction ids on the callers' threads, so that the call itself raises."""

    def __init__(self, thread: LoopThread, writer: AsyncStreamWriter) -> None:
        super().__init__(thread, writer.core.policy.pending_bytes, writer.core.policy.pending_bytes)
        self._writer = writer
        self._closed = False
        self.txids = copy(writer.core.queue.txids)
        self.unreported: dict[Post, BaseException] = {}
        """Failures of accepted posts that no call has raised yet."""

    def check(self) -> None:
        self._writer.core.check()
        if self._closed:
            raise StreamClosedError("the writer is closed")

    def close(self) -> None:
        """Refuse further records."""
        self._may_wait()
        with self._lock:
            self._closed = True

    def _start(self, post: Post) -> bool:
        assert isinstance(post, _RecordPost)
        assert post.payload is not None
        accumulator = self._writer.core.queue
        future: asyncio.Future[Any]
        if accumulator.refusal is not None:
            self._fail(post, accumulator.refusal)
            return True
        if isinstance(post.payload, list):
            accumulator.accept(batch := Batch(post.payload, post.txids, as_sets=post.as_sets))
            batch.reported = True  # `unreported` tracks it
            future = batch.future
        else:
            assert isinstance(post.txids, int)
            future = accumulator.add_record(post.payload, post.txids, bounded=False)
        future.add_done_callback(partial(self._hand_over, post))
        return True

    def _fail(self, post: Post, error: BaseException) -> None:
        self.unreported[post] = error
        super()._fail(post, error)


class StreamWriter(Blocking):
    """The exclusive writer of a stream. Leaving its `with` block closes it, or aborts it on Ctrl-C.

    See `bookkeeper.StreamWriter` for arguments and errors. Threads may share a writer.

    After a `timeout` (seconds), records that were still waiting for capacity are not appended, and accepted records are
    still written. For an unambiguous outcome use `append_soon`: it returns a future, or raises and appends nothing.
    """

    def __init__(self, writer: AsyncStreamWriter, thread: LoopThread) -> None:
        super().__init__(thread)
        self._writer = writer
        self._queue = _RecordQueue(thread, writer)

    def __enter__(self) -> StreamWriter:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, KeyboardInterrupt):
            self.abort()
        else:
            self.close()

    @property
    def last_txid(self) -> int:
        """The highest transaction id in the stream or accepted by this writer; -999 if there is none."""
        return max(self._queue.txids.last, self._writer.last_txid)

    @property
    def is_owner(self) -> bool:
        """Whether the writer is open and holds the stream's lock, as far as this process knows. Does no I/O."""
        return self._writer.is_owner

    def confirm_ownership(self, *, timeout: float | None = None) -> None:
        """Prove that no other writer had opened the stream when this call began, or raise `NotOwnerError`."""
        self._call(self._writer.confirm_ownership(), timeout)

    def ownership_lost(self, *, in_doubt: bool = False, timeout: float | None = None) -> Exception:
        """Wait until the writer has ended, and return the reason."""
        return self._call(self._writer.ownership_lost(in_doubt=in_doubt), timeout)

    def lock_requested(self, *, timeout: float | None = None) -> None:
        """Wait until another client queues for the stream's lock, or the writer has ended."""
        self._call(self._writer.lock_requested(), timeout)

    def on_ownership_lost(self, callback: LossCallback, *, in_doubt: bool = False) -> None:
        """Call `callback(error)` once when `ownership_lost` would return, except for `close` and `abort`.

        It runs on the client's thread, so it must not block or call the client: set an event, for example.
        """
        with until_closed():
            self._thread.call_soon(partial(self._writer.on_ownership_lost, callback, in_doubt=in_doubt))

    def append(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
        timeout: float | None = None,
    ) -> DLSN:
        """Append a record, wait for its acknowledgement, and return its position."""
        data = checked_record(payload, key, headers, timestamp, self._writer.core.keyed)
        if self._writer.core.schema is not None or self._writer.core.needs_keys:
            self._writer.core.checked_row(data)
        return self._write(_RecordPost(self._queue, [data], checked_txid(txid)), Deadline(timeout)).first

    def append_batch(
        self,
        payloads: Sequence[Payload],
        *,
        txid: int | None = None,
        txids: Sequence[int] | None = None,
        as_sets: bool = False,
        timeout: float | None = None,
    ) -> Positions:
        """Append consecutive records, wait until all are acknowledged, and return their positions."""
        copied, wanted = checked_batch(payloads, txid, txids, as_sets)
        if self._writer.core.schema is not None or self._writer.core.needs_keys:
            copied = list(map(self._writer.core.checked_row, copied))
        if not copied:
            return Positions(())
        return self._write(_RecordPost(self._queue, copied, wanted, as_sets=as_sets), Deadline(timeout))

    def append_nowait(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
    ) -> concurrent.futures.Future[DLSN]:
        """Append a record without waiting, and return a future of its position. The future cannot be cancelled.

        Raises `BackpressureError` if `pending_bytes` are unacknowledged. A call that raises appends nothing.
        """
        post = self._single(checked_record(payload, key, headers, timestamp, self._writer.core.keyed), txid)
        self._queue.post(post)
        return post.future

    def append_soon(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
        timeout: float | None = None,
    ) -> concurrent.futures.Future[DLSN]:
        """Like `append_nowait`, but wait up to `timeout` seconds for capacity."""
        post = self._single(checked_record(payload, key, headers, timestamp, self._writer.core.keyed), txid)
        self._queue.post_blocking(post, Deadline(timeout))
        return post.future

    def append_many(self, payloads: Iterable[Payload], *, timeout: float | None = None) -> int:
        """Append every item of an iterable, wait until all are acknowledged, and return their number.

        The iterable is consumed on this thread, and items are sent as they arrive. `timeout` applies to each wait.
        """
        check_payloads(payloads)
        count = 0
        last: Post | None = None
        new_post, deadline = partial(_RecordPost, self._queue), partial(Deadline, timeout)
        checked = (
            checked_payload
            if self._writer.core.schema is None and not self._writer.core.needs_keys
            else self._writer.core.checked_row
        )
        for post in self._queue.post_all(payloads, checked, new_post, deadline):
            count += 0 if last is None else last.entries  # final only once the next post exists
            last = post
        return count if last is None else count + len(self._outcome(last, deadline()))

    def flush(self, *, timeout: float | None = None) -> int:
        """Wait until all earlier records are acknowledged and visible to readers; return their last transaction id."""
        return self._after_posts(self._writer.flush, timeout)

    def roll(self, *, timeout: float | None = None) -> None:
        """Complete the current segment and start a new one, unless it is empty."""
        self._after_posts(self._writer.roll, timeout)

    def mark_end(self, *, timeout: float | None = None) -> None:
        """Seal the stream permanently and close the writer."""
        self._queue.close()
        self._after_posts(self._writer.mark_end, timeout)

    def close(self, *, timeout: float | None = None) -> None:
        """Write all accepted records, complete the segment and release the lock. Idempotent.

        Raises a failure that no earlier call has raised. After a timeout, call it again or call `abort`.
        """
        self._queue.close()
        self._after_posts(self._writer.close, timeout)
        failures, self._queue.unreported = self._queue.unreported.copy(), {}
        if failures:
            raise next(iter(failures.values()))

    def abort(self, *, timeout: float | None = None) -> None:
        """Release the stream without waiting for pending records, which may be lost. Idempotent."""
        self._queue.close()
        self._after_posts(self._writer.abort, timeout)
        self._queue.unreported.clear()

    def _single(self, data: bytes, txid: int | None) -> Post:
        if self._writer.core.schema is not None or self._writer.core.needs_keys:
            self._writer.core.checked_row(data)
        post = _RecordPost(self._queue, data, checked_txid(txid))
        post.cancellable = False
        post.future.set_running_or_notify_cancel()
        return post

    def _write(self, post: Post, deadline: Deadline) -> Positions:
        self._queue.post_blocking(post, deadline)
        return self._outcome(post, deadline)

    def _outcome(self, post: Post, deadline: Deadline) -> Positions:
        try:
            positions: Positions = self._wait(post.future, deadline, "the records are still being written")
        except BookKeeperError:
            self._queue.unreported.pop(post, None)
            self._writer.core.failure_raised = True
            raise
        return positions

    def _after_posts(self, call: Callable[[], Coroutine[Any, Any, T]], timeout: float | None) -> T:
        deadline = Deadline(timeout)
        self._queue.pass_mark(deadline)
        try:
            return self._call_started(call(), deadline.left())
        except BookKeeperError:
            if self._writer.core.failed:
                self._queue.unreported.clear()
            raise


class Staging(Blocking):
    """A run: ledgers to be published together. Returned by `Namespace.stage` and `Namespace.join_staging`."""

    def __init__(self, staging: AsyncStaging, thread: LoopThread) -> None:
        super().__init__(thread)
        self._staging = staging
        self.path = staging.path
        """The run's path; pass it to `join_staging` in other processes."""

    def open_segment(
        self, stream: str, policy: WritePolicy | None = None, *, timeout: float | None = None
    ) -> StagedSegment:
        """Start a draft segment for a stream, in a new ledger with the stream's replication."""
        return StagedSegment(self._call(self._staging.open_segment(stream, policy), timeout), self._thread)

    def merge(
        self,
        stream: str,
        drafts: Sequence[SegmentDraft],
        policy: WritePolicy | None = None,
        *,
        timeout: float | None = None,
    ) -> SegmentDraft:
        """Copy several drafts of this run into one, in order."""
        return self._call(self._staging.merge(stream, drafts, policy), timeout)

    def beat(self, after: float = 0.0, *, timeout: float | None = None) -> None:
        """Send a heartbeat for a long run, unless one was sent within `after` seconds."""
        self._call(self._staging.beat(after), timeout)


class StagedSegment(Blocking):
    """The writer of a draft. Leaving its `with` block without `finish` deletes the ledger."""

    def __init__(self, segment: AsyncStagedSegment, thread: LoopThread) -> None:
        super().__init__(thread)
        self._segment = segment

    def __enter__(self) -> StagedSegment:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.abort()

    @property
    def ledger_id(self) -> int:
        """The id of the draft's ledger."""
        return self._segment.ledger_id

    @property
    def records(self) -> int:
        """The number of records added."""
        return self._segment.records

    @property
    def last_txid(self) -> int:
        """The transaction id of the last record."""
        return self._segment.last_txid

    def append_batch(
        self,
        payloads: Sequence[bytes],
        *,
        txids: Sequence[int] | None = None,
        as_sets: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Add records; `finish` waits until they are stored."""
        self._call(self._segment.append_batch(payloads, txids=txids, as_sets=as_sets), timeout)

    def finish(self, *, timeout: float | None = None) -> SegmentDraft:
        """Store all records, close the ledger and return the draft."""
        return self._call(self._segment.finish(), timeout)

    def abort(self, *, timeout: float | None = None) -> None:
        """Delete the ledger, unless `finish` has succeeded. Idempotent."""
        self._call(self._segment.abort(), timeout)


class StreamReader(ClosedAtExit, Blocking):
    """A reader of a stream; see `bookkeeper.StreamReader`. Threads may share it: each record goes to one of them."""

    def __init__(self, reader: AsyncStreamReader, thread: LoopThread) -> None:
        super().__init__(thread)
        self._reader = reader

    def close(self, *, timeout: float | None = None) -> None:
        """End all waits and iterations, and release the reader's locks. A reader without locks can be used again."""
        if not self._thread.ended:
            with contextlib.suppress(ClientClosedError):
                self._call_started(self._reader.close(), timeout)

    def read(self, most: int = 500, *, timeout: float | None = None) -> list[Record]:
        """Wait for the next record and return it with those visible after it; empty on timeout and at the end."""
        check_count(most)
        self._may_wait()
        reader, closes, deadline = self._reader, self._reader._closes, Deadline(timeout)
        while (reader._ready(closes) and reader._cursor.buffered >= most) or self._call(
            reader._wait_for(most, closes, deadline.left()), None
        ):
            if records := reader._cursor.take(most):
                return records
        return []

    def ack(self, position: DLSN | Record | str | None = None, *, timeout: float | None = None) -> None:
        """Store where the subscriber resumes: at a position, after a record, or by default at the reader's position."""
        self._call(self._reader.ack(position), timeout)

    @property
    def position(self) -> DLSN | Any:
        """Where reading continues. Assign any start of `open_reader` to seek."""
        return self._reader.position

    @position.setter
    def position(self, position: StartAt | str) -> None:
        self._reader._cursor.reset(checked_start(position))
        with contextlib.suppress(LoopEnded):
            self._thread.call_soon(self._reader._stop_prefetching)

    @property
    def skipped(self) -> list[LostRecords]:
        """The lost records that `skip_lost=True` has passed, in order. Clear the list after handling them."""
        return self._reader.skipped

    def locate(self, *, timeout: float | None = None) -> DLSN:
        """Resolve `position` to a `Position` in the stream as it is now, and return it."""
        return self._call(self._reader.locate(), timeout)

    def __iter__(self) -> Iterator[Record]:
        return self._iterate(self._reader._cursor.take_one, None)

    def batches(self, *, timeout: float | None = None) -> Generator[RecordBatch, None, None]:
        """Yield the records one entry at a time. `timeout` is in seconds for each wait; after it, iterate again."""
        return self._iterate(self._reader._cursor.take_batch, timeout)

    def _iterate(self, take: Callable[[], T | None], timeout: float | None) -> Generator[T, None, None]:
        reader, closes = self._reader, self._reader._closes
        try:
            while self._call(reader._continues(closes), timeout):
                while closes == reader._closes and (item := take()) is not None:
                    yield item
                    if reader._right is not None and not reader._ready(closes):
                        break
        finally:  # may run in a finalizer, so it does not wait
            with contextlib.suppress(BookKeeperError):
                self._submit(reader._iteration_ended())
