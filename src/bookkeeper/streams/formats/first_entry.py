"""Checkpoint positions within a segment's first entry, which carry two ledger ids (spec streams §17.4)."""

from __future__ import annotations

from ..dlsn import DLSN


class FirstEntryPosition(DLSN):
    """A checkpoint position in a segment's first entry, whose tag is that segment's own ledger id.

    Releases up to 0.2.0 store the previous segment's ledger id there, which misses a restore that replaces only the
    later segment. They take any other id for data loss, so a checkpoint holds both.
    """

    ledger_id: int | None = None
    legacy_tag: int | None = None
    """The ledger id that those releases expect."""

    @property
    def tag(self) -> int | None:
        return self.ledger_id


def with_own_ledger(position: DLSN, ledger_id: int | None) -> DLSN:
    """Add its segment's ledger id, if given, to a position that is tagged as releases up to 0.2.0 expect."""
    if ledger_id is None:
        return position
    exact = FirstEntryPosition(*position)
    exact.ledger_id, exact.legacy_tag = ledger_id, position.tag
    return exact


def legacy_tag(position: DLSN) -> int | None:
    """Return the ledger id that releases up to 0.2.0 store in a checkpoint at this position."""
    return position.legacy_tag if isinstance(position, FirstEntryPosition) else position.tag


def verifiable(position: DLSN) -> DLSN:
    """Return the position that a checkpoint's ledger id can verify. This is the position itself, unless an earlier
    release stored it within a first entry with the previous segment's ledger id: then it is its segment's start."""
    if position.entry or position.segment == 1 or position.tag is None or isinstance(position, FirstEntryPosition):
        return position
    return position._replace(slot=0)
