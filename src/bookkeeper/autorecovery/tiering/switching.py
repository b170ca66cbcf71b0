"""The operator's changes of a cluster's bucket: enabling, claiming and disabling (spec tiering §8).

Each call may be repeated after an interruption. All raise `MetadataError` and `BucketError`, and
`UnsafeOperationError` before they change anything.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from contextlib import aclosing, suppress
from dataclasses import replace

from ...bucket import keys
from ...bucket.bucket import REQUEST_SECONDS, StoredHead
from ...bucket.probes import PROBE_DATA, check_store
from ...client.client import BookKeeper
from ...client.placement.usage import replica_sizes
from ...errors import BookKeeperError, BucketUnavailable, MetadataError, NoSuchBookie, UnsafeOperationError
from ...metadata import walking
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.backup_status import request_backup
from ...metadata.cluster_state.bookie_records import cluster_directory
from ...metadata.cluster_state.tier_config import Ownership, StoredTierConfig, TierConfig, TierState, Tuning
from ...metadata.cluster_state.tier_record import tier_record
from ...metadata.cluster_state.tier_reports import TIERING, Report, bookie_reports
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId
from ..space import Space
from .context import TierContext, open_tier
from .importing import import_for_claim
from .leader import QUIET_PERIODS

PROBE_SECONDS = 2 * REQUEST_SECONDS
"""How long the servers get to report on the probe. It exceeds a request's deadline, so that a silence has a reason."""
POLL_SECONDS = 0.2
SETTLE_SECONDS = 2.0
"""How long all running workers get to show themselves, because nothing else lists them."""


async def enable(driver: MetadataDriver, client: BookKeeper, url: str, tuning: Tuning | None = None) -> None:
    """Make the bucket at `url` the cluster's, once every server has shown that it can use it.

    Also raises `ConfigurationError` for a URL or a store that cannot be used.
    """
    url = url.rstrip("/")
    async with open_tier(driver, client, url) as tier:
        before = await tier.config.read_versioned()
        old = before.value if before else None
        if old is not None and old.state is TierState.ENABLED and old.url == url:
            return
        refuse_drill(old, "use a bucket")
        if old is not None and old.state in (TierState.ENABLED, TierState.DISABLING):
            raise UnsafeOperationError(f"the cluster still uses {old.url}; let `bookkeeper tier disable` finish first")
        if await tier.restores.hold_or_suspicion() is not None:
            raise UnsafeOperationError("a restore of the metadata is not finished; run `bookkeeper doctor`")
        bookies = await _require_tiering_bookies(driver)
        await check_store(tier.runtime, url)

        base = old if old is not None and old.url == url else TierConfig(url, TierState.CHECKING)
        head = await _require_own_or_empty(tier, base)
        checking = replace(
            base,
            state=TierState.CHECKING,
            abandoned=False,
            probe=tier.runtime.uuid(),
            roll_call=(old.roll_call if old else 0) + 1,
            tuning=tuning or base.tuning,
        )
        await tier.bucket.create(keys.probe_key(checking.probe), PROBE_DATA)
        try:
            if not await tier.config.swap(before, checking):
                raise MetadataError("another process is changing the bucket's configuration; try again")
            await _await_probes(tier, checking, bookies)
        except UnsafeOperationError:
            await _undo_checking(tier, checking, old)
            raise
        finally:
            with suppress(BucketUnavailable):
                await tier.bucket.delete(keys.probe_key(checking.probe))

        await tier.owner.claim(head)
        now_ms = tier.runtime.wall_ms()
        await tier.config.update(lambda config: replace(config, state=TierState.ENABLED, swept_ms=now_ms))
        await request_backup(driver, now_ms)  # so that a restore knows the bucket even if no bookie is left


async def _require_tiering_bookies(driver: MetadataDriver) -> list[BookieId]:
    """Return all bookies of the cluster, which must be running a release that can read from a bucket."""
    bookies = sorted((await driver.discovery.list_all()).value)
    down, older = [], []
    for bookie in bookies:
        try:
            if TIERING not in (await driver.discovery.info(bookie)).properties:
                older.append(bookie)
        except NoSuchBookie:
            down.append(bookie)
    if older:
        raise UnsafeOperationError(f"these bookies cannot read from a bucket: {', '.join(older)}; upgrade them first")
    if down or not bookies:
        raise UnsafeOperationError(
            f"every bookie must check its access to the bucket, but {', '.join(down) or 'none'} "
            f"{'is not' if down else 'is'} running; start the bookies, and remove any that is gone for good"
        )
    return bookies


