"""Reads and changes the segment metadata and ledgers of a stream in a namespace (spec streams §4.4, §8.2).

After locking the stream, a writer reads the highest segment number and transaction id once. Each of its updates is a
compare-and-set on these counters, and so fails if another client has changed them (see `catalog.segments`).

The segments are listed once for recovery and the first new segment. Only an owner changes the end of the list, and the
counters show if another one did. Truncation, compaction and merging need no lock, so no listing would exclude them.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace

from ...client.reader import LedgerReader
from ...client.writer import LedgerWriter
from ...errors import BookKeeperError, NoSuchLedgerOnMetadataError, NotOwnerError, StreamNotFoundError
from ...metadata.transactions import TreeTransaction
from ...metadata.tree import Operation, RecordTree, Written
from ...runtime.tasks import overlapped
from ..catalog.allocation import LedgerAllocator
from ..catalog.intents import RecordedLedgers
from ..catalog.locks import LogLock
from ..catalog.pages import count_segments
from ..catalog.paging import page_oldest
from ..catalog.paths import COMPLETED, check_layout, completed_name, inprogress_name
from ..catalog.segments import LogHead
from ..catalog.streams import LogRecords, Logs
from ..catalog.subscribers import StoredSubscribers
from ..errors import SegmentLimitError
from ..formats.label import Kind, Label, LedgerLabel, StreamLabel
from ..formats.segment import (
    PRODUCER_STATE,
    TAGGED,
    TIME_CONFIRMED,
    WITH_BATCHES,
    SegmentMetadata,
    encode_segment,
    for_transactions,
)
from ..ledgers import StreamLedgers, stores
from .listing import CODEC, SegmentList, paging_threshold, segment_limit
from .store import StreamState
from .tags import follows_restore, needs_tag
from .windows import NEWEST, Focus, Window

log = logging.getLogger(__name__)

WARNING_INTERVAL = 500
"""Segments between two warnings that a stream approaches the paging threshold."""

SPLIT_ROLL = "a roll takes two transactions"
"""Lets the simulation reach the states that Java and earlier releases leave."""

MAX_COMPLETION_DELAY_MS = 60_000
"""A completion time from longer ago was taken before the clock was corrected."""


class NamedSegments:
    """Reads the segment metadata and ledgers of one stream in a namespace. `owned` returns a writable view."""

    def __init__(self, tree: RecordTree, logs: Logs, records: LogRecords, ledgers: StreamLedgers) -> None:
        self._tree = tree
        self._logs = logs
        self._records = self._latest_records = records
        self._paths = records.paths
        self._name = records.paths.name
        self._ledgers = ledgers
        self._recorded = RecordedLedgers(tree, self._paths, ledgers)
        self._lock: LogLock | None = None
        self._list = SegmentList(tree, self._paths, CODEC)
        self._readers_list = self._list
        """For an owner: the cache of the view that it came from, which gets the records that it writes."""
        self._has_own_end = False
        """Whether the cached listing ends as this owner has left it. It is only tracked until a segment starts."""
        self._head: LogHead | None = None
        self._allocator: LedgerAllocator[LedgerWriter] | None = None
        self._incarnation: int | None = None
        self.new_status = 0
        """Status flags for the segments that `start` creates."""
        self.transactional = False
        """Whether new segments get the version for transactions. All do that follow such a segment."""
        self.holds_batches = False
        """Whether the segments that `start` creates get a version for Kafka's batches."""
        self.description: StreamLabel | None = None
        """The stream's part of each new segment's label. Without it, segments get no label."""
        self.attached: Sequence[SegmentMetadata] = ()
        """The segments of the last `attach`, with their final flags."""
        self._last_completed: SegmentMetadata | None = None
        self.windowed = False
        """Whether `load` may omit the older segments of a long stream, as a writer does not need them."""
        self.rereads_counters = False
        """Whether the first `load` reads the counters instead of taking them from `records`. An owner always does."""
        self._newest = 0
        self._own: dict[tuple[int, int], int] = {}
        """The numbers of segments that this owner found on opening or wrote, by ledger id and completion time."""
        self._reloaded = self._was_loaded = False
        self._last: SegmentMetadata | None = None
        """The newest segment at the latest `load`."""
        self._unread_tags = False
        """Whether the first `load` omitted older segments, which may be tagged."""
        self._tagged = False
        """Whether the stream has a tagged segment. Other writers do not tag theirs, so it need not be the newest."""

    def owned(self, lock: LogLock, ledgers: StreamLedgers | None = None) -> NamedSegments:
        """Return a writable view of the stream's segments for the holder of the write lock `lock`."""
        view = NamedSegments(self._tree, self._logs, self._records, ledgers or self._ledgers)
        view._lock, view._list, view._readers_list = lock, self._list.for_writer(), self._list
        return view

    def read_only_newest(self, count: int) -> None:
        """Speed up `load` by letting it read only the newest segments, unless one is in progress. After this call, the
        only change allowed through this object is appending completed segments with `attach`."""
        self._newest = count

    async def _segments(self, head: LogHead, allocator: LedgerAllocator[LedgerWriter]) -> list[SegmentMetadata]:
        def newest(names: tuple[str, ...]) -> list[str]:
            completed = names and names[0].startswith(COMPLETED) and names[-1] == completed_name(head.max_segment)
            return list(names[-self._newest :]) if completed else []

        if self._newest and (found := await self._list.refresh(interest=newest)):
            self._unread_tags |= self._last is None
            return found
        if self.windowed and not allocator.has_leftover:  # any segment may have the leftover's ledger
            found = await self._list.refresh(focus=Focus(relist=not self._has_own_end))
            if not isinstance(found, Window):
                return found
            if any(segment.last_txid >= head.max_txid for segment in found):
                self._unread_tags |= self._last is None
                return found
        return await self._list.refresh()

    async def recovered(self) -> Sequence[SegmentMetadata]:
        """Return the newest segments as this owner's recovery has left them, or none if only a listing can tell."""
        return await self._list.refresh(focus=Focus(relist=False)) if self._has_own_end else ()

    async def load_counters(self) -> None:
        """Read the counters ahead of the first `load`."""
        await self._loaded()

    async def load(self) -> StreamState:
        """Return the stream's current segments, with its highest segment number and transaction id as last seen. Raises
        `NotOwnerError` if another writer has taken over the stream."""
        again = self._lock is not None and self._was_loaded
        head, allocator = await self._loaded()
        self._was_loaded = True
        segments = await self._segments(head, allocator)
        allocator.protect(segment.ledger_id for segment in segments)
        self._last = segments[-1] if segments else None
        self.transactional |= any(each.transactional for each in segments[-1:])
        self._last_completed = next((each for each in reversed(segments) if each.completed), None)
        self._tagged = self._tagged or any(segment.status & TAGGED for segment in segments)
        if self._reloaded:
            if segments and (segments[-1].ledger_id, segments[-1].completed_ms) not in self._own:
                raise NotOwnerError(f"another client has taken over stream {self._name}")
        elif not again and self._lock is not None:
            self._own = {(segment.ledger_id, segment.completed_ms): segment.number for segment in segments}
            self._has_own_end = self.windowed
        if again and segments and (last := segments[-1].number) > head.max_segment:
            raise NotOwnerError(f"another client has taken over stream {self._name}: it has begun segment {last}")
        return StreamState(segments, head.max_segment, head.max_txid)

    async def reload(self) -> None:
        """Reread the stream's metadata after a change with unknown outcome. Raises `NotOwnerError` after a takeover."""
        self._ledgers.check_open()
        self._reloaded, self._has_own_end = True, False
        if self._allocator is not None:
            await self._allocator.close()
        self._head = self._allocator = None
        self._was_loaded = False
        await self.load()
        await self._guard()

    async def check_identity(self) -> None:
        """Raise `StreamNotFoundError` if the stream is gone, or `StreamMetadataError` while it is being renamed."""
        node = await self._tree.get(self._paths.version, fresh=True)
        if node is None:
            raise StreamNotFoundError(f"there is no stream {self._name} in {self._paths.namespace}")
        check_layout(node.data, self._paths)
        if node.write_id != self._records.layout_write_id:
            raise StreamNotFoundError(
                f"stream {self._name} was deleted and created again; discard its saved positions and open a new reader"
            )

    async def was_compacted(self) -> bool:
        """Return whether a compaction of the stream has ever begun."""
        return await self._tree.get(self._paths.compaction) is not None

    async def check_not_emptied(self) -> None:
        """Raise `StreamNotFoundError` if a deletion in progress has removed all completed segments."""
        used, segments = (await self._logs.load(self._name)).max_segment.value, await self._list.refresh()
        if used and not any(each.completed or each.number <= 1 for each in segments):
            raise StreamNotFoundError(f"stream {self._name} is being deleted; if that was interrupted, delete it again")

    async def check_unchanged(self) -> None:
        """Raise `NotOwnerError` if another client has changed the stream. This client's own changes are ignored."""
        if self._incarnation is None:
            return
        if self.transactional and self.new_status & PRODUCER_STATE:
            raise NotOwnerError(
                f"a transaction in stream {self._name} may have been aborted while its lock was not held"
            )
        own = self._own
        try:
            incarnation, segments = (await self._logs.load(self._name)).incarnation, await self.listed(NEWEST)
        except StreamNotFoundError:
            raise NotOwnerError(f"stream {self._name} was deleted") from None
        if incarnation != self._incarnation:
            raise NotOwnerError(f"stream {self._name} was deleted and created again")
        if segments and (segments[-1].ledger_id, segments[-1].completed_ms) not in own | self._own:
            raise NotOwnerError(f"another client has changed stream {self._name} while its lock was not held")

    async def _with_tags(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Return `segments` with the `TAGGED` flag set on each one whose number may have been used before. Positions in
        a flagged segment include its ledger id, so that stale positions can be detected. Call after `load`."""
        records, previous = self._latest_records, self._last
        if self._unread_tags and not self._tagged:
            # An older segment can be tagged only after a restore or a reuse of the stream's name.
            if follows_restore(segments[0].ledger_id) or records.retired:
                self._tagged = any(segment.status & TAGGED for segment in await self._list.refresh())
            self._unread_tags = False
        reused = self._tagged or records.reused or (records.retired and previous is None)
        found = []
        for segment in segments:
            tagged = reused or needs_tag(previous, segment.ledger_id)
            found.append(previous := replace(segment, status=segment.status | TAGGED) if tagged else segment)
        return [*map(for_transactions, found)] if self.transactional else found

    async def _with_confirmed_times(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        now = await self._ledgers.clock.read()
        if now is None or not now.confirmed:
            return list(segments)
        return [
            replace(segment, status=segment.status | TIME_CONFIRMED)
            if abs(now.earliest - segment.completed_ms) <= MAX_COMPLETION_DELAY_MS
            else segment
            for segment in segments
        ]

    def _note(self, segment: SegmentMetadata) -> None:
        self._own = {key: number for key, number in self._own.items() if number >= segment.number - 2}
        self._own[segment.ledger_id, segment.completed_ms] = segment.number

    async def _guard(self) -> list[Operation]:
        return [] if self._lock is None else await self._lock.guard()

    async def _condition(self) -> list[Operation]:
        return [] if self._lock is None else await self._lock.condition()

    def check_capacity(self, added: int) -> None:
        """Raise `SegmentLimitError` if `added` more segments would exceed the stream's limit. Call after `load`. Logs a
        warning once the stream passes half of that limit, or half of the number of segments that Java clients
        support."""
        count, limit, threshold = count_segments(self._list.names), segment_limit(), paging_threshold(self._tree)
        remedy = "truncate it with delete, offload it, or set a retention or merging policy"
        if count + added > limit:
            raise SegmentLimitError(
                f"stream {self._name} has {count} segments, and {added} more would exceed the limit of {limit}; "
                f"{remedy}"
            )
        if count + added > limit // 2:
            log.warning("stream %s has %d of at most %d segments; %s", self._name, count, limit, remedy)
        elif threshold // 2 < count <= threshold and count % WARNING_INTERVAL < added:
            log.warning(
                "stream %s has %d segments, and Java clients cannot use it beyond %d; if they need to, %s",
                self._name,
                count,
                threshold,
                remedy,
            )

    async def _page(self, added: int) -> None:
        """Merge old segments' metadata nodes if `added` more would make too many to list. Call after `load`."""
        if count_segments(self._list.names) + added > paging_threshold(self._tree):
            await page_oldest(self._tree, self._paths, self._list.names, added)

    async def _loaded(self) -> tuple[LogHead, LedgerAllocator[LedgerWriter]]:
        if self._head is None or self._allocator is None:
            outdated = self.rereads_counters or self._lock is not None or self._reloaded
            records = await self._logs.load(self._name) if outdated else self._records
            if self._incarnation not in (None, records.incarnation):
                raise NotOwnerError(f"stream {self._name} was deleted and created again")
            records.check_incarnation(self._records.incarnation)
            self._incarnation, self._latest_records = records.incarnation, records
            self._head = LogHead(self._tree, records)
            self._allocator = LedgerAllocator(self._tree, records, self._recorded, self._lock)
        return self._head, self._allocator

    async def _owned(self) -> tuple[LogHead, LedgerAllocator[LedgerWriter]]:
        """Return the metadata writer and ledger allocator. Raises if the stream's write lock is no longer held."""
        if self._lock is not None:
            self._lock.check()
        return await self._loaded()

    def is_blocked(self, ledger: LedgerWriter) -> bool:
        return self._ledgers.is_blocked(ledger)

    def has_read_only(self, ledger: LedgerWriter) -> bool:
        return self._ledgers.has_read_only(ledger)

    def can_leave_read_only(self, ledger: LedgerWriter) -> bool:
        return self._ledgers.can_leave_read_only(ledger)

    def watch_read_only(self, changed: Callable[[], None]) -> AbstractContextManager[None]:
        return self._ledgers.watch_read_only(changed)

    async def start(self, number: int, first_txid: int) -> tuple[SegmentMetadata, LedgerWriter]:
        """Start a segment in a new ledger, and return it with the ledger's writer."""
        head, _ = await self._owned()
        assert not self._newest
        had_own_end, self._has_own_end = self._has_own_end, False
        if had_own_end and count_segments(self._list.names) >= segment_limit():
            await self.listed(NEWEST)  # it may have been truncated since the writer opened
        self.check_capacity(1)
        await self._page(1)
        return await self._begin(number, first_txid, lambda data, also: head.start(number, data, handover=also))

    async def prepare(self) -> StreamState:
        """Create the ledger for the successor of this owner's open segment, and return the result of `load`."""

        async def check() -> StreamState:
            state = await self.load()
            self.check_capacity(1)
            await self._page(1)
            await self._ledgers.clock.read()  # so that the completion finds it cached
            return state

        if count_segments(self._list.names) + 2 <= segment_limit():  # that listing may lack the open segment
            return await overlapped(self._allocate(), check())
        state = await check()  # a postponed roll must leave no ledger
        await self._allocate()
        return state

    async def roll(self, completed: SegmentMetadata) -> tuple[SegmentMetadata, LedgerWriter]:
        """After `prepare`, do the work of `complete` and `start` in one transaction."""
        if self._ledgers.buggify(SPLIT_ROLL, 0.3):
            started = await self.start(completed.number + 1, completed.last_txid)
            try:
                await self.complete(completed)
            except BaseException:
                await self._ledgers.close(started[1])
                raise
            return started
        [completed] = await self._with_confirmed_times([completed])
        head, _ = await self._owned()
        assert completed.number == head.max_segment
        with self._completing(completed) as old:
            return await self._begin(
                completed.number + 1,
                completed.last_txid,
                lambda new, also: head.roll(old, new, last_txid=completed.last_txid, handover=also),
            )

    async def _allocate(self) -> LedgerWriter:
        _, allocator = await self._owned()
        await self._condition()
        return await allocator.allocate()

    async def _begin(
        self, number: int, first_txid: int, commit: Callable[[bytes, list[Operation]], Awaitable[Written]]
    ) -> tuple[SegmentMetadata, LedgerWriter]:
        """Start a segment through `commit`, which gets its record and the operations that hand its ledger over."""
        ledger, (_, allocator) = await self._allocate(), await self._loaded()
        segment = SegmentMetadata(ledger_id=ledger.id, first_txid=first_txid, number=number, status=self.new_status)
        [segment] = await self._with_tags([replace(segment, version=WITH_BATCHES) if self.holds_batches else segment])
        self._note(segment)
        guard, data, seen = await self._condition(), encode_segment(segment), self._readers_list.listing
        handover = [*allocator.offer(), self._recorded.link(ledger.id), *guard]
        try:
            written = await commit(data, handover)
        except BaseException as error:
            allocator.refused(error)
            raise
        allocator.taken(written)
        self._readers_list.created(seen, inprogress_name(number), data)
        return segment, ledger

    def label(self, segment: SegmentMetadata, ledger: LedgerWriter) -> bytes:
        """Return the encoded label of a new segment whose predecessor is completed."""
        if self.description is None:
            return b""
        stream = self.description.with_segments(self._last_completed, segment)
        return Label(Kind.SEGMENT, self._paths.namespace, [stream], [LedgerLabel.of(ledger.metadata)]).encode()

    async def complete(self, segment: SegmentMetadata) -> None:
        """Mark a segment as completed once its ledger is closed."""
        [segment] = await self._with_confirmed_times([segment])
        head, _ = await self._owned()
        with self._completing(segment) as data:
            await head.complete(segment.number, data, last_txid=segment.last_txid)

    @contextmanager
    def _completing(self, segment: SegmentMetadata) -> Iterator[bytes]:
        """Yield a completed segment's record, and update the caches once the caller has stored it."""
        self._note(segment)
        data, before, seen = encode_segment(segment), self._list.listing, self._readers_list.listing
        had_own_end, self._has_own_end = self._has_own_end, False
        yield data
        self._last_completed = segment
        self._has_own_end = self._list.completed(before, segment.number, data) and had_own_end
        self._readers_list.created(seen, completed_name(segment.number), data)

    async def attach(self, tx: TreeTransaction, segments: Sequence[SegmentMetadata]) -> None:
        """Append completed segments in a publisher's transaction. Do not reuse `self` after its commit."""
        head, _ = await self._owned()
        await self._page(len(segments))
        self.attached = await self._with_tags(await self._with_confirmed_times(segments))
        head.attach(tx, self.attached)

    async def remove(self, segment: SegmentMetadata) -> None:
        """Delete an empty open segment, then its ledger. After a crash in between, maintenance deletes the ledger.

        Subscribers positioned inside the segment, as is possible after a metadata restore, are moved to its start.
        """
        head, _ = await self._owned()
        self._has_own_end = False
        await StoredSubscribers(self._tree, self._paths).rewind_segment(segment.number)
        await head.retract(segment.number, await self._recorded.unlink(segment.ledger_id))
        try:
            await self._recorded.delete(segment.ledger_id, stores(segment))
        except BookKeeperError as error:
            log.warning("could not delete the empty ledger %d: %s", segment.ledger_id, error)

    async def open(self, segment: SegmentMetadata) -> LedgerReader:
        """Open a segment's ledger without fencing, and with fresh metadata, so that its last entries are visible."""
        if (ledger_id := segment.stored_ledger_id) is None:
            raise NoSuchLedgerOnMetadataError("compaction has removed all its records", ledger_id=segment.ledger_id)
        if segment.completed:
            ledger = await self._ledgers.open(ledger_id)
            if ledger.closed:
                return ledger
            await ledger.close()
        await self._ledgers.fresh_metadata(ledger_id)
        return await self._ledgers.open(ledger_id)

    async def recover(self, segment: SegmentMetadata) -> LedgerReader:
        """Fence and close a segment's ledger, and open it for reading."""
        await self._guard()
        return await self._ledgers.recover(segment.ledger_id)

    async def listed(self, focus: Focus) -> Sequence[SegmentMetadata]:
        """Return the stream's segments in order. For a long stream, the result may contain only the neighbourhood of
        the segment that the caller needs, which `focus` identifies."""
        return await self._list.refresh(focus=focus)

    def watch(self, focus: Focus | None = None) -> AsyncGenerator[Sequence[SegmentMetadata], None]:
        """Yield the stream's ordered segment list, now and after each change. `focus` can name the segment that the
        caller is reading; a long list may then be limited to that segment and its neighbours."""
        return self._list.watch(focus)

    async def release(self) -> None:
        """Close any unused ledger and release the lock. Idempotent."""
        try:
            if self._allocator is not None:
                await self._allocator.close()
        finally:
            if self._lock is not None:
                await self._lock.release()
