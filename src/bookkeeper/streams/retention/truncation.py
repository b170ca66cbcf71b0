"""Truncates a stream, deletes its truncated segments and applies retention (spec streams §10.1, §10.2, §15.4).

1. **Commit.** The position to truncate to is stored in the stream's metadata (`catalog.truncation_mark`), and then in
   a receipt, from which a restore repeats the truncation.
2. **Mark.** Earlier segments are marked as truncated, oldest first, in as many transactions as needed. Their metadata
   nodes are replaced instead of updated, because clients cache nodes by name (spec streams §4.4). New readers skip
   marked segments, and open readers are notified.
3. **Delete.** A fully truncated segment's ledger is deleted before its metadata node, so that no ledger is orphaned.
   If it has the newest state of Kafka's producers, that is saved first (`producer_state`).

Each step is idempotent and starts from the stored state, so the next call finishes an interrupted one. Concurrent calls
are safe, because they work from the same stored position. The stream's writer can keep running throughout.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, takewhile
from typing import NamedTuple, Protocol

from ...errors import StreamConflictError, StreamNotFoundError
from ...metadata.transactions import Conflict, TreeTransaction, transact
from ...metadata.tree import RecordTree
from ..catalog import rewriting
from ..catalog.offloads import Offloaded
from ..catalog.paths import LogPaths
from ..catalog.truncation_mark import NOWHERE, Mark, load_mark, require_incarnation, store_mark
from ..dlsn import DLSN, LOWER_BOUND
from ..errors import SegmentFormatError
from ..formats.label import Cut
from ..formats.segment import SegmentMetadata
from ..formats.segment import Truncation as Marking
from ..ledgers import LedgerCheck, stores
from ..segments.listing import CODEC, SegmentList
from ..segments.tags import issued, tagged_in
from ..segments.windows import ALL, Focus, omits_newer
from .ages import with_safe_times, with_sighting
from .choice import OffloadedFiles, RetentionMode, RetentionPolicy, attainable, cut, deletable, expired
from .offloaded import with_copies

log = logging.getLogger(__name__)

TRUNCATED = Marking.TRUNCATED

Preserve = Callable[[TreeTransaction, Sequence[SegmentMetadata], Sequence[SegmentMetadata]], Awaitable[bool]]
"""Given the segments to delete and some later ones, saves what must outlive them. Returns whether there is any."""


class Ledgers(Protocol):
    """The ledger operations that truncation needs."""

    async def delete(self, ledger_id: int, check: LedgerCheck) -> object:
        """Delete a ledger if it exists and `check(metadata)` confirms that it is the intended ledger."""

    async def size(self, ledger_id: int) -> int:
        """Return the length of a closed ledger in bytes; 0 if it was deleted."""


class Files(Protocol):
    """The stream's offloaded files. `offloaded_files.StreamFiles` implements and describes it."""

    async def choice(self) -> OffloadedFiles | None: ...
    async def oldest(self, stays: Callable[[SegmentMetadata], bool] | None) -> list[Offloaded]: ...
    async def releasable(self, expired: Sequence[SegmentMetadata]) -> list[SegmentMetadata]: ...
    async def prepare_release(self, segments: Sequence[SegmentMetadata]) -> None: ...


