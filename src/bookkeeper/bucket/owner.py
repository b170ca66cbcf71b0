"""Proves and changes the ownership of a bucket (spec tiering §5, TI-7 and TI-9).

`head` and the cluster's configuration hold the same random value. A write of `head` takes three steps, each of which
any process of the cluster can complete: store a new value as pending, replace `head` by If-Match, and store the value
as current. So a value in `head` that is neither current nor pending comes from another cluster.

A copy of the metadata inherits both values. Only a value that was drawn after the copy was made tells the two apart,
so a proof of ownership always ends with a value that is newer than the call.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from ..errors import BucketUnavailable, NotBucketOwner
from ..metadata.api import MetadataDriver, Versioned
from ..metadata.cluster_state.bookie_records import directory_of
from ..metadata.cluster_state.restores import RestoreRecords
from ..metadata.cluster_state.tier_config import Ownership, Position, StoredTierConfig, TierConfig
from ..metadata.cluster_state.tier_reports import BookieReport, bookie_reports
from ..runtime import Runtime
from . import keys
from .bucket import Bucket, StoredHead
from .head import Head

log = logging.getLogger(__name__)

MAX_STEPS = 60
"""The bound on the steps of one call. It needs three to six, and more while other processes write too."""
ROLL_CALL_SECONDS = 10.0
POLL_SECONDS = 0.1
RESTORE_PERIODS = 0.25
"""For how many periods of `head` an owner that finds an unknown value waits for news of a restore."""

CONTESTED_DATA = b"Two clusters have used this bucket. Nothing is deleted until one runs `bookkeeper tier claim`.\n"

NOT_OWNER = {
    Ownership.UNCLAIMED: "the metadata was restored, so this cluster does not own the bucket yet",
    Ownership.LOST: "a copy of this cluster has written to the bucket",
    Ownership.TAKEN_OVER: "another site has claimed the bucket",
    Ownership.DRILL: "this cluster is a drill, and only reads the bucket",
}
CLAIM_REMEDY = "if this site is to own it, run `bookkeeper tier claim`"


class Owner:
    """One process's view of who owns a bucket. Calls raise `BucketUnavailable`, `NotBucketOwner`, `MetadataError`."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, bucket: Bucket) -> None:
        directory = directory_of(driver, bucket.instance_id)
        self._runtime = runtime
        self._driver = driver
        self._bucket = bucket
        self._config = StoredTierConfig(driver.tree, directory)
        self._reports = bookie_reports(driver.tree, directory)
        self._restores = RestoreRecords(driver, bucket.instance_id)
        self._is_site_proved = False

    async def confirm(self, *, prove_site: bool = False) -> Head:
        """Write `head`, and return it. No other cluster has then written it since this one became the owner.

        The first call, and each with `prove_site`, also checks that one of the owner's disks is in this cluster.
        """
        config = await self._settle()
        _require_owner(config.value)
        head = (await self._bucket.read_head()).head
        has_new_disks = _disks_of(await self._reports.read()).items() - head.disks.items()
        if prove_site or has_new_disks or not self._is_site_proved:
            return await self._write_new_value(partial(_with_disks, await self._prove_site(head)), claims=None)
        return await self._write_new_value(lambda same: same, claims=None)

    async def change(self, change: Callable[[Head], Head]) -> Head:
        """Like `confirm`, and apply an idempotent function to `head`. It may raise to leave `head` as it is."""
        if not self._is_site_proved:
            await self.confirm()
        return await self._write_new_value(change, claims=None)

    async def resume(self, quiet: Head) -> None:
        """Become the owner after a restore, on the owner's own disks. `head` must still be `quiet`.

        The generation stays, so if this is a copy after all, the original keeps serving and contests the bucket.
        """
        disks = await self._prove_site(quiet)

        def as_owner(config: TierConfig) -> TierConfig:
            has_imported_all = not config.importing and config.position == quiet.position
            if config.ownership is not Ownership.UNCLAIMED or not has_imported_all:
                return config
            return replace(config, ownership=Ownership.OWNER, nonce=quiet.nonce)

        await self._config.update(as_owner)
        await self._write_new_value(partial(_with_disks, disks), claims=None)

    async def claim(self, replaced: StoredHead | None) -> Head:
        """Become the owner in a new generation, whoever owns the bucket. `replaced` is `head` as it was just read."""
        disks = await self._call_roll(lambda _: False)
        if not disks:
            raise NotBucketOwner("no bookie has responded, so the cluster cannot own the bucket; start the bookies")
        config = await self._read_config()
        generation = max(config.value.position.generation, replaced.head.position.generation if replaced else 0) + 1
        return await self._write_new_value(partial(_with_disks, disks), claims=generation)

    # --- the site ---

    async def _prove_site(self, head: Head) -> dict[str, str]:
        """Check that a running bookie has one of the disks in `head`, and return the disks for the next `head`."""

        def has_known_disk(disks: Mapping[str, str]) -> bool:
            if not head.disks:  # a takeover has left it to the site that has the value of `head`
                return bool(disks)
            return not set(head.disks.values()).isdisjoint(disks.values())

        running = await self._call_roll(has_known_disk)
        if not has_known_disk(running):
            raise NotBucketOwner(f"none of the bookies that own the bucket runs in this cluster; {CLAIM_REMEDY}")
        self._is_site_proved = True
        members = (await self._driver.discovery.list_all()).value
        return {bookie: disk for bookie, disk in head.disks.items() if bookie in members} | running

    async def _call_roll(self, is_enough: Callable[[Mapping[str, str]], bool]) -> dict[str, str]:
        """Return the disks of the bookies that respond to a new roll call, as soon as all have or they suffice.

        A report alone proves nothing, because a snapshot of the metadata store contains the reports of its time.
        """
        called = await self._config.update(lambda old: replace(old, roll_call=old.roll_call + 1))
        deadline = self._runtime.now() + ROLL_CALL_SECONDS
        while True:
            await asyncio.sleep(POLL_SECONDS)
            reports = await self._reports.read()
            present = {name: report for name, report in reports.items() if report.roll_call >= called.roll_call}
            disks = _disks_of(present)
            have_all_responded = bool(reports) and len(present) == len(reports)
            if have_all_responded or is_enough(disks) or self._runtime.now() > deadline:
                return disks

    # --- head ---

    async def _write_new_value(self, change: Callable[[Head], Head], claims: int | None) -> Head:
        """Write `head` until it has a value that was drawn after this call began.

        - `change`: what `head` must get. Another process may complete this call's write without it.
        - `claims`: the generation of a claim, which also replaces another cluster's `head`.
        """
        inherited: tuple[str, str] | None = None
        for _ in range(MAX_STEPS):
            config = await self._read_config()
            inherited = inherited or (config.value.nonce, config.value.pending)
            stored = await (self._bucket.find_head() if claims else self._bucket.read_head())
            is_claiming = claims is not None and (stored is None or stored.head.position.generation < claims)

            if stored is not None and await self._follow(config, stored.head, is_claiming):
                continue
            if not is_claiming:
                _require_owner(config.value)
                assert stored is not None
                if stored.head.nonce not in inherited and change(stored.head) == stored.head:
                    return stored.head

            pending = config.value.pending or self._runtime.uuid()
            head = change(self._next_head(config.value, stored, pending, claims if is_claiming else None))
            if await self._config.swap(config, replace(config.value, pending=pending)):
                await self._bucket.write_head(head, stored)
        raise BucketUnavailable(f"the owner of {self._bucket.url} changes too often; try again")

    def _next_head(self, config: TierConfig, stored: StoredHead | None, nonce: str, claims: int | None) -> Head:
        previous = stored.head if stored else Head(self._bucket.instance_id, config.position, config.nonce, 0)
        abandoned = previous.abandoned
        if claims is not None and previous.position > config.position and not previous.is_written_by(config):
            abandoned = [*abandoned, (config.position, previous.position)]
        position = Position(claims or previous.position.generation, previous.position.sequence + 1)
        return replace(previous, position=position, nonce=nonce, time_ms=self._runtime.wall_ms(), abandoned=abandoned)

    async def _settle(self) -> Versioned[TierConfig]:
        """Bring the configuration up to date with `head`, and return it."""
        for _ in range(MAX_STEPS):
            config = await self._read_config()
            stored = await self._bucket.read_head()
            if not await self._follow(config, stored.head, is_claiming=False):
                return config
        raise BucketUnavailable(f"the owner of {self._bucket.url} changes too often; try again")

    async def _follow(self, config: Versioned[TierConfig], head: Head, is_claiming: bool) -> bool:
        """Record what `head` means for a configuration that was read before it. Return whether to read both again.

        The compare-and-set fails if another process of this cluster has drawn a value since, which `head` may have.
        """
        old = config.value
        if head.nonce == old.pending:
            is_new_generation = head.position.generation > old.position.generation
            new = replace(old, ownership=Ownership.OWNER, position=head.position, nonce=head.nonce, pending="")
            await self._config.swap(config, replace(new, contested=old.contested and not is_new_generation))
            return True
        if head.nonce == old.nonce or is_claiming:
            return False

        ownership = await self._ownership_after_loss(config, head)
        if ownership is old.ownership:
            return False
        if await self._config.swap(config, replace(old, ownership=ownership)):
            log.error("%s, so uploads, evictions and deletions have stopped; %s", NOT_OWNER[ownership], CLAIM_REMEDY)
            if ownership is Ownership.LOST:
                await self.contest(head.position.generation)
        return True

    async def _ownership_after_loss(self, stored: Versioned[TierConfig], head: Head) -> Ownership:
        """Decide what it means that `head` has a value which this cluster does not know."""
        config = stored.value
        if config.ownership in (Ownership.UNCLAIMED, Ownership.TAKEN_OVER, Ownership.DRILL):
            return config.ownership
        if await self._is_restored(stored):  # the store has gone back, and not `head` ahead
            return Ownership.UNCLAIMED
        if head.position.generation > config.position.generation:
            return Ownership.TAKEN_OVER
        return Ownership.LOST

    async def _is_restored(self, config: Versioned[TierConfig]) -> bool:
        """Return whether the store was restored. If its own tools did that, bookies need some time to notice it."""
        deadline = self._runtime.now() + RESTORE_PERIODS * config.value.tuning.head_seconds
        while not await self._restores.awaits_import():
            has_lost_before = config.value.ownership is Ownership.LOST
            is_outdated = (await self._read_config()).version != config.version
            if has_lost_before or is_outdated or self._runtime.now() > deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def contest(self, generation: int) -> None:
        """Record in the bucket that this cluster has lost a generation's `head`, which stops the winner's deletions."""
        key = keys.contested_key(generation)
        if not await self._bucket.exists(key):
            await self._bucket.create(key, CONTESTED_DATA)

    async def is_contested(self, head: Head) -> bool:
        """Return whether a cluster has lost this generation's `head`, and keep the answer in the configuration."""
        contested = await self._bucket.exists(keys.contested_key(head.position.generation))

        def with_answer(config: TierConfig) -> TierConfig:
            is_current = config.position.generation == head.position.generation
            return replace(config, contested=contested) if is_current else config

        await self._config.update(with_answer)
        return contested

    async def _read_config(self) -> Versioned[TierConfig]:
        config = await self._config.read_versioned()
        if config is None or config.value.url != self._bucket.url:
            raise NotBucketOwner(f"{self._bucket.url} is no longer this cluster's bucket")
        return config


def _require_owner(config: TierConfig) -> None:
    if config.ownership is not Ownership.OWNER:
        raise NotBucketOwner(f"{NOT_OWNER[config.ownership]}; {CLAIM_REMEDY}")


def _with_disks(disks: dict[str, str], head: Head) -> Head:
    return head if disks.items() <= head.disks.items() else replace(head, disks=disks)


def _disks_of(reports: Mapping[str, BookieReport]) -> dict[str, str]:
    return {bookie: report.disk_id for bookie, report in reports.items() if report.disk_id}
