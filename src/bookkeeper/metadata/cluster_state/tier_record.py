"""The keys of a closed ledger's custom metadata that concern the bucket (spec tiering §2). No I/O.

- The *tier record* names the upload that holds the ledger's entries.
- The *local retention* says how long bookies keep their copies. It may be set before the ledger is uploaded.

Both are backed up and deleted with the ledger, and other implementations preserve them. Each contains the ledger's id,
which voids a copy in another ledger's metadata.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import StrEnum

from ...record_format import RecordFormat, Style
from ..ledger_metadata import LOCAL_RETENTION, STREAM_MARK, TIER_RECORD, LedgerMetadata

TOKEN = re.compile(r"([0-9a-f]{8})-([0-9a-f]{12})-[0-9a-f]{16}")
"""The name of one attempt to upload a ledger: the generation and sequence number of `head`, and a random number."""

NEVER = 2**62
"""The `LocalRetention.evict_ms` of a ledger that bookies evict only when their disks are short of space."""


class UploadState(StrEnum):
    """Whether the cluster relies on a ledger's upload. In every state, bookies read missing entries from it."""

    STORED = "stored"
    DAMAGED = "damaged"
    """An object is missing or corrupt, so the ledger is to be uploaded again."""
    RECALLED = "recalled"
    """Tiering is being disabled, so repair copies the entries back to the bookies."""


@dataclass(frozen=True, slots=True)
class TierRecord:
    """The upload of a closed ledger."""

    ledger: int
    token: str
    size: int
    """The bytes of all its objects."""
    time_ms: int
    """When the upload ended, by the uploader's clock."""
    state: UploadState = UploadState.STORED
    unclaimed: bool | None = None
    """True while a stream's ledger that was imported after a restore has not been adopted by rolling forward."""
    place: tuple[int, int] | None = None
    """Set if the ledger has yet to be uploaded after a start from the bucket. `token` then names the manifest of the
    recovery point, and this is the offset and size of the ledger's entry in it."""
    is_cut_short: bool | None = None
    """With `place`, True if the earlier site may have added entries to the ledger after the cut."""


@dataclass(frozen=True, slots=True)
class LocalRetention:
    """How long bookies keep their copies of an uploaded ledger."""

    ledger: int
    evict_ms: int | None = None
    """The time from which they evict it, or None for the cluster's default."""
    pinned: bool = False
    """Whether they keep it regardless, and repair restores lost copies."""


_RECORD = RecordFormat(TierRecord, "tier record", Style.COMPACT, optional=["unclaimed", "place", "is_cut_short"])
_RETENTION = RecordFormat(LocalRetention, "local retention", Style.COMPACT, optional=["evict_ms"])


def is_tiered(metadata: LedgerMetadata) -> bool:
    """Return whether the bucket holds the ledger's authoritative copy, so that its bookies need not have entries."""
    record = tier_record(metadata)
    return record is not None and record.state is UploadState.STORED and not local_retention(metadata).pinned


def can_be_uploaded(metadata: LedgerMetadata) -> bool:
    """Return whether the ledger is closed, and its metadata has room for a tier record. Version 1 has none."""
    return metadata.closed and metadata.format_version > 1


def needs_upload(metadata: LedgerMetadata) -> bool:
    """Return whether a ledger can be uploaded, and lacks an intact upload of its own."""
    record = tier_record(metadata)
    has_upload = record is not None and record.state is UploadState.STORED and record.place is None
    return can_be_uploaded(metadata) and not has_upload


def is_distinctive(metadata: LedgerMetadata) -> bool:
    """Return whether the metadata tells a ledger from any other with its id. etcd records no time of creation."""
    return metadata.ctime >= 0 or STREAM_MARK in metadata.custom_metadata


def tier_record(metadata: LedgerMetadata) -> TierRecord | None:
    """Return a ledger's tier record, or None if it has no valid one."""
    data = metadata.custom_metadata.get(TIER_RECORD)
    if not data or not metadata.closed:
        return None
    record = _RECORD.decode_or_none(data)
    if record is None or record.ledger != metadata.ledger_id:
        return None
    return record if TOKEN.fullmatch(record.token) else None  # keys are built from it, so it must not be a path


def with_tier_record(metadata: LedgerMetadata, record: TierRecord | None) -> LedgerMetadata:
    """Return a copy of the metadata with this tier record, or without any."""
    assert record is None or (record.ledger == metadata.ledger_id and can_be_uploaded(metadata))
    return _with_value(metadata, TIER_RECORD, None if record is None else _RECORD.encode(record))


def with_damaged_upload(metadata: LedgerMetadata) -> LedgerMetadata:
    """Return the metadata of a ledger that no longer relies on its upload, if it did."""
    record = tier_record(metadata)
    if record is None or record.state is not UploadState.STORED:
        return metadata
    return with_tier_record(metadata, replace(record, state=UploadState.DAMAGED))


def local_retention(metadata: LedgerMetadata) -> LocalRetention:
    """Return a ledger's local retention, which is the default unless a valid one is stored."""
    data = metadata.custom_metadata.get(LOCAL_RETENTION)
    stored = _RETENTION.decode_or_none(data) if data else None
    if stored is None or stored.ledger != metadata.ledger_id:
        return LocalRetention(metadata.ledger_id)
    return stored


def with_local_retention(metadata: LedgerMetadata, retention: LocalRetention) -> LedgerMetadata:
    """Return a copy of a closed ledger's metadata with this local retention. The default is not stored."""
    assert retention.ledger == metadata.ledger_id
    assert can_be_uploaded(metadata)
    is_default = retention == LocalRetention(metadata.ledger_id)
    return _with_value(metadata, LOCAL_RETENTION, None if is_default else _RETENTION.encode(retention))


def _with_value(metadata: LedgerMetadata, key: str, value: bytes | None) -> LedgerMetadata:
    custom = {other: data for other, data in metadata.custom_metadata.items() if other != key}
    if value is not None:
        custom[key] = value
    return replace(metadata, custom_metadata=custom, ctoken=0)
