"""Checks an export's files against its plan: the entry count and the payload bytes of each ledger."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ...metadata.ledger_metadata import fixed_custom_metadata
from ..errors import ExportError
from ..planning import Plan, Snapshot
from .export_manifest import NONE, Exported


class Planned(NamedTuple):
    """The entries of one ledger that an export plans to write."""

    entries: int
    first: int
    last: int


class Written(NamedTuple):
    """The number of entries and payload bytes that an export wrote for one ledger, summed over all files."""

    entries: int
    payload_bytes: int


def reconcile(
    plan: Plan, rows: Iterable[Any], exported: Mapping[int, Exported], fail_on_data_loss: bool
) -> list[dict[str, Any]]:
    """Check an export's task results (`rows`) against its plan, and return manifest rows for new or changed ledgers.

    Raises `ExportError` if entry or byte counts differ. Missing entries are tolerated unless `fail_on_data_loss`.
    """
    written = _written(rows)
    wanted = _planned(plan)
    listed = []
    for snapshot in plan.snapshots:
        ledger_id = snapshot.ledger_id
        got = written.pop(ledger_id, Written(0, 0))
        want = wanted.get(ledger_id, Planned(0, 0, snapshot.last))
        before = exported.get(ledger_id)
        if got.entries > want.entries or (fail_on_data_loss and got.entries != want.entries):
            raise ExportError(f"ledger {ledger_id}: exported {got.entries} entries, expected {want.entries}")
        if before is not None and not want.entries and before.closed == snapshot.metadata.closed:
            continue
        _check_bytes(snapshot, got, before or NONE)
        listed.append(_row(snapshot, want, got))
    if written:
        raise ExportError(f"ledger {min(written)}: exported {written[min(written)].entries} entries, expected none")
    return listed


def _written(rows: Iterable[Any]) -> dict[int, Written]:
    written: dict[int, Written] = {}
    for row in rows:
        for ledger_id, count, size in zip(row.ledgers, row.ledger_rows, row.ledger_bytes, strict=True):
            so_far = written.get(ledger_id, Written(0, 0))
            written[ledger_id] = Written(so_far.entries + count, so_far.payload_bytes + size)
    return written


def _planned(plan: Plan) -> dict[int, Planned]:
    wanted: dict[int, Planned] = {}
    for piece in (piece for ranges in plan.partitions for piece in ranges):
        so_far = wanted.get(piece.ledger_id, Planned(0, piece.first, piece.last))
        wanted[piece.ledger_id] = Planned(so_far.entries + piece.entries, so_far.first, piece.last)
    return wanted


def _check_bytes(snapshot: Snapshot, got: Written, earlier: Exported) -> None:
    """Raise `ExportError` if a fully exported closed ledger differs from the length in its metadata."""
    whole = earlier.entries + got.entries == snapshot.last + 1
    total = earlier.payload_bytes + got.payload_bytes
    if whole and snapshot.metadata.closed and total != snapshot.bytes:
        raise ExportError(
            f"ledger {snapshot.ledger_id}: exported {total} payload bytes, but its metadata lists {snapshot.bytes}"
        )


def _row(snapshot: Snapshot, want: Planned, got: Written) -> dict[str, Any]:
    return {
        "ledger_id": snapshot.ledger_id,
        "closed": snapshot.metadata.closed,
        "first_entry": want.first,
        "last_entry": max(want.last, snapshot.last),
        "entries": got.entries,
        "payload_bytes": got.payload_bytes,
        "ctime": snapshot.metadata.ctime,
        "custom_metadata": list(fixed_custom_metadata(snapshot.metadata).items()),
    }
