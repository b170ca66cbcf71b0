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
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, TypeVar

from .. import (
    LostRecords,
    Published,
    PublishKey,
    Record,
    Replication,
    SegmentDraft,
)
from .. import Namespace as AsyncNamespace
from .. import StagedSegment as AsyncStagedSegment
from .. import Staging as AsyncStaging
from .. import StreamReader as AsyncStreamReader
from .. import StreamWriter as AsyncStreamWriter
from .. import open_namespace as opened_namespace
from ..client.arguments import Payload, check_payloads
from ..config import ClientConfiguration
from ..errors import BookKeeperError, ClientClosedError
from ..runtime import Runtime
from ..runtime.loop_thread import LoopEnded, LoopThread
from ..security.profiles import ProfilePath
from ..streams.dlsn import DLSN
from ..streams.reading.reader import check_count, keeping_error
from ..streams.reading.records import RecordBatch
from ..streams.reading.starts import Start as ReadStart
from ..streams.writing.accumulator import Positions
from ..streams.writing.arguments import (
    OMITTED,
    HeadersArgument,
    Omitted,
    checked_batch,
    checked_record,
    checked_txid,
)
from ..streams.writing.ownership import LossCallback
from .appends import Post
from .blocking import Blocking, ClosedAtExit, Deadline, until_closed
from .client import BookKeeper
from .kafka import AclAdmin, GroupAdmin, QuotaAdmin, TransactionAdmin, UserAdmin
from .operations import Start
from .record_posts import RecordPost, RecordQueue
from .stream_calls import (
    NamespaceCalls,
    StagedSegmentCalls,
    StagingCalls,
    StreamReaderCalls,
    StreamWriterCalls,
    SubscriptionsCalls,
)
from .topics import TopicAdmin

T = TypeVar("T")


def open_namespace(
    where: str,
    *,
    client: BookKeeper | None = None,
    create: bool = False,
    ledgers: str | None = None,
    replication: Replication | None = None,
    client_id: str | None = None,
    profile: ProfilePath | None = None,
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
            profile=profile,
            config=config,
            runtime=runtime,
        )

    try:
        return Namespace(Blocking(thread)._call(start(), timeout), thread, client)
    except BaseException:
        if client is None:
            thread.stop()
        raise


class Namespace(ClosedAtExit, NamespaceCalls):
    """A set of named streams, returned by `open_namespace`.

    Every call takes a `timeout` in seconds (for iterators, per item) and raises `TimeoutError` when it expires. See
    `bookkeeper.Namespace` for arguments, results and errors.
    """

    def __init__(self, namespace: AsyncNamespace, thread: LoopThread, client: BookKeeper | None) -> None:
        super().__init__(namespace, thread)
        self._namespace = namespace
        self._owns_thread = client is None
        self.path = namespace.path
        """The namespace's path in its metadata store."""
        self.client = client or BookKeeper(namespace.client, thread)
        """The client of the cluster that stores the ledgers."""
        self.topics = TopicAdmin(namespace.topics, thread)
        """The Kafka topics."""
        self.groups = GroupAdmin(namespace.groups, thread)
        self.transactions = TransactionAdmin(namespace.transactions, thread)
        """The Kafka consumer groups."""
        self.acls = AclAdmin(namespace.acls, thread)
        """The ACLs that brokers enforce."""
        self.users = UserAdmin(namespace.users, thread)
        """The users that log in to brokers with a stored password."""
        self.quotas = QuotaAdmin(namespace.quotas, thread)
        """The limits on the rates of Kafka clients."""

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

    def publish_segments(
        self,
        drafts: Mapping[str, Sequence[SegmentDraft]],
        key: PublishKey | None = None,
        *,
        staging: Staging | str | None = None,
        reset: bool = False,
        supersede: bool = False,
        force: bool = False,
        lock_timeout: float | None = 30.0,
        timeout: float | None = None,
    ) -> Published:
        """Append closed ledgers to streams as segments, all or none and exactly once.

        After `TimeoutError` the outcome is unknown: repeat the call with the same key.
        """
        run = staging._staging if isinstance(staging, Staging) else staging
        publishing = self._namespace.publish_segments(
            drafts, key, staging=run, reset=reset, supersede=supersede, force=force, lock_timeout=lock_timeout
        )
        return self._call(publishing, timeout)

    def _open_staging(self, start: Start[AsyncStaging], timeout: float | None) -> Staging:
        return Staging(self._run(start, timeout), self._thread)

    def _open_writer(self, start: Start[AsyncStreamWriter], timeout: float | None) -> StreamWriter:
        return StreamWriter(self._open(start(), AsyncStreamWriter.abort, timeout), self._thread)

    def _open_reader(self, start: Start[AsyncStreamReader], timeout: float | None) -> StreamReader:
        return StreamReader(self._open(start(), AsyncStreamReader.close, timeout), self._thread)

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


class Subscriptions(SubscriptionsCalls):
    """The subscribers of a stream. See `bookkeeper.Subscriptions`."""


