"""Keeps the Parquet files of offloaded segments open between the fetches that read them (spec broker §3.2)."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence

from ..streams.formats.stored import StoredRecords
from ..streams.reading.original import Originals

MAX_CURSORS = 8

RECORD_OVERHEAD = 8
"""The least that a record takes in a Kafka batch besides its payload."""


class ArchiveCursor:
    """A read position in the file of an offloaded segment. It holds a thread and a row group until it is closed."""

    def __init__(self, entries: Originals) -> None:
        self._entries = entries
        self._unread: deque[StoredRecords] = deque()
        """Entries that were taken from the file, and did not fit a response."""

    async def read(self, first_record: int, max_bytes: int) -> list[StoredRecords]:
        """Return the next entries, until they would fill `max_bytes` of a Kafka batch, or none at the file's end.

        Entries that have no records, or end before `first_record`, are skipped. That number, like each of an entry's
        `positions`, counts the segment's records from 1.
        """
        found: list[StoredRecords] = []
        batch_bytes = 0
        while not found or batch_bytes < max_bytes:  # at least one entry, even if `max_bytes` is 0
            records = await self._next_entry()
            if records is None:
                break
            if records and records.positions[-1] >= first_record:
                found.append(records)
                batch_bytes += sum(map(len, records.payloads)) + RECORD_OVERHEAD * len(records.payloads)
        return found

    async def _next_entry(self) -> StoredRecords | None:
        """Return the records of the next entry, starting with those that were put back. None at the end of the file."""
        if self._unread:
            return self._unread.popleft()
        entry = await anext(self._entries, None)
        if entry is None:
            return None
        _segment, _entry_id, records = entry
        return records

    def unread(self, entries: Sequence[StoredRecords]) -> None:
        """Put back the last entries that `read` has returned."""
        self._unread.extendleft(reversed(entries))

    async def close(self) -> None:
        await self._entries.aclose()


class ArchiveCursors:
    """A broker's cursors that are not in use, by their segment's ledger id and the offset at which they continue."""

    def __init__(self) -> None:
        self._cursors: OrderedDict[tuple[int, int], ArchiveCursor] = OrderedDict()
        self._keys_at_last_check: list[tuple[int, int]] = []

    def take(self, ledger_id: int, offset: int) -> ArchiveCursor | None:
        return self._cursors.pop((ledger_id, offset), None)

    async def put(self, ledger_id: int, offset: int, cursor: ArchiveCursor) -> None:
        """Keep a cursor for the read that continues at `offset`.

        If a cursor is already kept for that ledger and offset, it is closed and replaced. If the new cursor makes more
        than `MAX_CURSORS`, the least recently used one is closed and dropped.
        """
        replaced = self._cursors.pop((ledger_id, offset), None)
        self._cursors[ledger_id, offset] = cursor
        if len(self._cursors) > MAX_CURSORS:
            _key, replaced = self._cursors.popitem(last=False)
        if replaced is not None:
            await replaced.close()

    async def close_idle(self) -> None:
        """Close the cursors that have not moved since the previous call."""
        old_keys = self._keys_at_last_check
        self._keys_at_last_check = list(self._cursors)
        for key in old_keys:  # a cursor that has moved is stored under another offset by now
            cursor = self._cursors.pop(key, None)
            if cursor is not None:
                await cursor.close()
