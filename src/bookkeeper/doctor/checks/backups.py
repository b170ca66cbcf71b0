"""Checks of the rotating metadata backups."""

from __future__ import annotations

from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..thresholds import EXAMPLES
from ..wording import counted, duration


def no_backup(snapshot: Snapshot) -> Finding | None:
    if snapshot.backups.newest is not None or snapshot.backups.failing:
        return None
    return Finding(
        "no-backup",
        Severity.NOTE,
        "no machine keeps rotating backups of the metadata, without which the bookies' data cannot be read",
        "set them up, unless the store is backed up in another way (see docs/concepts/backups.md)",
    )


def backup_overdue(snapshot: Snapshot) -> Finding | None:
    backups = snapshot.backups
    if not backups.overdue or backups.newest is None:
        return None
    advice = (
        "start the nodes or the backup process, and check their logs and clocks. If they were stopped on purpose, "
        "back the store up in another way (see docs/concepts/backups.md); this finding then ends after a week"
    )
    if any("NOSPACE" in each.alarms for each in snapshot.space):
        advice = "a full etcd cannot record newer backups, so check that directory with `bookkeeper metadata verify`"
    return Finding(
        "backup-overdue",
        Severity.WARNING,
        f"the newest metadata backup is {duration(backups.age_seconds or 0)} old "
        f"({backups.newest.directory} on {backups.newest.host})",
        advice,
    )


def backup_failing(snapshot: Snapshot) -> Finding | None:
    if not (failing := snapshot.backups.failing):
        return None
    causes = "; ".join(f"{each.directory} on {each.host}: {each.error}" for each in failing[:EXAMPLES])
    return Finding(
        "backup-failing",
        Severity.WARNING,
        f"metadata backups fail on {counted(len(failing), 'machine')}: {causes}",
        "remove the cause, for example by freeing disk space. Backups then resume by themselves",
    )
