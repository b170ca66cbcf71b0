"""The input partitions that the driver sends to tasks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from pyspark.sql.datasource import InputPartition

if TYPE_CHECKING:
    from ...streams.rows.schema import StreamSchema
    from ..archive.ranges import ArchivedRange
    from ..bounds import Bounds
    from ..planning import EntryRange


@dataclass(frozen=True, slots=True)
class SegmentSlice:
    """The part of a segment that a task reads, with the metadata needed to decode it."""

    stream: str
    number: int
    enveloped: bool
    first_txid: int
    sequence_id: int
    """The sequence id of the segment's first record."""
    first: tuple[int, int]
    """The entry and slot of the first record to read."""
    stop: tuple[int, int] | None = None
    """The entry and slot of the first record to omit, if the slice ends within an entry."""
    keyed: bool = False
    """Whether the stream's codec is kv1."""
    tag: int | None = None
    """The segment's `tag`, which is part of its positions."""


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
    """For keyed streams: the range of times that a batch read returns."""
