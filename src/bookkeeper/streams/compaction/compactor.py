"""One compaction of a stream, from the choice of segments to the deletion of old ledgers (spec streams §10.7).

1. **Choose** the completed segments that the policy and the subscribers allow (`choice`).
2. **Mark** their superseded records (`marking`).
3. **Copy** the survivors of each segment that loses records into a new ledger (`writing`).
4. **Publish** the new segment records by compare-and-set (`publication`).
5. **Delete** the ledgers whose grace period has ended, and those of crashed compactions (`ledgers`).

Merging (§10.8) has its own choice (`merge_choice`) and copy (`merging`), and shares steps 4 and 5. It runs first, so
that compaction rewrites few segments, and again for the segments that compaction has made small.

Readers notice nothing before step 4, so a compaction can be cancelled or lose a race at any point.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile

from ...client.cluster_clock import Reading
from ...client.writer import LedgerWriter
from ...errors import BKError, RecordRefused, Unsupported
from ...runtime.concurrency import gather_bounded
from ..catalog import paging
from ..catalog.compaction_ledgers import (
    DRAFT,
    REPLACED,
    CompactionLedgers,
    Overtaken,
    TrackingRecord,
    list_tracking_records,
)
from ..catalog.streams import LogRecords
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..errors import StreamEmptyError
from ..formats.keyed import is_tombstone
from ..formats.segment import FIRST_WITH_SEQUENCE, NO_LEDGER, Cleaned, SegmentMetadata, Survivors
from ..formats.transactions import stamp
from ..policies.compaction import CompactionPolicy
from ..policies.quorums import min_quorums_in
from ..reading.history import END, History
from ..reading.queries import last_record
from ..reading.segment_list import retained
from ..retention.merge_choice import BUDGET_SHARE, MergeChoice, MergeRule, Run, mergeable, unmeasured
from ..retention.policies import LAST_GRACE
from ..retention.truncation import Truncation
from ..settings import policy_of
from .choice import Choice
from .marking import Superseded, groups
from .merging import merge
from .publication import UNPUBLISHED, Publication
from .source import Pause, Source
from .writing import SurvivorWriter

log = logging.getLogger(__name__)

MEMORY = 128 << 20
"""The default size of the table of keys."""

PUBLISH_SEGMENTS = 50
PUBLISH_BYTES = 256 << 20
"""A long compaction publishes after this much work, which bounds its transactions and what a crash wastes."""

MAX_WAITING = 1000
"""With more publications in their grace period, compactions are spaced out so that their list stays short."""

MAX_DOUBT_MS = 86_400_000
"""Compaction waits while the time is less certain, since tombstones and old ledgers would stay that much longer."""

KEEP_ALIVE_SECONDS = 60.0
RETRY_SECONDS = 60.0
CONCURRENT_LEDGERS = 16


@dataclass(slots=True)
class Compacted:
    """The result of compacting a stream."""

    segments: int = 0
    """The number of segments that were compacted for the first time, or lost further records."""
    removed: int = 0
    """The number of records that were removed, including the truncated ones of rewritten segments."""
    bytes_read: int = 0
    """The bytes read from ledgers, in all passes."""
    bytes_written: int = 0
    """The bytes in one copy of the published ledgers."""
    passes: int = 0
    """How often the table of keys was filled."""
    deleted: Sequence[int] = ()
    """The ids of the replaced and abandoned ledgers that were deleted."""
    due_in: float = math.inf
    """Seconds until more work is due without further appends; 0 if a subscriber or another client held it up."""
    merged: int = 0
    """The number of segments that merging has replaced with fewer."""
    bytes_merged: int = 0
    """The bytes in one copy of the ledgers that merging has published."""


class Compactor:
    """Compacts a stream once. `Stream.compact` describes the arguments."""

    def __init__(
        self,
        context: NamespaceContext,
        records: LogRecords,
        history: History,
        in_force: Callable[[], Awaitable[bool]] | None,
        memory: int,
        pause: Pause | None,
    ) -> None:
        self._context = context
        self._records = records
        self._paths = records.paths
        self._history = history
        self._in_force = in_force
        self._memory = memory
        self._pause = pause
        self._settings = context.settings(self._paths.name)
        self._truncation = Truncation(context.tree, self._paths, context.ledgers, records.incarnation)
        self._result = Compacted()
        self._clock = Reading(0, 0, False)
        self._started = self._kept_alive = context.runtime.now()
        self._sizes: dict[int, int] = {}
        """The bytes of each segment that is being compacted for the first time, by number."""
        self._cleaned_bytes = 0
        """The part of these that was published."""
        self._ledger_sizes: dict[int, int] = {}
        self._high_priority = False
        """Whether it writes to full bookies. Only a requested compaction that frees its sources at once may."""

    def _earliest_ms(self) -> int:
        return self._clock.earliest + int((self._context.runtime.now() - self._started) * 1000)

    def _latest_ms(self) -> int:
        return self._earliest_ms() + self._clock.latest - self._clock.earliest

    def _due(self, seconds: float) -> None:
        self._result.due_in = min(self._result.due_in, seconds)

    async def run(self, policy: CompactionPolicy | None, orphan_grace: float, *, force: bool) -> Compacted:
        """Compact and merge the stream if that is due, and delete the ledgers that are no longer needed."""
        context, rule = self._context, await self._settings.merge_rule(policy)
        grace = policy.grace if policy is not None else None if rule is None else rule.policy.grace
        leftovers = await list_tracking_records(context.tree, self._paths)
        if grace is None and not leftovers:
            return self._result
        if await context.client.context.driver.gc_suspended():  # the restored policy and leftovers may be outdated
            return Compacted(due_in=RETRY_SECONDS)
        if grace is None and isinstance(last := (await self._settings.own()).get(LAST_GRACE), int | float):
            grace = last
        if (now := await context.ledgers.clock.read(fresh=True)) is None or now.latest - now.earliest > MAX_DOUBT_MS:
            log.warning("stream %s: too few machines confirm the time, so it is not compacted now", self._paths.name)
            return Compacted(due_in=0.0)
        self._clock, self._started = now, context.runtime.now()
        waiting = await self._collect(leftovers, grace, orphan_grace)  # first, since the bookies may be full
        if grace is not None and (policy is not None or rule is not None):
            times = [each.time for each in leftovers if each.kind == REPLACED]
            wait = grace / MAX_WAITING - (now.earliest - max(times)) / 1000 if len(times) > MAX_WAITING else 0
            if wait > 0 and not force:
                self._due(wait)
            elif await self._rewrite(policy, rule, grace, force):
                waiting = await self._collect(
                    await list_tracking_records(context.tree, self._paths), grace, orphan_grace
                )
        self._due(waiting)
        return self._result

    async def _rewrite(
        self, policy: CompactionPolicy | None, rule: MergeRule | None, grace: float, force: bool
    ) -> bool:
        """Do the merges and the compaction that are due. Return whether there were any."""
        self._high_priority = force and not grace
        merged = rule is not None and await self._merge_if_due(rule, grace, 0)
        if policy is None or not await self._compact_if_due(policy, force):
            return merged
        if rule is not None:
            await self._merge_if_due(rule, grace, self._cleaned_bytes * BUDGET_SHARE)
        return True

    async def _collect(self, records: Sequence[TrackingRecord], grace: float | None, orphan_grace: float) -> float:
        """Delete compaction's leftover ledgers whose grace period is over. Return the seconds until more are due."""
        if not records:
            return math.inf
        segments = await self._history.segments()  # also proves that the records are not a later stream's
        if grace is not None and self._in_force is not None and not await self._in_force():
            return 0.0
        leftovers, waiting = CompactionLedgers(self._context.tree, self._paths, self._context.ledgers), math.inf
        for record in records:
            if record.kind == DRAFT:
                left = await leftovers.draft_seconds_left(record, segments, self._earliest_ms(), orphan_grace)
            else:
                left = record.seconds_left(self._earliest_ms(), grace)
            if left > 0:
                waiting = min(waiting, left)
            else:
                await leftovers.delete(record, segments)
        self._result.deleted = (*self._result.deleted, *leftovers.deleted)
        if leftovers.deleted and segments and segments[-1].transactional:
            await self._prune_aborted(segments)
        return waiting

    async def _prune_aborted(self, segments: Sequence[SegmentMetadata]) -> None:
        """Delete the index of the aborted records that no ledger has any more, not even a replaced one."""
        leftovers = await list_tracking_records(self._context.tree, self._paths)
        oldest = min((each.time for each in leftovers if each.kind == REPLACED), default=math.inf)
        for last in [*takewhile(lambda each: each.cleaned and each.cleaned.time_ms < oldest, retained(segments))][-1:]:
            await self._history.decisions.index.prune(stamp(last, last.sequence_id + last.records))

    async def _choose(self, policy: CompactionPolicy) -> Choice:
        segments, unread = await self._history.segments(), await self._truncation.unread()
        if len(decided := await self._history.decided(segments)) < len(segments):
            unread = min(unread or END, DLSN(segments[len(decided)].number, 0, 0))
        lag = policy.min_lag
        completed = await self._truncation.completion_times(segments, lag, self._latest_ms()) if lag else {}
        return Choice(segments, policy, self._earliest_ms(), unread, await self._final_tombstone(segments), completed)

    async def _final_tombstone(self, segments: Sequence[SegmentMetadata]) -> int | None:
        """Return the number of the clean segment whose last record is a tombstone that no record follows, if any."""
        for segment in reversed(retained(segments)):
            if not segment.completed:
                continue
            if segment.stored_records and (segment.cleaned is None or not segment.cleaned.tombstones):
                return None
            if segment.stored_records:
                with suppress(StreamEmptyError):
                    last = await last_record(self._history)
                    return segment.number if last.position < segment.end and is_tombstone(last.payload) else None
        return None

    async def _size(self, segment: SegmentMetadata) -> tuple[int, int]:
        return segment.number, await self._context.ledgers.size_of(segment)

    async def _measure(self, segment: SegmentMetadata) -> None:
        if segment.ledger_id not in self._ledger_sizes and (size := await self._context.ledgers.size_of(segment)):
            self._ledger_sizes[segment.ledger_id] = size  # a missing ledger must not keep the others from merging

    async def _merge_if_due(self, rule: MergeRule, grace: float, budget: float) -> bool:
        """Merge until nothing is due, and return whether anything was. Clean segments may use `budget` bytes."""
        was_due = False
        while (
            len(candidates := mergeable(await self._history.decided((await self._history.store.load()).segments))) > 1
        ):
            if not was_due and await self._settings.is_offloaded():
                break
            await gather_bounded(self._measure, unmeasured(candidates), CONCURRENT_LEDGERS)
            choice = MergeChoice(candidates, rule, self._ledger_sizes)
            if runs := choice.within(budget) if budget > 0 else []:
                budget, level = budget - sum(choice.size(each) for run in runs for each in run), 0
            else:
                runs, level = choice.by_count()
            if not runs:
                break
            was_due = True
            try:
                await self._merge(runs, level, rule, grace)
            except (Overtaken, RecordRefused) as error:
                log.info("stream %s: merging is postponed: %s", self._paths.name, error)
                self._due(0.0)
                break
        return was_due

    async def _merge(self, runs: Sequence[Run], level: int, rule: MergeRule, grace: float) -> None:
        async def check() -> None:
            if await self._settings.is_offloaded() or await self._settings.merge_rule(rule.compaction) != rule:
                raise Overtaken("it was offloaded, or its policy has changed")
            if self._in_force is not None and not await self._in_force():
                raise Overtaken("its policy has changed")

        await check()
        async with self._publishing([each for run in runs for each in run]) as (publication, source):
            for run in runs:
                merged = await merge(run, level, source, publication, self._context.ledgers, self._context.runtime)
                if not await publication.publish([merged], grace, check):
                    raise Overtaken("it was truncated")
                self._result.merged += len(run)
                self._result.bytes_merged += merged.stored_bytes or 0
                log.info("stream %s: merged segments %d to %d", self._paths.name, merged.number, merged.last_number)

    async def _compact_if_due(self, policy: CompactionPolicy, force: bool) -> bool:
        choice = await self._choose(policy)
        sizes = dict(await gather_bounded(self._size, choice.dirty, CONCURRENT_LEDGERS))
        self._sizes = sizes if force or choice.is_due(sum(sizes.values())) else {}
        if not (self._sizes or choice.expired):
            self._due(choice.due_in)
            return False
        try:
            await self._compact(choice, choice.dirty if self._sizes else (), policy.grace)
        except (Overtaken, RecordRefused) as error:
            log.info("stream %s: compaction is postponed: %s", self._paths.name, error)
            self._due(0.0)
        if removed := self._result.removed:
            log.info("stream %s: compaction removed %d records", self._paths.name, removed)
        after = await self._choose(policy)
        self._due(0.0 if after.dirty and after.dirty != choice.dirty else after.due_in)
        return True

    async def _compact(self, choice: Choice, dirty: Sequence[SegmentMetadata], grace: float) -> None:
        planned, name = [*choice.clean, *dirty], self._paths.name
        await self._settings.check_compactable()
        if old := [each.number for each in planned if each.version < FIRST_WITH_SEQUENCE]:
            raise Unsupported(f"cannot compact stream {name}: segment {old[-1]} has an old format; truncate it first")
        async with self._publishing(planned) as (publication, source):
            for group in groups(planned):
                superseded = Superseded(source, group)
                await superseded.find(dirty, self._memory)
                self._result.passes += superseded.passes
                clean = partial(self._clean, choice, source, superseded, publication)
                await self._clean_all(group, source, clean, publication, grace)

    @asynccontextmanager
    async def _publishing(self, planned: Sequence[SegmentMetadata]) -> AsyncIterator[tuple[Publication, Source]]:
        """Prepare to rewrite segments, and discard the unpublished ledgers if that fails."""
        await self._truncation.finish()
        stream = await self._settings.describe(self._records)
        minimum = min_quorums_in(stream.settings)
        ledgers = self._context.ledgers_for(policy_of(stream), minimum).prioritised(self._high_priority)
        publication = Publication(self._context.tree, self._records, stream, ledgers, planned, self._latest_ms)
        source = Source(self._history, partial(self._step, publication))
        try:
            yield publication, source
        except Exception as error:
            await publication.give_up()
            if isinstance(error, BKError):
                await publication.current()  # a ledger that another client has deleted is no failure
            raise
        finally:
            self._result.bytes_read += source.bytes_read

    async def _step(self, publication: Publication, size: int) -> None:
        await (asyncio.sleep(0) if self._pause is None else self._pause(size))
        if (now := self._context.runtime.now()) >= self._kept_alive + KEEP_ALIVE_SECONDS:
            self._kept_alive = now
            await publication.keep_alive()

    async def _clean_all(
        self,
        segments: Sequence[SegmentMetadata],
        source: Source,
        clean: Callable[[SegmentMetadata], Awaitable[SegmentMetadata]],
        publication: Publication,
        grace: float,
    ) -> None:
        """Compact each segment with `clean`, oldest first, and commit the results to the metadata store in batches."""
        ready: list[SegmentMetadata] = []
        removed = written = 0
        for old in segments:
            new = old
            async with source.unless_truncated(old):
                new = await clean(old)
            if new != old:
                ready.append(new)
                removed += old.stored_records - new.stored_records
                written += new.cleaned.bytes if new.cleaned and new.survivors != old.survivors else 0
            full = len(ready) >= PUBLISH_SEGMENTS or written >= PUBLISH_BYTES
            full = full or self._context.runtime.buggify("compaction publishes early", 0.5)
            if ready and (full or old is segments[-1] or old.number - ready[0].number >= paging.PAGE_SEGMENTS):
                await publication.publish(ready, grace, partial(self._check_allowed, ready[-1]))
                self._result.segments += len(ready)
                self._cleaned_bytes += sum(self._sizes.get(each.number, 0) for each in ready)
                self._result.removed += removed
                self._result.bytes_written += written
                ready, removed, written = [], 0, 0

    async def _check_allowed(self, newest: SegmentMetadata) -> None:
        await self._settings.check_compactable()
        if self._in_force is not None and not await self._in_force():
            raise Overtaken("its policy has changed")
        if (unread := await self._truncation.unread()) is not None and unread < newest.end:
            raise Overtaken("a subscriber has yet to read the records")

    async def _clean(
        self, choice: Choice, source: Source, superseded: Superseded, publication: Publication, segment: SegmentMetadata
    ) -> SegmentMetadata:
        """Compact one segment and return its new metadata. The ledger is rewritten only if it has data to remove."""
        number, cleaned, count = segment.number, segment.cleaned, superseded.count(segment)
        if number in self._sizes:
            cleaned = Cleaned(UNPUBLISHED, superseded.tombstones[number], self._sizes[number])
        assert cleaned is not None
        expired, has_state = number in choice.expired, number == choice.producer_state
        obsolete = not (segment.stored_records or has_state or segment.stored_ledger_id is None)
        if not (count or expired or obsolete):
            return segment if cleaned == segment.cleaned else replace(segment, cleaned=cleaned)
        final = segment.stored_records - 1 if number == choice.final_tombstone else None
        async with AsyncExitStack() as opened:

            async def create() -> LedgerWriter:
                return await opened.enter_async_context(await publication.create_ledger(segment))

            writer = SurvivorWriter(create, source.encode_alike, self._context.runtime)
            if count < segment.stored_records:
                async with aclosing(source.blocks(segment)) as blocks:
                    async for block in blocks:
                        wanted = superseded.survivors(segment, block)
                        if expired:
                            rows = enumerate(zip(wanted, block.records.payloads, strict=True), block.before)
                            wanted = [kept and (at == final or not is_tombstone(data)) for at, (kept, data) in rows]
                        await writer.add(block, wanted)
            await writer.finish(await source.producer_state(segment) if has_state else ())
            cleaned = Cleaned(cleaned.time_ms, writer.tombstones, writer.bytes)
            copy = replace(segment, cleaned=cleaned, survivors=await self._survivors(segment, writer))
            return await publication.label(copy, writer.ledger)

    async def _survivors(self, segment: SegmentMetadata, writer: SurvivorWriter) -> Survivors:
        if segment.survivors is None:
            entries = (await self._context.ledgers.metadata(segment.ledger_id)).last_entry_id + 1
        else:
            entries = segment.survivors.entries
        ledger_id, first = NO_LEDGER if writer.ledger is None else writer.ledger.id, segment.first
        truncated = await self._history.cursor(segment).records_before(first)
        return Survivors(ledger_id, writer.blocks, writer.records, entries, *segment.address(first), truncated)
