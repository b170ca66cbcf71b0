"""Finds a stream's first and last record, and counts its records (spec streams §9.4).

Every record says how many user records of its segment come before it, and so does every control record. So counting
needs one entry of a segment at most, however long it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing

from ...errors import BKError, NoSuchLedgerError
from ..dlsn import DLSN
from ..errors import StreamEmptyError
from ..formats.segment import SegmentMetadata, Truncation
from ..names.windows import ALL, Window, omits_newer, omits_older
from ..segments.tags import check_position
from .compacted import Original
from .history import END, History, visible_end
from .reader import StreamReader
from .records import Record, batch_type
from .search import decode_stored
from .segment_list import retained


async def first_record(history: History) -> Record:
    """Return the oldest retained record. Raises `StreamEmptyError`."""
    async with aclosing(StreamReader(history.store, tail=False, catalog=history).batches()) as batches:
        async for batch in batches:
            return next(batch.records())
    raise StreamEmptyError("the stream has no records")


async def last_record(history: History) -> Record:
    """Return the newest visible record. Raises `StreamEmptyError`."""
    segments = await history.near(END)
    found = await _last_in(history, segments)
    if found is None and omits_older(segments):
        found = await _last_in(history, await history.segments())
    if found is None:
        raise StreamEmptyError("the stream has no records")
    return found


async def _last_in(history: History, segments: Sequence[SegmentMetadata]) -> Record | None:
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
    return None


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


async def count_records(history: History, start: DLSN, until: DLSN | None) -> int:
    """Count the retained records from `start` to before `until`, or to the visible end if that is None."""
    segments, total = await _range_ends(history, start, END if until is None else until)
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


async def _range_ends(history: History, start: DLSN, until: DLSN) -> tuple[Sequence[SegmentMetadata], int]:
    """Return the segments at both ends of a range, and the number of records in the omitted ones between them.

    Sequence ids give that number unless records were removed. Compaction proceeds from the oldest segment, so it has
    processed none after one that it has not.
    """
    first = await history.near(start)
    if not omits_newer(first) or until <= (before := first[-1]).following:
        return first, 0
    if before.cleaned is None and before.sequence_id >= 0:
        last = [each for each in await history.near(until) if each.number > before.last_number]
        if last and last[0].number == before.last_number + 1:
            return [*first, *last], 0
        if last and last[0].number <= until.segment and last[0].truncation is Truncation.ACTIVE:
            omitted = last[0].sequence_id - before.sequence_id - before.records
            if omitted >= 0:
                return [*first, *last], omitted
    return await history.near(start, ALL), 0


async def sequence_id_before(history: History, record: Record, count: int) -> int:
    """Return the sequence id `count` records before `record` (at least 0), skipping those that compaction removed."""
    wanted = max(record.sequence_id - count, 0)
    segments = await history.at_sequence_id(wanted)
    if all(each.cleaned is None for each in segments):
        return wanted
    if isinstance(segments, Window):
        segments = await history.segments()
    for segment in reversed([each for each in retained(segments) if each.number <= record.segment]):
        if (count := count - await history.stored_before(segment, record.position)) <= 0:
            before = await history.records_before(segment, await history.find_stored(segment, -count))
            return (await history.numbered(segments, segment)).sequence_id + before
    return 0
