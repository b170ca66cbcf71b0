"""Decodes a segment's entries and finds records in them by binary search (spec streams §9.1).

Each step reads one entry. Java probes several at once, and finds the same record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...client.entry import LedgerEntry
from ...client.reader import LedgerReader
from ..dlsn import DLSN
from ..errors import CorruptEntryError
from ..formats.entry import decode_entry
from ..formats.segment import SegmentMetadata
from ..formats.stored import StoredRecords


def decode_stored(segment: SegmentMetadata, entry: LedgerEntry) -> StoredRecords:
    """Decode the records of a ledger entry. Raises `CorruptEntryError`.

    Records written without a transaction id, before their ledger joined the stream, get the segment's first one.
    """
    try:
        stored = decode_entry(entry.data, enveloped=segment.enveloped)
    except CorruptEntryError as error:
        where = f"segment {segment.number}, ledger {segment.ledger_id}, entry {entry.entry_id}"
        raise CorruptEntryError(f"{where}: {error}", error.offset) from error
    return stored if stored.txids[0] >= segment.first_txid else stored.not_below(segment.first_txid)


async def find_in_ledger(
    ledger: LedgerReader, segment: SegmentMetadata, column: Callable[[StoredRecords], Sequence[int]], least: int
) -> DLSN:
    """Binary-search a ledger for the first retained record whose key is at least `least`, and return its position.

    `column` extracts the ascending keys, such as transaction ids, from an entry's records. If no record matches, return
    the position after the last visible entry. Raises `CorruptEntryError` and the client's errors.
    """
    first = segment.first
    low, end = first.entry, ledger.last_add_confirmed + 1
    found = DLSN(segment.number, end, 0)
    while low < end:
        middle = (low + end) // 2
        stored = decode_stored(segment, await ledger.read_entry(middle))
        if column(stored)[-1] < least:
            low = middle + 1
            continue
        end = middle
        found = DLSN(segment.number, middle, next(slot for slot, value in enumerate(column(stored)) if value >= least))
    return max(found, first)
