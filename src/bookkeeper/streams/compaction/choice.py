"""Chooses the segments to compact, by Kafka's rules (spec streams §10.7). No I/O.

The oldest segments, which compaction has already processed, are *clean*: no key occurs twice in them. The completed
segments after them are *dirty*.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import takewhile

from ..dlsn import DLSN
from ..formats.segment import PRODUCER_STATE, SegmentMetadata
from ..policies.compaction import CompactionPolicy
from ..reading.segment_list import retained
from ..reading.starts import CLOCK_TXIDS


class Choice:
    """The segments that may be compacted now, given the compaction policy and how far subscribers have read."""

    def __init__(
        self,
        segments: Sequence[SegmentMetadata],
        policy: CompactionPolicy,
        now_ms: int,
        unread: DLSN | None,
        final_tombstone: int | None,
        completed_ms: Mapping[int, int],
    ) -> None:
        """Choose the segments to compact, stopping before `unread`, the slowest subscriber's position.

        `final_tombstone` is the number of the segment with the stream's last record, if that is a tombstone. It stays
        until a later record exists, because some Kafka clients never reach the end of a log that ends in a gap.
        `completed_ms` bounds the completion times by segment number. The minimum lag counts from those, since a
        record's own time comes from a single clock.
        """
        self.final_tombstone = final_tombstone
        self._policy = policy
        self._now_ms = now_ms
        self._completed_ms = completed_ms
        completed = retained(list(takewhile(lambda each: each.completed, segments)))
        read = list(takewhile(lambda each: unread is None or each.end <= unread, completed))
        self._held = any(each.cleaned is None or self._removable(each) for each in completed[len(read) :])
        self.clean = list(takewhile(lambda each: each.cleaned is not None, read))
        self.dirty = list(takewhile(lambda each: self._min_lag_left(each) <= 0, read[len(self.clean) :]))
        self._recent = read[len(self.clean) + len(self.dirty) :]
        self.expired = {each.number for each in self.clean if self._tombstones_left(each) <= 0}
        """The numbers of the segments whose tombstones are to be removed."""
        with_state = (each.number for each in completed if each.status & PRODUCER_STATE)
        self.producer_state = max(with_state, default=0)
        """The number of the segment from which a broker may recover the state of its producers."""

    def is_due(self, dirty_bytes: int) -> bool:
        """Return whether the segments that are not yet compacted are large or old enough to start a compaction."""
        total = dirty_bytes + sum(each.cleaned.bytes for each in self.clean if each.cleaned)
        return dirty_bytes > self._policy.min_dirty_ratio * total or self._max_lag_left() <= 0

    @property
    def due_in(self) -> float:
        """Seconds until compaction may have more work without new writes; 0 if it is waiting for a subscriber."""
        waits = [self._max_lag_left(), *map(self._min_lag_left, self._recent[:1])]
        return 0.0 if self._held else max(min([*waits, *map(self._tombstones_left, self.clean)]), 0.0)

    def _min_lag_left(self, segment: SegmentMetadata) -> float:
        lag = self._policy.min_lag
        return lag - (self._now_ms - self._completed_ms[segment.number]) / 1000 if lag else 0.0

    def _max_lag_left(self) -> float:
        if self._policy.max_lag is None or not self.dirty:
            return math.inf
        return self._policy.max_lag - self._age(self.dirty[0], self.dirty[0].first_txid)

    def _removable(self, segment: SegmentMetadata) -> bool:
        return segment.cleaned is not None and segment.cleaned.tombstones > (segment.number == self.final_tombstone)

    def _tombstones_left(self, segment: SegmentMetadata) -> float:
        if segment.cleaned is None or not self._removable(segment):
            return math.inf
        return self._policy.delete_retention - (self._now_ms - segment.cleaned.time_ms) / 1000

    def _age(self, segment: SegmentMetadata, txid: int) -> float:
        """Return a record's age in seconds, measured from its segment's completion, or from its transaction id if that
        id is an earlier timestamp."""
        is_time = txid in CLOCK_TXIDS or (segment.status & PRODUCER_STATE and txid > 0)
        return (self._now_ms - (min(txid, segment.completed_ms) if is_time else segment.completed_ms)) / 1000
