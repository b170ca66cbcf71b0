"""The input partitions that Spark's driver sends to the tasks that read streams or ledgers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from ...streams.formats.visibility import ALL_VISIBLE, Visibility
from ..compat import InputPartition

if TYPE_CHECKING:
    from ... import StreamSchema
    from ...streams.formats.segment import SegmentMetadata
    from ..archive.ranges import ArchivedRange
    from ..bounds import Bounds
    from ..planning import EntryRange


@dataclass(frozen=True, slots=True)
class SegmentSlice:
    """The part of a segment that a task reads, with the metadata needed to decode it."""

    stream: str
    segment: SegmentMetadata
    """Its version at the time of planning, with its first sequence id."""
    first: tuple[int, int]
    """The entry and slot of the first record to read."""
    stop: tuple[int, int] | None = None
    """The entry and slot of the first record to omit, if the slice ends within an entry."""
    keyed: bool = False
    """Whether the stream's codec is kv1, which gives records a key, headers and an event time."""
    visibility: Visibility = ALL_VISIBLE


@dataclass(frozen=True)
class Partition(InputPartition):
    """The input of one task: ranges of ledgers or of offloaded files, in order."""

    ranges: tuple[EntryRange, ...] = ()
    archived: tuple[ArchivedRange, ...] = ()
    cluster: str = ""
    """For streams: the address of the cluster that has the ledgers."""
    slices: Mapping[int, SegmentSlice] = field(default_factory=dict)
    """For streams: the segment of each ledger id."""
    schemas: Mapping[str, StreamSchema] = field(default_factory=dict)
    """For a typed read: the schemas of the streams that the batch reads."""
    times: Mapping[str, Bounds] = field(default_factory=dict)
    """By keyed stream: the range of record timestamps, in epoch milliseconds, that a batch read returns."""
    compacted: tuple[SegmentSlice, ...] = ()
    """Parts of segments that compaction has rewritten."""


def pack_compacted(parts: Sequence[tuple[SegmentSlice, float]], target: int) -> Iterator[Partition]:
    """Yield partitions of about `target` bytes, given parts of compacted segments and their estimated sizes."""
    current: list[SegmentSlice] = []
    total = 0.0
    for part, size in parts:
        assert part.stop is not None
        entries = part.stop[0] - part.first[0]
        count = max(min(int(size // target) + 1, entries), 1)
        cuts = ((part.first[0] + entries * index // count, 0) for index in range(1, count))
        for first, stop in pairwise([part.first, *cuts, part.stop]):
            if current and total + size / count > target:
                yield Partition(compacted=tuple(current))
                current, total = [], 0.0
            current.append(replace(part, first=first, stop=stop))
            total += size / count
    yield Partition(compacted=tuple(current))
