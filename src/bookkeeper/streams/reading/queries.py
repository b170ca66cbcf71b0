"""Finds a stream's last records, and counts its records (spec streams §9.4).

Every record says how many user records of its segment come before it, and so does every control record. So counting
needs one entry of a segment at most, however long it is.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import BookKeeperError, IncorrectParameterError, NoSuchLedgerError
from ..dlsn import DLSN
from ..errors import StreamEmptyError
from ..formats.segment import SegmentMetadata, Truncation
from ..segments.tags import check_position
from ..segments.windows import ALL, Window, omits_newer, omits_older
from .history import END, History
from .records import Record, batch_type
from .seek import ScanOptions, resolve
from .segment_list import retained
from .starts import EARLIEST, SequenceId


async def last_record(history: History) -> Record:
    """Return the newest visible record. Raises `StreamEmptyError`."""
    segments = await history.near(END)
    undecided = await history.first_undecided(segments)
    last = END.segment if undecided is None else undecided.position.segment
    found = await _last_in(history, segments, last)
    if found is None and omits_older(segments):
        found = await _last_in(history, await history.segments(), last)
    if found is None:
        raise StreamEmptyError("the stream has no records")
    return found


async def _last_in(history: History, segments: Sequence[SegmentMetadata], last: int) -> Record | None:
    keyed, schema = await history.keyed(), await history.schema()
    for segment in reversed(retained(segments)):
        if segment.number > last or (segment.completed and not segment.stored_records):
            continue
        try:
            found = await history.cursor(segment).last()
        except NoSuchLedgerError:
            if await history.is_listed(segment):
                raise
            continue
        if found is not None:
            member, entry, stored = found
            batch = batch_type(keyed, schema, member.tag)(await history.numbered(segments, member), entry, stored)
            return list(batch.records())[-1]
    return None


async def count_records(history: History, start: DLSN, until: DLSN | None) -> int:
    """Count the retained records from `start` to before `until`, or to the visible end if that is None."""
    segments, total = await _range_ends(history, start, END if until is None else until)
    check_position(segments, start)
    if (undecided := await history.first_undecided(segments)) is not None:
        until = min(until or END, undecided.position)
    for segment in retained(segments):
        first, end = max(start, segment.first), segment.following
        end = end if until is None else min(end, until)
        if first >= end:
            continue
        try:
            total += await history.cursor(segment).count(first, end)
        except NoSuchLedgerError:
            if await history.is_listed(segment):
                raise
    return total


async def _range_ends(history: History, start: DLSN, until: DLSN) -> tuple[Sequence[SegmentMetadata], int]:
    """Return the segments at both ends of a range, and the number of records in the omitted ones between them.

    Sequence ids give that number unless records were removed or aborted. Compaction proceeds from the oldest segment,
    so it has processed none after one that it has not.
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
            if omitted >= 0 and not last[0].transactional:
                return [*first, *last], omitted
    return await history.near(start, ALL), 0


async def may_hold_records(history: History, segment: SegmentMetadata, start: DLSN, until: DLSN) -> bool:
    """Return False only if a completed segment is known to retain no record from `start` to before `until`.

    Positions alone do not tell, because the end of an entry or of a merged segment's member is not in the metadata.
    """
    first = max(start, segment.first)
    if first >= min(until, segment.end):
        return False
    try:
        return await history.cursor(segment).stored_between(first, min(until, segment.following)) > 0
    except BookKeeperError:
        return True


async def start_of_last(history: History, count: int) -> DLSN | SequenceId:
    """Return where the last `count` visible records start. Raises `IncorrectParameterError` if the segments are too old
    to have sequence ids."""
    try:
        last = await last_record(history)
    except StreamEmptyError:
        return EARLIEST
    if await count_records(history, EARLIEST, last.position.next()) <= count:
        return EARLIEST
    if last.sequence_id + 1 < count:
        raise IncorrectParameterError(
            f"stream {history.name} has old segments without sequence ids: start at a time or position"
        )
    return SequenceId(await sequence_id_before(history, last, count - 1))


async def sequence_id_before(history: History, record: Record, count: int) -> int:
    """Return the sequence id `count` visible records before `record` (at least 0)."""
    position, options = record.position, ScanOptions(skip_truncated=True)
    wanted = await _stored_id_before(history, record.sequence_id, position, count)
    segments = await history.near(position)
    if not any(each.transactional for each in segments):
        return wanted
    for segment in reversed(retained(await history.with_sequence_ids(await history.segments()))):
        if segment.completed and segment.sequence_id + segment.records <= wanted:
            break
        for hidden in reversed((await history.cursor(segment).visibility()).hidden(0, record.sequence_id)):
            if wanted >= hidden.stop:
                break
            start, _ = await resolve(history, SequenceId(hidden.start), options)
            position, count = start, count - await count_records(history, start, position)
            wanted = await _stored_id_before(history, hidden.start, position, count)
    return wanted


async def _stored_id_before(history: History, sequence_id: int, position: DLSN, count: int) -> int:
    """Return the sequence id `count` records before a given one, skipping those that compaction removed."""
    wanted = max(sequence_id - count, 0)
    segments = await history.at_sequence_id(wanted)
    if all(each.cleaned is None for each in segments):
        return wanted
    if isinstance(segments, Window):
        segments = await history.segments()
    for segment in reversed([each for each in retained(segments) if each.number <= position.segment]):
        cursor = history.cursor(segment)
        if (count := count - await cursor.stored_before(position)) <= 0:
            before = await cursor.records_before(await cursor.find_stored(-count))
            return (await history.numbered(segments, segment)).sequence_id + before
    return 0
