"""Sends the entries of one segment and tracks their acknowledgements (spec streams §8.3). Only the sender uses it.

An entry carries the last add confirmed (LAC) at the time it is sent, and readers see entries up to the LAC. So a
record becomes visible when an entry sent *after its acknowledgement* is stored.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence

from ...client.adds.waiters import Confirmations
from ...client.writer import LedgerWriter, append_if_ready, append_when_ready
from ...errors import BKError, LedgerFencedError, NotOwnerError, StreamError
from ..errors import transmit_error
from ..formats.segment import SegmentMetadata
from ..policies.writing import WritePolicy
from ..segments.store import SegmentStore
from .packing import Entry, EntryPacker

log = logging.getLogger(__name__)


class SegmentWriter:
    """Writes entries to an open segment. Calls `on_response` after each group of acknowledgements, and a failure."""

    def __init__(
        self, metadata: SegmentMetadata, ledger: LedgerWriter, policy: WritePolicy, on_response: Callable[[], None]
    ) -> None:
        self.metadata = metadata
        self.packer = EntryPacker(metadata.number, policy, metadata.first_txid, metadata.position_type)
        self.acknowledged = -1
        self.visible = -1
        """The last entry that readers can see."""
        self.acknowledged_records = 0
        self.lead_ms: int | None = 0
        """The most by which a timestamp exceeds its record's transaction id; None if that is not tracked. Above
        `MAX_LEAD_MS`, it is no longer updated."""
        self.error: StreamError | None = None
        """That of the first entry that failed."""
        self.ledger = ledger
        self.unsent: deque[Entry] = deque()
        """The entries that the ledger has not taken yet, for which the caller must `drain`."""
        self.size = 0
        """The bytes that count towards the roll limit, which omit the label."""
        self._in_flight: deque[tuple[int, int]] = deque()
        """For each entry, its user records and the last entry that was acknowledged when it was sent."""
        self._confirmations = Confirmations(self._responded)
        self._on_response = on_response
        self._abandoned = False

    @property
    def idle(self) -> bool:
        """Whether no entry is in flight."""
        return self.acknowledged == self.packer.next_entry - 1

    @property
    def has_invisible(self) -> bool:
        return self.packer.last is not None and self.packer.last.entry > self.visible

    def is_stranded(self, store: SegmentStore) -> bool:
        """Return whether all its records are visible, and read-only bookies keep it from storing further ones."""
        return self.idle and not self.has_invisible and store.is_blocked(self.ledger)

    def check(self) -> None:
        """Raise the error of the first entry that failed."""
        if self.error is not None:
            raise self.error

    def send(self, entries: Sequence[Entry]) -> None:
        """Append entries to the segment's ledger. Under backpressure or after an error, they are left `unsent`."""
        for entry in entries:
            try:
                is_sent = not self.unsent and append_if_ready(self.ledger, entry.payload, self._confirmations)
            except BKError:
                is_sent = False
            if is_sent:
                self._note_sent(entry, self.acknowledged)
            else:
                self.unsent.append(entry)

    async def drain(self, entries: Sequence[Entry] = ()) -> None:
        """Send the unsent entries and then these. Waits under backpressure, but not for acknowledgements."""
        self.send(entries)
        while self.unsent:
            self.check()
            confirmed = self.acknowledged
            try:
                await append_when_ready(self.ledger, self.unsent[0].payload, self._confirmations)
            except BKError as error:
                await asyncio.sleep(0)  # the failure of an earlier entry names the cause
                self.check()
                raise _stream_error(error) from error
            self._note_sent(self.unsent.popleft(), confirmed)

    def _note_sent(self, entry: Entry, confirmed: int) -> None:
        self.size += len(entry.payload) - (0 if entry.number else self.packer.label_bytes)
        self._in_flight.append((entry.records, confirmed))

    def _responded(self) -> None:
        if self._abandoned or self.error is not None:
            return
        for _ in range(self._confirmations.last - self.acknowledged):
            records, self.visible = self._in_flight.popleft()
            self.acknowledged_records += records
        self.acknowledged = self._confirmations.last
        if (error := self._confirmations.error) is not None:
            self.error = _stream_error(error)
        self._on_response()

    async def close(self) -> None:
        """Close the ledger once every entry is acknowledged."""
        assert self.idle
        assert not self.packer.has_buffered
        try:
            await self.ledger.close()
        except BKError as error:
            raise _stream_error(error) from error

    async def abandon(self) -> None:
        """Stop handling append responses and try to close the ledger. Recovery later finds what was stored."""
        self._abandoned = True
        try:
            await self.ledger.close()
        except BKError as error:
            log.info("ledger %d is left for recovery: %s", self.ledger.id, error)


def _stream_error(error: BKError) -> StreamError:
    if isinstance(error, LedgerFencedError):
        return NotOwnerError(
            f"another client has taken over the stream, or a repair has fenced its ledger: {error}; open a new writer, "
            "which gets the lock if there is no other"
        )
    return transmit_error(f"an entry of the stream could not be stored: {error}", error.code)
