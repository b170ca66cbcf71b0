"""Deletes topics with their streams (spec broker §2.1).

One transaction lists a request's topics as `deleting`, which hides them and makes brokers close their writers. Each
topic gets a receipt before it loses a stream. The streams go in chunks (`streams.catalog.deletion`), and a last
transaction removes the topics. A stream that a chunk cannot take, such as one in use, is deleted under its lock.

Any process may repeat a step. It first ties itself to a stream's incarnation, by its truncation mark or its lock, and
then reads the topic list. If that still has the topic as `deleting`, the stream cannot belong to a later topic.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ..errors import BookKeeperError, NoSuchRecord, StreamConflictError, StreamNotFoundError
from ..metadata.transactions import TreeTransaction, in_halves, transact
from ..metadata.tree import Listing, Node
from ..runtime.concurrency import AT_ONCE, concurrently, gather_bounded
from ..runtime.tasks import both
from ..streams.catalog.deletion import IdleStream, delete_directory_if_empty, delete_idle, find_idle
from ..streams.catalog.lock_members import BROKER_ROLE, has_role
from ..streams.catalog.paths import LogPaths
from ..streams.catalog.records import delete_paths
from ..streams.catalog.released_ledgers import (
    ReleasedLedger,
    delete_released,
    forget_released,
    prepare_releases,
    released_directory,
)
from ..streams.catalog.truncation_mark import create_marks
from ..streams.formats.label import Action, Decision, StreamLabel
from ..streams.operations import Streams
from ..streams.retention.policies import StreamPolicy
from ..streams.stream import Stream
from .adoptions import describe_stream
from .changes import Partition, TopicChanges, partitions_of
from .offloaded_files import check_deletions, stored_choice
from .topic import State, Topic, adopted_id, same_but_for_leaders
from .topic_list import TopicList

CHUNK, TOPICS_PER_CHUNK = 128, 8
"""etcd checks a large transaction by about 50 key ranges, and each topic needs five that include no other stream."""

CONCURRENT_CHUNKS, CONCURRENT_LOCKS = 4, 32

HANDOVER_SECONDS = 5.0
"""How long a chunk waits for brokers to close their writers."""

WATCHED_LOCKS = 6

LOCK_SECONDS = 15.0
REMEMBERED_RECEIPTS = 1000

Report = Callable[[str, BookKeeperError | None], None]
"""Receives a topic's name once it is deleted, or with the error that has stopped its deletion."""


class _Left(NamedTuple):
    """What the chunks have not deleted."""

    streams: list[Partition]
    ledgers: list[ReleasedLedger]
    """Released ledgers, which wait for enough others to share their requests."""
    released_paths: list[str]
    """The records that track released ledgers, which are gone."""


