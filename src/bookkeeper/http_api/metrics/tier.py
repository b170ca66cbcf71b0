"""The cluster-wide gauges of the bucket."""

from __future__ import annotations

import math

from ...autorecovery.tiering.status import TierStatus
from ...metadata.cluster_state.tier_config import Ownership, TierState
from .exposition import Exposition


def tier_metrics(status: TierStatus, out: Exposition) -> None:
    """Add the gauges of a bucket that is in use. The workers' totals are omitted while they would be too low."""
    if status.state not in (TierState.ENABLED, TierState.DISABLING):
        return
    if status.state == TierState.ENABLED:
        out.gauge("cluster_bucket_owned", status.ownership == Ownership.OWNER)
        out.gauge("cluster_bucket_contested", status.contested)
        age = status.recovery_point_age_seconds
        out.gauge("cluster_bucket_recovery_point_age_seconds", math.inf if age is None else age)
        out.gauge("cluster_bucket_incomplete_ledgers", status.incomplete_ledgers)
    out.gauge("cluster_bucket_workers", status.workers)
    out.gauge("cluster_bucket_failing_servers", len(status.problems))
    out.gauge("cluster_bucket_damaged_ledgers", status.damaged_ledgers)
    out.gauge("cluster_bucket_waiting_oldest_seconds", status.waiting_seconds)
    out.gauge("cluster_bucket_sweep_age_seconds", status.sweep_age_seconds)
    out.gauge("cluster_bucket_deletions_stalled", status.deletions_stalled)
    out.gauge("cluster_bucket_cached_bytes", status.cached_bytes)
    if status.is_complete:
        out.gauge("cluster_bucket_stored_bytes", status.bucket_bytes)
        out.gauge("cluster_bucket_uploaded_bytes", status.uploaded_bytes)
        out.gauge("cluster_bucket_uploaded_ledgers", status.uploaded_ledgers)
        out.gauge("cluster_bucket_waiting_bytes", status.waiting_bytes)
        out.gauge("cluster_bucket_waiting_ledgers", status.waiting_ledgers)
        out.gauge("cluster_bucket_recalling_ledgers", status.recalling_ledgers)
