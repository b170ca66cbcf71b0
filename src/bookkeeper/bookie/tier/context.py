"""Bundles the bookie's components that its background work for the bucket needs."""

from __future__ import annotations

from dataclasses import dataclass

from ...metadata.api import MetadataDriver
from ...runtime import Runtime, TaskScope
from ...types import BookieId
from ..host.directories import Directories
from ..host.disks import DiskMonitor
from ..host.mode import BookieState
from ..ledgers import LedgerTable
from ..stats import TierStats
from ..storage.gc.store_guard import StoreGuard
from ..storage.storage import LedgerStorage
from .downloads import Downloads
from .link import BucketLink
from .records import TierRecords


@dataclass(frozen=True, slots=True, kw_only=True)
class TierParts:
    """The components that the reports and the evictions use."""

    runtime: Runtime
    bookie_id: BookieId
    directories: Directories
    driver: MetadataDriver
    scope: TaskScope
    stats: TierStats
    disks: DiskMonitor
    state: BookieState
    storage: LedgerStorage
    ledgers: LedgerTable
    store_guard: StoreGuard
    bucket_link: BucketLink
    tier_records: TierRecords
    downloads: Downloads
