"""Bundles what the work on a cluster's bucket needs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ...bucket.bucket import Bucket
from ...bucket.owner import Owner
from ...client.client import BookKeeper
from ...errors import NotBucketOwner
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import directory_of
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.cluster_state.tier_config import TierConfig
from ...metadata.cluster_state.tier_reports import bookie_reports, worker_reports


class TierContext:
    """A cluster and its open bucket."""

    def __init__(self, driver: MetadataDriver, client: BookKeeper, bucket: Bucket) -> None:
        directory = directory_of(driver, bucket.instance_id)
        self.runtime = client.context.runtime
        self.driver = driver
        self.client = client
        self.bucket = bucket
        self.owner = Owner(self.runtime, driver, bucket)
        self.restores = RestoreRecords(driver, bucket.instance_id)
        self.config = self.restores.tier
        self.bookie_reports = bookie_reports(driver.tree, directory)
        self.worker_reports = worker_reports(driver.tree, directory)

    async def read_config(self) -> TierConfig:
        """Return the current configuration. Raises `MetadataError`, or `NotBucketOwner` if it has another bucket."""
        config = await self.config.read()
        if config is None or config.url != self.bucket.url:
            raise NotBucketOwner(f"{self.bucket.url} is no longer this cluster's bucket")
        return config


@asynccontextmanager
async def open_tier(driver: MetadataDriver, client: BookKeeper, url: str) -> AsyncIterator[TierContext]:
    """Open the bucket at `url` for this cluster. Raises `ConfigurationError` and `MetadataError`."""
    instance_id = await driver.admin.instance_id() or ""
    bucket = Bucket(client.context.runtime, url, instance_id)
    try:
        yield TierContext(driver, client, bucket)
    finally:
        await bucket.close()
