"""Checks of the cluster's bucket."""

from __future__ import annotations

from ...autorecovery.tiering.status import TierStatus
from ...metadata.cluster_state.tier_config import Ownership, TierState
from ...metadata.cluster_state.tier_reports import TIERING
from ..findings import Finding, Severity, by_severity
from ..snapshot import Snapshot
from ..wording import counted, duration, examples, listed

OVERDUE_SECONDS = 3600.0
"""How long a closed ledger may wait for its upload. The alert `BucketUploadsOverdue` has the same limit."""

STALE_POINT_SECONDS = 300.0
"""The age from which a recovery point counts as stale. The alert `RecoveryPointStale` has the same limit."""

SITE_GUIDE = "docs/recover/site.md"
GUIDE = "docs/recover/bucket.md"


def bucket_findings(status: TierStatus) -> list[Finding]:
    """Return the findings that follow from the bucket's status alone, the most severe first."""
    checks = (
        taken_over,
        unusable,
        damaged,
        contested,
        unclaimed,
        no_worker,
        stale_point,
        incomplete_point,
        drill,
        uploads_overdue,
        deletions_stalled,
        disabling,
    )
    snapshot = Snapshot(tier=status)
    return by_severity(finding for check in checks if (finding := check(snapshot)) is not None)


def _in_use(snapshot: Snapshot) -> TierStatus | None:
    """Return the status if ledgers may depend on the bucket."""
    tier = snapshot.tier
    return tier if tier is not None and tier.state in (TierState.ENABLED, TierState.DISABLING) else None


def _enabled(snapshot: Snapshot) -> TierStatus | None:
    tier = snapshot.tier
    return tier if tier is not None and tier.state == TierState.ENABLED else None