async def _require_own_or_empty(tier: TierContext, config: TierConfig) -> StoredHead | None:
    """Return the bucket's `head` if this cluster has left it there, or None if the bucket is unused."""
    stored = await tier.bucket.find_head()
    if stored is not None and stored.head.is_written_by(config):
        return stored
    async with aclosing(tier.bucket.objects(keys.LEDGERS)) as objects:
        has_objects = await anext(objects, None) is not None
    if stored is not None or has_objects:
        raise UnsafeOperationError(
            f"{tier.bucket.url} has the objects of another cluster, or of an earlier state of this one, "
            "which this cluster would delete; choose another prefix, or recover that cluster in an empty "
            "directory or on new machines with --from-bucket"
        )
    return None


async def _await_probes(tier: TierContext, config: TierConfig, bookies: Collection[BookieId]) -> None:
    """Wait until every bookie and worker has used the probe. Raises `UnsafeOperationError` if one cannot."""
    began = tier.runtime.now()
    while True:
        await asyncio.sleep(POLL_SECONDS)
        workers = await tier.worker_reports.read()
        reports: dict[str, Report | None] = {f"bookie {bookie}": None for bookie in bookies}
        reports |= {f"bookie {name}": report for name, report in (await tier.bookie_reports.read()).items()}
        reports |= {f"autorecovery {name}": report for name, report in workers.items()}
        current = {name: each for name, each in reports.items() if each and each.roll_call >= config.roll_call}

        for name, report in current.items():
            if report.error:
                raise UnsafeOperationError(f"{name} cannot use the bucket: {report.error}")
        waited = tier.runtime.now() - began
        silent = sorted(reports.keys() - current.keys())
        if workers and not silent and waited >= SETTLE_SECONDS:
            return
        if waited > PROBE_SECONDS and silent:
            raise UnsafeOperationError(f"{', '.join(silent)} did not report on the bucket in time; see its log")
        if waited > PROBE_SECONDS:
            raise UnsafeOperationError("autorecovery uploads the ledgers, but runs nowhere; start it, or upgrade it")


async def _undo_checking(tier: TierContext, checking: TierConfig, old: TierConfig | None) -> None:
    """Put the configuration from before a refused check back. If that fails, the state of checking does no harm."""
    with suppress(BookKeeperError):
        current = await tier.config.read_versioned()
        if current is not None and current.value.probe == checking.probe:
            await tier.config.swap(current, old)


async def claim(driver: MetadataDriver, client: BookKeeper, *, force: bool = False) -> None:
    """Make this cluster the bucket's owner in a new generation. Any other owner becomes read-only.

    Without `force`, refuses if another cluster seems to be running, or has ledgers that the claim would give up.
    """
    config = await require_enabled(driver)
    refuse_drill(config, "claim the bucket")
    async with open_tier(driver, client, config.url) as tier:
        stored = await tier.bucket.find_head()
        if stored is not None and await tier.restores.awaits_import():
            raise UnsafeOperationError("autorecovery must first import the uploads; see `bookkeeper tier status`")
        if stored is None:
            if not force:
                raise UnsafeOperationError(
                    f"{config.url} lacks the object `{keys.HEAD}`, so it may be the wrong store; "
                    "check the endpoint, or use --force if only that object was deleted"
                )
        elif stored.head.instance_id != tier.bucket.instance_id:
            raise UnsafeOperationError(f"{config.url} belongs to another cluster ({stored.head.instance_id})")
        elif await _is_foreign(tier, config, stored):
            await _check_overruling(tier, config, stored, force=force)
        await tier.owner.claim(stored)


