"""The state of a cluster as one inspection found it. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from ..autorecovery.tiering.status import TierStatus
from ..bookie.host.health import Health
from ..client.clocks import Votes
from ..client.placement.groups import BookieGroups
from ..client.placement.machines import usable
from ..client.placement.topology import host_of
from ..metadata.api import BookieServiceInfo
from ..metadata.cluster_state.backup_status import BackupSummary
from ..metadata.cluster_state.bookie_records import DiskReport, SlowReport
from ..metadata.cluster_state.ca_status import CaStatus
from ..metadata.cluster_state.profile_list import ProfileList
from ..metadata.cluster_state.rebalance_status import RebalanceStatus
from ..metadata.cluster_state.restores import HoldStatus
from ..metadata.members import Members
from ..metadata.space import Space, Usage
from ..types import BookieId
from .thresholds import EXAMPLES, Thresholds


@dataclass(frozen=True, slots=True)
class Probe:
    """The outcome of asking a registered bookie for its disk space."""

    seconds: float | None
    """The response time, or None if the request failed."""
    total: int = 0
    """The capacity of the bookie's ledger disks, in bytes."""
    free: int = 0
    handshake_error: str = ""
    """The error message if TLS, authentication or the check of the bookie's identity failed."""

    @property
    def used(self) -> float:
        """The used fraction of the bookie's ledger disks, from 0 to 1."""
        return 1 - self.free / self.total if self.total else 0.0


@dataclass(slots=True)
class LedgerTally:
    """A count of ledgers, with the ids of the first few as examples."""

    count: int = 0
    examples: list[int] = field(default_factory=list)

    def add(self, ledger_id: int) -> None:
        self.count += 1
        if len(self.examples) < EXAMPLES:
            self.examples.append(ledger_id)


@dataclass(slots=True)
class LedgerStats:
    """Totals from a scan of all ledger metadata. A ledger can be counted in several tallies."""

    count: int = 0
    open: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers that are not closed. Their metadata does not show whether the writer is still alive."""
    oldest_open_ms: int | None = None
    """The creation time of the oldest open ledger, in epoch milliseconds."""
    widest: int = 0
    """The largest ensemble size among the open ledgers."""
    unreadable: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers with an entry whose bookies are all down."""
    unrecoverable: LedgerTally = field(default_factory=LedgerTally)
    """Open ledgers with too few bookies up for recovery to find their last entry."""
    last_copy: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers with an entry that has lost all replicas but one."""
    under_replicated: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers with an entry that has lost a replica, but has at least two left."""
    corrupt: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers whose metadata cannot be parsed."""
    misplaced: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers whose replicas break the placement policy, although the cluster could satisfy it."""
    shared_machine: LedgerTally = field(default_factory=LedgerTally)
    """Closed ledgers with too many replicas on one machine, although enough machines are writable."""
    outside_groups: LedgerTally = field(default_factory=LedgerTally)
    """Ledgers with replicas outside the bookie groups that they are confined to."""
    group_widths: dict[BookieGroups, int] = field(default_factory=dict)
    """The largest ensemble size among the ledgers that are confined to each set of groups."""
    bookies: set[BookieId] = field(default_factory=set)
    """The bookies that appear in any ledger's ensembles."""
    stored: Counter[BookieId] = field(default_factory=Counter)
    """The bytes that the metadata assigns to each bookie."""
    newest_width: int = 0
    """The ensemble size of the ledger with the highest id."""


