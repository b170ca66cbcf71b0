"""The Cluster, Machines and Bookies views. They show what the monitor has read, so they also work during an outage."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from ..doctor.findings import Finding, Severity, by_severity
from ..doctor.snapshot import Snapshot
from ..errors import NamespaceNotBoundError
from ..metadata import configured_service_uri
from ..topics.members import read_brokers
from ..types import BookieId
from ..version import __version__
from ..web.messages import Request
from .listing import Listing
from .monitor import BookieMetrics, Monitor
from .namespaces import Namespaces
from .parts import part
from .risk import data_at_risk
from .traffic import combine

RISK_PAGE_SIZE = 10


def status(monitor: Monitor) -> dict[str, Any]:
    """Return the cluster status for the header of every view."""
    snapshot, scan = monitor.snapshot, monitor.scan
    worst = max((finding.severity for finding in findings(monitor)), default=Severity.NOTE)
    checked = monitor.stream_pass.finished
    complete = None not in (scan.finished, checked, monitor.marks)
    return {
        "store": re.sub(r"//[^/]*@", "//", configured_service_uri(monitor.config)),
        "version": __version__,
        "interval": monitor.interval,
        "health": worst.name.lower() if worst > Severity.NOTE else "healthy" if complete else "checking",
        "store_error": monitor.store_error,
        "age": None if snapshot is None else max(0, monitor.runtime.wall_ms() - snapshot.now_ms) / 1000,
        "scanned": scan.ledgers.count,
        "scan_age": None if scan.finished is None else monitor.runtime.now() - scan.finished,
        "streams_age": None if checked is None else monitor.runtime.now() - checked,
        "scan_outdated": scan.available != monitor.available,
    }


def findings(monitor: Monitor) -> list[Finding]:
    """Return the findings of `doctor` and of the console itself, the worst first."""
    return by_severity([*_own_findings(monitor), *monitor.doctor_findings()])


def _own_findings(monitor: Monitor) -> Iterator[Finding]:
    if monitor.store_error:
        yield Finding(
            "store-unreachable",
            Severity.DANGER,
            f"cannot read the metadata store: {monitor.store_error}",
            "check the store and the network, then run `bookkeeper doctor`. Without the store, ledgers cannot be "
            "created, closed or repaired",
        )
        return
    for name, reason in monitor.errors.items():
        yield Finding("incomplete", Severity.WARNING, f"cannot read the {name}: {reason}", "run `bookkeeper doctor`")
    for name, gauge, what in (
        ("session-lost", "metadata_session_connected", "no connection to the metadata store from"),
        ("autorecovery-down", "autorecovery_up", "autorecovery is enabled but not running on"),
    ):
        bookies = [key for key, each in monitor.metrics.items() if each.sample and each.sample.gauges.get(gauge) == 0]
        if bookies:
            yield Finding(name, Severity.WARNING, f"{what} {', '.join(bookies)}", "see the logs of these bookies")


def overview(monitor: Monitor, namespaces: Namespaces, request: Request) -> dict[str, Any]:
    snapshot, marks, scan = monitor.snapshot, monitor.marks, monitor.scan
    repair = None
    if snapshot is not None and marks is not None:
        repair = {
            "enabled": snapshot.repair_enabled,
            "auditor": snapshot.auditor,
            "delay": snapshot.delay,
            "marked": marks.marked.count,
            "peak": max(marks.marked.count, min(monitor.peak_marks, scan.ledgers.count)),  # some may be deleted
            "oldest_ms": marks.oldest_mark_ms,
        }
    at_risk = data_at_risk(monitor, namespaces)
    return {
        "at_risk": Listing.of(request, "-risk", "risk", RISK_PAGE_SIZE).page(at_risk, ("name", "streams")),
        "named_ledgers": sum(row["ledgers_at_risk"] for row in at_risk),
        "findings": [finding.as_json() for finding in findings(monitor)],
        "ledgers": {
            "count": scan.ledgers.count,
            "open": scan.ledgers.open.count,
            "problems": scan.index.count(("health", "problem")),
        },
        "repair": repair,
        "tier": asdict(snapshot.tier) if snapshot and snapshot.tier else None,
        "history": list(monitor.history),
        **bookies(monitor),
    }


async def machines(monitor: Monitor, namespaces: Namespaces) -> dict[str, Any]:
    async def brokers() -> list[dict[str, Any]]:
        found = []
        for where in namespaces.allowed:
            with suppress(NamespaceNotBoundError):
                nodes = await read_brokers((await namespaces.open(where)).namespace)
                for node in sorted(nodes.values()):
                    listeners = [f"{name}://{at}" for name, at in node.endpoints.items()]
                    found.append({"id": node.id, "namespace": where, "listeners": listeners})
        return found

    snapshot = monitor.snapshot or Snapshot()
    members, hosted = snapshot.members, defaultdict(list)
    for bookie, machine in snapshot.machines.items():
        hosted[machine].append({"id": bookie, "state": monitor.state(bookie)})
    return {
        "machines": [
            {"name": name, "demoted": name == snapshot.demoted, "bookies": hosted[name]} for name in sorted(hosted)
        ],
        "voters": [{"address": each, "error": members.failures.get(each)} for each in members.addresses],
        "brokers": await part(brokers()),
    }


def bookies(monitor: Monitor) -> dict[str, Any]:
    known = monitor.snapshot.cookies | monitor.available if monitor.snapshot else frozenset()
    return {"bookies": [_bookie(monitor, bookie) for bookie in sorted(known)]}


def _bookie(monitor: Monitor, bookie: BookieId) -> dict[str, Any]:
    snapshot = monitor.snapshot
    assert snapshot is not None
    seen, metrics = snapshot.bookies.get(bookie), monitor.metrics.get(bookie, BookieMetrics())
    properties = monitor.services[bookie].properties if bookie in monitor.services else {}
    disks = metrics.sample.disks if metrics.sample else {}
    return {
        "id": bookie,
        "state": monitor.state(bookie),
        "auditor": bookie == snapshot.auditor,
        "refilling": bookie in snapshot.refilling,
        "rack": monitor.racks.get(bookie),
        "engine": properties.get("ledgerStorage"),
        "version": properties.get("version"),
        "space": {"total": seen.total, "free": seen.free} if seen and seen.total else None,
        "disks": [{"kind": kind, "path": path, **usage} for (kind, path), usage in disks.items()],
        "ledgers": monitor.scan.index.count(("bookie", bookie)),
        "traffic": combine([metrics.rates]),
        "metrics_error": metrics.error,
    }
