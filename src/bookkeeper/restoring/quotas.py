"""Repeats the changes of client quotas from their receipts. The newest receipt that names a quota decides it.

A *receipt* is a small ledger that describes one change of the metadata, and a `Label` is its content. The `Baseline`
summarises the restored backup. A *write id* is the number of the metadata store's transaction that last wrote a record.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..streams.formats.label import Decision, Label
from ..streams.operations import Streams
from ..topics.quotas import QuotaKey, QuotaList, check_quota
from .baseline import Baseline, block_of
from .report import Notes


async def restore_quotas(
    namespace: Streams, labels: Sequence[Label], baseline: Baseline, notes: Notes, *, trusted: bool
) -> None:
    """Repeat the changes of a namespace's quotas that the backup lacks, and say so in `notes`.

    `trusted` says that no receipt can be missing or forged. Otherwise the changes are not made, because a forged quota
    could stop any client. They are only listed in `notes.doubts`, for the operator to verify.
    """
    stored = QuotaList(namespace)
    changes = _changes_since_backup(labels, baseline, stored.path)
    if not changes:
        return
    if not trusted:
        notes.doubts.update(_doubt(namespace, key, limit) for key, limit in changes.items())
        return
    for key, limit in changes.items():
        check_quota(key, limit)  # raises for an invalid quota in a receipt, before any is stored
    await stored.change(changes)
    notes.repeated.add(f"changed the quotas of {namespace.path}")


def _changes_since_backup(labels: Sequence[Label], baseline: Baseline, path: str) -> dict[QuotaKey, float | None]:
    """Return the latest limit of each quota that was changed after the backup, or None for a deleted one.

    `path` is that of the one record that stores all quotas. A label's `decision` is the change that its receipt
    describes. The decision's `stamp` is that record's write id after the change, which `baseline` compares with the
    write id in the backup.
    """
    receipts = [(label.ledger_id, label.decision) for label in labels if label.decision and label.decision.quotas]
    receipts.sort(key=_order_of_change)
    changes: dict[QuotaKey, float | None] = {}
    for ledger_id, decision in receipts:
        is_after_backup = baseline.lacks(ledger_id, path, decision.stamp)
        if is_after_backup:
            for user, client_id, kind, limit in decision.quotas:
                changes[QuotaKey(user, client_id, kind)] = limit  # replaces the limit from an older receipt
    return changes


def _order_of_change(receipt: tuple[int, Decision]) -> tuple[int, int]:
    """Return the key that sorts receipts oldest first.

    The write id in `stamp` rises with each change, but starts again after a restore. Each restore also makes ledger
    ids jump to a higher range, whose number `block_of` returns. So the range of the receipt's ledger is compared first.
    """
    ledger_id, decision = receipt
    return block_of(ledger_id), decision.stamp


def _doubt(namespace: Streams, key: QuotaKey, limit: float | None) -> str:
    """Return the message that asks the operator to verify and repeat one untrusted change."""
    names = {"user": key.user, "client id": key.client_id}
    owner = " and ".join(f"{label} {name}" for label, name in names.items() if name is not None)
    change = "deleted" if limit is None else f"set to {limit:.15g}"
    return (
        f"the quota {key.kind} of {owner} in {namespace.path} was {change} after the backup: repeat that with "
        "`bookkeeper quota` if an administrator did so"
    )
