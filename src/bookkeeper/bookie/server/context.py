"""Bundles the bookie's components that the request handlers need."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ...config import ServerConfiguration
from ...runtime import Runtime
from ..host.mode import BookieState
from ..journal.journals import Journals
from ..ledgers import LedgerTable
from ..stats import BookieStats
from ..storage.storage import LedgerStorage
from ..tier.downloads import Downloads
from ..tier.link import BucketLink
from ..tier.records import TierRecords


@dataclass(frozen=True, slots=True)
class Context:
    """The bookie components that request handlers share."""

    runtime: Runtime
    config: ServerConfiguration
    storage: LedgerStorage
    journals: Journals
    ledgers: LedgerTable
    state: BookieState
    stats: BookieStats
    bucket_link: BucketLink
    tier_records: TierRecords
    downloads: Downloads
    on_error: Callable[[BaseException], None]
    """Stops the bookie after an error that may have left its state inconsistent."""
