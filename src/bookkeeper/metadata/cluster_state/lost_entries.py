"""Records the entries of a closed ledger whose loss an operator has accepted (spec autorecovery-admin §7.8).

Repair skips these entries, and reading one still fails. They are part of the ledger's custom metadata, so they are
backed up and deleted with it, and other implementations preserve them. The value is a JSON object with `"v": 1`,
`"ledger"` and `"entries"`, the Base64 of `protocol.availability`. The ledger id voids a copy in another ledger.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from ...errors import ProtocolError, RecordTooLarge
from ...protocol.availability import Availability, decode_availability, encode_availability
from ...record_format import RecordFormat
from ..ledger_metadata import LOST_ENTRIES, LedgerMetadata

MAX_BYTES = 256 << 10


class _Lost(NamedTuple):
    ledger: int
    entries: str


_FORMAT = RecordFormat(_Lost, "lost entries")


def lost_entries(metadata: LedgerMetadata) -> Availability | None:
    """Return the ids of a ledger's entries whose loss was accepted, or None if there are none."""
    value = metadata.custom_metadata.get(LOST_ENTRIES) if metadata.closed else None
    if value and (lost := _FORMAT.decode_or_none(value)) and lost.ledger == metadata.ledger_id:
        with suppress(ValueError, ProtocolError):
            return decode_availability(b64decode(lost.entries))
    return None


def with_lost_entries(metadata: LedgerMetadata, entry_ids: Iterable[int]) -> LedgerMetadata:
    """Return a copy of the metadata that lists exactly these ascending entry ids as lost. Raises `RecordTooLarge`."""
    custom = {key: value for key, value in metadata.custom_metadata.items() if key != LOST_ENTRIES}
    if decode_availability(encoded := encode_availability(entry_ids)).count:
        if len(encoded) > MAX_BYTES or metadata.format_version == 1:
            raise RecordTooLarge(
                f"the metadata of ledger {metadata.ledger_id} cannot list its lost entries: save the others with "
                "`bookkeeper shell readledger`, and delete it"
            )
        custom[LOST_ENTRIES] = _FORMAT.encode(_Lost(metadata.ledger_id, b64encode(encoded).decode()))
    return replace(metadata, custom_metadata=custom)


def first_surviving(entries: range, ensemble_size: int, lost: Availability | None) -> Iterable[int]:
    """Return the first of `entries` in each write set that is not lost."""
    if lost is None:
        return entries[:ensemble_size]
    stripes = (entries[offset::ensemble_size] for offset in range(ensemble_size))
    firsts = (next((entry for entry in stripe if entry not in lost), None) for stripe in stripes)
    return [entry for entry in firsts if entry is not None]
