"""Checks of ledger metadata and replica counts, and of a restored metadata store."""

from __future__ import annotations

from ...client.placement.machines import mostly_absent
from ...metadata.cluster_state.restores import BUCKET_REMEDY, UNREPORTED_REMEDY, HoldStatus
from ...metadata.cluster_state.tier_config import Ownership
from ..findings import Finding, Severity
from ..snapshot import LedgerTally, Snapshot
from ..thresholds import EXAMPLES
from ..wording import LIST_LOSSES, counted, duration, restart_advice, some_ledgers

OLD_LEDGER_SECONDS = 24 * 3600


def metadata_restored(snapshot: Snapshot) -> Finding | None:
    status = snapshot.restore
    if status is None or status.suspected:
        return None
    what = f"garbage collection is suspended because the metadata store was restored ({status.hold.value.reason})"
    if status.unreported:
        what += "; no ledger can be recovered until all bookies have reported"
    at_risk = any(report.orphan_count or report.unlisted_count for report in status.reports.values())
    if status.unreported:
        advice = UNREPORTED_REMEDY
    elif status.awaits_bucket:
        advice = f"wait for the uploads: {BUCKET_REMEDY}"
    elif status.rolling and not status.rolling.done and (at_risk or status.rolling.needs_review):
        advice = (
            "run `bookkeeper metadata roll-forward`, which puts newer segments back into their streams. Save what it "
            "leaves over (see docs/reference/restore.md), then run `bookkeeper metadata resume-gc --force`"
        )
    elif any(report.orphan_count or report.diverged for report in status.reports.values()):
        advice = (
            "restore a newer backup if there is one. Otherwise save what you need (see docs/reference/restore.md), "
            "then run `bookkeeper metadata resume-gc --force`, which lets the bookies delete these copies"
        )
    elif at_risk:
        advice = (
            "let autorecovery verify these ledgers. One that stays may have entries past its end: save them (see "
            "docs/reference/restore.md), then run `bookkeeper metadata resume-gc --force`"
        )
    elif snapshot.tier is not None and snapshot.tier.ownership == Ownership.DRILL:
        return None  # a drill is destroyed, and need not delete anything before that
    elif status.rolling and status.rolling.needs_review:
        advice = (
            "review `bookkeeper metadata roll-forward`, repeat any changes that it reports as missing, then "
            "run `bookkeeper metadata resume-gc`. Until then nothing expires or is compacted"
        )
    else:
        advice = (
            "start any bookie that joined after the backup, then run `bookkeeper metadata resume-gc`. Otherwise this "
            "ends by itself once the ledgers that were open are closed, by their writers or by recovery (for a "
            "stream, by its next writer)"
        )
    if status.id_warning:
        advice += f". Note that {status.id_warning}"
    severity = Severity.DANGER if at_risk or status.unreported else Severity.WARNING
    return Finding("metadata-restored", severity, "; ".join([what, *status.risks()]), advice)


def restore_suspected(snapshot: Snapshot) -> Finding | None:
    status = snapshot.restore
    if status is None or not status.suspected:
        return None
    what = ["the metadata store may have been restored", *HoldStatus(status.hold, status.reports, []).risks()]
    diverged = any(report.diverged for report in status.reports.values())
    what.append("only these are kept" + (", and the open ones cannot be recovered" if diverged else ""))
    return Finding(
        "restore-suspected",
        Severity.DANGER if diverged else Severity.NOTE,
        "; ".join(what),
        "if it was, start all bookies and save these ledgers (see docs/reference/restore.md). Then, or if an "
        "application chose those ids and deleted them, `bookkeeper metadata resume-gc --force` lets the bookies "
        "delete them",
    )


def misplaced(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.misplaced,
        Severity.WARNING,
        "misplaced",
        "whose replicas do not satisfy the placement policy",
        "let autorecovery move them: set `auditorPeriodicPlacementPolicyCheckInterval` and "
        "`repairedPlacementPolicyNotAdheringBookieEnabled=true`",
    )


