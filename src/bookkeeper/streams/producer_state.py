"""Reads the state of a partition's idempotent producers, and keeps it when its ledger is deleted (spec broker §4).

The state is in the newest segment that a broker wrote. Before that ledger is deleted, a bounded copy goes into the
stream's metadata. The copy names the last segment that it covers, and counts only if no later state can have existed:
earlier releases delete segments without updating it, and an outdated state would make producers fail.

A bucket can be down while it has the only copy of that segment. So a cluster with a bucket also makes an *early* copy.
Its segment still exists, and could yet be dropped, so it names that segment's ledger, and stands in for nothing else.
"""

from __future__ import annotations

import asyncio
import logging
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from ..client.cluster_clock import UNKNOWN
from ..errors import (
    BKError,
    BookKeeperError,
    NoSuchEntryError,
    NoSuchLedgerError,
    StreamMetadataError,
    StreamStateError,
)
from ..metadata.transactions import TreeTransaction
from ..metadata.tree import Node
from ..record_format import RecordFormat, Style
from .catalog.paths import LogPaths
from .catalog.streams import store_producer_state
from .context import NamespaceContext
from .errors import CorruptEntryError
from .formats.entry import open_unconverted
from .formats.kinds import CONTROL
from .formats.producers import MARKER, SNAPSHOT, BatchMarker, ProducerState
from .formats.records import HEADER, HEADER_SIZE, leading_control_size
from .formats.segment import PRODUCER_STATE, SegmentMetadata, Truncation
from .formats.stored import StoredRecord
from .reading.cursor import SegmentCursor
from .reading.history import History

log = logging.getLogger(__name__)

SAVED_PRODUCERS = 1000
DETAILED_PRODUCERS = 100
"""These bound the copy to 70 kB."""

RETRY_MS = 900_000
"""How long an unreadable state delays its segment's deletion. Clients retry for up to five minutes by default."""

REPLAY_SECONDS = 2.0
"""After this time, an early copy replaces a replay. The replay comes first, because a copy omits some producers."""

FIRST_READ_ENTRIES = 16
MAX_READ_ENTRIES = 256


class _Copy(NamedTuple):
    segment: int
    snapshot: str
    """The state at the end of that segment, in Base64."""
    ledger: int | None = None
    """In an early copy, the id of the segment's original ledger."""

    def is_early_copy_of(self, segment: SegmentMetadata) -> bool:
        return (self.segment, self.ledger) == (segment.last_number, segment.ledger_id)


_FORMAT = RecordFormat(
    _Copy, "producer state", Style.CHECKSUMMED, StreamMetadataError, remedy="ignoring it", optional=["ledger"]
)


