"""What follows from what was seen: one function for each thing that can be wrong. No I/O.

The commands that are named are those of this program; each finding is explained in the operations page. Advice lists
its steps in order, and one that gives up data comes last. `tests/integration/advice` follows it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import IntEnum

from ..bookie.node.disk_report import OLD_FILES, OTHER, DiskReport
from ..client.placement.usage import capacities
from ..metadata.restores import UNREPORTED_REMEDY, HoldStatus
from ..types import is_loopback
from .headroom import present_shortage, worst_shortage
from .picture import EXAMPLES, Kind, Picture

OLD_MARK_SECONDS = 3600
"""Repair that has not come so long does not come by itself."""

LONG_DELAY_SECONDS = 24 * 3600

OLD_LEDGER_SECONDS = 24 * 3600

CERTIFICATE_WARNING_SECONDS = 14 * 24 * 3600

UNBALANCED = 0.2
"""The difference in usage between two bookies that is reported, as a fraction of their capacity."""

LIST_LOSSES = "If that is impossible, `bookkeeper losses` shows what would be lost"

RESTORE_DISK = "bookkeeper shell restore-disk DIRECTORY"

NEEDED = 3
"""Bookies that a new ledger wants by default."""


class Severity(IntEnum):
    """How bad it is."""

    NOTE = 0
    """Nothing needs to be done."""
    WARNING = 1
    """Something should be done: the cluster works, with less room for failures."""
    DANGER = 2
    """Data cannot be read, or nothing can be written."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is worth to be told."""

    name: str
    """For scripts: it does not change."""
    severity: Severity
    what: str
    advice: str = ""
    """What to do; empty: nothing."""


def examine(picture: Picture) -> list[Finding]:
    """All findings, the worst first."""
    found = [finding for check in CHECKS if (finding := check(picture)) is not None]
    if any(finding.name == "not-initialised" for finding in found):
        found = [finding for finding in found if finding.name == "not-initialised"]
    return sorted(found, key=lambda finding: -finding.severity)


# --- data ---


