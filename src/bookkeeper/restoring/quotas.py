"""Repeats the changes of client quotas from their receipts. The newest receipt that names a quota decides it."""

from __future__ import annotations

from collections.abc import Sequence

from ..streams.formats.label import Label
from ..streams.operations import Streams
from ..topics.quotas import QuotaKey, QuotaList, check_quota
from .baseline import Baseline, block_of
from .report import Notes


async def restore_quotas(
    namespace: Streams, labels: Sequence[Label], baseline: Baseline, notes: Notes, *, trusted: bool
) -> None:
    """Unless the receipts are `trusted`, only report the changes, because a forged quota could stop any client."""
    stored = QuotaList(namespace)
    receipts = [(label.ledger_id, label.decision) for label in labels if label.decision and label.decision.quotas]
    receipts.sort(key=lambda receipt: (block_of(receipt[0]), receipt[1].stamp))
    changes: dict[QuotaKey, float | None] = {}
    for ledger_id, decision in receipts:
        if baseline.lacks(ledger_id, stored.path, decision.stamp):
            changes.update({QuotaKey(user, client, kind): limit for user, client, kind, limit in decision.quotas})
    if not changes:
        return
    if not trusted:
        notes.doubts.update(_doubt(namespace, key, limit) for key, limit in changes.items())
        return
    for key, limit in changes.items():
        check_quota(key, limit)
    await stored.change(changes)
    notes.repeated.add(f"changed the quotas of {namespace.path}")


def _doubt(namespace: Streams, key: QuotaKey, limit: float | None) -> str:
    names = {"user": key.user, "client id": key.client_id}
    owner = " and ".join(f"{label} {name}" for label, name in names.items() if name is not None)
    change = "deleted" if limit is None else f"set to {limit:.15g}"
    return (
        f"the quota {key.kind} of {owner} in {namespace.path} was {change} after the backup: repeat that with "
        "`bookkeeper quota` if an administrator did so"
    )
