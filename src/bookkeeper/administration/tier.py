"""`Admin.tier`: gives a cluster a bucket in object storage, checks it, and takes it away again (spec tiering §8)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from ..autorecovery.space import Space
from ..autorecovery.tiering import checking, switching
from ..autorecovery.tiering.status import TierStatus, read_status
from ..errors import ConfigurationError, StalePlanError, UnsafeOperationError
from ..metadata.cluster_state.bookie_records import cluster_directory
from ..metadata.cluster_state.format_level import NO_LEVEL, raise_format_level
from ..metadata.cluster_state.tier_config import TierState as TierState
from ..namespace.opening import open_namespace
from ..streams.format_check import checked_format_level
from ..streams.namespaces.discovery import find_namespaces
from ..topics.catalog import Topics
from ..topics.tiering import topics_kept_local
from .context import Operations, check_type, operation
from .progress import Progress, ProgressCallback, ignore

POLL_SECONDS = 0.25
STALL_SECONDS = 30.0
"""How long disabling may make no progress before the operator gets the reason. Repair takes seconds to begin."""
RECALLING = "copying ledgers back"


@dataclass(frozen=True, slots=True)
class TierVerification:
    """The outcome of reading every upload in the bucket."""

    ledgers: int
    """The number of ledgers whose uploads were read."""
    size: int
    """The bytes of their objects."""
    damaged: Mapping[int, str]
    """By ledger id, what is wrong with its upload. Autorecovery uploads these again from the copies that are left."""


class Tier(Operations):
    """Moves closed ledgers to a bucket in object storage, and back.

    `enable`, `verify` and `claim` use the bucket with this process's credentials, which are found as AWS's own tools
    find them. They raise `BucketUnavailable` if it fails or refuses them.
    """

    @operation
    async def status(self) -> TierStatus | None:
        """Return the servers' latest reports on the bucket, or None if the cluster has never had one."""
        return await self._status()

    @operation
    async def topics_kept_local(self) -> tuple[str, ...]:
        """Return the topics with `remote.storage.enable=false`, as `NAMESPACE/TOPIC`.

        Bookies keep their copies of these, but they are uploaded like all others.
        """
        found = []
        for path in sorted(await find_namespaces(self._driver.tree)):
            with suppress(ConfigurationError):  # it belongs to another cluster
                async with open_namespace(path, client=self._context.client) as namespace:
                    found += [f"{path}/{name}" for name in await topics_kept_local(Topics(namespace))]
        return tuple(found)

    @operation
    async def enable(self, url: str, *, upload_local_topics: bool = False) -> None:
        """Upload all closed ledgers to `s3://BUCKET/PREFIX` or `file:///DIRECTORY` from now on. Idempotent.

        Raises `UnsafeOperationError` if a server is down or cannot use the bucket, if the prefix has another cluster's
        objects, or if `topics_kept_local` finds any and `upload_local_topics` is not set. Raises `ConfigurationError`
        if the URL or the store is unsuitable, or if the cluster needs `cluster.upgrade`.
        """
        check_type("the bucket's URL", url, str)
        directory = await cluster_directory(self._driver)
        level = await checked_format_level(self._driver.tree, directory)

        status = await self._status()
        is_enabled = status is not None and status.state == TierState.ENABLED
        if not (is_enabled or upload_local_topics) and (topics := await self.topics_kept_local()):
            raise UnsafeOperationError(
                f"these topics have remote.storage.enable=false, but would be uploaded too: {', '.join(topics)}; "
                "pass upload_local_topics=True to accept that"
            )

        await switching.enable(self._driver, self._context.client, url)
        if level == NO_LEVEL:
            await raise_format_level(self._driver.tree, directory)

    @operation
    async def flush(self, *, progress: ProgressCallback = ignore) -> int:
        """Wait until a new site could recover all that is acknowledged now, with the users, ACLs and subscribers.

        Every ledger that is closed now is uploaded too. Returns how many were not yet.

        Raises `BucketError` with the reason if uploads stall, and `UnsafeOperationError` without a bucket.
        """

        def report(done: int, total: int) -> None:
            progress(Progress("uploading ledgers", done, total))

        waited = await checking.flush(self._driver, self._context.client, report)
        progress(Progress("taking a recovery point"))
        await checking.await_point(self._driver, self._context.runtime)
        return waited

    @operation
    async def verify(self, *, progress: ProgressCallback = ignore) -> TierVerification:
        """Download every upload, and check all checksums and digests. Check the result's `damaged`.

        Raises `UnsafeOperationError` without a bucket.
        """

        def report(done: int, total: int) -> None:
            progress(Progress("verifying uploads", done, total))

        found = await checking.verify(self._driver, self._context.client, report)
        return TierVerification(ledgers=found.ledgers, size=found.size, damaged=dict(sorted(found.damaged.items())))

    @operation
    async def claim(self, *, force: bool = False) -> None:
        """Make this cluster the bucket's owner. The bookies of any other cluster that owns it become read-only.

        Unless `force` is set, raises `UnsafeOperationError` if another cluster has just used the bucket, or has ledgers
        in it that this one would delete.
        """
        await switching.claim(self._driver, self._context.client, force=force)

    @operation
    async def disable(self, *, abandon: bool = False, progress: ProgressCallback = ignore) -> str | None:
        """Copy all uploaded ledgers back to the bookies, and stop using the bucket. Its objects stay.

        Returns the bucket's URL, or None if the cluster has never had one. After a cancellation, the cluster goes on
        copying, and another call waits again. `progress` gets a warning with the reason if the copying stalls.

        With `abandon`, nothing is copied, and **the entries that only the bucket has are lost**. Without it, raises
        `UnsafeOperationError` if the ledgers would not fit on the disks.
        """
        client = self._context.client
        await switching.begin_disabling(self._driver, client, Space(self._context.settings, client), abandon=abandon)
        return await self._await_disabled(progress)

    async def _await_disabled(self, progress: ProgressCallback) -> str | None:
        now = self._context.runtime.now
        total = 0
        left = None
        progressed_at = now()
        explained = ""
        while (status := await self._status()) is not None and status.state == TierState.DISABLING:
            if status.recalling_ledgers != left:
                left = status.recalling_ledgers
                progressed_at = now()
                explained = ""
            total = max(total, left)

            warning = ""
            if now() > progressed_at + STALL_SECONDS and (reason := await self._stall_reason(status)) != explained:
                warning = f"warning: disabling makes no progress: {reason}"
                explained = reason
            progress(Progress(RECALLING, total - left, total or None, warning=warning))
            await asyncio.sleep(POLL_SECONDS)

        if status is not None and status.state != TierState.DISABLED:
            raise StalePlanError(f"tiering to {status.url} was enabled again meanwhile, so keep its objects")
        return None if status is None else status.url

    async def _stall_reason(self, status: TierStatus) -> str:
        if not status.workers:
            return "autorecovery runs nowhere; start it"
        for server, problem in status.problems.items():
            return f"{server} reports: {problem}"
        if status.importing:
            return "the uploads are first imported into the restored metadata; see `bookkeeper doctor`"
        if not await self._driver.underreplication.is_enabled():
            return "repair, which copies the ledgers, is paused; run `bookkeeper repair resume`"
        return "a ledger is large, or repair lacks a bookie, disk space or an entry; `bookkeeper doctor` says which"

    async def _status(self) -> TierStatus | None:
        return await read_status(self._driver, self._context.runtime.wall_ms())