def restored(picture: Picture) -> Finding | None:
    status = picture.restore
    if status is None or status.suspected:
        return None
    what = f"garbage collection is suspended because the metadata store was restored ({status.hold.value.reason})"
    if status.unreported:
        what += "; no ledger can be recovered until all bookies have reported"
    at_risk = any(report.orphan_count or report.unlisted_count for report in status.reports.values())
    if status.unreported:
        advice = UNREPORTED_REMEDY
    elif any(report.orphan_count or report.diverged for report in status.reports.values()):
        advice = (
            "restore a newer backup if there is one. Otherwise save what you need (see docs/backup.md), then run "
            "`bookkeeper metadata resume-gc --force`, which lets the bookies delete these copies"
        )
    elif at_risk:
        advice = (
            "let autorecovery verify these ledgers. One that stays may have entries past its end: save them (see "
            "docs/backup.md), then run `bookkeeper metadata resume-gc --force`"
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


def restore_suspected(picture: Picture) -> Finding | None:
    status = picture.restore
    if status is None or not status.suspected:
        return None
    what = ["the metadata store may have been restored", *HoldStatus(status.hold, status.reports, []).risks()]
    diverged = any(report.diverged for report in status.reports.values())
    what.append("only these are kept" + (", and the open ones cannot be recovered" if diverged else ""))
    return Finding(
        "restore-suspected",
        Severity.DANGER if diverged else Severity.NOTE,
        "; ".join(what),
        "if it was, start all bookies and save these ledgers (see docs/backup.md). Then, or if an application chose "
        "those ids and deleted them, `bookkeeper metadata resume-gc --force` lets the bookies delete them",
    )


def refilling(picture: Picture) -> Finding | None:
    progressing = picture.refilling - {bookie for bookie, health in picture.health.items() if health.unrestored}
    if not progressing:
        return None
    return Finding(
        "bookie-refilling",
        Severity.WARNING,
        f"lost entries have not all been copied back to {_listed(progressing)} yet",
        "keep all bookies running and replace no other disk until this clears; if it persists, see the bookie's log",
    )


def unrestored(picture: Picture) -> Finding | None:
    stuck = {bookie: health for bookie, health in sorted(picture.health.items()) if health.unrestored}
    if not stuck:
        return None
    steps = [_return_of(picture)] if picture.ledgers.bookies - picture.writable - picture.read_only else []
    if disks := _failed_disks(picture):
        steps.append(
            f"the failed disks of {disks} may still hold them: make each readable at its old path, and the bookie "
            f"copies from it. If this stays, stop the bookie and run `{RESTORE_DISK}`"
        )
    if folders := _old_files(picture):
        steps.append(f"{folders} may hold them: keep that, stop the bookie and run `{RESTORE_DISK}`")
    return Finding(
        "entries-lost",
        Severity.DANGER,
        "; ".join(
            f"{bookie} has lost entries of {_counted(health.unrestored_count, 'ledger')} "
            f"({', '.join(map(str, health.unrestored))}{', ...' * (health.unrestored_count > len(health.unrestored))}) "
            "and finds no copy"
            for bookie, health in stuck.items()
        ),
        f"{'; '.join(steps)}. {LIST_LOSSES}"
        if steps
        else "`bookkeeper losses` shows what is lost. Unless you have another copy of the disks, `bookkeeper losses "
        "--all --apply` gives that up and keeps the rest",
    )


def damaged(picture: Picture) -> Finding | None:
    found = {bookie: health for bookie, health in sorted(picture.health.items()) if health.damaged}
    if not found:
        return None
    return Finding(
        "entries-damaged",
        Severity.WARNING,
        "; ".join(
            f"{bookie} cannot read entries of {_counted(health.damaged_count, 'ledger')} "
            f"({', '.join(map(str, health.damaged))}{', ...' * (health.damaged_count > len(health.damaged))})"
            for bookie, health in found.items()
        ),
        "a writable bookie fetches them from the other replicas, so keep all bookies running. If this stays, see the "
        "bookie's log: put a missing entry log back, or replace a failing disk",
    )


def misplaced(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.misplaced,
        Severity.WARNING,
        "misplaced",
        "whose replicas do not satisfy the placement policy",
        "let autorecovery move them: set `auditorPeriodicPlacementPolicyCheckInterval` and "
        "`repairedPlacementPolicyNotAdheringBookieEnabled=true`",
    )


def outside_groups(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.outside_groups,
        Severity.WARNING,
        "outside-groups",
        "with replicas outside their bookie groups",
        "move them with `bookkeeper rebalance --apply`, or correct the groups with `bookkeeper bookies assign BOOKIE "
        "--group GROUP`",
    )


def small_groups(picture: Picture) -> Finding | None:
    found = []
    for groups, needed in picture.ledgers.group_widths.items():
        count = sum(groups.tier(assigned) is not None for assigned in picture.groups.values())
        if count < min(needed, len(picture.writable)):
            found.append(f"{groups} ({_counted(count, 'writable bookie')}, ensemble size {needed})")
    if not found:
        return None
    return Finding(
        "small-groups",
        Severity.WARNING,
        f"bookie groups are too small to create or repair their ledgers: {'; '.join(found[:EXAMPLES])}",
        "restart their bookies, or add bookies with `bookkeeper bookies assign BOOKIE --group GROUP`",
    )


def unreadable(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.unreadable,
        Severity.DANGER,
        "unreadable",
        "with entries whose bookies are all down",
        f"{_return_of(picture)}. {LIST_LOSSES}",
    )


def unrecoverable(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.unrecoverable,
        Severity.DANGER,
        "unrecoverable",
        "still open, with too few bookies up for recovery",
        f"{_return_of(picture)}. {LIST_LOSSES}",
    )


def corrupt(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.corrupt,
        Severity.DANGER,
        "corrupt-metadata",
        "with metadata that cannot be parsed",
        "put a saved record back with `bookkeeper shell ledgermetadata -l LEDGER -restorefromfile FILE -update` (see "
        "docs/backup.md). Without one, `bookkeeper ledger delete LEDGER` gives the ledger up",
    )


def last_copy(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.last_copy,
        Severity.WARNING,
        "last-copy",
        "with entries that have only one replica left",
        _repair(picture),
    )


def short(picture: Picture) -> Finding | None:
    return _ledgers(
        picture.ledgers.short,
        Severity.WARNING,
        "under-replicated",
        "with under-replicated entries",
        _repair(picture),
    )


def old_open(picture: Picture) -> Finding | None:
    ledgers = picture.ledgers
    if ledgers.oldest_open_ms is None:
        return None
    age = (picture.now_ms - ledgers.oldest_open_ms) / 1000
    if age < OLD_LEDGER_SECONDS:
        return None
    return Finding(
        "open-ledgers",
        Severity.NOTE,
        f"{_counted(ledgers.open.count, 'ledger')} open, the oldest for {_duration(age)}: in use, or abandoned by "
        "their writers",
        "close an abandoned ledger with `bookkeeper ledger read --recover LEDGER`",
    )


# --- bookies ---


def not_initialised(picture: Picture) -> Finding | None:
    if picture.initialised:
        return None
    return Finding(
        "not-initialised",
        Severity.DANGER,
        "there is no cluster in this metadata store",
        "check the address. If a cluster was here and the store has lost its data, run `bookkeeper metadata restore "
        "FILE` (see docs/backup.md). Only for a new cluster, run `bookkeeper shell initnewcluster`",
    )


def too_few(picture: Picture) -> Finding | None:
    needed = max(NEEDED, picture.ledgers.widest)
    if len(picture.writable) >= needed:
        return None
    what = f"only {_counted(len(picture.writable), 'writable bookie')}"
    if not picture.writable:
        advice = (
            "make the read-only bookies writable, or add bookies"
            if picture.read_only and not picture.gone
            else _return_of(picture)
        )
        return Finding("no-bookies", Severity.DANGER, "no bookie is writable", advice)
    in_use = picture.ledgers.widest or picture.ledgers.newest_width or NEEDED
    return Finding(
        "too-few-bookies",
        Severity.DANGER if len(picture.writable) < in_use else Severity.WARNING,
        f"{what}: ledgers with ensemble size {needed} cannot be created on running bookies alone, and failed bookies "
        "cannot be replaced",
        "start more bookies, or use a smaller ensemble size",
    )


def gone(picture: Picture) -> Finding | None:
    if not picture.gone:
        return None
    empty = picture.gone - picture.ledgers.bookies if picture.ledgers.count else ()
    if picture.auditor is not None and picture.repair_enabled:
        removal = "`bookkeeper shell decommissionbookie -bookieid BOOKIE`"
    else:
        removal = "`bookkeeper shell recover BOOKIE --deleteCookie`"
    return Finding(
        "lost-bookies",
        Severity.WARNING,
        f"bookies down: {_listed(picture.gone)}" + (f"; no ledger needs {_listed(empty)}" if empty else ""),
        "restart them, unless their log says that they wait for a disk; "
        f"remove a permanently lost bookie with {removal}",
    )


def strangers(picture: Picture) -> Finding | None:
    found = (picture.writable | picture.read_only) - picture.cookies
    if not found:
        return None
    return Finding(
        "no-cookie",
        Severity.WARNING,
        f"registered, but without a cookie: {_listed(found)}",
        "these bookies cannot restart until the cookie is restored: run `bookkeeper shell repair-cookie` on each",
    )


def silent(picture: Picture) -> Finding | None:
    found = [bookie for bookie, seen in picture.bookies.items() if seen.seconds is None and not seen.refusal]
    if not found:
        return None
    return Finding(
        "silent-bookies",
        Severity.DANGER,
        f"registered but not responding: {_listed(found)}",
        "check that they are running and reachable from this host, and read their logs",
    )


def handshake_failed(picture: Picture) -> Finding | None:
    causes = [seen.refusal for seen in picture.bookies.values() if seen.refusal]
    if not causes:
        return None
    return Finding(
        "handshake-failed",
        Severity.DANGER,
        f"the handshake failed with {_counted(len(causes), 'bookie')}: {'; '.join(causes[:3])}",
        "pass the cluster's client settings with --conf, and check the certificates (docs/security.md) "
        "and the bookies' addresses",
    )


def slow(picture: Picture) -> Finding | None:
    found = {
        bookie: seen.seconds
        for bookie, seen in picture.bookies.items()
        if seen.seconds is not None and seen.seconds > picture.worth.slow_seconds
    }
    if not found:
        return None
    times = ", ".join(f"{bookie} ({seconds:.1f} s)" for bookie, seconds in sorted(found.items()))
    return Finding("slow-bookies", Severity.WARNING, f"slow to respond: {times}", "check their disks and load")


def disk_stalled(picture: Picture) -> Finding | None:
    found = [f"{bookie} ({', '.join(each.stalled)})" for bookie, each in sorted(picture.health.items()) if each.stalled]
    if not found:
        return None
    return Finding(
        "disk-stalled",
        Severity.DANGER,
        f"a disk hangs on {', '.join(found)}: its syncs do not return",
        "check the disk and the kernel's log. The bookie continues by itself when the disk responds; if it does not, "
        "kill the bookie. With other ledger disks it can restart without this one; otherwise autorecovery replaces it",
    )


def journal_failed(picture: Picture) -> Finding | None:
    reports = sorted(picture.health.items())
    found = [f"{bookie} ({', '.join(each.failed_journals)})" for bookie, each in reports if each.failed_journals]
    if not found:
        return None
    return Finding(
        "journal-failed",
        Severity.DANGER,
        f"the journal of {', '.join(found)} has failed: the bookie only serves reads, and cannot be fenced",
        "the bookie continues by itself when the disk works again. Otherwise stop it cleanly, and follow 'Replace a "
        "disk' in docs/failures.md",
    )


def _failed_disks(picture: Picture) -> str:
    reports = sorted(picture.health.items())
    return ", ".join(f"{bookie} ({', '.join(each.substitutes)})" for bookie, each in reports if each.substitutes)


def disk_failed(picture: Picture) -> Finding | None:
    if not (disks := _failed_disks(picture)):
        return None
    advice = (
        "a bookie that gave up a disk by itself also takes it back when it works again. Otherwise stop the bookie, "
        f"and run `{RESTORE_DISK}` with the repaired disk mounted there"
    )
    if picture.refilling:
        advice += ". Keep its files: they may have the only copy of some entries"
    else:
        advice += ", or a new one. To do without it, run `bookkeeper shell remove-disk DIRECTORY`"
    return Finding(
        "disk-failed",
        Severity.WARNING,
        f"running without a disk: {disks}",
        advice,
    )


def _old_files(picture: Picture) -> str:
    return ", ".join(
        f"{folder} of {bookie}"
        for bookie, health in sorted(picture.health.items())
        for root, folders in health.old_files.items()
        for folder in folders
        if root not in health.substitutes
    )


def old_files(picture: Picture) -> Finding | None:
    if not (folders := _old_files(picture)):
        return None
    return Finding(
        "old-files",
        Severity.WARNING,
        f"files from before a disk failure may still hold entries: {folders}",
        "the bookie deletes them once no ledger can need them. If they stay, stop it and run "
        f"`{RESTORE_DISK}`. What is left then is damaged: delete it only when this is the only finding",
    )


def disk_waiting(picture: Picture) -> Finding | None:
    found = [
        f"{bookie} waits for {root}, and cannot do without it because {reason}"
        for bookie, reasons in sorted(picture.waiting.items())
        for root, reason in reasons.items()
    ]
    if not found:
        return None
    return Finding(
        "disk-waiting",
        Severity.WARNING,
        "; ".join(found),
        "make the disk work again; a bookie that is still running then starts with all its data. If the disk is lost "
        "for good, follow 'Replace a disk' in docs/failures.md",
    )


def out_of_inodes(picture: Picture) -> Finding | None:
    found = [
        f"{bookie} ({', '.join(each.without_inodes)})"
        for bookie, each in sorted(picture.health.items())
        if each.without_inodes
    ]
    if not found:
        return None
    return Finding(
        "out-of-inodes",
        Severity.WARNING,
        f"almost no inodes are free on {', '.join(found)}",
        "remove files that are not the bookie's (`df -i`), or delete ledgers; the bookie becomes writable by itself",
    )


def certificates(picture: Picture) -> Finding | None:
    left = {
        f"{path} on {bookie}": (expiry_ms - picture.now_ms) / 1000
        for bookie, health in sorted(picture.health.items())
        for path, expiry_ms in health.certificates.items()
    }
    soon = {where: seconds for where, seconds in left.items() if seconds < CERTIFICATE_WARNING_SECONDS}
    if not soon:
        return None
    return Finding(
        "certificate-expiry",
        Severity.DANGER if min(soon.values()) <= 0 else Severity.WARNING,
        "; ".join(
            f"the certificate in {where} " + (f"expires in {_duration(seconds)}" if seconds > 0 else "has expired")
            for where, seconds in soon.items()
        ),
        "renew it, then restart the bookie unless `tlsCertFilesRefreshDurationSeconds` is set",
    )


def disk_full(picture: Picture) -> Finding | None:
    found = [(bookie, disk) for bookie, disks in picture.disks.items() for disk in disks if disk.full]
    if not found:
        return None
    remedies = dict.fromkeys(_disk_remedy(disk) for _, disk in found)
    return Finding(
        "disk-full",
        Severity.WARNING,
        "; ".join(_disk_contents(bookie, disk) for bookie, disk in found),
        "; ".join([*remedies, "the bookie frees the space and becomes writable by itself"]),
    )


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
    return "add a disk with `bookkeeper shell expand-storage`, or delete ledgers"


def read_only(picture: Picture) -> Finding | None:
    explained = {
        bookie
        for bookie, health in picture.health.items()
        if health.stalled or health.without_inodes or health.failed_journals
    }
    if not picture.read_only - explained:
        return None
    used = ", ".join(
        f"{bookie} ({picture.bookies[bookie].used:.0%} of its disks used)"
        if bookie in picture.bookies and bookie not in picture.disks
        else bookie
        for bookie in sorted(picture.read_only - explained)
    )
    remedies = {
        "setting": "restart {} without `--readOnly` and `forceReadOnlyBookie`",
        "operator": "an operator has stopped the writes to {}: `bookkeeper bookies readonly BOOKIE --off` undoes that",
        "": "free or add disk space on {}; a bookie becomes writable when usage falls below `diskUsageLwmThreshold`",
    }
    groups: dict[str, list[str]] = {}
    for bookie in sorted(picture.read_only - explained):
        cause = picture.health[bookie].read_only_by if bookie in picture.health else ""
        groups.setdefault(remedies.get(cause, remedies[""]), []).append(bookie)
    advice = "; ".join(remedy.format(_listed(bookies)) for remedy, bookies in groups.items())
    return Finding("read-only", Severity.WARNING, f"read-only: {used}", advice)


def full(picture: Picture) -> Finding | None:
    found = {bookie: seen.used for bookie, seen in picture.bookies.items() if seen.used >= picture.worth.full}
    found = {bookie: used for bookie, used in found.items() if bookie not in picture.read_only}
    if not found:
        return None
    used = ", ".join(f"{bookie} ({share:.0%})" for bookie, share in sorted(found.items()))
    return Finding(
        "nearly-full",
        Severity.WARNING,
        f"disks nearly full: {used}",
        "add bookies or disks, or delete ledgers; at `diskUsageThreshold` they become read-only",
    )


def no_headroom(picture: Picture) -> Finding | None:
    if (shortage := worst_shortage(picture)) is None:
        return None
    return Finding(
        "no-headroom",
        Severity.WARNING,
        f"the loss of {shortage.machine} could not be repaired: it holds {shortage.needed >> 20:,} MB, and the others "
        f"have {shortage.room >> 20:,} MB free below {picture.worth.full:.0%}",
        "add bookies or disks, or delete ledgers; see docs/sizing.md",
    )


def repair_needs_space(picture: Picture) -> Finding | None:
    if not picture.marked.count or (shortage := present_shortage(picture)) is None:
        return None
    return Finding(
        "repair-needs-space",
        Severity.WARNING,
        f"repair cannot finish: {shortage.machine} held {shortage.needed >> 20:,} MB, and the running bookies have "
        f"{shortage.room >> 20:,} MB free below {picture.worth.full:.0%}",
        f"{_return_of(picture)}, add bookies or disks, or delete ledgers. Repair then continues by itself",
    )


def unbalanced(picture: Picture) -> Finding | None:
    sizes = capacities({bookie: seen.total for bookie, seen in picture.bookies.items()}, picture.services)
    usage = {bookie: picture.ledgers.stored[bookie] / size for bookie, size in sorted(sizes.items()) if size}
    writable = [bookie for bookie in usage if bookie in picture.writable]
    if picture.rebalancing or not writable:
        return None
    fullest, emptiest = max(usage, key=usage.__getitem__), min(writable, key=usage.__getitem__)
    if usage[fullest] - usage[emptiest] < UNBALANCED:
        return None
    return Finding(
        "unbalanced",
        Severity.NOTE,
        f"ledgers take {usage[fullest]:.0%} of the capacity of {fullest}, but {usage[emptiest]:.0%} of {emptiest}",
        "`bookkeeper rebalance` shows what can be moved, and `bookkeeper rebalance --apply` moves it",
    )


def rebalancing(picture: Picture) -> Finding | None:
    status = picture.rebalance
    if status is None or status.finished:
        return None
    progress = f"{status.copied_bytes >> 20:,} MB copied, about {status.remaining_bytes >> 20:,} MB left"
    if picture.rebalancing:
        paused = ", paused for repair" if status.paused else ""
        return Finding("rebalancing", Severity.NOTE, f"rebalancing runs on {status.host}: {progress}{paused}")
    age = max(0, picture.now_ms - status.time_ms) / 1000
    drain = "".join(f" --drain {bookie}" for bookie in status.drain if bookie in picture.bookies)
    return Finding(
        "rebalance-interrupted",
        Severity.NOTE,
        f"rebalancing on {status.host} was interrupted {_duration(age)} ago: {progress}",
        f"no data is at risk; repeat `bookkeeper rebalance{drain} --apply` to finish",
    )


def changed_settings(picture: Picture) -> Finding | None:
    bookies: dict[str, list[str]] = {}
    for bookie, health in picture.health.items():
        if values := ", ".join(f"{key}={value}" for key, value in health.changed_settings.items()):
            bookies.setdefault(values, []).append(bookie)
    if not bookies:
        return None
    changes = "; ".join(f"{values} on {_listed(names)}" for values, names in sorted(bookies.items()))
    return Finding(
        "settings-changed",
        Severity.NOTE,
        f"a restart undoes settings that were changed at run time: {changes}",
        "put them into the settings files, or undo them with `bookkeeper config reset KEY --all`",
    )


def unauthenticated_http(picture: Picture) -> Finding | None:
    exposed = {
        bookie: "httpServerHost" in info.properties  # Java's bookies do not publish whether they authenticate
        for bookie, info in picture.services.items()
        for api in info.endpoints
        if api.id == "httpserver" and not api.auth and not is_loopback(info.properties.get("httpServerHost", api.host))
    }
    if not exposed:
        return None
    certain = [bookie for bookie, known in exposed.items() if known]
    return Finding(
        "http-unauthenticated",
        Severity.WARNING if certain else Severity.NOTE,
        f"the HTTP API of {_listed(certain or exposed)} {'lets' if certain else 'may let'} anyone on the network read "
        "and delete ledgers",
        f"set `{'httpServerAdminTokenPath' if certain else 'httpServerTlsEnable'}`, or `httpServerHost=127.0.0.1`",
    )


# --- repair ---


def nobody_repairs(picture: Picture) -> Finding | None:
    if picture.auditor is not None:
        return None
    wanted = bool(picture.gone & picture.ledgers.bookies or picture.marked.count)
    return Finding(
        "no-auditor",
        Severity.WARNING if wanted else Severity.NOTE,
        "no auditor: autorecovery is off, so missing replicas are not restored"
        + (", and ledgers need repair" if wanted else ""),
        "run `bookkeeper autorecovery`, or bookies with autoRecoveryDaemonEnabled=true",
    )


def repair_off(picture: Picture) -> Finding | None:
    if picture.repair_enabled:
        return None
    return Finding(
        "repair-disabled",
        Severity.WARNING,
        "autorecovery is disabled",
        "`bookkeeper shell autorecovery -enable` when maintenance is over",
    )


def long_delay(picture: Picture) -> Finding | None:
    if picture.delay < LONG_DELAY_SECONDS:
        return None
    return Finding(
        "long-delay",
        Severity.NOTE,
        f"re-replication starts only {_duration(picture.delay)} after a bookie is lost",
        "`bookkeeper shell lostbookierecoverydelay -set SECONDS` if that is too long",
    )


def marked(picture: Picture) -> Finding | None:
    if not picture.marked.count:
        return None
    age = 0.0 if picture.oldest_mark_ms is None else max(0, picture.now_ms - picture.oldest_mark_ms) / 1000
    return Finding(
        "marked",
        Severity.WARNING if age > OLD_MARK_SECONDS else Severity.NOTE,
        f"{_counted(picture.marked.count, 'ledger')} marked for repair"
        + (f", the oldest for {_duration(age)}" if age else ""),
        "start any bookie that is down. `bookkeeper shell queryautorecoverystatus` shows the progress; if there is "
        "none, check that autorecovery is running and has enough writable bookies",
    )


def no_health_check(picture: Picture) -> Finding | None:
    if picture.health_check:
        return None
    return Finding("health-check-disabled", Severity.NOTE, "clients do not quarantine failing bookies")


CHECKS: tuple[Callable[[Picture], Finding | None], ...] = (
    not_initialised,
    restored,
    restore_suspected,
    unreadable,
    unrecoverable,
    corrupt,
    unrestored,
    disk_waiting,
    disk_stalled,
    journal_failed,
    silent,
    handshake_failed,
    certificates,
    too_few,
    refilling,
    damaged,
    last_copy,
    short,
    misplaced,
    outside_groups,
    small_groups,
    gone,
    strangers,
    slow,
    disk_failed,
    old_files,
    disk_full,
    out_of_inodes,
    read_only,
    full,
    repair_needs_space,
    no_headroom,
    repair_off,
    nobody_repairs,
    marked,
    unauthenticated_http,
    rebalancing,
    unbalanced,
    long_delay,
    changed_settings,
    old_open,
    no_health_check,
)
"""In the order in which findings of one severity are told."""


# --- words ---


def _ledgers(kind: Kind, severity: Severity, name: str, what: str, advice: str) -> Finding | None:
    if not kind.count:
        return None
    some = ", ".join(map(str, kind.examples))
    more = ", ..." if kind.count > len(kind.examples) else ""
    return Finding(name, severity, f"{_counted(kind.count, 'ledger')} ({some}{more}) {what}", advice)


def _return_of(picture: Picture) -> str:
    absent = (picture.ledgers.bookies - picture.writable - picture.read_only) or picture.gone
    return f"start {_listed(absent)} again" if absent else "start bookies"


def _repair(picture: Picture) -> str:
    if not picture.repair_enabled:
        return "enable autorecovery: `bookkeeper shell autorecovery -enable`"
    if picture.auditor is None:
        return "restart the lost bookies, or run `bookkeeper autorecovery` to re-replicate their ledgers"
    missed = picture.gone & picture.ledgers.bookies
    if len(missed) > len(picture.writable | picture.read_only):  # the auditor suspects a partition
        return "autorecovery waits while most bookies are down: restart them, or run `bookkeeper shell triggeraudit`"
    return "autorecovery re-replicates them after the recovery delay; `bookkeeper shell triggeraudit` starts now"


def _listed(bookies: Collection[str]) -> str:
    return ", ".join(sorted(bookies))


def _counted(number: int, one: str) -> str:
    return f"{number:,} {one}{'' if number == 1 else 's'}"


def _duration(seconds: float) -> str:
    for size, unit in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} seconds"
