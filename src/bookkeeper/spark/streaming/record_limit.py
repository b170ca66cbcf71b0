"""Enforces `maxRecordsPerTrigger` on streams, whose entries can hold thousands of records.

`admission` works with averages and whole entries. The batch that it proposes is counted here, which reads the entries
at its ends, and cut within an entry if it is too large. A stream that is read from its archive keeps the estimate:
the driver would have to scan a file for each batch, and lacks the session's storage credentials.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import NamedTuple

from ...errors import BookKeeperError
from ...streams.dlsn import DLSN
from ...streams.formats.segment import SegmentMetadata
from .looking import Sight
from .spans import Log, Place, between

log = logging.getLogger(__name__)


class _Part(NamedTuple):
    segment: SegmentMetadata
    skipped: int
    records: int


async def limit_records(
    sight: Sight, logs: Mapping[str, Log], starts: Mapping[str, Place], ends: Mapping[str, Place], limit: int
) -> dict[str, Place]:
    """Return earlier ends for the streams that exceed their share of the limit."""
    cuts: dict[str, Place] = {}
    try:
        parts = {name: await _count(sight, logs[name], starts[name], ends[name]) for name in logs}
        totals = {name: sum(part.records for part in some) for name, some in parts.items()}
        for index, name in enumerate(sorted(totals, key=totals.__getitem__)):
            share = min(totals[name], -(-limit // (len(totals) - index)))
            limit -= share
            for segment, skipped, records in parts[name]:
                if share < records:
                    position = await (await sight.history(name)).find_record(segment, skipped + share + 1)
                    cuts[name] = logs[name].place(*position)
                    assert starts[name].where <= cuts[name].where <= ends[name].where
                    break
                share -= records
    except BookKeeperError as error:  # the tasks retry, and decide whether data is lost
        log.warning("cannot count the records of a batch, so it may exceed maxRecordsPerTrigger: %s", error)
    return cuts


async def _count(sight: Sight, stream: Log, start: Place, end: Place) -> list[_Part]:
    parts: list[_Part] = []
    reaches = between(stream, start, end)
    if reaches and all(sight.seen[reach.span.ledger_id].copy is None for reach in reaches):
        history = await sight.history(stream.name)
        for reach in reaches:
            segment = sight.seen[reach.span.ledger_id].segment
            assert segment is not None
            skipped = await history.records_before(segment, DLSN(*start.where))
            parts.append(_Part(segment, skipped, await history.records_before(segment, DLSN(*end.where)) - skipped))
    return parts
