"""Verifies stored entries against their ledger's metadata."""

from __future__ import annotations

from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.digest import digest_for
from ...quorum.distribution import Distribution
from ...types import BookieId, DigestType
from ..storage.verification import DigestVerifier, Verifier


def verifier_for(metadata: LedgerMetadata) -> Verifier:
    """Return a function that verifies an entry's digest, using the digest type and password in `metadata`.

    The oldest metadata format has neither. Then only the ledger id, the entry id and the minimum size are checked.
    """
    digest = digest_for(metadata.digest_type or DigestType.DUMMY, metadata.password or b"")
    return DigestVerifier(digest, metadata.ledger_id)


def belongs(metadata: LedgerMetadata, bookie: BookieId, entry_id: int) -> bool:
    """Whether the metadata assigns the entry to `bookie`. A copy that is not assigned is not worth repairing."""
    if metadata.closed and entry_id > metadata.last_entry_id:
        return False
    members = metadata.ensemble_at(entry_id)
    return bookie in [members[index] for index in Distribution(*metadata.quorums).write_set(entry_id)]


def ids_only(_entry_id: int, _entry: bytes) -> str | None:
    """A `Verifier` that never reports damage, for ledgers whose metadata is unreadable. Only an entry's ledger and
    entry ids can then be checked, and reading the entry has already done that."""
    return None
