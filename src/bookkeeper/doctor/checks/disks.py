"""Checks for disks that are full, hang or have failed, and for the entries that bookies have lost with them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import PurePosixPath

from ...bookie.file_names import INSTANCE_PREFIX
from ...bookie.host.disk_report import OLD_FILES, OTHER
from ...bookie.host.health import Health
from ...metadata.cluster_state.bookie_records import DiskReport
from ...types import BookieId
from ..findings import Finding, Severity
from ..snapshot import LedgerTally, Snapshot
from ..wording import LIST_LOSSES, listed, restart_advice, some_ledgers

RESTORE_DISK = "bookkeeper disks restore DIRECTORY"
RETENTION = (
    "Free streams and topics through their retention and subscribers, never by deleting ledgers. Further findings "
    "name any that hold much space; see docs/recover/full-disks.md"
)


def refilling(snapshot: Snapshot) -> Finding | None:
    progressing = snapshot.refilling - {bookie for bookie, health in snapshot.health.items() if health.unrestored}
    if not progressing:
        return None
    return Finding(
        "bookie-refilling",
        Severity.WARNING,
        f"lost entries have not all been copied back to {listed(progressing)} yet",
        "keep all bookies running and replace no other disk until this clears; if it persists, see the bookie's log",
    )


def entries_lost(snapshot: Snapshot) -> Finding | None:
    stuck = {bookie: health for bookie, health in sorted(snapshot.health.items()) if health.unrestored}
    if not stuck:
        return None
    steps = [restart_advice(snapshot)] if snapshot.ledgers.bookies - snapshot.available else []
    if disks := _directories(snapshot, lambda health: health.substitutes):
        steps.append(
            f"the failed disks of {disks} may still hold them: make each readable at its old path, and the bookie "
            f"copies from it. If this stays, stop the bookie and run `{RESTORE_DISK}`"
        )
    if folders := _old_files(snapshot):
        steps.append(f"{folders} may hold them: keep that, stop the bookie and run `{RESTORE_DISK}`")
    return Finding(
        "entries-lost",
        Severity.DANGER,
        "; ".join(
            f"{bookie} has lost entries of {some_ledgers(LedgerTally(health.unrestored_count, health.unrestored))} "
            "and finds no copy"
            for bookie, health in stuck.items()
        ),
        f"{'; '.join(steps)}. {LIST_LOSSES}"
        if steps
        else "`bookkeeper losses` shows what is lost. Unless you have another copy of the disks, `bookkeeper losses "
        "--all --apply` gives that up and keeps the rest",
    )


def entries_damaged(snapshot: Snapshot) -> Finding | None:
    found = {bookie: health for bookie, health in sorted(snapshot.health.items()) if health.damaged}
    if not found:
        return None
    return Finding(
        "entries-damaged",
        Severity.WARNING,
        "; ".join(
            f"{bookie} cannot read entries of {some_ledgers(LedgerTally(health.damaged_count, health.damaged))}"
            for bookie, health in found.items()
        ),
        "a writable bookie fetches them from the other replicas, so keep all bookies running. If this stays, see the "
        "bookie's log: put a missing entry log back, or replace a failing disk",
    )


def _directories(snapshot: Snapshot, select: Callable[[Health], Collection[str]]) -> str:
    """List the bookies for which `select` finds directories in the health report: `b1 (/d1, /d2), b2 (/d1)`."""
    reports = sorted(snapshot.health.items())
    return ", ".join(f"{bookie} ({', '.join(select(health))})" for bookie, health in reports if select(health))


def disk_stalled(snapshot: Snapshot) -> Finding | None:
    if not (found := _directories(snapshot, lambda health: health.stalled)):
        return None
    return Finding(
        "disk-stalled",
        Severity.DANGER,
        f"a disk hangs on {found}: its syncs do not return",
        "check the disk and the kernel's log. The bookie continues by itself when the disk responds; if it does not, "
        "kill the bookie. With other ledger disks it can restart without this one; otherwise autorecovery replaces it",
    )


def journal_failed(snapshot: Snapshot) -> Finding | None:
    if not (found := _directories(snapshot, lambda health: health.failed_journals)):
        return None
    return Finding(
        "journal-failed",
        Severity.DANGER,
        f"the journal of {found} has failed: the bookie only serves reads, and cannot be fenced",
        "the bookie continues by itself when the disk works again. Otherwise stop it cleanly, and follow 'Replace a "
        "disk' in docs/recover/disk.md",
    )


def disk_failed(snapshot: Snapshot) -> Finding | None:
    if not (disks := _directories(snapshot, lambda health: health.substitutes)):
        return None
    advice = (
        "a bookie that gave up a disk by itself also takes it back when it works again. Otherwise stop the bookie, "
        f"and run `{RESTORE_DISK}` with the repaired disk mounted there"
    )
    if snapshot.refilling:
        advice += ". Keep its files: they may have the only copy of some entries"
    else:
        advice += ", or a new one. To do without it, run `bookkeeper disks remove DIRECTORY`"
    return Finding(
        "disk-failed",
        Severity.WARNING,
        f"running without a disk: {disks}",
        advice,
    )


def _old_files(snapshot: Snapshot) -> str:
    return ", ".join(
        f"{folder} of {bookie}"
        for bookie, health in sorted(snapshot.health.items())
        for root, folders in health.old_files.items()
        for folder in folders
        if root not in health.substitutes
    )


def old_files(snapshot: Snapshot) -> Finding | None:
    if not (folders := _old_files(snapshot)):
        return None
    return Finding(
        "old-files",
        Severity.WARNING,
        f"files from before a disk failure may still hold entries: {folders}",
        "the bookie deletes them once no ledger can need them. If they stay, stop it and run "
        f"`{RESTORE_DISK}`. What is left then is damaged: delete it only when this is the only finding",
    )


def disk_waiting(snapshot: Snapshot) -> Finding | None:
    found = [
        f"{bookie} waits for {root}, and cannot do without it because {reason}"
        for bookie, reasons in sorted(snapshot.waiting.items())
        for root, reason in reasons.items()
    ]
    if not found:
        return None
    return Finding(
        "disk-waiting",
        Severity.WARNING,
        "; ".join(found),
        "make the disk work again; a bookie that is still running then starts with all its data. If the disk is lost "
        "for good, follow docs/recover/disk.md",
    )


def out_of_inodes(snapshot: Snapshot) -> Finding | None:
    if not (found := _directories(snapshot, lambda health: health.without_inodes)):
        return None
    return Finding(
        "out-of-inodes",
        Severity.WARNING,
        f"almost no inodes are free on {found}",
        "remove files that are not the bookie's (`df -i`), or delete data; the bookie becomes writable by itself",
    )


def disk_full(snapshot: Snapshot) -> Finding | None:
    reports = [(bookie, disk) for bookie, disks in snapshot.disks.items() for disk in disks]
    found = [(bookie, _with_siblings(snapshot, bookie, disk)) for bookie, disk in reports if disk.full]
    if not found:
        return None
    remedies = dict.fromkeys(_disk_remedy(disk) for _, disk in found)
    return Finding(
        "disk-full",
        Severity.WARNING,
        "; ".join(_disk_contents(bookie, disk) for bookie, disk in found),
        "; ".join([*remedies, f"the bookie frees the space and becomes writable by itself. {RETENTION}"]),
    )


def _with_siblings(snapshot: Snapshot, bookie: BookieId, disk: DiskReport) -> DiskReport:
    """Return a report in which the files of the machine's other instances on this disk do not count as other files."""
    parents = {PurePosixPath(path).parent for path in disk.paths}
    siblings = sum(
        size
        for other, disks in snapshot.disks.items()
        if other != bookie and snapshot.machine_of(other) == snapshot.machine_of(bookie)
        for each in disks
        if each.total == disk.total and any(_is_instance_in(parents, path) for path in each.paths)
        for kind, size in each.contents.items()
        if kind != OTHER
    )
    rest = disk.contents.get(OTHER, 0)
    siblings = min(siblings, rest)
    return replace(disk, contents={**disk.contents, OTHER: rest - siblings, "other bookies": siblings})


