"""The metadata of one ledger: an immutable value, replaced as a whole by compare-and-set (spec metadata §1)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from ..errors import CorruptMetadata
from ..types import BookieId, DigestType, LedgerState, Quorums

CURRENT_FORMAT_VERSION = 3

LOST_ENTRIES = "bookkeeper.lost-entries"
TIER_RECORD = "bookkeeper.tier"
LOCAL_RETENTION = "bookkeeper.tier.local"

MUTABLE_KEYS = frozenset({LOST_ENTRIES, TIER_RECORD, LOCAL_RETENTION})
"""The only keys of the custom metadata that change after a ledger's creation (`lost_entries`, `tier_record`)."""

STREAM_MARK = "bookkeeper.stream.mark"
"""The key of the custom metadata that the ledgers of streams have."""


@dataclass(frozen=True, slots=True)
class LedgerMetadata:
    """Metadata of one ledger. Breaking an invariant raises `CorruptMetadata`, also when parsing."""

    ledger_id: int
    ensemble_size: int
    """Number of bookies in each ensemble."""
    write_quorum: int
    """Bookies that store each entry."""
    ack_quorum: int
    """Bookies that must have an entry before it is acknowledged."""
    ensembles: Mapping[int, tuple[BookieId, ...]]
    """Maps each fragment's first entry id to its bookies, in ascending order. The last is the current ensemble."""
    state: LedgerState = LedgerState.OPEN
    """OPEN, IN_RECOVERY or CLOSED. A closed ledger never reopens."""
    last_entry_id: int = -1
    """Only for CLOSED; otherwise -1. An empty closed ledger has -1."""
    length: int = 0
    """Payload bytes; only for CLOSED, otherwise 0."""
    digest_type: DigestType | None = DigestType.CRC32C
    """The entry checksum type; None in old records that do not store it."""
    password: bytes | None = field(default=b"", repr=False)
    """Stored in plain text; None if the record has no digest type."""
    ctime: int = -1
    """The creation time in milliseconds since 1970, or -1 if unknown."""
    store_ctime: bool = False
    """Whether ctime is part of the record (else it came from the store). Not serialized."""
    ctoken: int = 0
    """Random token by which the creator recognises its record after a retry. Cleared by the first update."""
    custom_metadata: Mapping[str, bytes] = field(default_factory=dict)
    """Application-defined values set at creation."""
    format_version: int = CURRENT_FORMAT_VERSION
    """Serialization format version, 1 to 3."""

    def __post_init__(self) -> None:
        if flaw := self._flaw():
            raise CorruptMetadata(f"metadata of ledger {self.ledger_id}: {flaw}")

    def _flaw(self) -> str | None:
        if self.ledger_id < 0:
            return "negative ledger id"
        if not self.ensemble_size >= self.write_quorum >= self.ack_quorum:
            return f"quorums {self.quorums} violate ensemble size >= write quorum >= ack quorum"
        if not self.ensembles:
            return "no ensemble"
        previous = None
        for first, members in self.ensembles.items():
            if previous is not None and first <= previous:
                return "ensembles are not in ascending order"
            if len(members) != self.ensemble_size:
                return f"ensemble at {first} has {len(members)} members"
            previous = first
        if (self.digest_type is None) != (self.password is None):
            return "digest type and password must be set together"
        if self.state is not LedgerState.CLOSED and (self.last_entry_id != -1 or self.length != 0):
            return "not closed, but has a last entry or length"
        return None

    @property
    def quorums(self) -> Quorums:
        return Quorums(self.ensemble_size, self.write_quorum, self.ack_quorum)

    @property
    def closed(self) -> bool:
        """Whether the ledger is closed; `last_entry_id` and `length` are then final."""
        return self.state is LedgerState.CLOSED

    @property
    def last_ensemble(self) -> tuple[int, tuple[BookieId, ...]]:
        """The first entry id and the bookies of the ledger's last fragment."""
        first = max(self.ensembles)
        return first, self.ensembles[first]

    def ensemble_at(self, entry_id: int) -> tuple[BookieId, ...]:
        """Return the ensemble of the fragment that contains an entry."""
        found: tuple[BookieId, ...] | None = None
        for first, members in self.ensembles.items():
            if first > entry_id:
                break
            found = members
        if found is None:
            raise CorruptMetadata(f"ledger {self.ledger_id} has no ensemble for entry {entry_id}")
        return found

    def next_ensemble_change(self, entry_id: int) -> int:
        """Return the first entry id of the fragment after the one with this entry, or -1 if there is none."""
        return next((first for first in self.ensembles if first > entry_id), -1)

    # --- updates; as in Java, each returns a copy without the creation token ---

    def in_recovery(self) -> Self:
        """Return a copy of the metadata in the state IN_RECOVERY."""
        return replace(self, state=LedgerState.IN_RECOVERY, ctoken=0)

    def close(self, last_entry_id: int, length: int) -> Self:
        """Return a closed copy of the metadata, with its last entry id (-1 if empty) and its length in payload
        bytes."""
        return self._with_state(LedgerState.CLOSED, last_entry_id, length, 0)

    def with_ensemble(self, first_entry_id: int, members: Sequence[BookieId]) -> Self:
        """Return a copy in which the fragment that starts at an entry has this ensemble. A new fragment must be
        last."""
        ensembles = dict(self.ensembles)
        if first_entry_id not in ensembles and first_entry_id < self.last_ensemble[0]:
            raise ValueError(f"ensemble at {first_entry_id} would come before the last one")
        ensembles[first_entry_id] = tuple(members)
        return replace(self, ensembles=ensembles, ctoken=0)

    def _with_state(self, state: LedgerState, last_entry_id: int, length: int, ctoken: int) -> Self:
        """Copy the metadata at half the cost of `replace`, because every create and close does so."""
        head = self.ledger_id, self.ensemble_size, self.write_quorum, self.ack_quorum, self.ensembles
        fixed = self.digest_type, self.password, self.ctime, self.store_ctime
        tail = self.custom_metadata, self.format_version
        return type(self)(*head, state, last_entry_id, length, *fixed, ctoken, *tail)


def with_token(metadata: LedgerMetadata, ctoken: int) -> LedgerMetadata:
    """Return a copy of the metadata with a creation token."""
    return metadata._with_state(metadata.state, metadata.last_entry_id, metadata.length, ctoken)


def fixed_custom_metadata(metadata: LedgerMetadata) -> dict[str, bytes]:
    """Return the custom metadata with which the ledger was created."""
    return {key: value for key, value in metadata.custom_metadata.items() if key not in MUTABLE_KEYS}


def same_ledger(one: LedgerMetadata, other: LedgerMetadata) -> bool:
    """Return whether two metadata records describe the same ledger, and not two ledgers that had the same id.

    Versions cannot decide this, because ZooKeeper restarts them at 0. So this compares all immutable fields.
    """
    fixed = ("ledger_id", "ctime", "quorums", "digest_type", "password")
    if fixed_custom_metadata(one) != fixed_custom_metadata(other):
        return False
    same_token = one.ctoken == other.ctoken or not (one.ctoken and other.ctoken)
    same_end = not (one.closed and other.closed) or (one.last_entry_id, one.length) == (
        other.last_entry_id,
        other.length,
    )
    return same_token and same_end and all(getattr(one, name) == getattr(other, name) for name in fixed)
