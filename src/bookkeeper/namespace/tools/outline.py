"""Summarises a stream without reading all of a long segment list."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...streams.catalog.offloads import Offloaded
from ...streams.formats.records import END_TXID
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.reading.queries import sequence_id_before
from ...streams.reading.records import Record
from ...streams.reading.starts import SequenceId
from ...streams.segments.windows import Focus, Window, omits_older
from ...streams.stream import Stream
from ..namespace import Namespace


@dataclass(frozen=True, slots=True)
class Outline:
    """The totals of a `StreamInfo`, with at least its newest segments and offloaded copies."""

    name: str
    owner: str | None
    sealed: bool
    records: int
    segments: Sequence[SegmentMetadata]
    segment_count: int
    offloaded: Sequence[Offloaded]
    offloaded_count: int


async def outline(stream: Stream, newest: int = 0) -> Outline:
    """Summarise a stream, and list at least its `newest` segments and copies. Raises `StreamNotFoundError`."""
    segments = await stream.segments.listed(Focus(behind=newest))
    count = segments.total if isinstance(segments, Window) else len(segments)
    records, sealed = await _stored_records(stream, segments), stream.records.max_txid.value == END_TXID
    owner, copies = await stream.owner(), await stream.offloads._newest(newest)
    return Outline(stream.name, owner, sealed, records, segments, count, *copies)


async def _stored_records(stream: Stream, newest: Sequence[SegmentMetadata]) -> int:
    """Count the records of the completed segments. If the oldest has lost none, no later one has."""
    if not omits_older(newest):
        return sum(each.stored_records for each in newest)
    oldest = (await stream.segments.listed(Focus(0, relist=False)))[:1]
    for first in oldest:
        if first.cleaned is None and first.truncation is Truncation.ACTIVE and first.sequence_id >= 0:
            return max(newest[0].sequence_id - first.sequence_id, 0) + sum(each.stored_records for each in newest)
    return sum(each.stored_records for each in (await stream.segments.load()).segments)


async def start_before(namespace: Namespace, name: str, record: Record, count: int) -> SequenceId:
    """Return the start position `count` records before `record`, or the stream's start if fewer records precede it."""
    return SequenceId(await sequence_id_before((await Stream.load(namespace.context, name)).history, record, count))
