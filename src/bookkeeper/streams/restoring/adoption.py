"""Stores one stream's `Chain`: first the ledgers, then the segments, oldest first. Every step may be repeated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain as flatten

from ...errors import RecordExists
from ...metadata.tree import Check, Create, Delete, Operation, Write
from ...metadata.walking import gather_bounded
from ..compaction.ledgers import Leftovers
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata, Truncation, encode_segment
from ..names.namespaces import NamespaceSettings
from ..names.pages import is_page
from ..names.paths import completed_name, encode_number
from ..names.segments import CODEC, SegmentList
from ..policies.compaction import CompactionPolicy
from ..reading.segment_list import retained
from ..retention import policies
from ..retention.mark import load_mark
from ..retention.offloaded import decode_offloaded
from ..retention.paging import create_pages
from ..rows.schema import SCHEMA
from ..segments.ledgers import is_unused, stores
from ..settings import schema_in
from ..stream import Stream
from .chain import SEGMENTS_AT_ONCE, Chain
from .ledgers import HeldLedgers
from .lineages import Lineage

SEGMENTS_PER_TRANSACTION = 20


class Adoption:
    """Rolls one stream forward. `guard` fails a transaction once another client has finished the work."""

    def __init__(self, stream: Stream, lineage: Lineage, ledgers: HeldLedgers, guard: Check) -> None:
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
        self.restored: list[SegmentMetadata] = []
        self.gaps: list[tuple[int, int]] = []
        self.unsettled: set[int] = set()
        """The ledgers that may hold records which the stream now lacks."""

    async def run(self) -> None:
        named = await self._list.named()
        stored = [*flatten.from_iterable(named.values())]
        chain = Chain(self._lineage, stored, self._ledgers, self._stream.context.runtime.wall_ms())
        await chain.build()
        self.unsettled |= chain.rivals
        await gather_bounded(lambda each: self._adopt_ledger(chain, each), chain.segments, SEGMENTS_AT_ONCE)
        for copy in self._offloads.values():
            await self._stream.offloads.add(copy)
        unchanged, last = set(stored), max((each.last_number for each in stored if each.completed), default=0)
        changed = [each for each in chain.segments if each not in unchanged]
        if any(each.survivors for each in changed):
            await self._tree.make(self._paths.compaction)
        for segment in (each for each in changed if each.number <= last):
            await self._store([segment], await self._list.named())
        if appended := [each for each in changed if each.number > last]:
            named = named if len(appended) == len(changed) else await self._list.named()
            for some in _portions(appended):
                await self._store(some, named)
                named = {
                    name: each for name, each in named.items() if each[0].completed or each[0].number > some[-1].number
                }
        await self._review(chain, changed)
        await self._truncate(chain, changed)

    async def _adopt_ledger(self, chain: Chain, segment: SegmentMetadata) -> None:
        ledger_id = segment.stored_ledger_id
        if ledger_id is not None and chain.has_copies and retained([segment]) and await chain.is_readable(segment):
            await (await self._ledgers.get(ledger_id)).mark_if_incomplete()
        if ledger_id in self._was_open and await chain.is_gone(segment):  # readers would wait for its recovery
            await self._stream.context.ledgers.delete(segment.ledger_id, stores(segment))
        if ledger_id is None or not (ledger_id in chain.ends or (ledger_id in self._labels and retained([segment]))):
            return
        ledger = await self._ledgers.get(ledger_id)
        if ledger.held and (ledger.stored or ledger_id in self._labels):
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
        changes: list[Operation] = [self._guard, *(Delete(paths.segment(name)) for name in old)]
        if any(map(is_page, old)) or segments[0].survivors:
            changes += create_pages(paths, new)
        else:
            changes += [Create(paths.segment(completed_name(each.number)), encode_segment(each)) for each in new]
        used = {None, *(each.stored_ledger_id for each in new)}
        replaced = [each for each in listed if each.stored_ledger_id not in used]
        if replaced and segments[0].survivors:
            leftovers, ledgers = (
                Leftovers(self._tree, paths, self._stream.context.ledgers),
                self._stream.context.ledgers,
            )
            changes.append(leftovers.replaced(replaced, ledgers.wall_ms(), CompactionPolicy().grace))
        if extends:
            changes += [
                Write(paths.segments, encode_number(max(last, records.max_segment.value)), records.max_segment.version),
                Write(paths.max_txid, encode_number(max(segments[-1].last_txid, records.max_txid.value))),
            ]
        if records.allocation.value in used - {None}:
            changes.append(Write(paths.allocation, b""))
        await self._tree.commit(changes)
        for each in () if segments[0].survivors else replaced:
            if each.ledger_id not in self.unsettled:
                await self._stream.context.ledgers.delete(each.ledger_id, is_unused)

    async def _review(self, chain: Chain, changed: Sequence[SegmentMetadata]) -> None:
        """Sort the segments that the backup lacks into restored ones and gaps."""
        saved, rewritten = self._lineage.saved.completed if self._lineage.saved else 0, set(changed)
        if not saved and chain.segments and chain.segments[0].sequence_id > 0:
            self.gaps.append((0, chain.segments[0].sequence_id - 1))
        for each in (each for each in chain.segments if each.last_number > saved or each in rewritten):
            if each.ledger_id in self._offloads or (
                chain.was_emptied(each) if each.stored_ledger_id is None else await chain.is_readable(each)
            ):
                self.restored.append(each)
                continue
            self.unsettled.add(each.ledger_id)
            if each.records:
                adjoins = self.gaps and self.gaps[-1][1] + 1 == each.sequence_id
                self.gaps.append(
                    (self.gaps.pop()[0] if adjoins else each.sequence_id, each.sequence_id + each.records - 1)
                )

    async def _truncate(self, chain: Chain, changed: Sequence[SegmentMetadata]) -> None:
        """Repeat overwrites, and hide the deleted segments at the start, which would stop every reader."""
        starts = [each.first for each in changed if each.truncation is Truncation.PARTLY]
        for each in retained(chain.segments) if self.unsettled or self._offloads else ():
            if each.ledger_id not in self._offloads and not await chain.is_gone(each):
                break
            starts.append(each.following)
        if self._lineage.displaced and chain.segments and chain.segments[-1].transactional:
            starts.append(chain.segments[-1].following)  # it was deleted, and its last transactions have no outcome
        overwrites = [
            one.segments[0].number for one in self._lineage.sightings if one.label.overwrites and one.segments
        ]
        if overwrites and (mark := await load_mark(self._tree, self._paths)).superseded < overwrites[-1]:
            await self._tree.commit([self._guard, mark.overwritten(overwrites[-1])])
        if starts or overwrites or any(each.survivors for each in changed):
            await self._stream.truncation().truncate(max(starts, default=DLSN(0, 0, 0)), discard=False)


def _portions(segments: Sequence[SegmentMetadata]) -> Iterator[list[SegmentMetadata]]:
    """Split segments into transactions. A copy gets its own, because it needs a page."""
    some: list[SegmentMetadata] = []
    for each in segments:
        if some and (len(some) == SEGMENTS_PER_TRANSACTION or each.survivors or some[0].survivors):
            yield some
            some = []
        some.append(each)
    yield some


async def prepare_stream(context: NamespaceContext, lineage: Lineage) -> Stream:
    """Create a new stream with its labelled settings. An old one gets only those that its records need."""
    name = lineage.home
    if lineage.saved is None:
        await context.logs.create(name, exist_ok=True)
    stream = await Stream.load(context, name)
    if not lineage.sightings:
        return stream
    newest, own = lineage.sightings[-1].stream, await stream.settings.own()
    wanted = dict(own if own and (lineage.saved or stream.records.max_segment.value) else newest.settings)
    if policies.CODEC in newest.settings:
        wanted.setdefault(policies.CODEC, newest.settings[policies.CODEC])
    distinct = {str(each.get(SCHEMA)): each for each in (own, *(one.stream.settings for one in lineage.sightings))}
    if schemas := [*filter(None, map(schema_in, distinct.values()))]:
        wanted[SCHEMA] = max(schemas, key=lambda each: len(each.versions)).to_json()
    if wanted != own:
        await NamespaceSettings(context.tree, context.path).put(wanted, stream=name)
    if lineage.topic_mark is not None and stream.records.topic_mark is None:
        with suppress(RecordExists):
            await context.tree.create(stream.paths.topic, lineage.topic_mark.encode("latin-1"))
    return stream