class StreamWriter(StreamWriterCalls):
    """The exclusive writer of a stream. Leaving its `with` block closes it, or aborts it on Ctrl-C.

    See `bookkeeper.StreamWriter` for arguments and errors. Threads may share a writer.

    After a `timeout` (seconds), records that were still waiting for capacity are not appended, and accepted records are
    still written. For an unambiguous outcome use `append_soon`: it returns a future, or raises and appends nothing.
    """

    def __init__(self, writer: AsyncStreamWriter, thread: LoopThread) -> None:
        super().__init__(writer, thread)
        self._writer = writer
        self._queue = RecordQueue(thread, writer)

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
        core = self._writer.core
        data = checked_record(payload, key, headers, timestamp, core.keyed, core.check_payload)
        core.check_record(data)
        return self._write(RecordPost(self._queue, [data], checked_txid(txid)), Deadline(timeout)).first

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
        copied, wanted = checked_batch(payloads, txid, txids, as_sets, self._writer.core.check_payload)
        self._writer.core.check_records(copied)
        if not copied:
            return Positions(())
        return self._write(RecordPost(self._queue, copied, wanted, as_sets=as_sets), Deadline(timeout))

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
        core = self._writer.core
        data = checked_record(payload, key, headers, timestamp, core.keyed, core.check_payload)
        return self._post_single(data, txid, None)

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
        core = self._writer.core
        data = checked_record(payload, key, headers, timestamp, core.keyed, core.check_payload)
        return self._post_single(data, txid, Deadline(timeout))

    def append_many(self, payloads: Iterable[Payload], *, timeout: float | None = None) -> int:
        """Append every item of an iterable, wait until all are acknowledged, and return their number.

        The iterable is consumed on this thread, and items are sent as they arrive. `timeout` applies to each wait.
        """
        check_payloads(payloads)
        count = 0
        last: Post | None = None
        new_post, deadline = partial(RecordPost, self._queue), partial(Deadline, timeout)
        checked = self._writer.core.item_check()
        for post in self._queue.post_all(payloads, checked, new_post, deadline):
            count += 0 if last is None else last.entries  # final only once the next post exists
            last = post
        return count if last is None else count + len(self._outcome(last, deadline()))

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

    def _post_single(self, data: bytes, txid: int | None, deadline: Deadline | None) -> concurrent.futures.Future[DLSN]:
        self._writer.core.check_record(data)
        return self._queue.post_single(data, checked_txid(txid), deadline)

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

    def _after_posts(self, call: Start[T], timeout: float | None) -> T:
        deadline = Deadline(timeout)
        self._queue.pass_mark(deadline)
        try:
            return self._call_started(call(), deadline.left())
        except BookKeeperError:
            if self._writer.core.failed:
                self._queue.unreported.clear()
            raise


class Staging(StagingCalls):
    """A run: ledgers to be published together. Returned by `Namespace.stage` and `Namespace.join_staging`."""

    def __init__(self, staging: AsyncStaging, thread: LoopThread) -> None:
        super().__init__(staging, thread)
        self._staging = staging
        self.path = staging.path
        """The run's path; pass it to `join_staging` in other processes."""

    def _open_segment(self, start: Start[AsyncStagedSegment], timeout: float | None) -> StagedSegment:
        return StagedSegment(self._run(start, timeout), self._thread)


class StagedSegment(StagedSegmentCalls):
    """The writer of a draft. Leaving its `with` block without `finish` deletes the ledger."""

    def __init__(self, segment: AsyncStagedSegment, thread: LoopThread) -> None:
        super().__init__(segment, thread)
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


class StreamReader(ClosedAtExit, StreamReaderCalls):
    """A reader of a stream; see `bookkeeper.StreamReader`. Threads may share it: each record goes to one of them."""

    def __init__(self, reader: AsyncStreamReader, thread: LoopThread) -> None:
        super().__init__(reader, thread)
        self._reader = reader

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with keeping_error(error):
            self.close()

    def close(self, *, timeout: float | None = None) -> None:
        """End all waits and iterations, and release the reader's locks. A reader without locks can be used again.

        It first stores the last record of `ack_nowait`. If that fails, it raises the error of `ack` after the release.
        """
        if not self._thread.ended:
            with contextlib.suppress(ClientClosedError):
                self._call_started(self._reader.close(), timeout)

    def ack_nowait(self, record: Record) -> None:
        """Acknowledge a record and all before it, without waiting. See `bookkeeper.StreamReader.ack_nowait`."""
        self._thread.check_process()  # a forked process must not touch the reader's lock
        if self._thread.ended:
            raise ClientClosedError
        if (start := self._reader._defer(record)) is not None:
            with until_closed():
                self._thread.call_soon(start)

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

    @property
    def position(self) -> DLSN | Any:
        """Where reading continues. Assign any start of `open_reader` to seek."""
        return self._reader.position

    @position.setter
    def position(self, position: ReadStart) -> None:
        self._reader._cursor.reset(self._reader._parsed(position))
        with contextlib.suppress(LoopEnded):
            self._thread.call_soon(self._reader._stop_prefetching)

    @property
    def skipped(self) -> list[LostRecords]:
        """The lost records that `skip_lost=True` has passed, in order. Clear the list after handling them."""
        return self._reader.skipped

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
