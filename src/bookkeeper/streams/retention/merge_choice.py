"""Chooses the consecutive segments to merge, and computes the metadata of the result (spec streams §10.8). No I/O.

Small segments merge in two rounds: `min_segments` of them into one of level 1, and half as many again of those into one
of level 2, which is final. A *run* of segments that has reached a limit cannot grow, and merges at once. So these
rounds copy a record at most twice. After a compaction, clean segments also merge within a budget, at any level.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, takewhile

from ...metadata.stores.id_blocks import BLOCK_BITS
from ..formats.members import Member, encode_members
from ..formats.segment import (
    FIRST_WITH_SEQUENCE,
    MAX_RECORDS,
    PRODUCER_STATE,
    TAGGED,
    TIME_CONFIRMED,
    Cleaned,
    Merged,
    SegmentMetadata,
    Survivors,
    Truncation,
    has_bounded_times,
)
from ..policies.compaction import DAY, CompactionPolicy, MergingPolicy
from .choice import RetentionPolicy

MAX_MEMBERS = 8192
"""Bounds the table in a merged segment's metadata to about 100 KB."""

MAX_PARTS = 256
"""The segments that one metadata transaction replaces."""

MAX_SPAN = 30 * DAY
"""The longest time between the completions of a merged segment's members. It bounds the delay of a retention policy
that is set after the merge."""

DELAY_SHARE = 0.1
"""The share of a retention limit, or of `delete_retention`, by which merging may delay a deletion."""

SMALL_SHARE = 0.25
"""A segment is small below this share of the size limit."""

BUDGET_SHARE = 0.75
"""The share of the bytes that a compaction has just cleaned which merging may copy in addition to its two rounds."""

Run = list[SegmentMetadata]


@dataclass(frozen=True, slots=True)
class MergeRule:
    """A stream's merging policy, narrowed by its retention and compaction policies."""

    policy: MergingPolicy
    max_bytes: float
    max_span: float
    compaction: CompactionPolicy | None = None

    @classmethod
    def of(
        cls, policy: MergingPolicy, compaction: CompactionPolicy | None, *retention: RetentionPolicy | None
    ) -> MergeRule:
        ages = [each.max_age * DELAY_SHARE for each in retention if each and each.max_age is not None]
        sizes = [each.max_bytes * DELAY_SHARE for each in retention if each and each.max_bytes is not None]
        return cls(policy, min([policy.segment_bytes, *sizes]), min([MAX_SPAN, *ages]), compaction)


def level_of(segment: SegmentMetadata) -> int:
    return 0 if segment.merged is None else segment.merged.level


def _first_completed_ms(segment: SegmentMetadata) -> int:
    return segment.completed_ms if segment.merged is None else segment.merged.first_completed_ms


