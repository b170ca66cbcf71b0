"""Opens the writers and readers of streams (spec streams §15.6).

A *standby* is a writer or reader that waits indefinitely for its lock, in order to take over from the holder.

A new reader's `position` is its start as it was given, such as `LATEST` or a time. `StreamReader._resolve` replaces it
with an exact position. Its optional argument is a txid below which the reader skips records, by default `NO_MINIMUM`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from ...client.opening import Opening
from ...errors import (
    IncorrectParameterError,
    LockError,
    MetadataStoreError,
)
from ...runtime.waiting.backoff import Backoff, Pauses
from ..catalog.paths import LogPaths
from ..catalog.subscribers import NO_MINIMUM, StoredSubscribers
from ..dlsn import DLSN
from ..formats.records import END_TXID
from ..formats.segment import SegmentMetadata
from ..maintenance import recover_abandoned as recover_if_writer_died
from ..policies.writing import WritePolicy
from ..reading.locks import ReaderLocks
from ..reading.reader import EARLIEST, StreamReader
from ..reading.starts import Start, checked_position
from ..reading.subscriptions import Subscriptions
from ..retention.policies import StreamPolicy
from ..subscriber_receipts import subscribers_of
from ..writing.arguments import checked_value
from ..writing.writer import StreamWriter
from .management import Management

log = logging.getLogger(__name__)

T = TypeVar("T")

STANDBY_BACKOFF = Backoff(first=0.2, longest=2.0)


class WritersAndReaders(Management):
    """The operations that write or read records, or take a stream over as a writer does."""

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

        def write_policy(stored: StreamPolicy) -> WritePolicy:
            """Return the writer's policy. The caller's `policy` takes precedence over the stream's stored one.

            This is a callback because `Stream.open_writer` reads the stored policy, after the wait for the lock.
            """
            return stored.for_writer(policy)

        async def attempt() -> StreamWriter:
            """Lock the stream and open its writer. A standby repeats this after errors."""
            retry_seconds = _retry_seconds(reopen, reopen_timeout)
            if create:
                await self.create(name, exist_ok=True, ignore_topic=ignore_topic)
            self.context.check_writable()
            stream = await self._stream_with_advice(name)
            if keyed:
                await stream.settings.require_keyed()

            lock = await stream.writer_lock(lock_timeout)
            writer = await stream.open_writer(lock, write_policy, reopen_timeout=retry_seconds)

            # Install the checks that each append must pass.
            payloads_are_values = writer.core.keyed and not encoded
            if payloads_are_values:
                writer.core.check_payload = checked_value  # refuses a value that looks like an encoded record
            self._guards.attach(stream, writer)  # on a partition, appends must then meet the topic's rules for records
            return writer

        return Opening(self._run_attempts(attempt, is_standby=lock_timeout is None), "Namespace.open_writer")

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
        - `skip_truncated`: continue after truncated records instead of raising `TruncatedError`. It also covers a stale
          position, whose records were lost in a restore or deleted with an earlier stream of this name. The reader
          then continues at the first new record.
        - `default_start`: where a subscriber without a stored position starts, such as `LATEST`. Stored at once. If it
          is a time or `TxId` that the stream has not reached, the subscriber skips earlier records even after it
          resumes. `position` and `lag` do not take that into account.
        - `skip_lost`: continue after entries that no bookie can ever serve again, and list them in `reader.skipped`.
          An outage still raises.
        - `recover_abandoned`: complete a dead writer's segment if its last records are hidden. With False the reader
          changes nothing, and sees them after the next `maintain` or writer.

        Raises `StreamNotFoundError`, `TruncatedError`, `StalePositionError`; `SegmentFormatError` or `WrongTypeError`
        for an invalid position; `NotOwnerError`, whose `owner` names the reader that holds the lock.
        """
        needs_locks = exclusive or subscriber is not None
        is_writable = self.context.federation is None  # a federated namespace is read-only
        may_recover = recover_abandoned and is_writable

        async def attempt() -> StreamReader:
            """Create the reader, take its locks and find its start. A standby repeats this after errors."""
            stream = await self._stream_with_advice(name)
            # If the stream has become a topic with more partitions, warn that this reader gets only the first.
            await self._guards.note_reader(stream)
            locks = ReaderLocks(subscribers_of(self.context, name), subscriber) if needs_locks else None
            reader = StreamReader(
                stream.segments,  # the segments that are in ledgers
                default_start if start is None else start,
                until=None if until is None else checked_position(until),
                tail=tail,
                idle_timeout=idle_timeout,
                ignore_truncation=ignore_truncation,
                right=locks,  # reading and acknowledging fail once another reader has taken one of these locks
                skip_truncated=skip_truncated,
                catalog=stream.history,  # all the stream's segments, including offloaded ones
                skip_lost=skip_lost,
                abandoned=stream.abandoned() if may_recover else None,  # recovers the last records of a dead writer
            )

            # The locks come first, because their previous holder can move the subscriber's position until it leaves.
            try:
                if locks is not None:
                    directories = _read_lock_directories(stream.paths, subscriber, exclusive=exclusive)
                    await self._lock_reader(reader, locks, directories, lock_timeout)
                await self._find_start(reader, name, subscriber, has_given_start=start is not None)
            except BaseException:
                await reader.close()  # which releases the locks taken so far
                raise
            return reader

        is_standby = needs_locks and lock_timeout is None
        return Opening(self._run_attempts(attempt, is_standby=is_standby), "Namespace.open_reader")

    async def _lock_reader(
        self, reader: StreamReader, locks: ReaderLocks, directories: Sequence[str], timeout: float | None
    ) -> None:
        """Take the lock in each directory for a reader, waiting up to `timeout` seconds for each."""
        for directory in directories:
            await locks.take(self.context.new_lock(directory), timeout)
        # A lock that is lost with the metadata session is acquired again automatically. The metadata may have been
        # restored in between, so the lock first calls `_check_history`, which raises if records already read are gone.
        locks.validate_with(reader._check_history)

    async def _find_start(
        self, reader: StreamReader, name: str, subscriber: str | None, *, has_given_start: bool
    ) -> None:
        """Resolve a reader's start, such as `LATEST` or a time, to a position in the stream `name`.

        For a subscriber that has no position yet, this may also store one. `has_given_start` says that the caller of
        `open_reader` has passed `start`, which takes precedence over a stored position.
        """
        if subscriber is None:
            await reader._resolve()
            return
        subscribers = subscribers_of(self.context, name)
        if has_given_start:
            await _start_subscriber_as_given(reader, subscribers, subscriber)
        else:
            await _resume_subscriber(reader, subscribers, subscriber)

    async def _run_attempts(self, attempt: Callable[[], Awaitable[T]], *, is_standby: bool) -> T:
        """Return the writer or reader that `attempt` opens.

        A standby waits indefinitely for its lock, so for it `attempt` is repeated after errors of the lock or the
        metadata store. Any other caller has one attempt.
        """
        pauses = Pauses(STANDBY_BACKOFF)
        while True:
            try:
                return await attempt()
            except (LockError, MetadataStoreError) as error:
                if not is_standby or self._closed:
                    raise
                self.context.ledgers.check_open()  # raises if the client was closed, which ends the wait too
                log.warning("still waiting for the lock: %s", error)
                await asyncio.sleep(pauses.next())

    def subscriptions(self, name: str) -> Subscriptions:
        """Return access to a stream's subscribers and their positions. Raises `InvalidStreamNameError`."""

        async def segments_near(position: DLSN | None) -> Sequence[SegmentMetadata]:
            """Return the stream's segments around a position, or all of them for None.

            `Subscriptions` needs them for *tags*: the ledger ids in positions, which tell apart segments that had the
            same number. It adds tags to the positions that it returns, and checks those that it is given.
            """
            stream = await self._stream(name)
            return await stream.history.near(position)

        return Subscriptions(subscribers_of(self.context, name), segments_near)

    async def seal(self, name: str, *, lock_timeout: float | None = 30.0) -> None:
        """Seal a stream permanently, waiting up to `lock_timeout` seconds for its writer to leave. Idempotent.

        Later appends raise `EndOfStreamError`, and so do tailing readers that reach the end of the stream. This call
        raises the same errors as `open_writer`.
        """
        stream = await self._stream(name)
        is_sealed = stream.records.max_txid.value == END_TXID  # sealing raises the highest txid to this value
        if is_sealed:
            return
        async with self.open_writer(name, lock_timeout=lock_timeout) as writer:
            if writer.last_txid != END_TXID:  # another client may have sealed it meanwhile
                await writer.mark_end()

    async def recover(self, name: str, *, lock_timeout: float | None = 30.0, drop_missing: bool = False) -> None:
        """Complete the segments that a failed writer left open. `open_writer` does this automatically.

        - `lock_timeout`: seconds to wait for the stream's write lock.
        - `drop_missing`: remove open segments whose ledgers do not exist, giving up any records they had.

        Raises the same errors as `open_writer`, and `StreamStateError` if a ledger is missing without `drop_missing`.
        """
        stream = await self._writable(name)
        await stream.recover(lock_timeout, drop_missing=drop_missing)

    async def recover_abandoned(self, name: str) -> bool:
        """Make the last acknowledged records of a dead writer visible, and return whether there were any.

        A record becomes visible through a later entry, which a dead writer cannot send. This method then completes the
        open segment, as `recover` does. Readers and `maintain` do this automatically.

        Unlike `recover`, it never fences a live writer. It acts only if nobody holds the write lock, and the same
        records stay invisible for two seconds. A live writer that has lost its lock does not meet that condition,
        because it makes its records visible at once. Raises the same errors as `recover`.
        """
        return await recover_if_writer_died(self.context, name)


