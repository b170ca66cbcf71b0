"""Marks segments truncated, deletes them, applies a policy (spec streams §10.1, §10.2, §15.4).

Theory of operation

1. **Say it.** How far the stream is truncated is written into its mark (`mark`). From then on it is decided.
2. **Mark.** The segments below are marked, oldest first, in as many transactions as it takes. A record of a segment is
   replaced, never written, as lists are kept by names (spec streams §4.4). Readers that begin skip what is marked;
   readers under way hear of it.
3. **Delete.** A segment that is marked as a whole loses its ledger, then its record: never the other way, which would
   leave a ledger that nothing points to.

Each step can be repeated, and each begins with what the one before has left in the store. So whoever dies in between
is replaced by whoever calls next, for whatever position. Two may work at once: they mark the same, because both work
from the same mark, and of a segment only the first one's deletion finds anything.

The writer of the stream is not disturbed: it appends at the other end. It may page old records meanwhile (`paging`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, takewhile
from typing import Protocol

from ...errors import NoSuchRecord, RecordChanged, RecordExists, StreamConflictError, StreamNotFoundError, Unsupported
from ...metadata.tree import Check, Create, Delete, Operation, RecordTree
from ..dlsn import DLSN, LOWER_BOUND
from ..errors import SegmentFormatError
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..formats.segment import Truncation as Marking
from ..ledgers import Meant, stores
from ..names.pages import is_page
from ..names.paths import LogPaths
from ..names.segments import SegmentCodec, SegmentList
from ..tags import issued
from .ages import with_safe_times, with_sighting
from .choice import RetentionMode, RetentionPolicy, attainable, cut, deletable, expired
from .mark import Mark, load_mark, raise_mark
from .paging import create_page, marked

log = logging.getLogger(__name__)

MOST_ATTEMPTS = 100
"""How often a change is tried again because another client was faster; each of them has got further then."""

MARKED_AT_ONCE = 500
"""Segments that one transaction marks, where the store would take more."""

TRUNCATED = Marking.TRUNCATED
CODEC = SegmentCodec(decode_segment, number=lambda segment: segment.number, order=lambda segment: segment.order)


class Ledgers(Protocol):
    """What is asked of the ledgers of a stream."""

    async def delete(self, ledger_id: int, meant: Meant) -> object:
        """One that is gone already is a success."""

    async def size(self, ledger_id: int) -> int:
        """Bytes of one that is closed; 0 if it is gone."""


@dataclass(frozen=True, slots=True)
class Retained:
    """The result of a truncation or purge."""

    truncated: DLSN
    """Records before this position are truncated; (0, 0, 0) if none ever was."""
    deleted: Sequence[SegmentMetadata] = field(default_factory=tuple)
    """The segments that were deleted."""


class Truncation:
    """Truncates one stream. Raises `StreamNotFoundError` everywhere."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: Ledgers, life: int | None = None) -> None:
        """`life` identifies the stream (`LogRecords.life`). Default: the one that has the name at the first call."""
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers
        self._list = SegmentList(tree, paths, CODEC)
        self._mark_path = None if life is None else paths.truncation(life)

    async def _mark(self) -> Mark:
        """Load the mark. A plan made for one stream is never applied to a later stream of the same name."""
        mark = await load_mark(self._tree, self._paths)
        if self._mark_path not in (None, mark.path):
            raise StreamNotFoundError(f"stream {self._paths.name} was deleted and created again during truncation")
        self._mark_path = mark.path
        return mark

    async def pin(self) -> None:
        """Make all later calls fail if the stream is deleted and created again."""
        await self._mark()

    async def _record_deletion(self, newest: SegmentMetadata) -> Mark:
        for _ in range(MOST_ATTEMPTS):
            mark = await self._mark()
            try:
                if newest.end > mark.deleted:
                    await self._tree.commit(
                        [replace(mark, deleted=newest.position_type(*newest.end)).raised(mark.before)]
                    )
            except (RecordChanged, NoSuchRecord):
                continue
            return mark
        raise self._too_busy()

    async def truncate(self, before: DLSN, *, discard: bool = True) -> DLSN:
        """What is before this position is not read any more; where the stream begins now.

        That may be earlier, since a segment that is still written is not truncated, or later, if it was already. Space
        is freed by `delete_truncated`, and only of whole segments.

        - `discard`: truncate offloaded copies too.
        """
        for _ in range(MOST_ATTEMPTS):
            mark = await self._mark()
            wanted = attainable(await self._list.refresh(), before)
            try:
                await raise_mark(self._tree, mark, wanted, discard=discard)
            except (RecordChanged, NoSuchRecord):
                continue
            return await self.finish()
        raise self._too_busy()

    async def release(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Delete exactly these oldest segments and leave their offloaded copies readable; return those deleted.

        Raises `StreamConflictError` if the stream starts with other segments, as after it was recreated.
        """
        if not segments:
            return []
        ledgers, last = {segment.ledger_id for segment in segments}, segments[-1].number
        for _ in range(MOST_ATTEMPTS):
            mark = await self._mark()
            live = await self._list.refresh()
            if any(segment.number <= last and segment.ledger_id not in ledgers for segment in live):
                raise StreamConflictError(f"stream {self._paths.name} changed during the offload; run it again")
            try:
                await raise_mark(self._tree, mark, attainable(live, DLSN(last + 1, 0, 0)))
            except (RecordChanged, NoSuchRecord):
                continue
            await self.finish()
            return await self.delete_truncated(segments)
        raise self._too_busy()

    async def supersede(self, first: int) -> list[Operation]:
        """What a transaction must do besides that adds segments from number `first` on, so that the stream begins with
        these: all that are there are marked. They must be completed. Raises `Unsupported` for what cannot be marked."""
        mark = await self._mark()
        named, before = await self._list.named(), DLSN(first, 0, 0)
        if any(each.truncation is not TRUNCATED for segments in named.values() for each in marked(segments, before)):
            raise Unsupported(f"stream {self._paths.name} has segments of old writers, which cannot be truncated")
        batch: list[Operation] = [mark.overwritten(first)]
        for record in self._marked_records(named, before):
            batch += [Delete(record.path), record]
        return batch

    def _marked_records(self, named: Mapping[str, list[SegmentMetadata]], before: DLSN) -> Iterator[Create]:
        """Yield the replacement of each record that truncation before this position changes, oldest first."""
        for name, old in named.items():
            if not old[0].completed or old[0].number > before.segment:
                return
            new = marked(old, before)
            if new != old and is_page(name):
                yield create_page(self._paths, new)
            elif new != old:
                yield Create(self._paths.segment(name), encode_segment(new[0]))

    async def finish(self) -> DLSN:
        """Mark what was decided to be truncated, here or by a client that has died; where the stream begins now."""
        for _ in range(MOST_ATTEMPTS):
            mark = await self._mark()
            named = await self._list.named()
            changes = list(self._marked_records(named, mark.before))
            try:
                await self._replace(mark, changes)
            except (RecordChanged, NoSuchRecord, RecordExists):
                continue
            return issued(list(chain.from_iterable(named.values())), mark.before)
        raise self._too_busy()

    async def _replace(self, mark: Mark, changes: Sequence[Create]) -> None:
        """Oldest first, so that the stream has one beginning at any moment."""
        batch: list[Operation] = [mark.unchanged]
        for record in changes:
            both: list[Operation] = [Delete(record.path), record]
            if len(batch) > 2 * MARKED_AT_ONCE or not self._tree.limits.hold([*batch, *both]):
                await self._tree.commit(batch)
                batch = [mark.unchanged]
            batch += both
        if len(batch) > 1:
            await self._tree.commit(batch)

    def _too_busy(self) -> StreamConflictError:
        return StreamConflictError(f"stream {self._paths.name} has too many concurrent truncations; try again")

    async def delete_truncated(self, only: Sequence[SegmentMetadata] | None = None) -> list[SegmentMetadata]:
        """Delete the segments that are truncated as a whole, but for the newest completed one; which they were.

        - `only`: of these. None: of all.
        """
        allowed = None if only is None else {segment.number for segment in only}
        gone: list[SegmentMetadata] = []
        oldest, attempts = None, 0
        while attempts < MOST_ATTEMPTS:
            await self._mark()
            named = await self._list.named()
            candidates = deletable(list(chain.from_iterable(named.values())))
            planned = list(takewhile(lambda segment: allowed is None or segment.number in allowed, candidates))
            if not planned:
                return gone
            try:
                await self._delete_oldest(await self._record_deletion(planned[-1]), named, len(planned), gone)
            except (NoSuchRecord, RecordChanged):
                # Another client deleted or paged the record. Skipping a paged one would leave a gap.
                oldest, attempts = planned[0], attempts + 1 if planned[0] == oldest else 0
            else:
                return gone
        raise self._too_busy()

    async def delete_ledger_of(self, newest: SegmentMetadata) -> None:
        """Delete a truncated segment's ledger, but keep its record, which numbers the next segment."""
        for segment in await self._list.refresh():
            if segment.ledger_id == newest.ledger_id and segment.truncation is TRUNCATED:
                await self._mark()
                await self._ledgers.delete(segment.ledger_id, stores(segment))

    _delete_ledger_of = delete_ledger_of

    async def _delete_oldest(
        self, mark: Mark, named: Mapping[str, list[SegmentMetadata]], count: int, gone: list[SegmentMetadata]
    ) -> None:
        """Delete the `count` oldest segments, and add each to `gone` once its record is removed."""
        for name, segments in named.items():
            deleted, kept = segments[:count], segments[count:]
            if not deleted:
                return
            for segment in deleted:
                await self._ledgers.delete(segment.ledger_id, stores(segment))
            removal: list[Operation] = [Check(mark.path), Delete(self._paths.segment(name))]
            if kept:
                mark = await self._mark()
                removal += [mark.unchanged, create_page(self._paths, marked(kept, mark.before))]
            await self._tree.commit(removal)
            gone += deleted
            count -= len(deleted)

    async def _dated(
        self, segments: Sequence[SegmentMetadata], max_age: float, seen_ms: int
    ) -> Sequence[SegmentMetadata]:
        """Record which segments are completed by now, and return them with safe completion times."""
        for _ in range(MOST_ATTEMPTS):
            mark = await self._mark()
            seen = with_sighting(mark.seen, segments, seen_ms, max_age)
            try:
                if seen != mark.seen:
                    await self._tree.commit([replace(mark, seen=seen).raised(mark.before)])
            except (RecordChanged, NoSuchRecord):
                continue
            return with_safe_times(segments, seen, seen_ms)
        raise self._too_busy()

    async def apply(
        self,
        policy: RetentionPolicy,
        now_ms: int,
        latest_ms: Callable[[], int] | None = None,
        in_force: Callable[[], Awaitable[bool]] | None = None,
    ) -> Retained:
        """Do what the policy says; with `RetentionMode.NONE` nothing at all.

        - `now_ms`: the earliest that the present time can be, in milliseconds since 1970.
        - `latest_ms`: returns the latest that it can be. None accepts the recorded completion times unchecked.
        - `in_force`: asked once the segments are chosen. False means that the policy has changed, and keeps them.
        """
        mark = await self._mark()
        if policy.mode is RetentionMode.NONE:
            return Retained(mark.before)
        unread = await self.unread() if policy.protect_subscriptions else None
        segments: Sequence[SegmentMetadata] = await self._list.refresh()
        if policy.max_age is not None and latest_ms is not None:
            segments = await self._dated(segments, policy.max_age, latest_ms())
        gone = expired(segments, policy, now_ms, unread, await self._sizes(segments, policy))
        if gone and in_force is not None and not await in_force():
            gone = []
        before = cut(policy, gone)
        begins = await (self.finish() if before is None else self.truncate(before, discard=False))
        deleted = await self.delete_truncated(gone)
        if before is not None and gone[-1].number not in {segment.number for segment in deleted}:
            await self.delete_ledger_of(gone[-1])
        if deleted:
            log.info("stream %s: deleted segments %d to %d", self._paths.name, deleted[0].number, deleted[-1].number)
        return Retained(begins, deleted)

    async def _sizes(self, segments: Sequence[SegmentMetadata], policy: RetentionPolicy) -> dict[int, int]:
        """Of completed segments, if the policy asks for them."""
        if policy.max_bytes is None:
            return {}
        return {
            segment.ledger_id: await self._ledgers.size(segment.ledger_id) for segment in segments if segment.completed
        }

    async def unread(self) -> DLSN | None:
        """The first position that a subscriber has still to read; None: there are no subscribers.

        One that has not said where it is has still to read everything.
        """
        listing = await self._tree.children(self._paths.subscribers, fresh=True)
        if listing is None or not listing.names:
            return None
        nodes = await self._tree.get_many([f"{self._paths.subscribers}/{name}" for name in listing.names])
        return min((_position(node.data) for node in nodes if node is not None), default=None)


def _position(data: bytes) -> DLSN:
    try:
        return DLSN.parse(data.decode("latin-1"))
    except SegmentFormatError:
        return LOWER_BOUND