def outside_groups(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.outside_groups,
        Severity.WARNING,
        "outside-groups",
        "with replicas outside their bookie groups",
        "move them with `bookkeeper rebalance --apply`, or correct the groups with `bookkeeper bookies assign BOOKIE "
        "--group GROUP`",
    )


def small_groups(snapshot: Snapshot) -> Finding | None:
    found = []
    for groups, needed in snapshot.ledgers.group_widths.items():
        members = [bookie for bookie, assigned in snapshot.groups.items() if groups.tier(assigned) is not None]
        if (count := snapshot.count_usable(members, needed)) < min(
            needed, snapshot.count_usable(snapshot.writable, needed)
        ):
            machines = f" on {counted(snapshot.count_machines(members), 'machine')}" * (count < len(members))
            found.append(f"{groups} ({counted(len(members), 'writable bookie')}{machines}, ensemble size {needed})")
    if not found:
        return None
    return Finding(
        "small-groups",
        Severity.WARNING,
        f"bookie groups are too small to create or repair their ledgers: {'; '.join(found[:EXAMPLES])}",
        "restart their bookies, or add bookies with `bookkeeper bookies assign BOOKIE --group GROUP`",
    )


def unreadable(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.unreadable,
        Severity.DANGER,
        "unreadable",
        "with entries whose bookies are all down",
        f"{restart_advice(snapshot)}. {LIST_LOSSES}",
    )


def unrecoverable(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.unrecoverable,
        Severity.DANGER,
        "unrecoverable",
        "still open, with too few bookies up for recovery",
        f"{restart_advice(snapshot)}. {LIST_LOSSES}",
    )


def corrupt_metadata(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.corrupt,
        Severity.DANGER,
        "corrupt-metadata",
        "with metadata that cannot be parsed",
        "put a saved record back with `bookkeeper shell ledgermetadata -l LEDGER -restorefromfile FILE -update` (see "
        "docs/recover/ledger-metadata.md). Without one, `bookkeeper ledger delete LEDGER` gives the ledger up",
    )


def last_copy(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.last_copy,
        Severity.WARNING,
        "last-copy",
        "with entries that have only one replica left",
        _repair_advice(snapshot),
    )


def under_replicated(snapshot: Snapshot) -> Finding | None:
    return _ledgers(
        snapshot.ledgers.under_replicated,
        Severity.WARNING,
        "under-replicated",
        "with under-replicated entries",
        _repair_advice(snapshot),
    )


def open_ledgers(snapshot: Snapshot) -> Finding | None:
    ledgers = snapshot.ledgers
    if ledgers.oldest_open_ms is None:
        return None
    age = (snapshot.now_ms - ledgers.oldest_open_ms) / 1000
    if age < OLD_LEDGER_SECONDS:
        return None
    return Finding(
        "open-ledgers",
        Severity.NOTE,
        f"{counted(ledgers.open.count, 'ledger')} open, the oldest for {duration(age)}: in use, or abandoned by "
        "their writers",
        "close an abandoned ledger with `bookkeeper ledger read --recover LEDGER`",
    )


def _ledgers(tally: LedgerTally, severity: Severity, name: str, what: str, advice: str) -> Finding | None:
    return Finding(name, severity, f"{some_ledgers(tally)} {what}", advice) if tally.count else None


def _repair_advice(snapshot: Snapshot) -> str:
    if not snapshot.repair_enabled:
        return "enable autorecovery: `bookkeeper repair resume`"
    if snapshot.auditor is None:
        return "restart the lost bookies, or run `bookkeeper autorecovery` to re-replicate their ledgers"
    missed = snapshot.down & snapshot.ledgers.bookies
    if mostly_absent(missed | snapshot.available, snapshot.available, snapshot.machine_of):  # taken for a partition
        return "autorecovery waits while most bookies are down: restart them, or run `bookkeeper repair audit`"
    return "autorecovery re-replicates them after the recovery delay; `bookkeeper repair audit` starts now"