class CutReceipts(NamedTuple):
    """The receipts of one stream's truncations."""

    store: Callable[[Cut], Awaitable[str | None]]
    """Returns the new receipt's name, or None if it could not be stored."""
    discard: Callable[[str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Retained:
    """The result of a truncation or purge."""

    truncated: DLSN
    """Records before this position are truncated; (0, 0, 0) if none ever was."""
    deleted: Sequence[SegmentMetadata] = field(default_factory=tuple)
    """The segments that were deleted."""


class Truncation:
    """Truncates one stream. Every call raises `StreamNotFoundError` once that stream is deleted."""

    def __init__(
        self,
        tree: RecordTree,
        paths: LogPaths,
        ledgers: Ledgers,
        incarnation: int | None = None,
        preserve: Preserve | None = None,
        receipts: CutReceipts | None = None,
        files: Files | None = None,
    ) -> None:
        """Prepare to truncate a stream. If `incarnation` is None, it is looked up on first use."""
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers
        self._preserve = preserve
        self._receipts = receipts
        self._files = files
        self._list = SegmentList(tree, paths, CODEC)
        self._mark_path = None if incarnation is None else paths.truncation(incarnation)

    async def _mark(self) -> Mark:
        """Load the stream's truncation state. Raises `StreamNotFoundError` if the stream has been recreated."""
        mark = await load_mark(self._tree, self._paths)
        if self._mark_path not in (None, mark.path):
            raise StreamNotFoundError(f"stream {self._paths.name} was deleted and created again during truncation")
        self._mark_path = mark.path
        return mark

    async def _update_mark(self, change: Callable[[Mark], Awaitable[Mark]]) -> Mark:
        """Change the truncation mark, and return the new one. It still has the version from before the write."""

        async def update(tx: TreeTransaction) -> Mark:
            mark = await self._mark()
            changed = await change(mark)
            if changed != mark:
                store_mark(tx, changed)
            return changed

        return await transact(self._tree, update)

    async def _record_deletion(self, newest: SegmentMetadata) -> Mark:
        async def change(mark: Mark) -> Mark:
            return replace(mark, deleted=max(mark.deleted, tagged_in(newest, newest.end)))

        return await self._update_mark(change)

    async def _store_receipt(self, mark: Mark, freed: int) -> None:
        """Store a receipt unless the mark has an equal one. A stream keeps one, however often it is truncated."""
        old, wanted = mark.receipt, mark.cut(freed)
        if self._receipts is None or mark.before == NOWHERE or (old is not None and old[1] == wanted):
            return
        if (name := await self._receipts.store(wanted)) is None:
            return

        async def change(now: Mark) -> Mark:
            return replace(now, receipt=(name, wanted)) if now.receipt == old else now

        await self._update_mark(change)
        if old is not None:
            await self._receipts.discard(old[0])

    async def truncate(
        self,
        before: DLSN,
        *,
        discard: bool = True,
        offset: int | None = None,
        frees: bool = False,
        only_if: Callable[[], Awaitable[bool]] | None = None,
    ) -> DLSN:
        """Hide the records before a position, and return where the stream's ledgers now start.

        The result is earlier than requested if the position is in an open segment, and later if the stream was already
        truncated further. `discard` truncates offloaded copies too. Call `delete_truncated` to free the space.

        - `offset`: the sequence id at `before`, if known.
        - `frees`: the caller deletes the truncated segments next, so that one receipt can cover both steps.
        - `only_if`: a condition that is checked again whenever another client has written the truncation mark.
        """

        async def change(mark: Mark) -> Mark:
            if only_if is not None and not await only_if():
                return mark
            near = await self._list.refresh(focus=Focus(before.segment))
            reached = attainable(near, before)
            return mark.advanced(reached, discard=discard, offset=offset if reached == before else None)

        mark = await self._update_mark(change)
        start = await self.finish()
        await self._store_receipt(mark, min(before, mark.before).segment - 1 if frees else 0)
        return start

    async def ensure_receipt(self) -> None:
        """Store the receipt of a truncation whose client has died."""
        await self._store_receipt(await self._mark(), 0)

    async def release(self, segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        """Delete the given segments from the start of the stream, keeping their offloaded copies readable. Return the
        deleted segments. Raises `StreamConflictError` if the stream now starts with different segments."""
        if not segments:
            return []
        ledgers, last = {segment.ledger_id for segment in segments}, segments[-1].number

        async def change(mark: Mark) -> Mark:
            live = await self._list.refresh(focus=Focus(last, behind=ALL))
            if any(each.number <= last and (each.merged or each.ledger_id not in ledgers) for each in live):
                raise StreamConflictError(f"stream {self._paths.name} changed during the offload; run it again")
            return mark.advanced(attainable(live, DLSN(last + 1, 0, 0)))

        await self._update_mark(change)
        await self.finish()
        return await self.delete_truncated(segments)

    async def supersede(self, tx: TreeTransaction, first: int) -> None:
        """Truncate all existing segments, in the transaction that overwrites the stream.

        `first` is the number of the first new segment. The existing segments must be completed. Raises `Unsupported` if
        their format cannot be truncated.
        """
        mark = await self._mark()
        rewriting.overwrite(tx, self._paths, mark, await self._list.named(), first)

    async def _oldest(self, mark: Mark) -> dict[str, list[SegmentMetadata]]:
        """Return the segments by node name: at least those that are or must be truncated, and their successor."""
        named = await self._list.named(Focus(mark.before.segment, behind=ALL))
        if named and next(reversed(named.values()))[-1].truncation is TRUNCATED:  # Java truncates without the mark
            return await self._list.named()
        return named

    async def finish(self) -> DLSN:
        """Flag the segments before the stored truncation position as truncated; return where the stream now starts."""

        async def flag(tx: TreeTransaction) -> DLSN:
            mark = await self._mark()
            named = await self._oldest(mark)
            await rewriting.flag_truncated(tx, self._paths, mark, named)
            return issued(list(chain.from_iterable(named.values())), mark.before)

        return await transact(self._tree, flag)

    async def delete_truncated(self, only: Sequence[SegmentMetadata] | None = None) -> list[SegmentMetadata]:
        """Delete and return the fully truncated segments, except the newest completed one. If `only` is given, segments
        that are not in it are kept."""
        allowed = None if only is None else {segment.number for segment in only}
        gone: list[SegmentMetadata] = []
        previous_oldest = None

        async def delete(tx: TreeTransaction) -> None:
            nonlocal previous_oldest
            named = await self._oldest(await self._mark())
            listed = list(chain.from_iterable(named.values()))
            planned = list(takewhile(lambda segment: allowed is None or segment.number in allowed, deletable(listed)))
            if not planned:
                return
            tx.has_progressed = planned[0] != previous_oldest
            previous_oldest = planned[0]
            await self._prepare_deletion(planned, listed)
            mark = await self._record_deletion(planned[-1])
            await self._delete_oldest(tx, mark, named, len(planned), gone)

        await transact(self._tree, delete)
        return gone

    async def free(self) -> list[SegmentMetadata]:
        """Like `delete_truncated`, but also delete the newest completed segment's ledger if that is fully truncated."""
        await self.ensure_receipt()
        deleted = await self.delete_truncated()
        if (left := await self._list.refresh(focus=Focus(0))) and left[0].truncation is TRUNCATED:
            await self.delete_ledger_of(left[0])
        return deleted

    async def delete_ledger_of(self, newest: SegmentMetadata) -> None:
        """Delete a truncated segment's ledger, but keep its metadata, which is needed to number the next segment."""
        for segment in (listed := await self._list.refresh(focus=Focus(newest.number))):
            if segment.holds(newest) and segment.truncation is TRUNCATED:
                await self._prepare_deletion([segment], listed)
                await self._delete_ledger(segment)

    async def _prepare_deletion(self, doomed: Sequence[SegmentMetadata], listed: Sequence[SegmentMetadata]) -> None:
        await self._store_receipt(await self._mark(), doomed[-1].number)
        later = [each for each in listed if each.number > doomed[-1].number]

        async def preserve(tx: TreeTransaction) -> None:
            if self._preserve is not None and await self._preserve(tx, doomed, later):
                await require_incarnation(tx, self._paths, (await self._mark()).path)

        await transact(self._tree, preserve)

    async def _delete_ledger(self, segment: SegmentMetadata) -> None:
        if segment.stored_ledger_id is not None:
            await self._ledgers.delete(segment.stored_ledger_id, stores(segment))

    async def _delete_oldest(
        self,
        tx: TreeTransaction,
        mark: Mark,
        named: Mapping[str, list[SegmentMetadata]],
        count: int,
        gone: list[SegmentMetadata],
    ) -> None:
        """Delete the `count` oldest segments, and add each to `gone` once its metadata is removed."""
        for name, segments in named.items():
            deleted, kept = segments[:count], segments[count:]
            if not deleted:
                return
            for segment in deleted:
                await self._delete_ledger(segment)
            if kept:
                mark = await self._mark()
                if (await self._list.named(Focus(kept[0].number))).get(name) != segments:
                    raise Conflict(f"the page {self._paths.segment(name)} was compacted or truncated")
                rewriting.replace_with_pages(tx, self._paths, mark, [name], kept)
            else:
                rewriting.delete_record(tx, self._paths, mark, name)
            await tx.flush()
            gone += deleted
            count -= len(deleted)

    async def _dated(
        self, segments: Sequence[SegmentMetadata], max_age: float, seen_ms: int
    ) -> Sequence[SegmentMetadata]:
        """Return the segments with completion times that are safe for age-based retention. Also store when each segment
        was first seen completed, because that time is used if the writer's clock cannot be trusted."""

        async def change(mark: Mark) -> Mark:
            return replace(mark, seen=with_sighting(mark.seen, segments, seen_ms, max_age))

        return with_safe_times(segments, (await self._update_mark(change)).seen, seen_ms)

    async def completion_times(
        self, segments: Sequence[SegmentMetadata], min_lag: float, seen_ms: int
    ) -> dict[int, int]:
        """Return upper bounds of the segments' completion times by number, for compaction. Works like `_dated`."""

        async def change(mark: Mark) -> Mark:
            return replace(mark, seen_dirty=with_sighting(mark.seen_dirty, segments, seen_ms, min_lag))

        dated = with_safe_times(segments, (await self._update_mark(change)).seen_dirty, seen_ms)
        return {each.number: each.completed_ms for each in dated}

    async def apply(
        self,
        policy: RetentionPolicy,
        now_ms: int,
        latest_ms: Callable[[], int] | None = None,
        in_force: Callable[[], Awaitable[bool]] | None = None,
        decided: Callable[[Sequence[SegmentMetadata]], Awaitable[Sequence[SegmentMetadata]]] | None = None,
        *,
        covers_files: bool = False,
    ) -> Retained:
        """Truncate and delete the segments that have expired under a retention policy.

        - `now_ms`: a lower bound of the current time, in milliseconds since 1970.
        - `latest_ms`: returns an upper bound of the current time. If None, stored completion times are trusted.
        - `in_force`: called before deleting, to confirm that the policy still applies. If not, the segments are kept.
        - `decided`: cuts the expired segments before the first with an undecided transaction.
        - `covers_files`: offloaded copies expire too. Otherwise they stay, and so do later ledgers without a copy.
        """
        mark = await self._mark()
        if policy.mode is RetentionMode.NONE:
            return Retained(mark.before)
        gone, copied = await self._expired(policy, now_ms, mark.before, latest_ms, covers_files=covers_files)
        if decided is not None:  # only decided segments are offloaded, and a copy may have no ledger to read
            gone = [*gone[:copied], *await decided(gone[copied:])]
        if gone and in_force is not None and not await in_force():
            gone = []
        before = cut(policy, gone)
        begins = await (self.finish() if before is None else self._expire(gone, policy, now_ms, covers_files))
        deleted = await self.delete_truncated(gone)
        if before is not None and gone[-1].number not in {segment.number for segment in deleted}:
            await self.delete_ledger_of(gone[-1])
        if deleted:
            log.info(
                "stream %s: deleted segments %d to %d", self._paths.name, deleted[0].number, deleted[-1].last_number
            )
        return Retained(begins, deleted)

    async def _expire(
        self, gone: Sequence[SegmentMetadata], policy: RetentionPolicy, now_ms: int, covers_files: bool
    ) -> DLSN:
        """Truncate the stream after its expired segments, and return where its ledgers now start."""
        files = None if covers_files else self._files

        async def leaves_no_gap() -> bool:
            return files is None or len(await files.releasable(gone)) == len(gone)

        if files is not None:
            await files.prepare_release(gone)
        if live := [each for each in gone if each.truncation is not TRUNCATED]:
            self._log_expiry(live, policy, now_ms)  # first, so that no crash leaves a deletion unexplained
        return await self.truncate(gone[-1].following, discard=covers_files, frees=True, only_if=leaves_no_gap)

    async def _expired(
        self,
        policy: RetentionPolicy,
        now_ms: int,
        before: DLSN,
        latest_ms: Callable[[], int] | None,
        *,
        covers_files: bool,
    ) -> tuple[list[SegmentMetadata], int]:
        """Return the segments that may go, oldest first, and how many at their start are known to have a copy."""
        files = self._files if policy.mode is RetentionMode.AUTO else None
        unread = await self._protected(policy)
        stays = partial(_stays, policy, now_ms, unread, before)
        segments = await self._decisive(policy, stays)
        sizes = await self._sizes(segments, policy)
        copies: list[Offloaded] = []
        if files is not None and covers_files:
            copies = await files.oldest(None if _counts_all(policy) else stays)
            segments = with_copies(segments, {each.segment.number: each for each in copies})
            sizes |= {each.segment.ledger_id: each.bytes for each in copies}
        if policy.max_age is not None and latest_ms is not None:
            segments = await self._dated(segments, policy.max_age, latest_ms())
        gone = expired(segments, policy, now_ms, unread, sizes)
        if files is not None and not covers_files:
            gone = await files.releasable(gone)
        ledger_ids = {each.segment.ledger_id for each in copies}
        copied = takewhile(lambda each: each.ledger_id in ledger_ids or each.truncation is TRUNCATED, gone)
        return gone, len([*copied]) if copies else 0

    async def expiring(self, policy: RetentionPolicy, now_ms: int) -> list[SegmentMetadata]:
        """Return the retained segments that `apply` may delete now, by their stored times."""
        if policy.mode is not RetentionMode.AUTO:
            return []
        covers_files = self._files is not None and await self._files.choice() is OffloadedFiles.DELETE
        gone, _ = await self._expired(policy, now_ms, NOWHERE, None, covers_files=covers_files)
        return [each for each in gone if each.truncation is not TRUNCATED]

    async def awaiting_offload(self, policy: RetentionPolicy, now_ms: int) -> list[SegmentMetadata]:
        """Return the segments that have expired by their stored times, but stay until they have a file."""
        assert self._files is not None
        unread = await self._protected(policy)
        segments = await self._decisive(policy, partial(_stays, policy, now_ms, unread, NOWHERE))
        gone = expired(segments, policy, now_ms, unread, await self._sizes(segments, policy))
        return gone[len(await self._files.releasable(gone)) :]

    async def _protected(self, policy: RetentionPolicy) -> DLSN | None:
        return await self.unread() if policy.protect_subscriptions else None

    def _log_expiry(self, segments: Sequence[SegmentMetadata], policy: RetentionPolicy, now_ms: int) -> None:
        age, records = (now_ms - segments[-1].completed_ms) / 1000, sum(each.stored_records for each in segments)
        if policy.max_age is not None and age > policy.max_age:
            reason = f"they are at least {age:.0f} s old, and the limit is {policy.max_age:.0f} s"
        else:
            reason = "the stream exceeds its size limit"
        log.info(
            "stream %s: retention deletes segments %d to %d with %d records, because %s",
            *(self._paths.name, segments[0].number, segments[-1].last_number, records, reason),
        )

    async def _decisive(
        self, policy: RetentionPolicy, stays: Callable[[SegmentMetadata], bool]
    ) -> Sequence[SegmentMetadata]:
        """Return the segments from which to choose the expired ones. Unless the policy counts all bytes or segments,
        the oldest up to one that `stays` are enough, together with the newest."""
        ahead = 0
        while not _counts_all(policy):
            oldest = await self._list.refresh(focus=Focus(0, ahead=ahead))
            if not omits_newer(oldest):
                return oldest
            if policy.max_age is not None and not all(each.time_confirmed for each in oldest):
                break  # any later segment may bound their ages
            if any(map(stays, oldest)):
                newest = await self._list.refresh(focus=Focus(relist=False))
                return [*oldest, *(each for each in newest if each.number > oldest[-1].last_number)]
            ahead = 4 * ahead + 4
        return await self._list.refresh()

    async def _sizes(self, segments: Sequence[SegmentMetadata], policy: RetentionPolicy) -> dict[int, int]:
        """Return the sizes of the completed segments by ledger id, if the policy limits the size."""
        if policy.max_bytes is None:
            return {}
        return {
            each.ledger_id: await self._ledgers.size(each.ledger_id) if (size := each.counted_bytes) is None else size
            for each in segments
            if each.completed
        }

    async def unread(self) -> DLSN | None:
        """Return the lowest position that a subscriber has yet to read, or None if there are no subscribers.

        A subscriber without a stored position has yet to read everything.
        """
        listing = await self._tree.children(self._paths.subscribers, fresh=True)
        if listing is None or not listing.names:
            return None
        nodes = await self._tree.get_many([f"{self._paths.subscribers}/{name}" for name in listing.names])
        return min((_position(node.data) for node in nodes if node is not None), default=None)


def _counts_all(policy: RetentionPolicy) -> bool:
    return policy.max_bytes is not None or policy.min_segments > 0


def _stays(policy: RetentionPolicy, now_ms: int, unread: DLSN | None, before: DLSN, segment: SegmentMetadata) -> bool:
    """Return whether a segment stays, whatever the other segments are, under a policy that does not count all."""
    if policy.mode is RetentionMode.EXPLICIT and segment.truncation is not TRUNCATED:
        return segment.number > before.segment
    young = policy.max_age is not None and 0 <= now_ms - segment.completed_ms <= policy.max_age * 1000
    return young or (unread is not None and segment.last_number >= unread.segment)


def _position(data: bytes) -> DLSN:
    try:
        return DLSN.parse(data.decode("latin-1"))
    except SegmentFormatError:
        return LOWER_BOUND
