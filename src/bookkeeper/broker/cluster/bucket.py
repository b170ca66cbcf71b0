"""A broker's cached view of the cluster's bucket (spec broker §2.9). Without a bucket, it costs one watch."""

from __future__ import annotations

import asyncio
import math
from contextlib import aclosing

from ...client.client import BookKeeper
from ...metadata.cluster_state.tier_config import TierConfig, TierState
from ...topics.bucket_state import is_enabled, stored_tier_config


class BucketView:
    """The configuration of the bucket, which `follow` keeps current."""

    def __init__(self, client: BookKeeper) -> None:
        self.config: TierConfig | None = None
        self.scanned_at = -math.inf
        """When this broker last saw anyone request a scan of all ledgers."""
        self.segment_limit: int | None = None
        """The size at which the disks require an open segment to roll, if they do."""
        self._client = client
        self._is_expected = asyncio.Event()

    @property
    def is_enabled(self) -> bool:
        return is_enabled(self.config)

    async def until_expected(self) -> TierConfig:
        """Wait until a bucket is enabled or about to be, and return its configuration."""
        while self.config is None or not self._is_expected.is_set():
            await self._is_expected.wait()
        return self.config

    async def follow(self) -> None:
        stored = await stored_tier_config(self._client)
        async with aclosing(stored.watch()) as configs:
            async for config in configs:
                self._apply(config)

    def _apply(self, config: TierConfig | None) -> None:
        if config is not None and self.config is not None and config.scans != self.config.scans:
            self.scanned_at = self._client.context.runtime.now()
        self.config = config
        if config is not None and config.state in (TierState.CHECKING, TierState.ENABLED):
            self._is_expected.set()
        else:
            self._is_expected.clear()
