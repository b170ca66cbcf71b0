"""Stores one stream's `Chain`: first the ledgers, then the segments, oldest first. Every step may be repeated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain as flatten

from ..errors import StreamStateError
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Check
from ..runtime.concurrency import gather_bounded
from ..streams.catalog import restores
from ..streams.catalog.compaction_ledgers import CompactionLedgers
from ..streams.catalog.offloads import decode_offloaded
from ..streams.catalog.pages import is_page
from ..streams.catalog.truncation_mark import NOWHERE
from ..streams.dlsn import DLSN
from ..streams.formats.label import Action
from ..streams.formats.segment import SegmentMetadata, Truncation
from ..streams.ledgers import is_unused, stores
from ..streams.policies.compaction import CompactionPolicy
from ..streams.reading.segment_list import retained
from ..streams.segments.listing import CODEC, SegmentList
from ..streams.segments.tags import ledger_ids
from ..streams.stream import Stream
from .baseline import Baseline, block_of
from .chain import SEGMENTS_AT_ONCE, Chain
from .ledgers import HeldLedgers
from .lineages import Lineage

SEGMENTS_PER_TRANSACTION = 20

LOOKAHEAD = 16
"""How many segments that lack replicas the check of a stream's start passes. Bookies collect at different times, so a
later ledger may be gone already."""


class Adoption:
    """Rolls one stream forward. `guard` fails a transaction once another client has finished the work."""

    def __init__(
        self, stream: Stream, lineage: Lineage, ledgers: HeldLedgers, guard: Check, baseline: Baseline
    ) -> None:
        self._stream = stream
        self._tree = stream.context.tree
        self._paths = stream.paths
        self._lineage = lineage
        self._ledgers = ledgers
        self._guard = guard
        self._list = SegmentList(self._tree, self._paths, CODEC)
        self._labels = {each.id: each for one in lineage.sightings for each in one.label.ledgers}
        offloads = (
            decode_offloaded(each.encode(), one.path) for one in lineage.sightings for each in one.stream.offloads
        )
        self._offloads = {each.segment.ledger_id: each for each in offloads}
        self._was_open = set(lineage.saved.open_ledgers if lineage.saved else ())
        self._cuts = [
            (block_of(each.label.ledger_id), each.label.decision.cut)
            for each in lineage.decided(Action.TRUNCATION)
            if each.label.decision and each.label.decision.cut and baseline.precedes(each.label.ledger_id, True)
        ]
        self.start = NOWHERE
        """The position to which receipts truncate the stream."""
        self.was_truncated = any(
            each.label.ledger_id >= baseline.first_id for each in lineage.decided(Action.TRUNCATION)
        )
        self.restored: list[SegmentMetadata] = []
        self.gaps: list[tuple[int, int]] = []
        self.unneeded: set[int] = set()
        """The ledgers of truncated segments."""
        self.unsettled: set[int] = set()
        """The ledgers that may hold records which the stream now lacks."""

    async def run(self) -> None:
        named = await self._list.named()
        stored = [*flatten.from_iterable(named.values())]
        chain = Chain(self._lineage, stored, self._ledgers, self._stream.context.runtime.wall_ms())
        await chain.build()
        self.start = max((_within(chain, block, cut.before) for block, cut in self._cuts), default=NOWHERE)
        self.unsettled |= chain.rivals
        await gather_bounded(lambda each: self._adopt_ledger(chain, each), chain.segments, SEGMENTS_AT_ONCE)
        for copy in self._offloads.values():
            await self._stream.offloads.add(copy)
        unchanged, last = set(stored), max((each.last_number for each in stored if each.completed), default=0)
        changed = [each for each in chain.segments if each not in unchanged]
        if any(each.survivors for each in changed):
            await restores.note_compacted(self._tree, self._paths)
        for segment in (each for each in changed if each.number <= last):
            await self._store([segment], await self._list.named())
        if appended := [each for each in changed if each.number > last]:
            named = named if len(appended) == len(changed) else await self._list.named()
            for some in _portions(appended):
                await self._store(some, named)
                named = {
                    name: each for name, each in named.items() if each[0].completed or each[0].number > some[-1].number
                }
        collected = await self._review_start(chain) or self._hidden_earlier(chain)
        await self._review(chain, changed)
        await self._truncate(chain, changed, collected)
        await self._free(chain, collected)

    def _is_cut(self, segment: SegmentMetadata) -> bool:
        """Return whether a receipt says that all records of a segment were truncated."""
        return segment.end <= self.start

    async def _adopt_ledger(self, chain: Chain, segment: SegmentMetadata) -> None:
        ledger_id = segment.stored_ledger_id
        if ledger_id is not None and chain.has_copies and retained([segment]) and await chain.is_readable(segment):
            await (await self._ledgers.get(ledger_id)).mark_if_incomplete()
        if ledger_id in self._was_open and await chain.is_gone(segment):  # readers would wait for its recovery
            await (await self._ledgers.get(segment.ledger_id)).delete(stores(segment))
        if ledger_id is None or not (ledger_id in chain.ends or (ledger_id in self._labels and retained([segment]))):
            return
        ledger = await self._ledgers.get(ledger_id)
        is_useless = self._is_cut(segment) and not await chain.is_readable(segment)  # bookies have begun to delete it
        if ledger.held and (ledger.stored or ledger_id in self._labels) and not is_useless:
            end = chain.ends.get(ledger_id, ledger.highest if segment.survivors else segment.last_entry)
            await ledger.adopt(self._labels.get(ledger_id), end)

    async def _store(self, segments: Sequence[SegmentMetadata], named: dict[str, list[SegmentMetadata]]) -> None:
        """Store consecutive segments in place of those with their numbers, and of any earlier open one, which no bookie
        holds."""
        paths, first, last = self._paths, segments[0].number, segments[-1].last_number
        records = await self._stream.context.logs.load(paths.name)
        extends = all(some[-1].last_number < last for some in named.values() if some[0].completed)
        old = {
            name: some
            for name, some in named.items()
            if (some[-1].last_number >= first or not some[0].completed) and some[0].number <= last
        }
        listed = [*flatten.from_iterable(old.values())]
        before = [each for each in listed if each.number < first and each.completed]
        new = [*before, *segments, *(each for each in listed if each.number > last)]
        used = {None, *(each.stored_ledger_id for each in new)}
        replaced = [each for each in listed if each.stored_ledger_id not in used]
        is_compacted = bool(segments[0].survivors)
        ledgers = self._stream.context.ledgers
        now_ms = ledgers.wall_ms()

        async def store(tx: TreeTransaction) -> None:
            restores.require_guard(tx, self._guard)
            restores.replace_segments(tx, paths, old, new, as_pages=is_compacted or any(map(is_page, old)))
            if replaced and is_compacted:
                tracked = CompactionLedgers(self._tree, paths, ledgers)
                tracked.add_replaced(tx, replaced, now_ms, CompactionPolicy().grace)
            if extends:
                restores.raise_counters(tx, records, newest=segments[-1])
            if records.allocation.value in used - {None}:
                restores.clear_allocation(tx, paths)

        await transact(self._tree, store)
        for each in () if segments[0].survivors else replaced:
            if each.ledger_id not in self.unsettled:
                await (await self._ledgers.get(each.ledger_id)).delete(is_unused)

    async def _review_start(self, chain: Chain) -> SegmentMetadata | None:
        """Note the gaps at the start that no receipt explains. Return the last segment up to which all ledgers were
        collected, as after a truncation by an older release. Lost ones stay, so that no reader skips them unawares."""
        collected, is_prefix, spare = None, True, LOOKAHEAD
        for each in retained(chain.segments):
            if each.stored_ledger_id is None or self._is_cut(each):
                continue
            if each.ledger_id not in self._offloads:
                if await chain.is_readable(each):
                    if not (spare and await (await self._ledgers.get(each.stored_ledger_id)).mark_if_incomplete()):
                        break
                    is_prefix, spare = False, spare - 1
                    continue
                self._add_gap(each.sequence_id, each.records)
                is_prefix = is_prefix and await chain.was_collected(each)
            collected = each if is_prefix else collected
        return collected

    def _hidden_earlier(self, chain: Chain) -> SegmentMetadata | None:
        """Like `_review_start`, for a start that an interrupted attempt has truncated already."""
        saved, kept = self._lineage.saved, retained(chain.segments)
        is_explained = self._cuts or self._offloads or any(each.label.overwrites for each in self._lineage.sightings)
        if is_explained or not (saved and saved.oldest and chain.segments):
            return None
        last, (number, _, offset) = chain.segments[-1], saved.oldest
        if kept and kept[0].number <= number:
            return None
        self._add_gap(offset, (kept[0].sequence_id if kept else last.sequence_id + last.records) - offset)
        return next((each for each in reversed(chain.segments) if each.truncation is Truncation.TRUNCATED), None)

    async def _review(self, chain: Chain, changed: Sequence[SegmentMetadata]) -> None:
        """Sort the segments that the backup lacks into restored ones and gaps."""
        saved, rewritten = self._lineage.saved.completed if self._lineage.saved else 0, set(changed)
        if not saved and chain.segments and self.start.segment < chain.segments[0].number:
            self._add_gap(0, chain.segments[0].sequence_id)
        for each in (each for each in chain.segments if each.last_number > saved or each in rewritten):
            if self._is_cut(each) and each.ledger_id not in self._offloads:
                self.unneeded.add(each.ledger_id)
            elif each.ledger_id in self._offloads or (
                chain.was_emptied(each) if each.stored_ledger_id is None else await chain.is_readable(each)
            ):
                self.restored.append(each)
            else:
                self.unsettled.add(each.ledger_id)
                self._add_gap(each.sequence_id, each.records)

    def _add_gap(self, first: int, count: int) -> None:
        if count > 0:
            last = first + count - 1
            touching = [each for each in self.gaps if each[0] <= last + 1 and first <= each[1] + 1]
            joined = min([first, *(each[0] for each in touching)]), max([last, *(each[1] for each in touching)])
            self.gaps = sorted({*self.gaps}.difference(touching) | {joined})

    async def _free(self, chain: Chain, collected: SegmentMetadata | None) -> None:
        """Delete the segments that were being deleted. Their ledgers would otherwise count as lost."""
        last = max([collected.number if collected else 0, *(cut.freed for _, cut in self._cuts)])
        if freed := [each for each in chain.segments if each.number <= last]:
            truncation = self._stream.truncation()
            with suppress(StreamStateError):  # its producers' state is unreadable, so a later truncation frees it
                await truncation.delete_truncated(freed)
                await truncation.delete_ledger_of(freed[-1])

    async def _truncate(
        self, chain: Chain, changed: Sequence[SegmentMetadata], collected: SegmentMetadata | None
    ) -> None:
        """Repeat truncations and overwrites."""
        truncation = self._stream.truncation()
        for block, cut in reversed(self._cuts):
            before = _within(chain, block, cut.before)
            offset = cut.offset if before == DLSN.parse(cut.before) else None
            await truncation.truncate(before, discard=False, offset=offset)
            await truncation.truncate(_within(chain, block, cut.discarded))
        starts = [each.first for each in changed if each.truncation is Truncation.PARTLY]
        starts += [collected.following] if collected else []
        if self._lineage.displaced and chain.segments and chain.segments[-1].transactional:
            starts.append(chain.segments[-1].following)  # it was deleted, and its last transactions have no outcome
        overwrites = [
            one.segments[0].number for one in self._lineage.sightings if one.label.overwrites and one.segments
        ]
        if overwrites:
            await restores.repeat_overwrite(self._tree, self._paths, overwrites[-1], self._guard)
        if starts or overwrites or any(each.survivors for each in changed):
            await truncation.truncate(max(starts, default=NOWHERE), discard=False)


def _within(chain: Chain, block: int, text: str) -> DLSN:
    """Return a receipt's position, but none beyond a segment whose number a later restore has given out again."""
    later = (DLSN(number, 0, 0) for number, each in ledger_ids(chain.segments) if block_of(each) > block)
    return min([DLSN.parse(text), *later])


def _portions(segments: Sequence[SegmentMetadata]) -> Iterator[list[SegmentMetadata]]:
    """Split segments into transactions. A copy gets its own, because it needs a page."""
    some: list[SegmentMetadata] = []
    for each in segments:
        if some and (len(some) == SEGMENTS_PER_TRANSACTION or each.survivors or some[0].survivors):
            yield some
            some = []
        some.append(each)
    yield some
