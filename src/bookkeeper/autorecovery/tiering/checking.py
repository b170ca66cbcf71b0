"""The operator's checks of a cluster's bucket: waiting for all uploads, and verifying them (spec tiering §8)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace

from ...bucket.bucket import Bucket
from ...bucket.damage import report_damage, request_scan
from ...bucket.index import Index
from ...bucket.keys import Upload
from ...client.client import BookKeeper
from ...errors import BucketUnavailable, CorruptMetadata, DamagedObject, NoSuchLedger, NotBucketOwner
from ...metadata import walking
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import cluster_directory
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.cluster_state.tier_config import Ownership, StoredTierConfig
from ...metadata.cluster_state.tier_record import UploadState, needs_upload, tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime import Runtime
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..checker import digest_of
from .context import TierContext, open_tier
from .status import TierStatus, read_status
from .switching import refuse_drill, require_enabled

POLL_SECONDS = 0.25
STALL_SECONDS = 60.0
"""How long a flush waits without progress while the status shows a reason."""
VERIFIED_AT_ONCE = 8
READ_BYTES = 4 << 20

OnProgress = Callable[[int, int], None]
"""Receives the number of ledgers that are done, and their total."""


@dataclass(slots=True)
class Verification:
    """The result of reading all uploads."""

    ledgers: int = 0
    size: int = 0
    """The bytes of their objects."""
    damaged: dict[int, str] = field(default_factory=dict)
    """By ledger id, what is wrong with its upload. Autorecovery uploads these again, from the copies that are left."""


async def flush(driver: MetadataDriver, client: BookKeeper, progress: OnProgress) -> int:
    """Wait until every ledger that is closed now has an intact upload, and return how many had none.

    Raises `BucketError` with the reason if uploads stall, and `MetadataError`.
    """
    runtime = client.context.runtime
    refuse_drill(await require_enabled(driver), "upload anything")
    async with aclosing(walking.records(driver.ledgers)) as records:
        waiting = [each async for each, found in records if isinstance(found, LedgerMetadata) and needs_upload(found)]
    total = len(waiting)
    if waiting:
        await request_scan(StoredTierConfig(driver.tree, await cluster_directory(driver)))

    async def still_waits(ledger_id: int) -> bool:
        with suppress(NoSuchLedger, CorruptMetadata):
            return needs_upload((await driver.ledgers.read(ledger_id)).value)
        return False

    progressed_at = runtime.now()
    while waiting:
        progress(total - len(waiting), total)
        oldest = waiting[: 10 * AT_ONCE]  # workers also begin with the oldest
        outcomes = await gather_bounded(still_waits, oldest, AT_ONCE)
        left = [ledger_id for ledger_id, waits in zip(oldest, outcomes, strict=True) if waits]
        waiting[: len(oldest)] = left
        if len(left) < len(oldest):
            progressed_at = runtime.now()
        elif runtime.now() > progressed_at + STALL_SECONDS:
            problem = f"{len(waiting):,} ledgers are not uploaded"
            _raise_if_hindered(await read_status(driver, runtime.wall_ms()), problem)
            progressed_at = runtime.now()
        if left:
            await asyncio.sleep(POLL_SECONDS)
    progress(total, total)
    return total


async def await_point(driver: MetadataDriver, runtime: Runtime) -> None:
    """Wait until a complete recovery point has a backup that began after this call did. Raises as `flush` does."""
    stored = StoredTierConfig(driver.tree, await cluster_directory(driver))
    asked = await stored.update(lambda old: replace(old, flushes=old.flushes + 1))
    check_at = runtime.now() + STALL_SECONDS
    while (config := await require_enabled(driver)).flushed < asked.flushes:
        if config.flushes < asked.flushes:
            raise BucketUnavailable("the metadata was restored meanwhile; flush again")
        if runtime.now() > check_at:
            _raise_if_hindered(await read_status(driver, runtime.wall_ms()), "there is no new recovery point")
            if await RestoreRecords(driver, await driver.admin.instance_id()).awaits_roll_forward():
                raise BucketUnavailable(
                    "there is no new recovery point until you run `bookkeeper metadata roll-forward`"
                )
            check_at = runtime.now() + STALL_SECONDS
        await asyncio.sleep(POLL_SECONDS)


def _raise_if_hindered(status: TierStatus | None, problem: str) -> None:
    """Raise `BucketError` if the status explains why uploads make no progress. A large ledger just takes long."""
    if status is None or status.state != "enabled":
        raise NotBucketOwner(f"{problem}, because tiering was disabled")
    if not status.workers:
        raise BucketUnavailable(f"{problem}, because autorecovery runs nowhere; start it")
    for server, reason in status.problems.items():
        raise BucketUnavailable(f"{problem}; {server} reports: {reason}")
    if status.importing or status.ownership != Ownership.OWNER:
        raise NotBucketOwner(f"{problem}, because this cluster does not own the bucket; see `bookkeeper tier status`")


async def verify(driver: MetadataDriver, client: BookKeeper, progress: OnProgress) -> Verification:
    """Download every upload, check all checksums and digests, and report damage to the cluster.

    Raises `BucketUnavailable` and `MetadataError`.
    """
    config = await require_enabled(driver)
    async with aclosing(walking.records(driver.ledgers)) as records:
        ids = [each async for each, found in records if isinstance(found, LedgerMetadata) and tier_record(found)]
    result = Verification()
    async with open_tier(driver, client, config.url) as tier:
        await tier.bucket.read_head()

        async def check(ledger_id: int) -> None:
            with suppress(NoSuchLedger):
                await _verify_ledger(tier, (await driver.ledgers.read(ledger_id, fresh=True)).value, result)
            progress(result.ledgers, len(ids))

        await gather_bounded(check, ids, VERIFIED_AT_ONCE)
    return result


async def _verify_ledger(tier: TierContext, metadata: LedgerMetadata, result: Verification) -> None:
    record = tier_record(metadata)
    if record is None:
        return
    upload = Upload.of(record)
    try:
        index = await tier.bucket.read_complete_index(upload)
        if not index.matches(metadata):
            raise DamagedObject(f"{upload.index_key} does not match the ledger")
        await _verify_blocks(tier.bucket, index)
    except DamagedObject as error:
        result.damaged[record.ledger] = str(error)
        await report_damage(tier.driver.ledgers, tier.config, upload, error)
    else:
        if record.state is UploadState.DAMAGED:
            result.damaged[record.ledger] = "it was found damaged earlier, and waits for another upload"
    result.ledgers += 1
    result.size += record.size


async def _verify_blocks(bucket: Bucket, index: Index) -> None:
    digest, ledger_id = digest_of(index.metadata), index.upload.ledger_id
    number = 0
    while number < len(index.blocks):
        blocks = index.adjacent(number, READ_BYTES)
        for block, body in zip(blocks, await bucket.read_blocks(index, blocks), strict=True):
            intact = len(digest.verify_in_place(ledger_id, block.first_entry, body))
            if intact != block.entries:
                raise DamagedObject(f"entry {block.first_entry + intact} of {index.upload.index_key} fails its digest")
        number += len(blocks)
