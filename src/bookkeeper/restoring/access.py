"""Repeats the changes of ACLs and users from their receipts.

The newest receipt that names a row decides it. An intent, whose change may have failed, only ever takes access away.
Receipts hold no credentials, so a user whose password was set after the backup has none until it is set again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from ..streams.formats.label import Label
from ..streams.operations import Streams
from ..topics.access_lists import AccessList
from ..topics.acls import Acl, AclList, Permission, StoredAcls
from ..topics.credentials import ByUser, Credentials
from ..topics.hosts import is_range
from .baseline import Baseline, block_of
from .report import Notes

Key = tuple[Any, ...]

CAUTION = "if an administrator did so, unless it was revoked since"


class _Row(NamedTuple):
    exists: bool
    committed: bool


def _changed_rows(
    stored: AccessList[Any], labels: Sequence[Label], baseline: Baseline, revokes: Callable[[Key, bool], bool]
) -> dict[Key, _Row]:
    """Return the last state of each row that has changed since the backup."""
    changes = [(each, each.decision) for each in labels if each.decision and each.decision.action is stored.action]
    rows: dict[Key, _Row] = {}
    for label, change in sorted(changes, key=lambda it: (block_of(it[0].ledger_id), it[1].stamp, not it[1].committed)):
        is_news = baseline.lacks(label.ledger_id, stored.path, change.stamp + (not change.committed))
        for key, exists in change.rows:
            if not is_news:
                rows.pop(tuple(key), None)
            elif change.committed or revokes(tuple(key), exists):
                rows[tuple(key)] = _Row(exists, change.committed)
    return rows


async def restore_acls(
    namespace: Streams, labels: Sequence[Label], baseline: Baseline, notes: Notes, *, grants: bool
) -> None:
    """Without `grants`, only take access away, because a receipt may be missing or forged."""

    def revokes(key: Key, exists: bool) -> bool:
        return exists == (Acl.from_codes(*key).permission_type is Permission.DENY)

    async def change(some: dict[Acl, _Row], stored: StoredAcls) -> StoredAcls:
        kept, added = stored.without(some), {acl for acl, row in some.items() if row.exists}
        return StoredAcls(kept.acls | added, kept.confirmed | {acl for acl in added if is_range(acl.host)})

    acls = AclList(namespace)
    rows = {Acl.from_codes(*key): row for key, row in _changed_rows(acls, labels, baseline, revokes).items()}
    revoked = {acl: row for acl, row in rows.items() if revokes(acl, row.exists)}
    for some in filter(None, (revoked, rows if grants else {})):  # apart, because the grants may not fit
        await acls.update(partial(change, some))
    for acl, row in rows.items():
        subject = f"the ACLs of {acl.principal} in {namespace.path}"
        if not (grants or acl in revoked):
            right = f"{acl.operation.label} on {acl.resource_type.label} {acl.resource_name}"
            notes.doubts.add(f"{subject} were given {right} after the backup: repeat that {CAUTION}")
        elif row.committed:
            notes.repeated.add(f"changed {subject}")
        else:
            notes.doubts.add(f"a revocation in {subject} was interrupted, and now applies: see `bookkeeper acl list`")


async def restore_users(namespace: Streams, labels: Sequence[Label], baseline: Baseline, notes: Notes) -> None:
    async def change(stored: ByUser) -> ByUser:
        return {key: each for key, each in stored.items() if key not in rows}

    users = Credentials(namespace)
    if rows := _changed_rows(users, labels, baseline, lambda *_: True):
        await users.update(change)
    for (name, _), row in rows.items():
        if row.committed and not row.exists:
            notes.repeated.add(f"deleted user {name} in {namespace.path}")
        else:
            command = "profile create --kafka" if name.startswith("profile.") else "user set"
            notes.doubts.add(
                f"user {name} in {namespace.path} was changed after the backup, and has no password now: run "
                f"`bookkeeper {command}` again"
            )
