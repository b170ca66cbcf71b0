"""The records in which an aborted transaction's participants report to its coordinator (spec broker §10.3)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, suppress
from itertools import chain, islice
from typing import NamedTuple

from ...errors import NoSuchRecord, StreamMetadataError, StreamNotFoundError
from ...metadata.transactions import TreeTransaction, transact
from ...record_format import RecordFormat, Style
from ...streams.catalog.lock_members import BROKER_ROLE
from ...streams.formats.segment import PRODUCER_STATE
from ...streams.formats.transactions import Participant, Transaction, TransactionKey
from ...streams.operations import Streams
from ...streams.reading.decisions import ALL_OFFSETS
from ...streams.segments.windows import NEWEST
from ...streams.stream import Stream
from ..catalog import Topics

RANGES_AT_ONCE = 10_000

Span = tuple[int, int]
"""The first stamp of a transaction in a partition, and the one after its last."""

NOTHING: Span = 0, 0


class _Record(NamedTuple):
    token: str
    """Differs for a record that is created again, as after a restore that has undone the participants' work."""
    done: list[tuple[Participant, Span]]


_FORMAT = RecordFormat(_Record, "progress of an abort", Style.COMPACT, StreamMetadataError)


class Abort(NamedTuple):
    """An abort in progress."""

    transaction: Transaction
    token: str
    waiting: list[Participant]


class Aborts:
    """The aborts in progress of one namespace."""

    def __init__(self, namespace: Streams) -> None:
        self._context = namespace.context
        self._tree = namespace.context.tree
        self.directory = f"{namespace.context.notices.root}/aborts"

    def path(self, key: TransactionKey) -> str:
        return f"{self.directory}/{key.producer_id}-{key.serial}"

    def new_record(self) -> bytes:
        return _FORMAT.encode(_Record(self._context.runtime.uuid(), []))

    async def reports(self, key: TransactionKey) -> AsyncGenerator[dict[Participant, Span], None]:
        """Yield the participants' reports as they arrive, until the record is deleted."""
        async with aclosing(self._tree.watch(path := self.path(key))) as nodes:
            async for node in nodes:
                if node is None:
                    return
                yield dict(_FORMAT.decode(node.data, path).done)

    async def keys(self) -> AsyncGenerator[list[TransactionKey], None]:
        """Yield the transactions that are being aborted, now and after each change."""
        async with aclosing(self._tree.watch_children(self.directory)) as listings:
            async for listing in listings:
                yield [TransactionKey(*map(int, each.split("-"))) for each in (listing.names if listing else ())]

    async def get(self, key: TransactionKey) -> Abort | None:
        """Return an abort, or None if it is not in progress."""
        if (node := await self._tree.get(path := self.path(key), fresh=True)) is None:
            return None
        notice = (await self._context.notices.read([key.producer_id]))[key.producer_id]
        if notice is None or notice.key != key or not notice.is_aborting:
            with suppress(NoSuchRecord):  # a delayed request has created it again
                await self._tree.delete(path)
            return None
        record = _FORMAT.decode(node.data, path)
        done = dict(record.done)
        return Abort(notice, record.token, [each for each in notice.participants if each not in done])

    async def report(self, abort: Abort, done: Sequence[tuple[Participant, Span]]) -> None:
        async def add(tx: TreeTransaction) -> None:
            node = await tx.get(path := self.path(abort.transaction.key))
            if node is not None and (record := _FORMAT.decode(node.data, path)).token == abort.token:
                tx.put(path, _FORMAT.encode(_Record(abort.token, [*(dict(done) | dict(record.done)).items()])))

        await transact(self._tree, add)


async def stream_of(namespace: Streams, catalog: Topics, partition: Participant) -> Stream | None:
    """Return a participant's stream, or None if its topic was deleted."""
    await catalog.adopt([partition.name])
    topic = (await catalog.stored()).get(partition.name)
    if topic is None or topic.id != partition.topic_id:
        return None
    try:
        stream = await Stream.load(namespace.context, topic.stream(partition.partition))
    except StreamNotFoundError:
        return None
    after = (await catalog.stored()).get(partition.name)
    return stream if after is not None and after.id == topic.id else None


async def hide_records(
    stream: Stream, key: TransactionKey, offsets: range = ALL_OFFSETS, later: Iterable[range] = ()
) -> Span:
    """Add a transaction's records to the index of aborted ones. No writer may be able to append more of them.

    They are in the completed segments with these `offsets`, or have the stamps `later`.
    """
    decisions, span = stream.history.decisions, NOTHING
    extents = await decisions.extents(offsets) if offsets else []
    stamps = chain(*(each.ranges(base) for base, each in extents if each.key == key), later)
    while ranges := [*islice(stamps, RANGES_AT_ONCE)]:
        span = ranges[0].start if span == NOTHING else span[0], ranges[-1].stop
        await decisions.index.add(ranges)
    return span


async def hide_unattended(stream: Stream, key: TransactionKey, lock_seconds: float) -> Span:
    """Like `hide_records`, for a caller without a writer. It first fences any broker that may have admitted a batch.

    Such a broker either holds the lock or has left a segment open, because a segment starts only under the lock. A
    broker that gets the lock later reads the notice again.
    """
    owner, newest = await stream.owner() or "", await stream.segments.listed(NEWEST)
    if owner.endswith(BROKER_ROLE) or any(not each.completed and each.status & PRODUCER_STATE for each in newest):
        await stream.recover(lock_seconds)
    return await hide_records(stream, key)