def _is_instance_in(parents: Collection[PurePosixPath], root: str) -> bool:
    return (path := PurePosixPath(root)).name.startswith(INSTANCE_PREFIX) and path.parent in parents


def _disk_contents(bookie: str, disk: DiskReport) -> str:
    contents = ", ".join(f"{kind} {size >> 20:,} MB" for kind, size in disk.contents.items() if size >> 20)
    return (
        f"the {' and '.join(disk.kinds)} disk of {bookie} ({', '.join(disk.paths)}) is full, with "
        f"{disk.free >> 20:,} of {disk.total >> 20:,} MB free" + (f": {contents}" if contents else "")
    )


def _disk_remedy(disk: DiskReport) -> str:
    if 2 * disk.contents.get(OTHER, 0) > disk.total - disk.free:
        return "remove files that are not the bookie's"
    if disk.contents.get(OLD_FILES, 0) > disk.free:
        return "keep the files from before a disk failure: they may have the only copy of some entries"
    if disk.kinds == ["journal"]:
        return "never delete journal files: they go once the ledger disks have space for their entries"
    return "add a disk with `bookkeeper disks add`, or delete data"


def nearly_full(snapshot: Snapshot) -> Finding | None:
    found = {
        bookie: probe.used for bookie, probe in snapshot.bookies.items() if probe.used >= snapshot.thresholds.disk_full
    }
    found = {bookie: used for bookie, used in found.items() if bookie not in snapshot.read_only}
    if not found:
        return None
    used = ", ".join(f"{bookie} ({share:.0%})" for bookie, share in sorted(found.items()))
    return Finding(
        "nearly-full",
        Severity.WARNING,
        f"disks nearly full: {used}",
        f"add bookies or disks, or delete data; at `diskUsageThreshold` they become read-only. {RETENTION}",
    )
