"""What the parts of a broker have in common."""

from __future__ import annotations

from dataclasses import dataclass, field

from ... import Namespace
from ...runtime import Runtime
from ...topics.archive_cursors import ArchiveCursors
from ...topics.transactions.following import NoticeFollower
from ..clients.scheduler import Scheduler
from ..cluster.bucket import BucketView
from ..cluster.producer_ids import ProducerIds
from ..cluster.view import Cluster
from ..config import BrokerConfiguration
from ..memory import Pool, TailCache
from .turns import Turns


@dataclass(frozen=True, slots=True)
class Shared:
    """The services and caches that a broker's partitions, coordinators and handlers share."""

    runtime: Runtime
    namespace: Namespace
    config: BrokerConfiguration
    cluster: Cluster
    bucket: BucketView
    producer_ids: ProducerIds
    cache: TailCache
    archives: ArchiveCursors
    responses: Pool
    slow_reads: Pool
    """The memory for the reads that continue after their fetch, and for their results."""
    blocked_batches: Pool
    """The part of the memory for batches that partitions may hold while they cannot be written."""
    notices: NoticeFollower
    scheduler: Scheduler
    turns: Turns = field(default_factory=Turns)