def taken_over(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or tier.ownership != Ownership.TAKEN_OVER:
        return None
    return Finding(
        "bucket-taken-over",
        Severity.DANGER,
        f"another site has claimed {tier.url}, so the bookies of this one are read-only",
        "if that site has replaced this one, stop this one. Otherwise stop that site at once, because it deletes the "
        f"objects that it does not need, and run `bookkeeper tier claim` here (see {GUIDE})",
    )


def contested(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or not tier.contested or tier.ownership == Ownership.TAKEN_OVER:
        return None
    stopped = "uploads, evictions and deletions" if tier.ownership == Ownership.LOST else "deletions"
    return Finding(
        "bucket-contested",
        Severity.WARNING,
        f"two copies of this cluster have written to {tier.url}, so {stopped} have stopped",
        f"stop the copy, and run `bookkeeper tier claim` on the cluster that is to own the bucket (see {GUIDE})",
    )


def unclaimed(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or tier.ownership == Ownership.DRILL:
        return None
    if not (tier.importing or tier.ownership == Ownership.UNCLAIMED):
        return None
    step = f"is importing the uploads in {tier.url}" if tier.importing else f"does not own {tier.url}"
    return Finding(
        "bucket-unclaimed",
        Severity.WARNING,
        f"the metadata was restored, and the cluster {step}, so it uploads, evicts and deletes nothing",
        "on its own disks, the cluster takes the bucket back three minutes after the import. If it does not, and is "
        f"no copy for tests, run `bookkeeper tier claim` (see {GUIDE})",
    )


def unusable(snapshot: Snapshot) -> Finding | None:
    tier = _in_use(snapshot)
    if tier is None or not tier.problems:
        return None
    servers: dict[str, list[str]] = {}
    for server, problem in sorted(tier.problems.items()):
        servers.setdefault(problem, []).append(server)
    fails_reads = any(server.startswith("bookie ") for server in tier.problems)
    return Finding(
        "bucket-failing",
        Severity.DANGER if fails_reads else Severity.WARNING,
        "the work on the bucket fails. "
        + ". ".join(f"On {examples(names)}: {text}" for text, names in servers.items()),
        f"remove the cause, and restart a server whose credentials you change. The work then resumes (see {GUIDE})",
    )


def older_bookies(snapshot: Snapshot) -> Finding | None:
    if _in_use(snapshot) is None:
        return None
    older = [bookie for bookie, service in snapshot.services.items() if TIERING not in service.properties]
    if not older:
        return None
    return Finding(
        "bucket-older-bookies",
        Severity.DANGER,
        f"Java or an earlier release runs on {listed(older)}, and cannot serve the entries that only the bucket has. "
        "Ledgers with a copy there are not evicted",
        "run this release there, or first disable tiering (see docs/operate/disable-tiering.md)",
    )


def damaged(snapshot: Snapshot) -> Finding | None:
    tier = _in_use(snapshot)
    if tier is None or not tier.damaged_ledgers:
        return None
    return Finding(
        "bucket-damaged",
        Severity.DANGER,
        f"objects of {counted(tier.damaged_ledgers, 'ledger')} in {tier.url} are missing or corrupt",
        "autorecovery uploads them again from the copies that are left. If this stays, restore the objects' earlier "
        f"versions, and remove any lifecycle rule that expires current objects (see {GUIDE})",
    )


def no_worker(snapshot: Snapshot) -> Finding | None:
    tier = _in_use(snapshot)
    if tier is None or tier.workers:
        return None
    return Finding(
        "bucket-no-worker",
        Severity.WARNING,
        "no autorecovery process of this release runs, so nothing is uploaded, and the disks fill",
        "start the nodes, or bookies with autoRecoveryDaemonEnabled=true",
    )


def stale_point(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or tier.ownership in (Ownership.DRILL, Ownership.TAKEN_OVER):
        return None
    age = tier.recovery_point_age_seconds
    advice = (
        "resolve the other findings first. If ledgers are waiting for their uploads, as after enabling, the point "
        f"follows them. Otherwise the cluster writes more than one process can upload (see {SITE_GUIDE})"
    )
    if age is None:
        what = f"this cluster has published no recovery point in {tier.url} yet"
        return Finding("bucket-no-recovery-point", Severity.NOTE, what, f"wait a minute. If this stays, {advice}")
    if age <= STALE_POINT_SECONDS:
        return None
    what = f"the recovery point is {duration(age)} old, so the loss of this site would lose all that is newer"
    return Finding("bucket-recovery-point-stale", Severity.WARNING, what, advice)


def incomplete_point(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or not tier.incomplete_ledgers:
        return None
    return Finding(
        "bucket-recovery-point-incomplete",
        Severity.WARNING,
        f"the recovery point may lack acknowledged entries of {counted(tier.incomplete_ledgers, 'ledger')}",
        "start the bookies that these ledgers need, or give their lost entries up (see docs/recover/lost-entries.md)",
    )


def drill(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or tier.ownership != Ownership.DRILL:
        return None
    return Finding(
        "bucket-drill",
        Severity.NOTE,
        f"this cluster is a drill, so it only reads {tier.url}, and nothing that is written here reaches the bucket",
        f"destroy it within a day of its start, after which its objects can disappear (see {SITE_GUIDE})",
    )


def uploads_overdue(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or tier.ownership == Ownership.DRILL or tier.waiting_seconds <= OVERDUE_SECONDS:
        return None
    return Finding(
        "bucket-uploads-overdue",
        Severity.WARNING,
        f"{counted(tier.waiting_ledgers, 'closed ledger')} cannot be evicted yet, and the oldest has waited "
        f"{duration(tier.waiting_seconds)} for its upload",
        "resolve the other findings first. If the number falls, as after enabling, wait. Otherwise the workers lack "
        "CPU time or bandwidth: add machines",
    )


def deletions_stalled(snapshot: Snapshot) -> Finding | None:
    tier = _enabled(snapshot)
    if tier is None or not tier.deletions_stalled or tier.contested:
        return None
    return Finding(
        "bucket-deletions-stalled",
        Severity.WARNING,
        f"deleted ledgers stay in {tier.url}: the last sweep ended {duration(tier.sweep_age_seconds)} ago",
        "resolve the other findings first: a sweep needs the bucket's ownership, the right to delete, clocks that "
        "agree, and the end of any restore. The auditor's log gives the cause",
    )


def disabling(snapshot: Snapshot) -> Finding | None:
    tier = snapshot.tier
    if tier is None or tier.state != TierState.DISABLING:
        return None
    return Finding(
        "bucket-disabling",
        Severity.NOTE,
        f"tiering is being disabled, and {counted(tier.recalling_ledgers, 'ledger')} must still be copied back",
        f"keep the objects in {tier.url} until this note is gone",
    )
