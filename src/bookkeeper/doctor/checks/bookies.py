"""Checks of the bookies' registrations, responses and settings."""

from __future__ import annotations

from ...types import is_loopback
from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..wording import counted, duration, listed, restart_advice

CERTIFICATE_WARNING_SECONDS = 14 * 24 * 3600

DEFAULT_ENSEMBLE_SIZE = 3


def not_initialised(snapshot: Snapshot) -> Finding | None:
    if snapshot.initialised:
        return None
    return Finding(
        "not-initialised",
        Severity.DANGER,
        "there is no cluster in this metadata store",
        "check the address. If a cluster was here and the store has lost its data, run `bookkeeper metadata restore "
        "FILE` (see docs/deployments/restore.md). Only for a new cluster, run `bookkeeper metadata init`",
    )


def too_few_bookies(snapshot: Snapshot) -> Finding | None:
    needed = max(DEFAULT_ENSEMBLE_SIZE, snapshot.ledgers.widest)
    if len(snapshot.writable) >= needed:
        return None
    what = f"only {counted(len(snapshot.writable), 'writable bookie')}"
    remedy = None
    if snapshot.read_only and not snapshot.down:
        remedy = "make the read-only bookies writable, or add bookies"
        if any(disk.full for disks in snapshot.disks.values() for disk in disks):
            remedy = "disks are full, so a restart does not help: free space as the later findings advise, or add disks"
    if not snapshot.writable:
        advice = remedy or restart_advice(snapshot)
        return Finding("no-bookies", Severity.DANGER, "no bookie is writable", advice)
    in_use = snapshot.ledgers.widest or snapshot.ledgers.newest_width or DEFAULT_ENSEMBLE_SIZE
    return Finding(
        "too-few-bookies",
        Severity.DANGER if len(snapshot.writable) < in_use else Severity.WARNING,
        f"{what}: ledgers with ensemble size {needed} cannot be created on running bookies alone, and failed bookies "
        "cannot be replaced",
        remedy or "start more bookies, such as any that are down, or use a smaller ensemble size",
    )


def lost_bookies(snapshot: Snapshot) -> Finding | None:
    if not snapshot.down:
        return None
    empty = snapshot.down - snapshot.ledgers.bookies if snapshot.ledgers.count else ()
    if snapshot.auditor is not None and snapshot.repair_enabled:
        removal = "`bookkeeper bookies decommission BOOKIE`"
    else:
        removal = "`bookkeeper repair recover BOOKIE --deleteCookie`"
    return Finding(
        "lost-bookies",
        Severity.WARNING,
        f"bookies down: {listed(snapshot.down)}" + (f"; no ledger needs {listed(empty)}" if empty else ""),
        "restart them, unless their log says that they wait for a disk. If a disk is lost, follow 'Replace a "
        "disk' in docs/recover/disk.md (without a join file, a node needs --refill). "
        "With a spare machine, you can instead "
        f"remove a permanently lost bookie with {removal}",
    )


def no_cookie(snapshot: Snapshot) -> Finding | None:
    found = snapshot.available - snapshot.cookies
    if not found:
        return None
    return Finding(
        "no-cookie",
        Severity.WARNING,
        f"registered, but without a cookie: {listed(found)}",
        "these bookies cannot restart until the cookie is restored: run `bookkeeper disks repair-cookie` on each",
    )


def silent_bookies(snapshot: Snapshot) -> Finding | None:
    found = [
        bookie for bookie, probe in snapshot.bookies.items() if probe.seconds is None and not probe.handshake_error
    ]
    if not found:
        return None
    return Finding(
        "silent-bookies",
        Severity.DANGER,
        f"registered but not responding: {listed(found)}",
        "check that they are running and reachable from this host, and read their logs",
    )


def handshake_failed(snapshot: Snapshot) -> Finding | None:
    causes = [probe.handshake_error for probe in snapshot.bookies.values() if probe.handshake_error]
    if not causes:
        return None
    return Finding(
        "handshake-failed",
        Severity.DANGER,
        f"the handshake failed with {counted(len(causes), 'bookie')}: {'; '.join(causes[:3])}",
        "pass the cluster's client settings with --conf, and check the certificates (docs/deployments/tls.md) "
        "and the bookies' addresses",
    )


def lagging_bookies(snapshot: Snapshot) -> Finding | None:
    if not snapshot.lagging:
        return None
    found = ", ".join(f"{bookie} (seen from {report.host})" for bookie, report in sorted(snapshot.lagging.items()))
    return Finding(
        "lagging-bookies",
        Severity.WARNING,
        f"too slow for their writers: {found}. Writers do without them where they can, so copies are missing",
        "check their network links and journal disks, and stop no other bookie meanwhile. They rejoin and are repaired "
        "once they keep up (docs/recover/slow-bookie.md)",
    )