class TopicDeletions:
    """Begins and completes the deletions of a namespace's topics."""

    def __init__(self, namespace: Streams, topic_list: TopicList, changes: TopicChanges) -> None:
        self._context, self._list, self._changes = namespace.context, topic_list, changes
        self._receipted: deque[str] = deque(maxlen=REMEMBERED_RECEIPTS)  # a blocked deletion is attempted many times

    async def begin(
        self, wanted: Mapping[str, str | None], tx: TreeTransaction, *, adopted_too: bool
    ) -> dict[str, Topic | None]:
        """List topics as `deleting`, given their names and perhaps their ids. Return those that were found, with None
        for one that is gone already. Without `adopted_too`, omit the adopted ones, whose streams may have changed."""
        await check_deletions(self._context, self._list, wanted)
        await tx.hold(self._list.updating)
        await tx.prefetch([self._list.path, released_directory(self._context.path)])
        stored, found = await self._list.read_in(tx), dict[str, Topic | None]()
        for name, topic_id in wanted.items():
            if (
                (topic := stored.value.get(name))
                and topic_id in (None, topic.id)
                and (adopted_too or not topic.adopted)
            ):
                kept = await self._changes.without_used_streams(tx, topic)
                found[name] = kept and replace(kept, partitions=0, state=State.DELETING)
        await self._list.change_in(tx, stored, found)
        if found:
            prepare_releases(tx, self._context.path)
        return found

    async def finish(self, topics: Sequence[Topic], report: Report) -> None:
        """Delete topics that are `deleting`, and report each. An error of the metadata store is raised instead."""
        chunks, left = _chunks(partitions_of(topics)), _Left([], [], [])
        async with AsyncExitStack() as closing:
            storing = gather_bounded(partial(self._store_receipt, closing), topics, AT_ONCE)
            await both(storing, gather_bounded(self._prepare_chunk, chunks, CONCURRENT_CHUNKS))
            await gather_bounded(partial(in_halves, step=partial(self._delete_chunk, left)), chunks, CONCURRENT_CHUNKS)
            await self._delete_ledgers(left)

        async def finish_under_locks(topic: Topic) -> None:
            try:
                own = [each for each in left.streams if each.topic is topic]
                await gather_bounded(self._delete_under_lock, own, CONCURRENT_LOCKS)
                await self._remove([topic])
            except BookKeeperError as error:
                report(topic.name, error)
            else:
                report(topic.name, None)

        blocked = {each.topic.name: each.topic for each in left.streams}
        done = [topic for topic in topics if topic.name not in blocked]
        await self._remove(done, left.released_paths)
        for topic in done:
            report(topic.name, None)
        await gather_bounded(finish_under_locks, blocked.values(), TOPICS_PER_CHUNK)

    def _paths(self, partition: Partition) -> LogPaths:
        return LogPaths(self._context.path, partition.stream)

    async def _is_deleting(self, topic: Topic) -> bool:
        return same_but_for_leaders((await self._list.read()).get(topic.name), topic)

    async def _store_receipt(self, closing: AsyncExitStack, topic: Topic) -> None:
        """Release 0.6.0 reads only one deleted topic from a receipt, so each has its own."""

        async def identify(partition: Partition) -> StreamLabel | None:
            found = await describe_stream(self._context, partition.stream)
            if found is None or _is_successor(partition, (found.topic_mark or "").encode("latin-1")):
                return None
            return replace(found, settings={}, stamp=None)

        if topic.id not in self._receipted:
            (receipt := await closing.enter_async_context(self._context.decisions.pending())).open()
            streams = [*filter(None, await gather_bounded(identify, partitions_of([topic]), AT_ONCE))]
            decision = Decision(Action.DELETION, streams, topic=(topic.name, topic.id))
            if await self._is_deleting(topic) and await receipt.store(decision):
                self._receipted.append(topic.id)

    async def _prepare_chunk(self, chunk: Sequence[Partition]) -> None:
        """Give the streams their truncation marks, and wait briefly until brokers have released them."""

        async def make(some: Sequence[Partition], tx: TreeTransaction) -> None:
            await both(create_marks(tx, [*map(self._paths, some)]), tx.prefetch([self._list.path]))
            stored = (await self._list.read_in(tx)).value
            if not any(same_but_for_leaders(stored.get(each.topic.name), each.topic) for each in some):
                tx.discard()

        await in_halves(chunk, lambda some: self._context.transact(partial(make, some)))
        with suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_SECONDS):
                await self._await_brokers([self._paths(each).lock for each in chunk])

    async def _await_brokers(self, locks: Sequence[str]) -> None:
        """Wait until no broker has one of these locks. A broker releases its locks together, so few are watched."""
        while locks:
            listings = await concurrently(map(self._context.tree.children, locks))
            held = [lock for lock, listing in zip(locks, listings, strict=True) if _has_broker(listing)]
            await concurrently(map(self._await_release, held[:WATCHED_LOCKS]))
            locks = held[WATCHED_LOCKS:]

    async def _await_release(self, lock: str) -> None:
        async with aclosing(self._context.tree.watch_children(lock)) as listings:
            async for listing in listings:
                if not _has_broker(listing):
                    return

    async def _delete_chunk(self, left: _Left, chunk: Sequence[Partition]) -> None:
        """Delete the idle streams among these, and note what is left to do."""
        partitions = {self._paths(each): each for each in chunk}

        async def delete(tx: TreeTransaction) -> tuple[list[IdleStream], Sequence[LogPaths]]:
            found = await find_idle(tx, self._context.ledgers, [*partitions], self._list.read)
            own = []
            for stream in found.idle:
                paths = stream.contents.paths
                partition = partitions[paths]
                is_deleting = same_but_for_leaders(found.confirmation.get(partition.topic.name), partition.topic)
                if is_deleting and not _is_successor(partition, _data(await tx.peek(paths.topic))):
                    await delete_idle(tx, stream)
                    own.append(stream)
            return own, found.need_lock

        try:
            own, others = await self._context.transact(delete)
        except StreamConflictError:
            if len(chunk) > 1:
                raise
            own, others = [], [*partitions]
        left.ledgers.extend(ledger for stream in own for ledger in stream.ledgers)
        if len(left.ledgers) >= AT_ONCE:
            await self._delete_ledgers(left)
        if len(own) + len(others) < len(chunk):  # an interrupted attempt may have left the missing streams' ledgers
            await self._context.receipts(StreamPolicy()).delete_released()
        left.streams.extend(partitions[paths] for paths in others)

    async def _delete_ledgers(self, left: _Left) -> None:
        released = left.ledgers.copy()
        left.ledgers.clear()
        left.released_paths.extend(await delete_released(self._context.ledgers, self._context.path, released))

    async def _delete_under_lock(self, partition: Partition) -> None:
        with suppress(StreamNotFoundError, NoSuchRecord):
            stream = await Stream.load(self._context, partition.stream)
            if not await self._is_deleting(partition.topic):
                return  # queueing for the lock would disturb a later topic's writer
            lock = await stream.lock(LOCK_SECONDS)
            try:
                marker = await self._context.tree.get(stream.paths.topic, fresh=True)
                if await self._is_deleting(partition.topic) and not _is_successor(partition, _data(marker)):
                    await stream.delete(lock, await stored_choice(stream))
            finally:
                await lock.release()

    async def _remove(self, topics: Sequence[Topic], released_paths: Sequence[str] = ()) -> None:
        """Remove topics from the list, with their empty directories and the records of their deleted ledgers."""

        async def remove(tx: TreeTransaction) -> None:
            await tx.hold(self._list.updating)
            directories = [f"{self._context.path}/{topic.name}" for topic in topics]
            await tx.prefetch([self._list.path, *directories, *together], directories)
            stored = await self._list.read_in(tx)
            gone = [each.name for each in topics if same_but_for_leaders(stored.value.get(each.name), each)]
            await self._list.change_in(tx, stored, dict.fromkeys(gone))
            forget_released(tx, together)
            for name in gone:
                await delete_directory_if_empty(tx, f"{self._context.path}/{name}")

        together, apart = released_paths[:AT_ONCE], released_paths[AT_ONCE:]
        await delete_paths(self._context.tree, apart)
        await transact(self._context.tree, remove)


def _has_broker(lock: Listing | None) -> bool:
    return lock is not None and any(has_role(name, BROKER_ROLE) for name in lock.names)


def _data(node: Node | None) -> bytes:
    return b"" if node is None else node.data


def _is_successor(partition: Partition, marker: bytes) -> bool:
    """Return whether another stream has taken the name of an adopted topic's first one, given its record `topic`."""
    topic = partition.topic
    return topic.adopted and not partition.number and adopted_id(topic.name, marker) != topic.id


def _chunks(partitions: Sequence[Partition]) -> list[list[Partition]]:
    chunks: list[list[Partition]] = []
    for each in partitions:
        names = {other.topic.name for other in chunks[-1]} | {each.topic.name} if chunks else set()
        if not chunks or len(chunks[-1]) == CHUNK or len(names) > TOPICS_PER_CHUNK:
            chunks.append([])
        chunks[-1].append(each)
    return chunks
