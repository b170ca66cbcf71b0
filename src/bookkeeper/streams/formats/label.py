"""Encodes *labels*: control records from which a restore puts ledgers back into their streams (spec streams §5.7).

The payload is the magic bytes 42 4c 01 and a versioned JSON record, compressed with zlib. Unknown fields are ignored.
Bookies serve entries without a password, so a label must hold no secret.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple, Self

from ...errors import StreamMetadataError
from ...metadata.ledger_metadata import LedgerMetadata, fixed_custom_metadata
from ...record_format import RecordFormat, Style
from ...types import BookieId, DigestType
from .entry import encode_entry
from .records import CONTROL, encode_record
from .segment import SegmentMetadata, encode_segment
from .stored import StoredRecord, StoredRecords

MAGIC = b"BL\x01"
MAX_BYTES = 64 << 20
"""The limit on a label's uncompressed size."""

COMMITTED = encode_entry(encode_record(b"committed", 0, 0, CONTROL))
"""The second entry of a receipt, which says that its metadata transaction has succeeded."""

_DRAFT_BYTE, _DRAFT_BIT = 2, 0x1
"""Bit 16 of an envelope's flags."""


class Kind(StrEnum):
    SEGMENT = "segment"
    """The last record of a segment's first entry."""
    COPY = "copy"
    """The last entry of a compacted or merged ledger."""
    RECEIPT = "receipt"
    """The first entry of a ledger that describes a publish, an offload or a decision."""


class Action(StrEnum):
    """The kinds of decisions."""

    DELETION = "deletion"
    TRUNCATION = "truncation"
    RENAME = "rename"
    SETTINGS = "settings"
    TOPIC = "topic"
    ACLS = "acls"
    USERS = "users"


@dataclass(frozen=True, slots=True)
class LedgerLabel:
    """A ledger's metadata at its creation, without the password."""

    id: int
    ensemble: list[str]
    write_quorum: int
    ack_quorum: int
    digest: str
    custom: dict[str, str]
    """The custom metadata, decoded as Latin-1."""

    @classmethod
    def of(cls, ledger: LedgerMetadata) -> Self:
        custom = {key: value.decode("latin-1") for key, value in fixed_custom_metadata(ledger).items()}
        digest = (ledger.digest_type or DigestType.CRC32).value
        return cls(ledger.ledger_id, [*ledger.ensemble_at(0)], ledger.write_quorum, ledger.ack_quorum, digest, custom)

    def metadata(self, password: bytes) -> LedgerMetadata:
        return LedgerMetadata(
            self.id,
            len(self.ensemble),
            self.write_quorum,
            self.ack_quorum,
            {0: tuple(map(BookieId, self.ensemble))},
            digest_type=DigestType(self.digest),
            password=password,
            custom_metadata={key: value.encode("latin-1") for key, value in self.custom.items()},
        )


@dataclass(frozen=True, slots=True)
class StreamLabel:
    """A stream's identity and settings, and some of its segments in their stored format."""

    name: str
    life: int
    settings: dict[str, Any]
    defaults: dict[str, Any]
    """The namespace's settings."""
    topic_mark: str | None = None
    """The value from which the id of an adopted topic derives."""
    previous: str | None = None
    """The completed segment before `segments`. It fixes their offsets, and identifies a renamed stream."""
    segments: list[str] = field(default_factory=list)
    offloads: list[str] = field(default_factory=list)
    """Records of the offload index."""
    stamp: int | None = None
    """The write id of `settings`, which orders them within this life. Release 0.5.0 omits it."""
    defaults_stamp: int | None = None

    def with_segments(self, previous: SegmentMetadata | None, *segments: SegmentMetadata) -> Self:
        before = None if previous is None else encode_segment(as_written(previous, previous.last_number)).decode()
        return replace(self, previous=before, segments=[encode_segment(each).decode() for each in segments])