def mergeable(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the segments that may be merged if they are small.

    Writers identify the newest completed segment by its record, and brokers read their producers' state from the newest
    one of a broker, so these two stay. So does one that was cut short, which reveals the positions beyond the cut.
    """
    completed = list(takewhile(lambda each: each.completed, segments))
    with_state = max((each.number for each in completed if each.status & PRODUCER_STATE), default=0)
    return [
        each
        for each in completed[:-1]
        if each.truncation is Truncation.ACTIVE
        and each.version >= FIRST_WITH_SEQUENCE
        and min(each.sequence_id, each.last_entry) >= 0
        and each.number != with_state
        and not each.is_cut_short
    ]


def unmeasured(candidates: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the candidates whose size must be read from their ledgers. Those before a merged segment were passed over
    as too large, and are not read again."""
    recent = takewhile(lambda each: each.merged is None, reversed(candidates))
    return [each for each in recent if each.stored_bytes is None][::-1]


class MergeChoice:
    """The runs of segments that are due to be merged."""

    def __init__(self, candidates: Sequence[SegmentMetadata], rule: MergeRule, sizes: Mapping[int, int]) -> None:
        """`candidates` come from `mergeable`. `sizes` has the bytes of the `unmeasured` ones, by ledger id."""
        self._candidates = candidates
        self._rule = rule
        self._sizes = sizes

    def size(self, segment: SegmentMetadata) -> float:
        return self._sizes.get(segment.ledger_id, math.inf) if segment.stored_bytes is None else segment.stored_bytes

    def by_count(self) -> tuple[list[Run], int]:
        """Return the runs of the first round that has any due, and the level of the resulting segments."""
        first = self._rule.policy.min_segments
        for level, least in enumerate((first, first * 3 // 2)):
            due = [
                run
                for run, is_full in self._runs(self._candidates, level)
                if len(run) > 1 and (is_full or sum(level_of(each) == level for each in run) >= least)
            ]
            if due:
                return due, level + 1
        return [], 0

    def within(self, budget: float) -> list[Run]:
        """Return runs of the newest clean segments that have at most `budget` bytes in all."""
        clean = [each for each in self._candidates if each.cleaned is not None]
        count = sum(total <= budget for total in accumulate(map(self.size, reversed(clean))))
        least = max(self._rule.policy.min_segments // 8, 2)
        return [run for run, _ in self._runs(clean[len(clean) - count :], math.inf) if len(run) >= least]

    def _runs(self, segments: Sequence[SegmentMetadata], level: float) -> Iterator[tuple[Run, bool]]:
        """Yield the longest runs of segments up to a level, oldest first, each with whether it can never grow."""
        run = _Growing(self._rule)
        for segment in segments:
            size, takes_part = self.size(segment), level_of(segment) <= level
            is_small = size < self._rule.max_bytes * SMALL_SHARE
            if run.parts:
                adjacent = segment.number == run.parts[-1].last_number + 1
                fits = is_small and run.fits(segment, size)
                if not (adjacent and fits and takes_part and run.matches(segment)):
                    yield run.parts, adjacent and not fits
                    run = _Growing(self._rule)
            if is_small and takes_part:
                run.add(segment, size)
        if run.parts:
            yield run.parts, False


class _Growing:
    """A run that is being collected."""

    def __init__(self, rule: MergeRule) -> None:
        self.parts: Run = []
        self._rule = rule
        self._bytes = 0.0
        self._earliest, self._latest = math.inf, -math.inf
        self._period: float | None = None

    def add(self, segment: SegmentMetadata, size: float) -> None:
        self.parts.append(segment)
        self._bytes += size
        self._earliest = min(self._earliest, _first_completed_ms(segment))
        self._latest = max(self._latest, segment.completed_ms)
        if (period := self._tombstone_period(segment)) is not None:
            self._period = period

    def fits(self, segment: SegmentMetadata, size: float) -> bool:
        """Return whether the next segment is within the limits, and shares what a merged segment stores only once."""
        first, last, rule = self.parts[0], self.parts[-1], self._rule
        span = (max(self._latest, segment.completed_ms) - min(self._earliest, _first_completed_ms(segment))) / 1000
        if segment.cleaned is None and (lags := rule.compaction) and lags.min_lag and lags.max_lag is not None:
            span = span if span <= lags.max_lag - lags.min_lag else math.inf  # else it could never meet both
        return (
            len(self.parts) < MAX_PARTS
            and segment.last_number - first.number < MAX_MEMBERS
            and self._bytes + size <= rule.max_bytes
            and span <= rule.max_span
            and segment.sequence_id == last.sequence_id + last.records
            and segment.sequence_id + segment.records - first.sequence_id < MAX_RECORDS
            and segment.first_txid >= max(last.first_txid, last.last_txid)
            and segment.version == first.version
            and not (segment.status ^ first.status) & (TAGGED | PRODUCER_STATE)
            and segment.ledger_id >> BLOCK_BITS == first.ledger_id >> BLOCK_BITS  # the leader epoch
        )

    def matches(self, segment: SegmentMetadata) -> bool:
        """Return whether the next segment is in the same state of compaction, which may yet change."""
        period = self._tombstone_period(segment)
        alike = None in (period, self._period) or period == self._period
        return alike and (segment.cleaned is None) == (self.parts[0].cleaned is None)

    def _tombstone_period(self, segment: SegmentMetadata) -> float | None:
        """Tombstones merge only within a fixed period, so that repeated merges do not postpone them further."""
        if segment.cleaned is None or not segment.cleaned.tombstones:
            return None
        retention = 0 if self._rule.compaction is None else self._rule.compaction.delete_retention
        return segment.cleaned.time_ms // max(retention * 1000 * DELAY_SHARE, 1)


def joined(
    parts: Sequence[SegmentMetadata], members: Sequence[Member], copy: Survivors, level: int, sizes: tuple[int, int]
) -> SegmentMetadata:
    """Return the metadata of the segment that replaces `parts`.

    - `copy`: its ledger.
    - `sizes`: the bytes of that ledger, and those that size limits have counted for the parts.
    """
    first, last = parts[0], members[-1]
    assert len(members) == parts[-1].last_number - first.number + 1
    cleaned = None
    if states := [each.cleaned for each in parts if each.cleaned is not None]:
        assert len(states) == len(parts)
        time_ms = max(each.time_ms for each in [each for each in states if each.tombstones] or states)
        cleaned = Cleaned(time_ms, sum(each.tombstones for each in states), sizes[0])
    table = encode_members(members, bounded_times=all(map(has_bounded_times, parts)))
    earliest = min(map(_first_completed_ms, parts))
    return replace(
        first,
        status=first.status if all(each.time_confirmed for each in parts) else first.status & ~TIME_CONFIRMED,
        records=sum(each.records for each in parts),
        last_txid=max(each.last_txid for each in parts),
        completed_ms=max(each.completed_ms for each in parts),
        last_entry=copy.entries - last.entries + last.last_entry,
        last_slot=last.last_slot,
        cleaned=cleaned,
        survivors=copy,
        merged=Merged(len(members), max(level, *map(level_of, parts)), earliest, *sizes, table),
    )
