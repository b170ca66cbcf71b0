"""Measures one stream, and then follows its growth at a fraction of that cost. Reads only.

A measurement reads all segments. A check reads three records of the metadata store, which change with the segment list,
and asks the bookies how far the open segment has grown. That segment's last entry says how many records and bytes it
has, so the end, the count and the size stay exact without another measurement.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from .. import EARLIEST, Namespace
from ..client.reader import LedgerReader
from ..errors import BookKeeperError, NoSuchLedgerError, StreamNotFoundError
from ..namespace.tools.outline import Outline, outline
from ..streams.dlsn import DLSN
from ..streams.formats.decoding import decode_stored
from ..streams.formats.kinds import CLOCK_TXIDS
from ..streams.formats.segment import SegmentMetadata
from ..streams.reading.queries import count_records
from ..streams.space import StreamSpace, measure
from ..streams.stream import Stream
from ..topics.catalog import Topics
from ..topics.groups import CommittedOffset
from ..topics.offsets import Lag, Offsets, lag_of, start_offset
from ..topics.topic import Topic
from .parts import PART_TIMEOUT_SECONDS, reason


class Partition(NamedTuple):
    topic: Topic
    number: int


class Tip(NamedTuple):
    """The confirmed part of an open segment."""

    entries: int = 0
    records: int = 0


@dataclass(frozen=True, slots=True)
class Users:
    """The writer and the subscribers of a stream."""

    owner: str | None = None
    bookies_to_roll: int = 0
    bookies_to_write: int = 0
    """The writable bookies that the owner needs in order to start a segment, and to append."""
    lag: int | None = None
    """The unread records of the slowest subscriber."""


class StreamMeter:
    """The latest figures of a stream. Those that need bookies are None while `error` is set."""

    def __init__(self, namespace: Namespace, name: str) -> None:
        self.name = name
        self.measured_at: float | None = None
        self.is_outdated = False
        """Whether the stream has changed in a way that only another measurement shows."""
        self.is_deleted = False
        self.error: str | None = None
        self.outline: Outline | None = None
        self.space: StreamSpace | None = None
        self.ledger_ids = array("q")
        self.users = Users()
        self.offsets: Offsets | None = None
        self.records: int | None = None
        self.rate: float | None = None
        """Offsets per second between the last two checks."""
        self.last_write_ms: int | None = None
        self._namespace = namespace
        self._runtime = namespace.context.runtime
        self._stream: Stream | None = None
        self._version: Hashable = None
        self._is_compacted = False
        self._segments: Sequence[SegmentMetadata] = ()
        """Both ends of the segment list."""
        self._ledger: LedgerReader | None = None
        self._tip = Tip()
        self._read_at = 0.0
        self._sample: tuple[float, int] | None = None
        """The time and the end from which the next rate is computed."""

    async def close(self) -> None:
        ledger = self._ledger
        self._ledger = None
        if ledger is not None:
            await ledger.close()

    async def measure(self, partition: Partition | None) -> None:
        """Read all figures. A failure is kept in `error`."""
        try:
            await self.close()
            stream = await self._measure_metadata(partition)
            async with asyncio.timeout(PART_TIMEOUT_SECONDS):
                await self._measure_records(stream)
                await self._read_users(stream)
            self.error = None
            self.is_outdated = False
        except (BookKeeperError, OSError) as error:
            await self._fail(error)
        self.measured_at = self._runtime.now()

    async def check(self) -> None:
        """Add the records that were appended since the last call, or set `is_outdated`."""
        if self._stream is None or self.error:
            return
        try:
            async with asyncio.timeout(PART_TIMEOUT_SECONDS):
                is_unchanged = await self._read_version(self._stream) == self._version
                if is_unchanged:
                    await self._follow()
                else:
                    self.is_outdated = True
        except (BookKeeperError, OSError) as error:
            await self._fail(error)

    async def check_users(self) -> None:
        """Read the writer and the subscribers again, whose changes `check` does not notice. Requests call this
        concurrently with the other methods, so it leaves a failure to the next measurement."""
        if self.outline is None:
            return
        try:
            async with asyncio.timeout(PART_TIMEOUT_SECONDS):
                await self._read_users(await Stream.load(self._namespace.context, self.name))
        except (BookKeeperError, OSError):
            self.users = replace(self.users, lag=None)
            self.is_outdated = True

    def update_rate(self, *, is_continuous: bool) -> None:
        """Compute the rate since the last call. After a break in the checks, an average would hide the present rate."""
        before = self._sample if is_continuous else None
        self.rate = None
        if self.offsets is None:
            self._sample = None
            return
        self._sample = self._read_at, self.offsets.end
        if before is None or self._read_at == before[0] or self.offsets.end < before[1]:
            return
        seconds = self._read_at - before[0]
        self.rate = (self.offsets.end - before[1]) / seconds
        if self.rate:  # the records' own times are the producer's choice
            self.last_write_ms = max(self.last_write_ms or 0, self._runtime.wall_ms() - int(1000 * seconds))

    async def lag(self, committed: CommittedOffset) -> Lag:
        assert self._stream is not None
        assert self.offsets is not None
        return await lag_of(self._stream.history, self._segments, self.offsets, committed)

    async def _fail(self, error: BookKeeperError | OSError) -> None:
        self.error = reason(error)
        self.is_deleted = isinstance(error, StreamNotFoundError)
        self.is_outdated = True
        self.offsets = self.records = self.rate = None
        self.users = replace(self.users, lag=None)
        if self.space is not None and self.outline is not None and is_open(self.outline):
            self.space.exact = False
        await self.close()

    async def _read_version(self, stream: Stream) -> Hashable:
        """Return a value that changes when a segment is started, completed, truncated or compacted."""
        tree = stream.context.tree
        paths = stream.paths
        nodes = await tree.get_many([paths.segments, paths.max_txid, paths.truncation(stream.records.incarnation)])
        replaced = await tree.children(paths.compaction) if self._is_compacted else None
        return tuple(node and node.write_id for node in nodes), replaced

    async def _measure_metadata(self, partition: Partition | None) -> Stream:
        """Return a handle that has cached only the ends of the segment list."""
        stream = await Stream.load(self._namespace.context, self.name)
        if self._stream is not None and self._stream.records.incarnation != stream.records.incarnation:
            self._sample = self.last_write_ms = None
        self._stream = stream
        self.is_deleted = False
        policy = await (Topics(self._namespace).policy(*partition) if partition else stream.settings.policy())
        self._is_compacted = policy.compaction is not None
        self._version = await self._read_version(stream)
        self.outline = await outline(stream)
        whole = await Stream.load(self._namespace.context, self.name)
        self.space = await measure(whole, policy)
        stored = [segment.stored_ledger_id for segment in (await whole.segments.load()).segments]
        self.ledger_ids = array("q", [ledger_id for ledger_id in stored if ledger_id is not None])
        return stream

    async def _measure_records(self, stream: Stream) -> None:
        history = stream.history
        listed = await history.ends()
        self._segments = await history.with_sequence_ids(listed)
        self._tip = Tip()
        for segment in listed[-2:]:
            if segment.completed and segment.records:
                self._note_write(segment.last_txid, segment.completed_ms)
        until = None
        if listed and not listed[-1].completed:
            self._ledger = await stream.segments.open(listed[-1])
            self._tip = await self._read_tip(self._ledger, listed[-1])
            until = DLSN(listed[-1].number, self._tip.entries, 0)
        self._read_at = self._runtime.now()
        self.records = await count_records(history, EARLIEST, until)
        last = self._segments[-1] if self._segments else None
        end = 0 if last is None else last.sequence_id + (last.records if last.completed else self._tip.records)
        self.offsets = Offsets(await start_offset(history, self._segments), end)

    async def _follow(self) -> None:
        if self._ledger is not None and await self._ledger.read_last_add_confirmed() >= self._tip.entries:
            has_offsets = bool(self._segments) and self._segments[-1].ledger_id == self._ledger.id
            if not has_offsets:  # its first offset is known only once it has a record
                self.is_outdated = True
                return
            segment = self._segments[-1]
            tip = await self._read_tip(self._ledger, segment)
            self._grow(tip.records - self._tip.records, segment)
            self._tip = tip
        self._read_at = self._runtime.now()

    def _grow(self, records: int, segment: SegmentMetadata) -> None:
        assert self.offsets is not None
        assert self.records is not None
        self.offsets = Offsets(self.offsets.start, self.offsets.end + records)
        if segment.transactional:  # the new records may be aborted
            self.is_outdated = True
        else:
            self.records += records

    async def _read_tip(self, ledger: LedgerReader, segment: SegmentMetadata) -> Tip:
        """Read the open segment's last confirmed entry, and bring the size and the last write up to date."""
        if ledger.last_add_confirmed < 0:
            return Tip()
        entry = await ledger.read_entry(ledger.last_add_confirmed)
        stored = decode_stored(segment, entry)
        if stored.positions[-1]:
            self._note_write(stored.txids[-1], None)
        space = self.space
        assert space is not None
        truncated = space.before_cut if space.cut is not None and not space.cut.completed else 0
        growth = entry.ledger_length - truncated - space.open
        space.open += growth
        space.live += growth
        return Tip(entry.entry_id + 1, stored.positions[-1])

    def _note_write(self, txid: int, completed_ms: int | None) -> None:
        """Take a record's transaction id as the time of a write if it looks like one, else its segment's completion."""
        time_ms = min(txid, completed_ms or self._runtime.wall_ms()) if txid in CLOCK_TXIDS else completed_ms
        if time_ms is not None:
            self.last_write_ms = max(self.last_write_ms or 0, time_ms)

    async def _read_users(self, stream: Stream) -> None:
        assert self.outline is not None
        users = await read_writer(stream, self.outline)
        positions = await self._namespace.subscriptions(self.name).list()
        if positions and self.records is not None:
            slowest = min(position or EARLIEST for position in positions.values())
            users = replace(users, lag=await count_records(stream.history, slowest, None))
        self.users = users


def is_open(info: Outline) -> bool:
    return bool(info.segments) and not info.segments[-1].completed


async def read_writer(stream: Stream, info: Outline) -> Users:
    """Return the holder of a stream's write lock, and the bookies that it needs."""
    owner = await stream.owner()
    if owner is None:
        return Users()
    if info.segments:  # the writer may have its own quorums
        with suppress(NoSuchLedgerError):
            ledger = await stream.context.client.get_ledger_metadata(info.segments[-1].ledger_id)
            spare = ledger.write_quorum - ledger.ack_quorum if is_open(info) else 0
            return Users(owner, ledger.ensemble_size, ledger.ensemble_size - spare)
    stored = (await stream.settings.policy()).replication
    ensemble = 1 if stored is None else stored.ensemble_size
    return Users(owner, ensemble, ensemble)
