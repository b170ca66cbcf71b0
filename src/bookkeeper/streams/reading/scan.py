"""One pass over a stream, segment by segment (spec streams §9).

Each segment is read to the end of its closed ledger; only then does the segment list say what follows. An open segment
without entries may be removed and its number used again, so the position does not pass it.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from ...errors import NoSuchLedgerError, StreamStateError
from ..dlsn import DLSN
from ..errors import EndOfStreamError, TruncatedError
from ..formats.records import END, END_TXID
from ..formats.segment import SegmentMetadata, Truncation
from ..rows.schema import StreamSchema
from .cursor import Start, find_start, lacks_number, numbered, was_taken_back
from .history import History, StillOpen, truncated
from .records import RecordBatch, batch_type

log = logging.getLogger(__name__)

RELIST_DIVISOR = 100
"""A list of n segments serves n / 100 further completed segments, so that a long stream is not listed n times."""


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """See `Namespace.open_reader`."""

    until: DLSN | None = None
    tail: bool = False
    ignore_truncation: bool = False
    skip_truncated: bool = False


class Scan:
    """Reads from `position` on, omitting records with a transaction id below `min_txid`."""

    def __init__(self, history: History, options: ScanOptions, position: DLSN, min_txid: int = -1) -> None:
        self._history = history
        self._options = options
        self._position = position
        self._min_txid = min_txid
        self._keyed: bool | None = None
        self._schema: StreamSchema | None = None
        self._passed: set[tuple[int, bool]] = set()
        """Ledger id and completion of segments that were read without moving the position."""
        self._segments: Sequence[SegmentMetadata] = ()
        self._reuses = 0

    @property
    def reached_until(self) -> bool:
        return self._options.until is not None and self._position >= self._options.until

    async def batches(self) -> AsyncGenerator[RecordBatch | None, None]:
        """Yield the batches, and None after each segment: a consumer does not prefetch beyond that."""
        while not self.reached_until and (start := await self._next_segment()) is not None:
            if self._options.until is not None and start.position >= self._options.until:
                self._position = start.position
                return
            try:
                async with aclosing(self._read(start.segment, start.position)) as batches:
                    async for batch in batches:
                        yield batch
            except StillOpen:
                return
            except NoSuchLedgerError:
                await self._ledger_missing(start.segment)
            yield None

    async def _read(self, segment: SegmentMetadata, start: DLSN) -> AsyncGenerator[RecordBatch, None]:
        if self._keyed is None or self._schema is not None:  # each segment may bring a new version
            self._schema = await self._history.schema()
        if self._keyed is None:
            self._keyed = await self._history.keyed()
        kind, until = batch_type(self._keyed, self._schema), self._options.until
        async with aclosing(self._history.entries(segment, start, tail=self._options.tail)) as entries:
            async for entry, stored in entries:
                self._position = DLSN(segment.number, entry + 1, 0)
                if wanted := stored.users(start.slot if entry == start.entry else 0, self._min_txid):
                    if lacks_number(segment):  # it has records, so its predecessor is completed by now
                        segment = numbered((await self._history.store.load()).segments, segment)
                    whole = kind(segment, entry, wanted)
                    if (batch := whole if until is None else whole.before(until)) is not None:
                        yield batch
                if until is not None and self._position >= until:
                    return
                if stored.flags is not None and stored.flags[-1] & END:
                    raise _sealed()
        if segment.number and (segment.completed or self._position > DLSN(segment.number, 0, 0)):
            self._position = DLSN(segment.number + 1, 0, 0)
            self._passed.clear()
        else:  # empty, or of version 1, which has no numbers
            self._position = DLSN(segment.number, 0, 0)
            self._passed.add((segment.ledger_id, segment.completed))

    async def _ledger_missing(self, segment: SegmentMetadata) -> None:
        """Return if the scan may look for its position again; raise if records are missing."""
        self._reuses = 0
        segments = await self._history.segments()
        listed = next((each for each in segments if each.ledger_id == segment.ledger_id), None)
        untouched = self._position <= DLSN(segment.number, 0, 0)
        if listed is None or listed.truncation is Truncation.TRUNCATED:
            if listed is None and not untouched and was_taken_back(segments, segment):
                raise StreamStateError(f"segment {segment.number} was removed while it was being read")
            if listed is not None and self._options.ignore_truncation:
                await self._check_retained(segments, ignore_truncation=False)
                self._passed.add((listed.ledger_id, True))
                if self._position.segment:
                    self._position = DLSN(segment.number + 1, 0, 0)
        elif untouched and not listed.completed:  # Java removes an empty segment by deleting its ledger first
            log.warning("ledger %d of the open segment %d does not exist", listed.ledger_id, listed.number)
            self._position = DLSN(segment.number, 0, 0)
            self._passed.add((listed.ledger_id, False))
        elif listed.first <= segment.first:
            raise TruncatedError(
                f"ledger {segment.ledger_id} of segment {segment.number} was removed before it was read; run "
                "`bookkeeper stream verify`",
                truncated(segments, DLSN(segment.number + 1, 0, 0)).first_available,
            )

    async def _next_segment(self) -> Start | None:
        """Return where to continue, waiting for it when tailing."""
        if self._reuses:
            self._reuses -= 1
            if (start := await self._start_in(self._segments)) is not None and start.segment.completed:
                return start
        if not self._options.tail:
            return await self._start_in_new(await self._history.segments())
        async with aclosing(self._history.store.watch()) as lists:  # a watch outlasts an outage of the store
            async for live in lists:
                if (start := await self._start_in_new(await self._history.with_offloaded(live))) is not None:
                    return start
        return None

    async def _start_in_new(self, segments: Sequence[SegmentMetadata]) -> Start | None:
        self._segments, self._reuses = segments, len(segments) // RELIST_DIVISOR
        return await self._start_in(segments)

    async def _start_in(self, segments: Sequence[SegmentMetadata]) -> Start | None:
        ignore = self._options.ignore_truncation
        await self._check_retained(segments, ignore_truncation=ignore)
        left = [each for each in segments if (each.ledger_id, True) not in self._passed] if self._passed else segments
        start = find_start(left, self._position, ignore_truncation=ignore)
        if start is None:
            if segments and segments[-1].last_txid == END_TXID:
                raise _sealed()
        elif (start.segment.ledger_id, start.segment.completed) in self._passed:
            return None
        return start

    async def _check_retained(self, segments: Sequence[SegmentMetadata], *, ignore_truncation: bool) -> None:
        if self._position.segment and not self._options.skip_truncated:
            await self._history.check_retained(segments, self._position, ignore_truncation=ignore_truncation)


def _sealed() -> EndOfStreamError:
    return EndOfStreamError("reached the end of the stream, which was sealed")
