"""Summarises the state of tiering from the metadata store, without a request to the bucket."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import directory_of
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.cluster_state.tier_config import Ownership, TierState
from ...metadata.cluster_state.tier_reports import bookie_reports, worker_reports

STALLED_PERIODS = 2
"""Deletions count as stalled once no sweep has ended for this many of their periods."""


@dataclass(frozen=True, slots=True)
class TierStatus:
    """The state of a cluster's bucket. The figures are some seconds old, and cover closed ledgers only."""

    url: str
    state: str
    """`checking`, `enabled`, `disabling` or `disabled`."""
    ownership: str
    """`owner`; `unclaimed` after a restore; `lost` to a copy; `taken over` by another site; or `drill`."""
    contested: bool = False
    """Whether a copy of the cluster has used the bucket, so that nothing is deleted until one of the two claims it."""
    importing: bool = False
    """Whether the uploads are still to be imported into a restored metadata store."""
    workers: int = 0
    """The number of autorecovery processes that upload."""
    is_complete: bool = False
    """Whether the figures cover all ledgers. They do not while a worker starts, or if none runs."""
    uploaded_ledgers: int = 0
    uploaded_bytes: int = 0
    """Their payload."""
    bucket_bytes: int = 0
    """The size of their objects, after compression."""
    cached_bytes: int = 0
    """The bytes of uploaded ledgers that bookies have not evicted yet, with all replicas."""
    waiting_ledgers: int = 0
    """The closed ledgers that are only on bookies, or whose upload is damaged."""
    waiting_bytes: int = 0
    waiting_seconds: float = 0.0
    """How long the oldest of them has been known to wait."""
    damaged_ledgers: int = 0
    recalling_ledgers: int = 0
    """While disabling, the ledgers that are not back on their bookies yet."""
    sweep_age_seconds: float = 0.0
    """The time since unneeded objects were last searched for."""
    deletions_stalled: bool = False
    recovery_point_ms: int | None = None
    """The time up to which a new site would get all acknowledged entries from the bucket, or None without a point."""
    recovery_point_age_seconds: float | None = None
    incomplete_ledgers: int = 0
    """How many ledgers may lack acknowledged entries from before that time."""
    problems: dict[str, str] = field(default_factory=dict)
    """By server, why it cannot use the bucket or do its work."""


async def read_status(driver: MetadataDriver, now_ms: int) -> TierStatus | None:
    """Return the state of tiering, or None if the cluster has never had a bucket. Raises `MetadataError`."""
    instance_id = await driver.admin.instance_id()
    restores = RestoreRecords(driver, instance_id)
    config = await restores.tier.read()
    if config is None:
        return None
    if config.state is TierState.DISABLED:
        return TierStatus(config.url, config.state.value, config.ownership.value)

    directory = directory_of(driver, instance_id)
    bookies = (await bookie_reports(driver.tree, directory).read()).values()
    workers = (await worker_reports(driver.tree, directory).read()).values()
    problems = {f"bookie {each.server}": each.error for each in bookies}
    problems |= {f"autorecovery {each.server}": each.error or each.leader_error or each.failure for each in workers}

    is_enabled = config.state is TierState.ENABLED
    point_ms = config.point_ms if is_enabled else None
    waiting_since_ms = min((each.waiting_since_ms or now_ms for each in workers), default=now_ms)
    sweep_age = max(0.0, (now_ms - config.swept_ms) / 1000) if config.swept_ms else 0.0
    is_contested = config.contested or config.ownership is Ownership.LOST
    is_overdue = config.ownership is not Ownership.DRILL and sweep_age > STALLED_PERIODS * config.tuning.sweep_seconds
    return TierStatus(
        url=config.url,
        state=config.state.value,
        ownership=config.ownership.value,
        contested=is_contested,
        importing=await restores.awaits_import(),
        workers=len(workers),
        is_complete=bool(workers) and all(each.is_complete for each in workers),
        uploaded_ledgers=sum(each.uploaded_ledgers for each in workers),
        uploaded_bytes=sum(each.uploaded_bytes for each in workers),
        bucket_bytes=sum(each.object_bytes for each in workers),
        cached_bytes=sum(each.cached_bytes for each in bookies),
        waiting_ledgers=sum(each.waiting_ledgers for each in workers) if is_enabled else 0,
        waiting_bytes=sum(each.waiting_bytes for each in workers) if is_enabled else 0,
        waiting_seconds=max(0.0, (now_ms - waiting_since_ms) / 1000) if is_enabled else 0.0,
        damaged_ledgers=sum(each.damaged_ledgers for each in workers),
        recalling_ledgers=0 if is_enabled else sum(each.with_record for each in workers),
        sweep_age_seconds=sweep_age,
        deletions_stalled=is_enabled and (is_contested or is_overdue),
        recovery_point_ms=point_ms,
        recovery_point_age_seconds=None if point_ms is None else max(0.0, (now_ms - point_ms) / 1000),
        incomplete_ledgers=config.incomplete_ledgers if is_enabled else 0,
        problems={server: problem for server, problem in problems.items() if problem},
    )