class Cut(NamedTuple):
    """How far a stream is truncated. The positions are the text of its truncation mark."""

    before: str
    discarded: str
    offset: int | None
    freed: int
    """The fully truncated segments up to this number are being deleted."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A change that leaves no record on the bookies. Release 0.5.0 ignores it, and so must not see its streams."""

    action: Action
    streams: list[StreamLabel] = field(default_factory=list)
    """The streams that it concerns. A rename has one stream before and after it, and a topic its first partition."""
    committed: bool = False
    """False for an intent, which says only that the change was attempted."""
    cut: Cut | None = None
    topic: tuple[str, str] | None = None
    """The name and id of a deleted topic."""
    defaults: dict[str, Any] | None = None
    """The namespace's settings, if those are changed."""
    rows: list[tuple[list[str | int], bool]] = field(default_factory=list)
    """The changed ACLs, or user names with a mechanism, and whether each one exists after the change. For settings and
    truncations they are subscribers instead, each as its stream, its name and its position."""
    stamp: int = 0
    """The write id of the record with `defaults`, `rows` or `quotas`: before the change in an intent and for a
    subscriber, and else after it."""
    quotas: list[tuple[str | None, str | None, str, float | None]] = field(default_factory=list)
    """The changed client quotas, each as its user, client id, kind and limit. Release 0.7.0 ignores them."""


@dataclass(frozen=True, slots=True)
class Label:
    """The contents of a label. The optional fields belong to receipts, except for `emptied`."""

    kind: Kind
    namespace: str
    streams: list[StreamLabel]
    ledgers: list[LedgerLabel]
    """The ledger that holds the label, and then those that it publishes."""
    sink: str | None = None
    marker: str | None = None
    """The sink's marker after the transaction."""
    follows: str | None = None
    """The marker that the publisher found, which proves that its publish was committed."""
    parts: list[str] | None = None
    """The plan of a publish that takes several transactions."""
    overwrites: bool | None = None
    """Whether the transaction truncates all earlier segments."""
    emptied: list[tuple[int, int]] | None = None
    """For a copy, the first and last numbers of runs of segments of which compaction keeps nothing, not even a copy."""
    decision: Decision | None = None

    @property
    def ledger_id(self) -> int:
        return self.ledgers[0].id

    def encode(self) -> bytes:
        return MAGIC + zlib.compress(_FORMAT.encode(self))

    def as_entry(self, txid: int = 0, position: int = 0) -> bytes:
        return encode_entry(encode_record(self.encode(), txid, position, CONTROL))


_FORMAT = RecordFormat(
    Label,
    "label",
    Style.SORTED,
    StreamMetadataError,
    optional=["sink", "marker", "follows", "parts", "overwrites", "emptied", "decision"],
)


def decode_label(record: StoredRecord, ledger_id: int) -> Label | None:
    """Return a record's label, or None if it is not the label of this ledger. Raises `StreamMetadataError`."""
    if record.flags != CONTROL or not record.payload.startswith(MAGIC):
        return None
    try:
        data = zlib.decompressobj().decompress(record.payload[len(MAGIC) :], MAX_BYTES)
    except zlib.error as error:
        raise StreamMetadataError(f"the label of ledger {ledger_id} is damaged: {error}") from None
    label = _FORMAT.decode(data, f"ledger {ledger_id}")
    return label if label.ledgers and label.ledger_id == ledger_id else None


def last_record(records: StoredRecords) -> StoredRecord:
    """Return an entry's last record, apart from a label that follows others."""
    last = records[-1]
    return records[-2] if len(records) > 1 and last.flags == CONTROL and last.payload.startswith(MAGIC) else last


def as_written(segment: SegmentMetadata, number: int) -> SegmentMetadata:
    """Return one of the segments that `segment` stands for, before any truncation, compaction or merge."""
    member = segment.member(number)
    return replace(member, status=member.status & ~3, min_entry=0, min_slot=0, cleaned=None, survivors=None)


def flag_as_draft(entry: bytes) -> bytes:
    """Flag the first entry of a staged ledger or a copy, so that a restore can discard it if no label names it."""
    return b"%b%c%b" % (entry[:_DRAFT_BYTE], entry[_DRAFT_BYTE] | _DRAFT_BIT, entry[_DRAFT_BYTE + 1 :])


def is_draft(entry: bytes) -> bool:
    return bool(entry[_DRAFT_BYTE] & _DRAFT_BIT)
