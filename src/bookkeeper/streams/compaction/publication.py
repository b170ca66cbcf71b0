"""Commits a compaction or a merge by pointing the segments' metadata to the new ledgers (spec streams §10.7, §10.8).

Each commit changes the version of the stream's truncation record. Every operation that rewrites the metadata of
completed segments checks that version, so concurrent operations cannot undo each other's changes.

Segments are committed oldest first. Once a segment is recorded as compacted, the older values of its keys are therefore
gone, and removing its tombstones later brings no deleted key back.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain

from ...client.writer import LedgerWriter
from ...errors import BookKeeperError, RecordTooLarge, StreamConflictError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import RecordTree
from ..catalog import paging
from ..catalog.compaction_ledgers import CompactionLedgers, Overtaken
from ..catalog.intents import RecordedLedgers
from ..catalog.rewriting import replace_with_compacted
from ..catalog.streams import LogRecords
from ..catalog.truncation_mark import Mark, load_mark, require_incarnation
from ..formats.label import Kind, Label, LedgerLabel, StreamLabel
from ..formats.segment import SegmentMetadata
from ..formats.truncation import marked
from ..ledgers import StreamLedgers
from ..reading.segment_list import retained
from ..segments.listing import CODEC, SegmentList

UNPUBLISHED = -1
"""The time of a segment's first compaction until it is published."""

MAX_EMPTIED_RUNS = 1000
"""The most runs of emptied segments in one label. Earlier labels have the older ones."""

Named = Mapping[str, list[SegmentMetadata]]