class StoredProducers:
    """The producer state of one stream."""

    def __init__(self, context: NamespaceContext, paths: LogPaths, history: History) -> None:
        self._context = context
        self._paths = paths
        self._history = history

    async def load(self, segments: Sequence[SegmentMetadata], now_ms: int) -> bytes | None:
        """Return a snapshot of the state at the end of the stream, or None if none is stored.

        `segments` must be completed, and reach back to the newest one of a broker, or else to the stream's start.
        """
        if (segment := _newest_with_state(segments)) is None:
            needed = segments[0].number - 1 if segments else 0
        elif (state := await self._state_after(segment, now_ms)) is None:
            needed = segment.last_number
        else:
            return state.encode()
        copy = _unless_early(await self._read_copy()) if needed else None
        return b64decode(copy.snapshot) if copy is not None and copy.segment >= needed else None

    async def preserve(
        self, tx: TreeTransaction, doomed: Sequence[SegmentMetadata], later: Sequence[SegmentMetadata]
    ) -> bool:
        """Update the copy before the ledgers of consecutive segments are deleted, and return whether it has changed.

        `later` are some of the segments that stay. Raises `StreamStateError` while a state that may be needed cannot be
        read.
        """
        if _newest_with_state([each for each in later if each.completed]):  # recovery drops an open one that is empty
            return False
        copy = _unless_early(self._decode_copy(await tx.get(self._paths.producers)))
        covered, last = 0 if copy is None else copy.segment, doomed[-1].last_number
        if (segment := _newest_with_state(doomed)) is not None and segment.last_number > covered:
            if (state := await self._replay_doomed(segment)) is None:
                return False
            data = _FORMAT.encode(_Copy(last, _shortened(state)))
        elif copy is not None and doomed[0].number - 1 <= covered < last:
            data = _FORMAT.encode(copy._replace(segment=last))
        else:
            return False
        store_producer_state(tx, self._paths, data)
        return True

    async def copy_early(self, completed: Sequence[SegmentMetadata]) -> None:
        """Copy the state at the end of the newest completed segments, unless that was done. Raises `BKError`."""
        segment = _newest_with_state(completed)
        if segment is None or segment.truncation is Truncation.TRUNCATED:  # `preserve` copies that of a truncated one
            return

        async def copy(tx: TreeTransaction) -> None:
            old = self._decode_copy(await tx.get(self._paths.producers))
            is_preserved = old is not None and old.ledger is None and old.segment >= segment.last_number
            if is_preserved or (old is not None and old.is_early_copy_of(segment)):
                return
            state = await self._replay(segment, UNKNOWN.latest)
            if state is not None:
                early = _Copy(segment.last_number, _shortened(state), segment.ledger_id)
                store_producer_state(tx, self._paths, _FORMAT.encode(early))

        await self._context.transact(copy)

    async def _state_after(self, segment: SegmentMetadata, now_ms: int) -> ProducerState | None:
        """Like `_replay`, but use the segment's early copy, if it has one, when the bookies fail or are slow."""

        async def attempt() -> ProducerState | BookKeeperError | None:
            try:
                return await self._replay(segment, now_ms)
            except BookKeeperError as error:
                return error

        replay = self._context.runtime.spawn(attempt(), name="producer state")
        try:
            await asyncio.wait([replay], timeout=REPLAY_SECONDS)
            if not replay.done() or isinstance(replay.result(), BKError):
                copy = await self._read_copy()
                if copy is not None and copy.is_early_copy_of(segment):
                    return ProducerState.decode(b64decode(copy.snapshot))
            outcome = await replay
        finally:
            if replay.cancel():
                await asyncio.wait([replay])
        if isinstance(outcome, BookKeeperError):
            raise outcome
        return outcome

    async def _read_copy(self) -> _Copy | None:
        return self._decode_copy(await self._context.tree.get(self._paths.producers, fresh=True))

    def _decode_copy(self, node: Node | None) -> _Copy | None:
        return None if node is None else _FORMAT.decode_or_none(node.data, warn_about=self._paths.producers)

    async def _replay_doomed(self, segment: SegmentMetadata) -> ProducerState | None:
        name = f"segment {segment.number} of {self._paths.name}"
        try:
            return await self._state_after(segment, UNKNOWN.latest)  # the next writer lowers that time to its own
        except (BKError, CorruptEntryError, StreamStateError) as error:
            now = await self._context.ledgers.clock.read()
            if isinstance(error, BKError) and (now is None or abs(now.earliest - segment.completed_ms) < RETRY_MS):
                raise StreamStateError(
                    f"{name} is not deleted yet, because the state of its producers cannot be read ({error}); start "
                    f"its bookies, or try again in {RETRY_MS // 60_000} minutes"
                ) from error
            log.warning("deleting %s, although the state of its producers cannot be read: %s", name, error)
            return None

    async def _replay(self, segment: SegmentMetadata, now_ms: int) -> ProducerState | None:
        """Return the state at the end of a segment, or None if its ledger is gone."""
        cursor = self._history.cursor(segment)
        try:
            records = await cursor.follow(lambda: state_records(cursor), to_file=False)
        except (NoSuchLedgerError, NoSuchEntryError):
            return None
        if not (records and records[0].payload.startswith(SNAPSHOT)):
            raise StreamStateError(
                f"segment {segment.number} of {self._paths.name} has producer state that needs a newer release"
            )
        state = ProducerState.decode(records[0].payload)
        for _, _, position, _, payload in records[1:]:
            marker = BatchMarker.decode(payload)
            if stored := min(marker.size - marker.skipped, segment.records - position):  # only the last can be torn
                state.add(marker, stored, segment.sequence_id + position, now_ms)
        return state


async def state_records(
    cursor: SegmentCursor, most: int = MAX_READ_ENTRIES, pause: Callable[[], Awaitable[object]] | None = None
) -> list[StoredRecord]:
    """Return a segment's last snapshot of producer state, if any, and the batch markers after it.

    Reads backwards, at `most` so many entries at a time, and awaits `pause` after each read.
    """
    found = []
    async with await cursor.open() as ledger:
        end, count = ledger.last_add_confirmed + 1, min(FIRST_READ_ENTRIES, most)
        while end > 0:
            start = max(end - count, 0)
            for entry in reversed(await ledger.read(start, end - 1)):
                body = open_unconverted(memoryview(entry.data))
                payload = bytes(body[HEADER_SIZE : leading_control_size(body)])
                if payload.startswith((MARKER, SNAPSHOT)):
                    metadata, txid, _ = HEADER.unpack_from(body)
                    found.append(StoredRecord(0, CONTROL, metadata >> 16, txid, payload))
                if payload.startswith(SNAPSHOT):
                    return found[::-1]
            end, count = start, min(4 * count, most)
            if pause is not None:
                await pause()
    return found[::-1]


def _shortened(state: ProducerState) -> str:
    state.shorten(SAVED_PRODUCERS, DETAILED_PRODUCERS)
    return b64encode(state.encode()).decode()


def _unless_early(copy: _Copy | None) -> _Copy | None:
    return copy if copy is not None and copy.ledger is None else None


def _newest_with_state(segments: Sequence[SegmentMetadata]) -> SegmentMetadata | None:
    return next((each for each in reversed(segments) if each.status & PRODUCER_STATE), None)
