"""The metrics of the replication worker and the auditor (spec autorecovery-admin §10.2 to §10.4)."""

from __future__ import annotations

from ...autorecovery.daemon import AutoRecovery
from ...bookie.stats import OpStats
from ...histogram import Histogram
from .exposition import Exposition


def autorecovery_metrics(autorecovery: AutoRecovery, out: Exposition, *, embedded: bool) -> None:
    """Add the worker's metrics, and the auditor's while it is elected. `embedded` means inside a bookie's process."""
    prefix = "replication_" if embedded else ""
    stats = autorecovery.repair.stats
    _counted(stats, f"{prefix}replication_worker_", out)
    for name, count in stats.exceptions.items():
        out.counter(f"{prefix}replication_worker_exceptions_{name}", count)
    auditor = autorecovery.auditor
    if auditor is None:
        return
    _counted(auditor.stats, f"{prefix}auditor_", out)
    for report, runs in (
        (auditor.replicas, auditor.stats.REPLICAS_CHECK_TIME),
        (auditor.placement, auditor.stats.PLACEMENT_POLICY_CHECK_TIME),
    ):
        if not runs.succeeded:
            continue
        for name, value in vars_of(report).items():
            if name.startswith("NUM_") and isinstance(value, int):
                out.gauge(f"{prefix}auditor_{name}", value)


def _counted(stats: object, prefix: str, out: Exposition) -> None:
    """Add every statistic of `stats` to `out`, named after its attribute."""
    for name, value in vars_of(stats).items():
        if isinstance(value, OpStats):
            out.latency(prefix + name, value)
        elif isinstance(value, Histogram):
            out.values(prefix + name, value)
        elif isinstance(value, int):
            out.counter(prefix + name, value)


def vars_of(stats: object) -> dict[str, object]:
    """Return an object's public attributes by name."""
    names = getattr(stats, "__slots__", None) or vars(stats)
    return {name: getattr(stats, name) for name in names if not name.startswith("_")}