async def _resume_subscriber(reader: StreamReader, subscribers: StoredSubscribers, subscriber: str) -> None:
    """Start a reader at its subscriber's stored position. Without one, start at `default_start` and store that.

    On entry, `reader.position` holds `default_start`.
    """
    stored = await subscribers.position(subscriber)
    min_txid = NO_MINIMUM
    if stored is not None:
        reader.position = stored
        # A subscriber that started at a time or txid which the stream had not reached must still skip earlier records.
        min_txid = await subscribers.min_txid(subscriber, stored)
    await reader._resolve(min_txid)
    await _store_first_position(reader, stored)


async def _start_subscriber_as_given(reader: StreamReader, subscribers: StoredSubscribers, subscriber: str) -> None:
    """Start a subscriber's reader at the caller's `start`, which `reader.position` holds on entry.

    Storing a position acknowledges all records before it. `EARLIEST` has none before it, so it is stored for a
    subscriber that has not started yet. Any other start is left to the caller's first `ack`.
    """
    if reader.position == EARLIEST:
        stored = await subscribers.position(subscriber)
        await reader._resolve(NO_MINIMUM)  # a stored minimum txid applies only when resuming at the stored position
        await _store_first_position(reader, stored)
    else:
        await reader._resolve()
        # Taking the lock may have created the subscriber. Store a receipt for that, so that a restore creates it too.
        await subscribers.announce(subscriber)