@dataclass(slots=True)
class Snapshot:
    """The input of the checks: the state of the bookies, of autorecovery and of the ledgers."""

    initialised: bool = True
    now_ms: int = 0
    """The start of the inspection by the local clock, in epoch milliseconds."""
    writable: frozenset[BookieId] = frozenset()
    read_only: frozenset[BookieId] = frozenset()
    cookies: frozenset[BookieId] = frozenset()
    """The bookies that have a cookie, and so belong to the cluster."""
    machines: dict[BookieId, str] = field(default_factory=dict)
    """The machine of each bookie, running or not."""
    clocks: Votes = field(default_factory=Votes)
    local_offset: int = 0
    """The local clock, as an offset like those of `clocks`."""
    limits: dict[int, int] = field(default_factory=dict)
    """The most bookies of one machine in an ensemble, for the sizes that the checks consider."""
    thresholds: Thresholds = field(default_factory=Thresholds)
    bookies: dict[BookieId, Probe] = field(default_factory=dict)
    """The probe of each registered bookie."""
    services: dict[BookieId, BookieServiceInfo] = field(default_factory=dict)
    """The endpoints and properties in each bookie's registration."""
    disks: dict[BookieId, list[DiskReport]] = field(default_factory=dict)
    """Each bookie's disks that are full or almost full. Java bookies report none."""
    health: dict[BookieId, Health] = field(default_factory=dict)
    """The health report that each bookie has published. Java bookies publish none."""
    waiting: dict[BookieId, dict[str, str]] = field(default_factory=dict)
    """For each bookie that is down because it waits for a disk: why each failed directory is not substituted."""
    lagging: dict[BookieId, SlowReport] = field(default_factory=dict)
    """The bookies that a client has recently found too slow for its writers."""
    gateways: dict[str, str] = field(default_factory=dict)
    """Why each failing gateway of a running node cannot be used, by address."""
    refusal: str = ""
    """Why the profiles could not be read."""
    demoted: str | None = None
    """The machine that most others find slow."""
    auditor: BookieId | None = None
    repair_enabled: bool = True
    delay: int = 0
    """The cluster's `lostBookieRecoveryDelay`, in seconds."""
    marked: LedgerTally = field(default_factory=LedgerTally)
    """The ledgers that are marked for repair."""
    oldest_mark_ms: int | None = None
    health_check: bool = True
    refilling: frozenset[BookieId] = frozenset()
    """The bookies that lost data and have not copied all of it back yet."""
    restore: HoldStatus | None = None
    """The suspension of garbage collection after a restore of the metadata store, if one is in effect."""
    backups: BackupSummary = field(default_factory=BackupSummary)
    tier: TierStatus | None = None
    """The state of the bucket, or None if the cluster uses none."""
    cas: dict[str, CaStatus] = field(default_factory=dict)
    """The CA of each machine that has a join file."""
    profiles: ProfileList = field(default_factory=ProfileList)
    members: Members = field(default_factory=Members)
    space: list[Space] = field(default_factory=list)
    """The database of each etcd member that responds."""
    usage: Usage = field(default_factory=Usage)
    """The largest users of that space. They are read only if it is short."""
    rebalance: RebalanceStatus | None = None
    """The status of the latest `rebalance --apply`."""
    rebalancing: bool = False
    groups: dict[BookieId, Collection[str]] = field(default_factory=dict)
    """The groups of each writable bookie. They are read only if some ledger is confined to groups."""
    ledgers: LedgerStats = field(default_factory=LedgerStats)

    @property
    def available(self) -> frozenset[BookieId]:
        """The registered bookies, writable or read-only."""
        return self.writable | self.read_only

    @property
    def down(self) -> frozenset[BookieId]:
        """The bookies that belong to the cluster but are not registered."""
        return self.cookies - self.available

    def machine_of(self, bookie: BookieId) -> str:
        return self.machines.get(bookie) or host_of(bookie)

    def count_machines(self, bookies: Collection[BookieId]) -> int:
        """Return the number of machines that these bookies are on."""
        return len(set(map(self.machine_of, bookies)))

    def count_usable(self, bookies: Collection[BookieId], ensemble_size: int) -> int:
        """Return how many of these bookies the limit per machine allows in an ensemble of this size."""
        return usable(bookies, self.machine_of, self.limits.get(ensemble_size, 1))

    def add_mark(self, ledger_id: int, time_ms: int) -> None:
        """Count a ledger that was marked for repair at `time_ms`, which is 0 or less if unknown."""
        self.marked.add(ledger_id)
        if time_ms > 0:
            self.oldest_mark_ms = min(time_ms, self.oldest_mark_ms or time_ms)

    def drop_finished_refills(self) -> None:
        """Stop counting a bookie as refilling if it is down and all its ledgers were re-replicated to others."""
        self.refilling &= self.ledgers.bookies.union(self.bookies)
