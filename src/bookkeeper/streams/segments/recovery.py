"""Completes the segments that a failed writer left open (spec streams §8.5).

Recovering the ledger fences the writer and fixes the end, and the last record gives the segment's record count. An
empty segment is deleted, and its number used again. Segments are completed oldest first, because each one's first
sequence id depends on its predecessor. Two can be empty, since Java and earlier releases start a segment before they
complete the last.

A segment is removed only if its recovered ledger is closed without entries. A missing ledger or an unreadable entry
proves nothing: recovery fails and the segment stays, unless the operator asks to drop it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

from ...errors import BookKeeperError, NoSuchLedgerOnMetadataError, StreamStateError
from ..dlsn import DLSN
from ..errors import lost_segment
from ..formats.entry import decode_entry
from ..formats.kinds import is_content
from ..formats.label import last_record
from ..formats.segment import SegmentMetadata
from ..ledgers import MAX_TRAILING_CONTROLS
from .store import SegmentStore, start_sequence_id

log = logging.getLogger(__name__)

OnDrop = Callable[[], Awaitable[None]]


async def recover_stream(
    store: SegmentStore, wall_ms: int, *, drop_missing: bool = False, on_drop: OnDrop | None = None
) -> list[SegmentMetadata]:
    """Complete all segments in progress, and return the stream's segments in order.

    `on_drop` runs before a segment whose ledger is missing is removed.
    """
    found = (await store.load()).segments
    done: list[SegmentMetadata] = []
    empty: list[SegmentMetadata] = []
    for segment in found:
        if segment.completed and not empty:
            done.append(segment)
            continue
        try:
            completed = (
                segment if segment.completed else await _ended(store, segment, done, wall_ms, drop_missing, on_drop)
            )
        except BookKeeperError:
            await _close_ledgers(store, [each for each in found if each.number > segment.number and not each.completed])
            raise
        if completed is None:
            empty.append(segment)
        elif empty:
            raise lost_segment(empty[0].number, empty[0].ledger_id)
        else:
            await store.complete(completed)
            done.append(completed)
    for segment in reversed(empty):  # so that there is no gap at any moment
        await store.remove(segment)
    return done


async def _close_ledgers(store: SegmentStore, segments: Sequence[SegmentMetadata]) -> None:
    """Make the last records of segments that cannot be completed visible, so that `skip_lost` can save them all."""
    for segment in segments:
        try:
            await (await store.recover(segment)).close()
        except BookKeeperError as error:
            log.warning("the last records of segment %d may stay hidden: %s", segment.number, error)


async def _ended(
    store: SegmentStore,
    segment: SegmentMetadata,
    done: Sequence[SegmentMetadata],
    wall_ms: int,
    drop_missing: bool,
    on_drop: OnDrop | None,
) -> SegmentMetadata | None:
    """Recover a segment's ledger and return the completed metadata, or None if the segment is to be removed."""
    try:
        recovered = await store.recover(segment)
    except NoSuchLedgerOnMetadataError:
        if not drop_missing:
            refuse_missing_ledger(segment)
        log.warning("ledger %d of the open segment %d does not exist", segment.ledger_id, segment.number)
        if on_drop is not None:
            await on_drop()
        return None
    async with recovered as ledger:
        end = ledger.last_add_confirmed
        if end < 0:
            return None
        for entry_id in range(end, max(end - MAX_TRAILING_CONTROLS, 0) - 1, -1):
            last = last_record(decode_entry((await ledger.read_entry(entry_id)).data, enveloped=segment.enveloped))
            if entry_id == end:
                last_txid = last.txid
            if is_content(last.flags):
                break
    return segment.complete(
        last_txid=last_txid,
        records=last.position,
        last=DLSN(segment.number, entry_id, last.slot),
        completed_ms=wall_ms,
        start_sequence_id=start_sequence_id(done, segment.number),
    )


def refuse_missing_ledger(segment: SegmentMetadata) -> None:
    """Fail recovery with `StreamStateError` because the ledger of an open segment does not exist."""
    raise StreamStateError(
        f"cannot recover segment {segment.number}: its ledger {segment.ledger_id} does not exist, so records may be "
        "lost; restore the ledger, or give the segment up with `bookkeeper stream recover --drop-missing STREAM`"
    )
