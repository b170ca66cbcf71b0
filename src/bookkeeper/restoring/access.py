"""Repeats the changes of ACLs and users from their receipts, and then takes away what a machine's copy lacks.

The newest receipt that names a row decides it. An intent, whose change may have failed, only ever takes access away.
Receipts hold no credentials, so a user whose password was set after the backup has none until it is set again.

The copy (`access_copy`) never grants anything, and no receipt that could be forged keeps it from revoking.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from ..streams.formats.label import Label
from ..streams.operations import Streams
from ..topics.access_lists import AccessList, Key
from ..topics.acls import Acl, AclList, Permission, StoredAcls
from ..topics.credentials import ByUser, Credentials
from ..topics.hosts import is_range
from .access_copy import AccessCopy, CopiedList
from .baseline import Baseline, block_of
from .report import Notes

CAUTION = "if an administrator did so, unless it was revoked since"


class _Row(NamedTuple):
    exists: bool
    committed: bool
    order: tuple[int, int]
    """As `CopiedList.order`."""


def _changed_rows(stored: AccessList[Any], labels: Sequence[Label], baseline: Baseline) -> dict[Key, _Row]:
    """Return the last state of each row that has changed since the backup."""
    changes = [(each, each.decision) for each in labels if each.decision and each.decision.action is stored.action]
    rows: dict[Key, _Row] = {}
    for label, change in sorted(changes, key=lambda it: (block_of(it[0].ledger_id), it[1].stamp, not it[1].committed)):
        is_news = baseline.lacks(label.ledger_id, stored.path, change.stamp + (not change.committed))
        for key, exists in change.rows:
            if not is_news:
                rows.pop(tuple(key), None)
            elif change.committed or stored.revokes(tuple(key), existed=True, exists=exists):
                rows[tuple(key)] = _Row(exists, change.committed, (block_of(label.ledger_id), change.stamp))
    return rows


async def restore_acls(
    namespace: Streams, labels: Sequence[Label], baseline: Baseline, notes: Notes, *, grants: bool
) -> None:
    """Without `grants`, only take access away, because a receipt may be missing or forged."""

    async def change(some: dict[Acl, _Row], stored: StoredAcls) -> StoredAcls:
        kept, added = stored.without(some), {acl for acl, row in some.items() if row.exists}
        return StoredAcls(kept.acls | added, kept.confirmed | {acl for acl in added if is_range(acl.host)})

    acls = AclList(namespace)
    rows = {Acl.from_codes(*key): row for key, row in _changed_rows(acls, labels, baseline).items()}
    revoked = {acl: row for acl, row in rows.items() if acls.revokes(acl, existed=True, exists=row.exists)}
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
    if rows := _changed_rows(users, labels, baseline):
        await users.update(change)
    for (name, _), row in rows.items():
        _note_user(notes, namespace, name, was_deleted=row.committed and not row.exists)


def _note_user(notes: Notes, namespace: Streams, name: str, *, was_deleted: bool) -> None:
    if was_deleted:
        notes.repeated.add(f"deleted user {name} in {namespace.path}")
    else:
        command = "profile create --kafka" if name.startswith("profile.") else "user set"
        notes.doubts.add(
            f"user {name} in {namespace.path} was changed after the backup, and has no password now: run "
            f"`bookkeeper {command}` again"
        )


def _newer_copy(stored: AccessList[Any], copy: AccessCopy, baseline: Baseline) -> CopiedList | None:
    copied = copy.lists.get(stored.path)
    return copied if copied and baseline.lacks(copied.next_id, stored.path, copied.write_id) else None


async def revoke_copied_acls(
    namespace: Streams, copy: AccessCopy, trusted: Sequence[Label], baseline: Baseline, notes: Notes
) -> None:
    """Remove the allowing ACLs that the copy lacks, and add its denying ones, unless a `trusted` receipt is newer."""
    acls = AclList(namespace)
    copied = _newer_copy(acls, copy, baseline)
    if copied is None:
        return
    wanted = acls.decode(*copied.stored())
    current = await acls.read()
    newer = {key for key, row in _changed_rows(acls, trusted, baseline).items() if row.order > copied.order}
    removed = {acl for acl in current.acls - wanted.acls - newer if acl.permission_type is Permission.ALLOW}
    missing = (wanted.acls - current.acls) | (wanted.confirmed - current.confirmed)
    denied = {acl for acl in missing - newer if acl.permission_type is Permission.DENY}

    async def remove(stored: StoredAcls) -> StoredAcls:
        return stored.without(removed)

    async def deny(stored: StoredAcls) -> StoredAcls:
        return StoredAcls(stored.acls | denied, stored.confirmed | (denied & wanted.confirmed))

    await acls.update(remove)  # apart, because the others may not fit
    await acls.update(deny)
    notes.repeated.update(f"changed the ACLs of {acl.principal} in {namespace.path}" for acl in removed | denied)


async def revoke_copied_users(namespace: Streams, copy: AccessCopy, baseline: Baseline, notes: Notes) -> None:
    """Delete the credentials that the copy lacks."""
    users = Credentials(namespace)
    copied = _newer_copy(users, copy, baseline)
    if copied is None:
        return
    wanted = users.decode(*copied.stored())
    revoked = {key for key, credential in (await users.read()).items() if wanted.get(key) != credential}

    async def change(stored: ByUser) -> ByUser:
        return {key: each for key, each in stored.items() if key not in revoked}

    await users.update(change)
    for name, mechanism in revoked:
        _note_user(notes, namespace, name, was_deleted=(name, mechanism) not in wanted)