async def _store_first_position(reader: StreamReader, stored: DLSN | None) -> None:
    """Store a reader's resolved start, unless its subscriber's `stored` position shows that it has started before.

    This cannot wait for the caller's first `ack`: after a restart, `EARLIEST` or `LATEST` could mean another position.
    """
    has_not_started = stored is None or stored == EARLIEST  # `EARLIEST` is (0, 0, 0), so it acknowledges no record
    if has_not_started:
        await reader.ack()  # without an argument, this stores `reader.position`


def _retry_seconds(reopen: bool, reopen_timeout: float | None) -> float:
    """Return the seconds for which a writer retries after a failure: 0 for not at all, and infinity for no limit."""
    if reopen_timeout is not None and not reopen_timeout >= 0:  # which also refuses NaN
        raise IncorrectParameterError(f"reopen_timeout must be at least 0 or None, not {reopen_timeout}")
    if not reopen:
        return 0.0
    return math.inf if reopen_timeout is None else reopen_timeout


def _read_lock_directories(paths: LogPaths, subscriber: str | None, *, exclusive: bool) -> list[str]:
    """Return the locks that a reader must hold, in the order in which it takes them."""
    directories = []
    if exclusive:
        directories.append(paths.read_lock)
    if subscriber is not None:
        directories.append(paths.subscriber_lock(subscriber))
    return directories