def demoted_machine(snapshot: Snapshot) -> Finding | None:
    if snapshot.demoted is None:
        return None
    return Finding(
        "demoted-machine",
        Severity.WARNING,
        f"most other machines find {snapshot.demoted} slow, so it leads no partition or group, and repairs nothing",
        "check its network link and journal disk, and stop no other machine meanwhile. It returns by itself once it "
        "keeps up (docs/recover/slow-bookie.md)",
    )


def slow_bookies(snapshot: Snapshot) -> Finding | None:
    found = {
        bookie: probe.seconds
        for bookie, probe in snapshot.bookies.items()
        if probe.seconds is not None and probe.seconds > snapshot.thresholds.slow_seconds
    }
    if not found:
        return None
    times = ", ".join(f"{bookie} ({seconds:.1f} s)" for bookie, seconds in sorted(found.items()))
    return Finding("slow-bookies", Severity.WARNING, f"slow to respond: {times}", "check their disks and load")


def certificate_expiry(snapshot: Snapshot) -> Finding | None:
    left = {
        f"{path} on {bookie}": (expiry_ms - snapshot.now_ms) / 1000
        for bookie, health in sorted(snapshot.health.items())
        for path, expiry_ms in health.certificates.items()
    }
    soon = {where: seconds for where, seconds in left.items() if seconds < CERTIFICATE_WARNING_SECONDS}
    if not soon:
        return None
    return Finding(
        "certificate-expiry",
        Severity.DANGER if min(soon.values()) <= 0 else Severity.WARNING,
        "; ".join(
            f"the certificate in {where} " + (f"expires in {duration(seconds)}" if seconds > 0 else "has expired")
            for where, seconds in soon.items()
        ),
        "renew it, then restart the bookie unless `tlsCertFilesRefreshDurationSeconds` is set",
    )


def read_only(snapshot: Snapshot) -> Finding | None:
    explained = {
        bookie
        for bookie, health in snapshot.health.items()
        if health.stalled or health.without_inodes or health.failed_journals
    }
    if not snapshot.read_only - explained:
        return None
    used = ", ".join(
        f"{bookie} ({snapshot.bookies[bookie].used:.0%} of its disks used)"
        if bookie in snapshot.bookies and bookie not in snapshot.disks
        else bookie
        for bookie in sorted(snapshot.read_only - explained)
    )
    remedies = {
        "setting": "restart {} without `--readOnly` and `forceReadOnlyBookie`",
        "operator": "an operator has stopped the writes to {}: `bookkeeper bookies readonly BOOKIE --off` undoes that, "
        "and `bookkeeper bookies decommission BOOKIE` removes a drained bookie once it is stopped",
        "": "free or add disk space on {}; a bookie becomes writable when usage falls below `diskUsageLwmThreshold`",
    }
    groups: dict[str, list[str]] = {}
    for bookie in sorted(snapshot.read_only - explained):
        cause = snapshot.health[bookie].read_only_by if bookie in snapshot.health else ""
        groups.setdefault(remedies.get(cause, remedies[""]), []).append(bookie)
    advice = "; ".join(remedy.format(listed(bookies)) for remedy, bookies in groups.items())
    return Finding("read-only", Severity.WARNING, f"read-only: {used}", advice)


def changed_settings(snapshot: Snapshot) -> Finding | None:
    bookies: dict[str, list[str]] = {}
    for bookie, health in snapshot.health.items():
        if values := ", ".join(f"{key}={value}" for key, value in health.changed_settings.items()):
            bookies.setdefault(values, []).append(bookie)
    if not bookies:
        return None
    changes = "; ".join(f"{values} on {listed(names)}" for values, names in sorted(bookies.items()))
    return Finding(
        "settings-changed",
        Severity.NOTE,
        f"a restart undoes settings that were changed at run time: {changes}",
        "put them into the settings files, or undo them with `bookkeeper config reset KEY --all`",
    )


def unauthenticated_http(snapshot: Snapshot) -> Finding | None:
    exposed = {
        bookie: "httpServerHost" in info.properties  # Java's bookies do not publish whether they authenticate
        for bookie, info in snapshot.services.items()
        for api in info.endpoints
        if api.id == "httpserver" and not api.auth and not is_loopback(info.properties.get("httpServerHost", api.host))
    }
    if not exposed:
        return None
    certain = [bookie for bookie, known in exposed.items() if known]
    return Finding(
        "http-unauthenticated",
        Severity.WARNING if certain else Severity.NOTE,
        f"the HTTP API of {listed(certain or exposed)} {'lets' if certain else 'may let'} anyone on the network read "
        "and delete ledgers",
        f"set `{'httpServerAdminTokenPath' if certain else 'httpServerTlsEnable'}`, or `httpServerHost=127.0.0.1`",
    )


def health_check_disabled(snapshot: Snapshot) -> Finding | None:
    if snapshot.health_check:
        return None
    return Finding("health-check-disabled", Severity.NOTE, "clients do not quarantine failing bookies")