async def _is_foreign(tier: TierContext, before: TierConfig, stored: StoredHead) -> bool:
    """Return whether another cluster wrote a `head` that was read after the configuration `before`."""
    after = await tier.read_config()  # this cluster's leader may have written it in between
    has_passed_it = after.ownership is Ownership.OWNER and after.position > stored.head.position
    return not (stored.head.is_written_by(before) or stored.head.is_written_by(after) or has_passed_it)


async def _check_overruling(tier: TierContext, config: TierConfig, stored: StoredHead, *, force: bool) -> None:
    """Refuse a claim that harms the cluster which wrote `head`, unless forced. Take over its uploads of own ledgers."""
    head = stored.head
    age = (tier.runtime.wall_ms() - head.time_ms) / 1000
    has_changed = config.ownership is not Ownership.UNCLAIMED or head.position != config.position
    is_recent = age < QUIET_PERIODS * config.tuning.head_seconds
    if is_recent and not force:
        advice = "stop that cluster and wait" if has_changed else "wait"
        raise UnsafeOperationError(
            f"another cluster, or this one before its restore, wrote to {config.url} {max(age, 0):.0f} s ago, and a "
            f"claim would make it read-only; {advice} a few minutes, or use --force"
        )
    foreign = await import_for_claim(tier, head, config.position)
    if foreign and not force:
        raise UnsafeOperationError(
            f"another cluster has uploaded {foreign:,} ledgers to {config.url} that this one lacks, or may have with "
            "other entries, and a claim deletes them within two days; use --force if nobody needs them"
        )


async def begin_disabling(driver: MetadataDriver, client: BookKeeper, space: Space, *, abandon: bool = False) -> None:
    """Start to bring all uploaded ledgers back to the bookies. Refuses if they would not fit.

    With `abandon`, the cluster stops using the bucket at once, and entries that no bookie has are lost.
    """
    stored = await _stored_config(driver)
    config = await stored.read()
    if config is None or config.state is TierState.DISABLED:
        return
    if config.state is TierState.ENABLED and not abandon:
        await _require_space(driver, client, space)

    def as_disabling(old: TierConfig) -> TierConfig:
        return replace(old, state=TierState.DISABLING, abandoned=old.abandoned or abandon, scans=old.scans + 1)

    await stored.update(as_disabling)


async def _require_space(driver: MetadataDriver, client: BookKeeper, space: Space) -> None:
    needed = Counter[BookieId]()
    async with aclosing(walking.records(driver.ledgers)) as records:
        async for _, metadata in records:
            if isinstance(metadata, LedgerMetadata) and tier_record(metadata) is not None:
                for ensemble, size in zip(metadata.ensembles.values(), replica_sizes(metadata), strict=True):
                    needed.update(dict.fromkeys(ensemble, size))
    for name, report in (await bookie_reports(driver.tree, await cluster_directory(driver)).read()).items():
        needed[BookieId(name)] -= report.cached_bytes

    await client.context.placement.machines.locate(needed)
    overfull = await space.overfull(+needed, space.limits.repair)
    if overfull:
        sizes = ", ".join(f"{bookie} needs {needed[bookie] / 1e6:,.0f} MB" for bookie in overfull)
        raise UnsafeOperationError(
            f"the uploaded ledgers would fill disks beyond {space.limits.repair:.0%} ({sizes}); "
            "add disks or machines, or delete history first"
        )


async def require_enabled(driver: MetadataDriver) -> TierConfig:
    """Return the configuration. Raises `UnsafeOperationError` unless tiering is enabled."""
    config = await (await _stored_config(driver)).read()
    if config is None or config.state is not TierState.ENABLED:
        raise UnsafeOperationError("the cluster has no bucket; set one with `bookkeeper tier enable URL`")
    return config


def refuse_drill(config: TierConfig | None, action: str) -> None:
    """Raise `UnsafeOperationError` if the cluster is a drill, which must change nothing that its original needs."""
    if config is not None and config.ownership is Ownership.DRILL:
        raise UnsafeOperationError(
            f"this cluster is a drill, so it cannot {action}; to replace the site, start from the bucket again, "
            "without --drill"
        )


async def _stored_config(driver: MetadataDriver) -> StoredTierConfig:
    return StoredTierConfig(driver.tree, await cluster_directory(driver))
