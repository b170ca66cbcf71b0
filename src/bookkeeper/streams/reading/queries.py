"""Finds a stream's first and last record, and counts its records (spec streams §9.4).

Every record says how many user records of its segment come before it, and so does every control record. So counting
needs one entry of a segment at most, however long it is.
"""

from __future__ import annotations

from contextlib import aclosing

from ...errors import BKError, NoSuchLedgerError
from ..dlsn import DLSN
from ..errors import StreamEmptyError
from ..formats.segment import SegmentMetadata
from ..segments import SegmentStore
from ..tags import check_position
from .compacted import Original
from .history import Catalog, History, visible_end
from .reader import StreamReader
from .records import Record, batch_type
from .search import decode_stored
from .segment_list import retained


async def first_record(store: SegmentStore, catalog: Catalog | None = None) -> Record:
    """Return the oldest retained record. Raises `StreamEmptyError`."""
    async with aclosing(StreamReader(store, tail=False, catalog=catalog).batches()) as batches:
        async for batch in batches:
            return next(batch.records())
    raise StreamEmptyError("the stream has no records")


async def last_record(store: SegmentStore, catalog: Catalog | None = None) -> Record:
    """Return the newest visible record. Raises `StreamEmptyError`."""
    history = History(store, catalog)
    segments = await history.segments()
    keyed, schema = await history.keyed(), await history.schema()
    for segment in reversed(retained(segments)):
        if segment.completed and not segment.stored_records:
            continue
        try:
            found = await _last_entry(history, segment)
        except NoSuchLedgerError:
            if await history.is_listed(segment):
                raise
            continue
        if found is not None:
            member, entry, stored = found
            batch = batch_type(keyed, schema, member.tag)(await history.numbered(segments, member), entry, stored)
            return list(batch.records())[-1]
    raise StreamEmptyError("the stream has no records")


async def _last_entry(history: History, segment: SegmentMetadata) -> Original | None:
    first, found = segment.first, None
    if segment.survivors is not None:
        for start in (await history.find_stored(segment, max(segment.stored_records - 1, 0)), first):
            async with aclosing(history.entries(segment, start, tail=False)) as entries:
                async for each in entries:
                    found = each
            if found is not None:  # else compaction has just removed the last record
                break
        return found
    try:
        async with await history.store.open(segment) as ledger:
            for entry in range(await visible_end(ledger, segment) - 1, first.entry - 1, -1):
                stored = decode_stored(segment, await ledger.read_entry(entry))
                if users := stored.users(first.slot if entry == first.entry else 0):
                    return segment, entry, users
    except BKError as error:
        if newer := await history.replacement(segment):
            return await _last_entry(history, newer)
        async with aclosing(history.archived(segment, first, error)) as entries:
            async for archived in entries:
                found = segment, *archived
    return found


async def count_records(store: SegmentStore, start: DLSN, until: DLSN | None, catalog: Catalog | None = None) -> int:
    """Count the retained records from `start` to before `until`, or to the visible end if that is None."""
    history, total = History(store, catalog), 0
    segments = await history.segments()
    check_position(segments, start)
    for segment in retained(segments):
        first, end = max(start, segment.first), segment.following
        end = end if until is None else min(end, until)
        if first >= end:
            continue
        try:
            total += max(await history.stored_before(segment, end) - await history.stored_before(segment, first), 0)
        except NoSuchLedgerError:
            if await history.is_listed(segment):
                raise
    return total


async def sequence_id_before(history: History, record: Record, count: int) -> int:
    """Return the sequence id `count` records before `record` (at least 0), skipping those that compaction removed."""
    segments = await history.segments()
    if all(each.survivors is None for each in segments):
        return max(record.sequence_id - count, 0)
    for segment in reversed([each for each in retained(segments) if each.number <= record.segment]):
        if (count := count - await history.stored_before(segment, record.position)) <= 0:
            before = await history.records_before(segment, await history.find_stored(segment, -count))
            return (await history.numbered(segments, segment)).sequence_id + before
    return 0