class Publication:
    """Creates the ledgers that a compaction writes, and switches the stream's segments over to them, provided that no
    other client has changed those segments meanwhile."""

    def __init__(
        self,
        tree: RecordTree,
        records: LogRecords,
        description: StreamLabel,
        ledgers: StreamLedgers,
        planned: Sequence[SegmentMetadata],
        latest_ms: Callable[[], int],
    ) -> None:
        """Prepare to commit compacted segments. `latest_ms` returns an upper bound of the current time."""
        self._tree = tree
        self._paths = records.paths
        self._mark_path = records.paths.truncation(records.incarnation)
        self._description = description
        self._ledgers = ledgers
        self._latest_ms = latest_ms
        self._tracked = CompactionLedgers(tree, self._paths, ledgers)
        self._list = SegmentList(tree, self._paths, CODEC)
        self._expected = {each.number: each for each in planned}
        self._drafts: dict[int, SegmentMetadata] = {}
        """The unpublished ledgers by id, and the segments that they copy."""
        self._emptied: deque[tuple[int, int]] = deque(maxlen=MAX_EMPTIED_RUNS)
        for each in planned:
            if each.stored_ledger_id is None:
                self._note_emptied(each)

    def _note_emptied(self, segment: SegmentMetadata) -> None:
        adjoins = self._emptied and self._emptied[-1][1] + 1 == segment.number
        self._emptied.append((self._emptied.pop()[0] if adjoins else segment.number, segment.last_number))

    async def _allow(self, tx: TreeTransaction) -> None:
        """Tie a transaction to this stream. Raises `Overtaken` if it is being deleted, or `StreamNotFoundError`."""
        await tx.prefetch([self._mark_path, self._paths.compaction])
        await require_incarnation(tx, self._paths, self._mark_path)
        await self._tracked.allow_compaction(tx)

    async def create_ledger(self, source: SegmentMetadata) -> LedgerWriter:
        """Create the ledger for the records of a segment that compaction keeps. Raises `Overtaken`, `RecordRefused`."""
        await transact(self._tree, self._allow)
        recorded = RecordedLedgers(self._tree, self._paths, self._ledgers)
        ledger = await recorded.create()
        self._drafts[ledger.id] = source
        now_ms = self._latest_ms()

        async def register(tx: TreeTransaction) -> None:
            await self._allow(tx)
            self._tracked.add_draft(tx, ledger.id, source, now_ms, recorded.link(ledger.id))

        try:
            await transact(self._tree, register)
        except BaseException:
            with suppress(BookKeeperError):  # its intent or draft record stays
                await recorded.close(ledger)
                await recorded.delete(ledger.id)
            raise
        return ledger

    async def label(self, copy: SegmentMetadata, ledger: LedgerWriter | None) -> SegmentMetadata:
        """End a complete copy's ledger with its label, and return the copy. Policies do not count the label's bytes."""
        if ledger is None:
            self._note_emptied(copy)
            return copy
        stream = self._description.with_segments(None, _dated(copy, self._latest_ms()))
        label = Label(Kind.COPY, self._paths.namespace, [stream], [LedgerLabel.of(ledger.metadata)])
        label = replace(label, emptied=[*self._emptied] or None)
        await ledger.append(label.as_entry(copy.last_txid, copy.records))
        return copy

    async def keep_alive(self) -> None:
        """Store a heartbeat for each ledger that this compaction has not yet committed, so that cleanup keeps it.
        Raises `Overtaken` if another client has already discarded such a ledger as abandoned."""
        for ledger_id, source in self._drafts.items():
            await self._tracked.keep_alive(ledger_id, source, self._latest_ms())

    async def give_up(self) -> None:
        """Delete the ledgers that this compaction wrote but did not commit. On failure, a later compaction does so."""
        with suppress(BookKeeperError):
            while self._drafts:
                await self._tracked.discard(self._drafts.popitem()[0])

    async def current(self) -> tuple[Mark, Named]:
        """Read the stream's current truncation position and its segments, grouped by metadata node. Raises `Overtaken`
        if another client has truncated or rewritten the segments being compacted."""
        mark = await load_mark(self._tree, self._paths)
        named = {name: marked(some, mark.before) for name, some in (await self._list.named()).items()}
        listed = retained(list(chain.from_iterable(named.values())))
        found = {each.number: each for each in listed if each.number in self._expected}
        if found:  # the older ones are truncated, so nothing depends on them
            self._expected = {number: each for number, each in self._expected.items() if number >= listed[0].number}
        if mark.path != self._mark_path or found != self._expected:
            raise Overtaken("it was truncated, or compacted by another client")
        return mark, named

    async def publish(
        self, segments: Sequence[SegmentMetadata], grace: float, check: Callable[[], Awaitable[None]]
    ) -> bool:
        """Replace segments' metadata with their rewritten versions, in one metadata transaction if they fit. `check` is
        awaited before each transaction, and may raise to prevent it. Return False if all were truncated instead."""

        async def replace_segments(tx: TreeTransaction) -> list[SegmentMetadata]:
            await self._tracked.allow_compaction(tx)
            mark, named = await self.current()
            retained_segments = [each for each in segments if each.number in self._expected]
            if not retained_segments:
                tx.discard()
                return []
            await check()
            now_ms = self._latest_ms()
            new = [_dated(each, now_ms) for each in retained_segments]
            self._store_pages(tx, mark, named, new)
            await self._track_ledgers(tx, new, now_ms, grace)
            return new

        try:
            published = await transact(self._tree, replace_segments)
        except RecordTooLarge:
            half = len(segments) // 2
            if not half:
                raise
            await self.publish(segments[:half], grace, check)
            return await self.publish(segments[half:], grace, check)
        except Overtaken:
            raise
        except StreamConflictError as error:
            raise Overtaken("it has too many concurrent truncations") from error

        for each in published:
            for old in self._replaced_by(each):
                del self._expected[old.number]
            self._expected[each.number] = each
        numbers = {each.number for each in published}
        self._drafts = {key: source for key, source in self._drafts.items() if source.number not in numbers}
        return bool(published)

    def _store_pages(self, tx: TreeTransaction, mark: Mark, named: Named, segments: Sequence[SegmentMetadata]) -> None:
        """Store compacted segments' metadata, with many segments per record (a page)."""
        new = {each.number: each for each in segments}
        first, last = min(new), new[max(new)].last_number
        old = {
            name: some
            for name, some in named.items()
            if some[0].number <= last and some[-1].last_number + _has_room(some) >= first
        }
        absorbed = {part.number for each in new.values() for part in self._replaced_by(each)[1:]}
        kept = [new.get(each.number, each) for each in chain.from_iterable(old.values()) if each.number not in absorbed]
        replace_with_compacted(tx, self._paths, mark, old, kept)

    def _replaced_by(self, segment: SegmentMetadata) -> list[SegmentMetadata]:
        parts = [self._expected[segment.number]]
        while parts[-1].last_number < segment.last_number:
            parts.append(self._expected[parts[-1].last_number + 1])
        return parts

    async def _track_ledgers(
        self, tx: TreeTransaction, segments: Sequence[SegmentMetadata], now_ms: int, grace: float
    ) -> None:
        """Record that the segments' new ledgers are in use, and schedule the deletion of their old ones."""
        moved = [each for each in segments if each.survivors != self._expected[each.number].survivors]
        new_ids = [each.stored_ledger_id for each in moved if each.stored_ledger_id is not None]
        await self._tracked.commit_drafts(tx, new_ids)
        old = [part for each in moved for part in self._replaced_by(each) if part.stored_ledger_id is not None]
        if old:
            self._tracked.add_replaced(tx, old, now_ms, grace)


def _has_room(page: Sequence[SegmentMetadata]) -> bool:
    return page[-1].cleaned is not None and page[-1].merged is None and len(page) < paging.PAGE_SEGMENTS


def _dated(segment: SegmentMetadata, now_ms: int) -> SegmentMetadata:
    if segment.cleaned is None or segment.cleaned.time_ms != UNPUBLISHED:
        return segment
    return replace(segment, cleaned=segment.cleaned._replace(time_ms=now_ms))
