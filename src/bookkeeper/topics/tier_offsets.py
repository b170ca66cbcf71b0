"""Finds the offsets at which a partition's uploaded and evicted segments end (spec broker §2.9).

Segments are uploaded and evicted roughly in their order, so a binary search reads the metadata of only a few ledgers.
Calls raise the errors of the metadata store.
"""

from __future__ import annotations

from collections.abc import Callable

from ..errors import NoSuchLedgerOnMetadataError
from ..metadata.cluster_state.tier_config import Tuning
from ..metadata.cluster_state.tier_record import is_tiered, local_retention, tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..streams.reading.segment_list import with_offsets
from .local_retention import due_ms, stored_segments
from .partition_log import PartitionLog, end_offset


async def latest_tiered(log: PartitionLog) -> int | None:
    """Return the last offset of the segments that are in the bucket, or None if there are none."""
    end = await _end_of_oldest(log, is_tiered)
    return None if end is None else end - 1


async def earliest_local(log: PartitionLog, tuning: Tuning, now_ms: int) -> int:
    """Return the first offset after the segments whose eviction is due."""

    def is_due(metadata: LedgerMetadata) -> bool:
        record = tier_record(metadata)
        if record is None or not is_tiered(metadata):
            return False
        default_due = record.time_ms + round(tuning.local_seconds * 1000)
        return due_ms(local_retention(metadata), default_due) <= now_ms

    end = await _end_of_oldest(log, is_due)
    return log.start if end is None else max(end, log.start)


async def _end_of_oldest(log: PartitionLog, matches: Callable[[LedgerMetadata], bool]) -> int | None:
    """Return the offset after the oldest segments whose ledgers match, or None if the first one does not."""
    ledgers = log.stream.context.ledgers
    candidates = list(stored_segments(with_offsets(await log.all_ledger_segments())).items())
    end = None
    while candidates:
        middle = len(candidates) // 2
        ledger_id, segment = candidates[middle]
        try:
            metadata = await ledgers.fresh_metadata(ledger_id)
        except NoSuchLedgerOnMetadataError:  # retention or compaction has removed it since the listing
            del candidates[middle]
            continue
        if matches(metadata):
            end = end_offset(segment)
            candidates = candidates[middle + 1 :]
        else:
            candidates = candidates[:middle]
    return end
