"""Decodes a ledger entry as part of its segment (spec streams §5)."""

from __future__ import annotations

from ...client.entry import LedgerEntry
from ..errors import CorruptEntryError
from .entry import decode_entry
from .segment import SegmentMetadata
from .stored import StoredRecords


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
