"""Follows the cluster's configuration of the bucket, keeps the marker in step with it, and opens the bucket.

Every configuration is adopted from a fresh read, one at a time, so a late notification cannot bring an older one back.
If the store has gone back to before `tier enable`, the marker restores the configuration (spec tiering §7).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING

from ...errors import BucketUnavailable, ConfigurationError, MetadataError, text_of
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.cluster_state.tier_config import Position, TierConfig, TierState, Tuning, restored_config
from ...runtime import Runtime, Workers
from ..host.directories import Directories
from .marker import Marker, read_marker, write_marker

if TYPE_CHECKING:
    from ...bucket.bucket import Bucket

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
MAX_CONFLICTS = 10
START_ATTEMPTS = 3


class BucketLink:
    """A bookie's view of its cluster's bucket. Call `start` before the bookie serves, and then run `follow`."""

    def __init__(self, runtime: Runtime, driver: MetadataDriver, directories: Directories, instance_id: str) -> None:
        self._runtime = runtime
        self._directories = directories
        self._lock = asyncio.Lock()
        self._marker: Marker | None = None
        self._is_marker_everywhere = False
        self._thread: Workers | None = None
        self._bucket: Bucket | None = None
        self.instance_id = instance_id
        self.restores = RestoreRecords(driver, instance_id)
        self.config: TierConfig | None = None
        self.serves = False
        """Whether a ledger may have a tier record, so that a read which misses must consult the metadata."""
        self.saved_marker: Marker | None = None
        """The current marker once a ledger directory has it durably, and otherwise None."""
        self.marker_error = ""
        self.bucket_error = ""
        """Why the latest request to the bucket failed, or an empty string."""
        self.on_change: Callable[[], None] = lambda: None

    @property
    def tuning(self) -> Tuning:
        return self.config.tuning if self.config else Tuning()

    async def start(self) -> None:
        """Read the marker and the configuration. Blocks. Raises `MetadataError`."""
        self._marker = read_marker(self._runtime.files, self._directories, self.instance_id)
        for attempts_left in reversed(range(START_ATTEMPTS)):
            try:
                await self.refresh()
                return
            except MetadataError:
                if not attempts_left:
                    raise

    async def follow(self) -> None:
        """Adopt each change of the configuration, until cancelled."""
        while True:
            try:
                async with aclosing(self.restores.tier.watch()) as configs:
                    async for config in configs:
                        if config != self.config:
                            await self.refresh()
            except MetadataError as error:
                log.debug("cannot follow the configuration of the bucket, will retry: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    async def refresh(self) -> TierConfig | None:
        """Adopt the current configuration, and return it. Raises `MetadataError`."""
        async with self._lock:
            config = await self._read_or_restore()
            before = (self.config, self.saved_marker)
            self.config = config
            self.serves = config is not None and config.state is not TierState.CHECKING
            await self._update_marker(config)
            if self._bucket is not None and (config is None or config.url != self._bucket.url):
                await self._close_bucket()
            if (config, self.saved_marker) != before:
                self.on_change()
            return config

    async def awaits_import(self) -> bool:
        """Restore a lost configuration, and return whether tier records may be missing. Raises `MetadataError`."""
        if self.config is None and self._marker is None:
            return False
        await self.refresh()
        return await self.restores.awaits_import()

    async def _read_or_restore(self) -> TierConfig | None:
        marker, stored = self._marker, self.restores.tier
        for _ in range(MAX_CONFLICTS):
            found = await stored.read_versioned()
            config = None if found is None else found.value
            if marker is None or not marker.outdates(config):
                return config
            log.warning("the metadata store was restored to a time before it knew %s: setting that again", marker.url)
            await stored.swap(found, restored_config(marker.url, Position(), marker.tuning))
        raise MetadataError("the configuration of the bucket has too many concurrent changes")

    async def _update_marker(self, config: TierConfig | None) -> None:
        """Store the marker for a configuration. After a failure, the next call tries again."""
        if self._marker is None and config is None:
            return
        marker = (self._marker or Marker(self.instance_id, self._runtime.uuid())).following(config)
        if marker == self.saved_marker and self._is_marker_everywhere:
            return
        if marker != self._marker:
            self.saved_marker = None
        self._marker = marker

        self._thread = self._thread or self._runtime.workers("tier-marker")
        failures = await self._thread.submit(write_marker, self._runtime.files, self._directories, marker)
        self._is_marker_everywhere = not failures
        if any(root not in failures for root in self._directories.ledger):
            self.saved_marker = marker
        error = "; ".join(f"cannot write the bucket's marker in {root}: {each}" for root, each in failures.items())
        if error and not self.marker_error:
            log.warning("%s", error)
        self.marker_error = error

    # --- the bucket ---

    def bucket(self) -> Bucket:
        """Return the bucket, and open it at the first call. Raises `BucketUnavailable`."""
        if self.config is None:
            raise BucketUnavailable("the cluster has no bucket")
        if self._bucket is None or self._bucket.url != self.config.url:
            from ...bucket.bucket import Bucket  # it loads the codecs

            if self._bucket is not None:
                raise BucketUnavailable("the cluster's bucket is changing")
            try:
                self._bucket = Bucket(self._runtime, self.config.url, self.instance_id)
            except ConfigurationError as error:
                raise BucketUnavailable(text_of(error)) from error
        return self._bucket

    def note_outcome(self, error: BucketUnavailable | None) -> None:
        """Keep the outcome of a request to the bucket for the report, and log the start and the end of an outage."""
        if error is not None and not self.bucket_error:
            log.warning("evictions and reads of evicted entries wait for the bucket: %s", text_of(error))
        elif error is None and self.bucket_error:
            log.info("the bucket responds again")
        self.bucket_error = "" if error is None else text_of(error)

    async def _close_bucket(self) -> None:
        bucket, self._bucket = self._bucket, None
        self.bucket_error = ""
        if bucket is not None:
            await bucket.close()

    async def close(self) -> None:
        await self._close_bucket()
        if self._thread is not None:
            await self._thread.close()
