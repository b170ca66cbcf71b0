"""The interface through which a broker writes a partition or a log of consumer groups (spec broker §3.1, §6.3)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any, Self

from ..errors import BookKeeperError, NotOwnerError
from ..metadata.tree import Check, Operation, Written
from ..streams.catalog.lock_members import BROKER_ROLE
from ..streams.dlsn import DLSN
from ..streams.formats.codec import MAX_BODY_BYTES, Compression
from ..streams.formats.entry import encode_entry
from ..streams.formats.records import leading_control_size
from ..streams.formats.segment import PRODUCER_STATE, SegmentMetadata
from ..streams.operations import Streams
from ..streams.policies.quorums import MinQuorums, min_quorums_in
from ..streams.policies.writing import LARGEST_BODY, WritePolicy
from ..streams.retention.policies import StreamPolicy
from ..streams.stream import Confirm, Stream
from ..streams.writing.accumulator import OpenSegment as OpenSegment
from ..streams.writing.packing import EncodedEntry
from ..streams.writing.writer import StreamWriter
from .deletions import LOCK_SECONDS

VISIBILITY_SECONDS = 0.05
"""Native readers see the last record this long after its acknowledgement. A shorter time costs more adds."""

CLOSE_SECONDS = 10.0

UNBOUNDED = 1 << 60
"""The queue limit of a group log. The real bound is that each connection has at most one change in flight."""

Entry = EncodedEntry


def writer_policy(stored: StreamPolicy) -> WritePolicy:
    policy = stored.for_writer(None)
    return replace(policy, linger=max(policy.linger, VISIBILITY_SECONDS))


class _OwnedLog:
    """A stream whose write lock this process holds."""

    def __init__(self, stream: Stream, writer: StreamWriter) -> None:
        self._stream, self._writer, self._core = stream, writer, writer.core

    @property
    def is_owner(self) -> bool:
        return self._writer.is_owner

    async def confirm_ownership(self) -> None:
        await self._writer.confirm_ownership()

    async def flush(self) -> int:
        """Make all records visible to native readers, and return the last transaction id."""
        return await self._writer.flush()

    async def roll(self) -> None:
        await self._writer.roll()

    def reasons_to_close(self) -> list[Coroutine[Any, Any, object]]:
        """Return waits that end when another client asks for the lock, or the lock is lost or in doubt."""
        return [self._writer.lock_requested(), self._writer.ownership_lost(in_doubt=True)]

    async def abort(self) -> None:
        """Release the stream without completing its segment."""
        await self._writer.abort()

    async def close(self, turns: asyncio.Semaphore | None = None) -> None:
        """Release the stream. After an error or a timeout, its segment is left to the next owner's recovery.

        `turns` bounds the writers that close concurrently. The wait for it counts towards the timeout.
        """
        try:
            with suppress(BookKeeperError, TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS), turns or nullcontext():
                    await self._writer.close()
        finally:
            await self._writer.abort()


class PartitionWriter(_OwnedLog):
    """Appends records that the caller encodes, to segments that hold producer state."""

    def __init__(self, stream: Stream, writer: StreamWriter) -> None:
        super().__init__(stream, writer)
        self.keyed, self.schema = writer.core.keyed, writer.core.schema
        self.transactional = writer.core.sender.store.transactional
        self.append = writer.core.send_encoded
        """Sends or queues validated records. The caller applies backpressure."""
        self.clock = stream.context.ledgers.clock
        self._policy = writer.core.policy
        self._size_limit: int | None = None

    @classmethod
    async def open(
        cls, stream: Stream, confirm: Confirm, transactional: bool = False, on_queued: Callable[[], None] = lambda: None
    ) -> Self:
        """Lock and recover a partition. `confirm` must succeed before each of these steps, and `on_queued` is called
        before a wait for another owner."""
        try:
            lock = await stream.lock(LOCK_SECONDS, BROKER_ROLE, confirm, on_queued)
        except NotOwnerError as error:
            raise NotOwnerError(f"stream {stream.name} is locked by {error.owner or 'another writer'}") from None
        writer = await stream.open_writer(
            lock, writer_policy, status=PRODUCER_STATE, transactional=transactional, confirm=confirm
        )
        return cls(stream, writer)

    async def recovered(self) -> Sequence[SegmentMetadata]:
        """Return the newest segments as the recovery left them, if they are known."""
        return await self._core.sender.store.recovered()

    @property
    def last_txid(self) -> int:
        return self._core.queue.txids.last

    def allow_batches(self, allowed: bool) -> None:
        """Choose whether later segments may hold producers' batches as they came."""
        self._core.sender.store.holds_batches = allowed and self.keyed

    async def apply_format(self) -> None:
        """End the open segment if it has another format than a new one would."""
        sender = self._core.sender
        if sender.segment is not None and sender.segment.metadata.holds_batches != sender.store.holds_batches:
            with suppress(BookKeeperError):  # a postponed roll is tried again, and a failed writer is replaced
                await self.roll()

    def entry(self, body: bytes, count: int, codec: int) -> EncodedEntry:
        """Wrap `count` encoded records in a ledger entry, using LZ4 if the producer or stream asks for compression."""
        assert len(body) <= (MAX_BODY_BYTES if count == 1 else LARGEST_BODY)
        compression = Compression.LZ4 if codec else self._core.policy.compression
        payload = encode_entry(body, compression, codec)
        if compression is Compression.LZ4 and len(payload) > len(body):
            payload = encode_entry(body, Compression.NONE, codec)
        return payload, count, 1 if leading_control_size(body) else 0

    def set_rolling(self, stored: StreamPolicy) -> None:
        """Apply a policy's limits on the size and age of segments, starting with the open one."""
        self._policy = writer_policy(stored)
        self._apply_rolling()

    def limit_size(self, limit: int | None) -> None:
        """Roll at this size at the latest, whatever the policy says, starting with the open segment."""
        if limit != self._size_limit:
            self._size_limit = limit
            self._apply_rolling()

    def _apply_rolling(self) -> None:
        sizes = [size for size in (self._policy.roll_bytes, self._size_limit) if size is not None]
        self._core.set_rolling(self._policy.roll_age, min(sizes, default=None))

    @property
    def open_bytes(self) -> int:
        """The size of the open segment."""
        segment = self._core.sender.segment
        return 0 if segment is None else segment.size

    async def has_outdated_quorums(self, wanted: MinQuorums | None) -> bool:
        """Return whether a writer that is opened now would have other minimum quorums. `wanted` are the topic's."""
        own = min_quorums_in(self._core.settings)
        return own != wanted and own != min_quorums_in(await self._stream.settings.own())

    async def is_outdated(self) -> bool:
        """Return whether the stream's record format or row schema has changed since this writer was opened."""
        settings = self._stream.settings
        return (await settings.keyed(), await settings.schema()) != (self.keyed, self.schema)


class GroupLogWriter(_OwnedLog):
    """Appends to a partition of the offsets topic."""

    def __init__(self, stream: Stream, writer: StreamWriter, held: Check) -> None:
        super().__init__(stream, writer)
        self.paths = stream.paths
        self._held = held

    @classmethod
    async def open(cls, namespace: Streams, name: str) -> Self:
        def policy(stored: StreamPolicy) -> WritePolicy:
            return replace(writer_policy(stored), pending_bytes=UNBOUNDED)

        stream = await Stream.load(namespace.context, name)
        lock = await stream.lock(LOCK_SECONDS)
        held = Check(lock.member.path)
        return cls(stream, await stream.open_writer(lock, policy), held)

    async def commit(self, operation: Operation) -> Written:
        """Change the metadata store, unless the log's lock was lost at any time."""
        return await self._stream.context.tree.commit([self._held, operation])

    def append(self, record: bytes) -> asyncio.Future[DLSN]:
        return self._writer.append_nowait(record)

    async def last_segment(self) -> int:
        return await self._stream.context.logs.max_segment(self._stream.name)

    async def truncate(self, first_segment: int) -> None:
        await self._stream.truncate(DLSN(first_segment, 0, 0))
