"""The configuration of a run (cluster, quorums, clients, settings and fault kinds), and the presets that draw it with
ledger clients only.

Each run omits about half of the possible features and faults. Such swarm testing finds more bugs than runs that always
use a little of everything.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from bookkeeper.bookie.storage.engines import DB, ENGINES
from bookkeeper.types import DigestType

from ...checkers.isolation import HOSTILE_SETTINGS
from ...faults.data_loss import (
    BIT_ROT,
    FAIL_DISK,
    FORMAT,
    LOSE_BOOKIE,
    LOSE_DISK,
    LOSE_UNSYNCED,
    ROLL_BACK,
)
from ...faults.outages import FAIL_JOURNAL, FAILURE_TIMEOUT
from ...faults.plan import KINDS, TRIGGERS, Group, Target, kinds_where
from ...world.options import NetworkOptions, WorldOptions
from ..options import Options

QUORUMS = ((3, 3, 2), (3, 3, 2), (3, 2, 2), (3, 3, 3), (4, 3, 2), (2, 2, 1), (3, 2, 1), (5, 3, 2), (1, 1, 1), (2, 2, 2))

CANCELLING = {"cancellers": 3}
"""How many simulated clients cancel their own operations in runs with `--impatient` or `--cancellations`."""

CORRUPT_CHANCE = 0.02
"""Probability that a socket write reaches the peer with a flipped bit, in runs with `--corrupt-network`."""

CORRUPT_SETTINGS = {"addEntryQuorumTimeoutSec": 20}
"""Client settings for `--corrupt-network`. A corrupted response could hang an append, so appends get a deadline."""

BASIC_FAULTS = kinds_where(lambda kind: kind.group is Group.BASIC)
HARDENING_FAULTS = kinds_where(lambda kind: kind.group is Group.HARDENING)
CALM_FAULTS = kinds_where(lambda kind: kind.calm)
LOSSLESS_FAULTS = kinds_where(lambda kind: kind.lossless)

NEVER = 3_600_000
"""An interval in milliseconds that is longer than any simulation."""

EARLY_ACKS: Sequence[Mapping[str, Any]] = (
    {"journalWriteData": False},
    {"journalSyncData": False},
    {"journalWriteData": False, "journalSyncData": False},
    {},
)
"""Settings that make bookies acknowledge entries before they are durable. A run with `--losing` picks one mapping.

The empty mapping keeps acknowledgements durable, so that only the loss of a disk loses data.
"""


@dataclass
class Configuration:
    """The cluster, quorums, clients and fault kinds of one run. The faults are scheduled separately."""

    quorums: tuple[int, int, int]
    """Ensemble size, write quorum and ack quorum of all ledgers."""
    spares: int
    """How many more bookies the cluster has than an ensemble needs."""
    seconds: float
    """Virtual seconds during which clients work and faults are injected."""
    flavours: tuple[str, ...]
    """The kinds of ledgers that writers create."""
    digest: DigestType
    entries: int
    """Average number of entries in a ledger."""
    pause: float
    """Average seconds between bursts of appends."""
    total: int
    """Number of appends in the whole run."""
    settings: dict[str, Any]
    kinds: tuple[str, ...]
    programs: dict[str, int]
    fault_count: int
    world: WorldOptions
    client_settings: dict[str, Any] = field(default_factory=dict)
    variant: str = ""
    """The run's additional faults and checks: `losing` (data loss), `failing` (disk failures), `healing`
    (autorecovery), `scrubbing` (bit rot), `hardening` (low limits, misbehaving clients) or `calm` (delays only)."""
    clock_step: float = 0.0
    """Seconds that a bookie's monotonic clock advances each time it is read, to simulate CPU time."""
    triggers: tuple[str, ...] = TRIGGERS
    stream_quorums: tuple[int, int, int] = (3, 3, 2)
    engines: tuple[str, ...] = ()
    """The storage engine of each bookie, if `settings` does not give one for all."""
    machines: tuple[str, ...] = ()
    """The `machineId` of each bookie, if some share one. `spares` then counts machines."""
    longest_restart: float = 5.0
    stale_reads: bool = False
    slow_programs: tuple[str, ...] = ()
    """The kinds of clients whose metadata requests stall now and then."""
    restores: bool = False
    """Whether an operator backs up the metadata and restores it."""
    strands: bool = False
    """Whether the cluster has one ledger that can never be recovered."""

    def override(self, options: Options) -> None:
        """Replace the duration, programs and faults with those that `options` gives."""
        self.seconds = self.seconds if options.seconds is None else options.seconds
        self.fault_count = self.fault_count if options.fault_count is None else options.fault_count
        self.programs = self.programs if options.programs is None else dict(options.programs)
        self.kinds = self.kinds if options.faults is None else options.faults

    @property
    def bookies(self) -> int:
        return len(self.machines) or self.quorums[0] + self.spares

    @property
    def acknowledges_early(self) -> bool:
        """Whether bookies acknowledge entries that a crash can lose."""
        return not (self.settings.get("journalWriteData", True) and self.settings.get("journalSyncData", True))

    @property
    def tolerates_corruption(self) -> bool:
        """Whether ledgers survive one corrupt replica. That takes a real digest and an ack quorum of at least 2."""
        return self.quorums[2] > 1 and self.digest is not DigestType.DUMMY

    @property
    def bookies_stay_up(self) -> bool:
        """Whether the simulation fails if a bookie exits by itself."""
        fatal = any(KINDS[kind].fatal for kind in self.kinds)
        return self.variant in ("losing", "hardening", "calm") and not fatal

    def __str__(self) -> str:
        return (
            f"{self.seconds:g} s, quorums {self.quorums}, {self.spares} spare bookies, {self.digest.value}, "
            f"{self.programs}, ledgers {', '.join(self.flavours)}, {self.fault_count} faults of {len(self.kinds)} "
            f"kinds, {self.variant or 'basic'}, {self.settings}"
        ) + (
            f", streams {self.stream_quorums}, engines {self.engines}, machines {self.machines}" if self.engines else ""
        )


def draw(rng: random.Random, options: Options) -> Configuration:
    """Choose a run's random configuration, and apply `options` to it.

    Overridden values are still drawn from `rng`, so that an override does not change the other choices.
    """
    run = draw_basic(rng, options)
    if options.losing or options.replacing:
        _add_losses(rng, run, options.replacing)
    elif options.failing_disks:
        _add_failing_disks(rng, run)
    elif options.healing:
        _add_healing(rng, run)
    elif options.scrubbing:
        _add_scrubbing(rng, run)
    elif options.hardening:
        _add_hardening(rng, run, options.calm)
    engine, limits = rng.choice(list(ENGINES)), draw_index_settings(rng)
    _add_load(rng, run)
    run.override(options)
    if not run.tolerates_corruption and (options.faults is None or options.hardening):
        run.kinds = _without_corruption(run.kinds) or ("kill bookie",)
    if run.programs.get("hostiles"):
        run.settings |= HOSTILE_SETTINGS
    if run.programs.get("hostiles") or run.variant == "calm":
        run.world = replace(run.world, buggify=0.0)  # it would refuse requests at random
    run.settings |= options.settings
    run.client_settings |= {**(CORRUPT_SETTINGS if options.corrupt_network else {}), **options.client_settings}
    # Only Db can run without a journal. In the other engines, a flipped entry id needs a huge sparse file.
    engine = options.engine or engine
    if engine != DB and run.settings.get("journalWriteData", True) and not options.corrupt_network:
        run.settings = {"ledgerStorageClass": engine, **limits, **run.settings}
    return run


def draw_basic(rng: random.Random, options: Options) -> Configuration:
    digests = [DigestType.CRC32C, DigestType.CRC32, DigestType.MAC] if options.corrupt_network else list(DigestType)
    run = Configuration(
        quorums=rng.choice(QUORUMS),
        spares=rng.randint(1, 2),
        seconds=rng.choice((4.0, 8.0, 12.0)),
        flavours=subset(rng, ("plain", "advanced", "deferred")) or ("plain",),
        digest=rng.choice(digests),
        entries=rng.choice((2, 10, 40, 100)),
        pause=rng.choice((0.02, 0.1, 0.3)),
        total=rng.choice((60, 200, 500)),
        settings=_draw_settings(rng),
        kinds=subset(rng, BASIC_FAULTS) or BASIC_FAULTS,
        programs={
            "writers": rng.randint(1, 3),
            "readers": rng.randint(0, 2),
            "followers": rng.randint(0, 2),
            "browsers": rng.randint(0, 1),
            "deleters": int(rng.random() < 0.25),
        },
        fault_count=rng.choice((0, 3, 8, 16)),
        world=WorldOptions(
            NetworkOptions(
                latency=rng.choice((0.0005, 0.0005, 0.01)),
                spread=rng.choice((0.001, 0.01, 0.2)),
                fragment_chance=rng.choice((0.0, 0.0, 0.05, 0.3)),
                corrupt_chance=CORRUPT_CHANCE if options.corrupt_network else 0.0,
            ),
            buggify=rng.choice((0.0, 0.5, 1.0)),
        ),
    )
    run.quorums, run.flavours = options.quorums or run.quorums, options.flavours or run.flavours
    run.stale_reads = options.stale_reads
    return run


def _add_losses(rng: random.Random, run: Configuration, replacing: bool) -> None:
    """Configure `run` so that bookies lose data one at a time, and no other fault takes them down. With `replacing`,
    their disks are formatted or rolled back. Otherwise they lose unsynced writes or a disk."""
    if run.quorums[2] == 1:
        run.quorums = (3, 3, 2)
    if not replacing:  # a replaced bookie must recover with default settings
        run.settings |= {
            "dataIntegrityChecking": True,
            "dataIntegrityStampMissingCookies": True,
            **rng.choice(EARLY_ACKS),
            "flushInterval": rng.choice((300, 5000, NEVER)),
            "journalPageCacheFlushIntervalMSec": rng.choice((10, 1000, NEVER)),
            "dataIntegrityRateByBytes": rng.choice((-1, 5000)),
        }
    run.programs["deleters"] = 0
    losses = (FORMAT, FORMAT, ROLL_BACK, ROLL_BACK) if replacing else (LOSE_UNSYNCED, LOSE_UNSYNCED, LOSE_DISK)
    _make_long(rng, run, "losing", *losses, *subset(rng, LOSSLESS_FAULTS))


def _add_failing_disks(rng: random.Random, run: Configuration) -> None:
    """Configure `run` to fail the disks of one bookie at a time, while autorecovery and rebalancing move replicas."""
    if run.quorums[2] == 1:
        run.quorums = (3, 3, 2)
    run.settings |= {
        "diskFailurePolicy": "continue",
        "diskFailureTimeoutSec": FAILURE_TIMEOUT,
        "diskCheckInterval": rng.choice((500, 3000)),
        "ledgerDirectories": "/ledgers1,/ledgers2,/ledgers3",
    }
    if rng.random() < 0.25:
        run.settings["indexDirectories"] = "/index1,/index2,/index3"
    run.programs |= {"healers": rng.randint(0, 1), "rebalancers": 1}
    run.kinds = (*[FAIL_DISK] * 6, FAIL_JOURNAL, "kill client", *subset(rng, LOSSLESS_FAULTS))
    run.variant, run.fault_count, run.total = "failing", rng.choice((6, 12)), min(run.total, 200)


def _add_healing(rng: random.Random, run: Configuration) -> None:
    """Configure `run` with autorecovery, and sometimes the permanent loss of a bookie."""
    run.programs["healers"] = rng.randint(1, 3)
    losses = [LOSE_BOOKIE] * 3 if rng.random() < 0.6 else []
    _make_long(rng, run, "healing", *run.kinds, "kill client", "cut off from store", *losses)


def _add_scrubbing(rng: random.Random, run: Configuration) -> None:
    """Configure `run` so that its only corruption is bit rot in one bookie's entry logs, for the scrubber to repair."""
    if not run.tolerates_corruption:
        run.quorums, run.digest = (3, 3, 2), DigestType.CRC32C
    run.settings |= {
        "localScrubInterval": rng.choice((1, 3)),
        "localScrubRateLimit": (scrub_rate := rng.choice((0, 50, 1000))),
        "localScrubRateByBytes": scrub_rate << 16,
        "localRepairQueueSize": rng.choice((1, 10, 10_000)),
        "localConsistencyCheckOnStartup": rng.random() < 0.5,
    }
    _make_long(rng, run, "scrubbing", *_without_corruption(run.kinds), BIT_ROT, BIT_ROT, BIT_ROT)


def _make_long(rng: random.Random, run: Configuration, variant: str, *kinds: str) -> None:
    """Set the variant and fault kinds of `run`, and choose a duration long enough for repairs between the faults."""
    run.variant, run.kinds = variant, kinds
    run.seconds, run.fault_count = rng.choice((10.0, 20.0, 40.0)), rng.choice((3, 8, 20))


def _add_hardening(rng: random.Random, run: Configuration, calm: bool | None) -> None:
    """Configure `run` with misbehaving clients, low limits on requests in progress, and extra faults such as frozen
    processes. If `calm`, faults only cause delays."""
    run.variant = "calm" if (rng.random() < 0.25 and calm is None) or calm else "hardening"
    run.kinds += subset(rng, HARDENING_FAULTS)
    run.fault_count += rng.choice((0, 3, 8))
    run.programs |= {"hostiles": rng.choice((0, 0, 1, 3)), "claimers": rng.choice((0, 0, 2, 3))}
    run.settings |= {  # these limits delay requests, but refuse none
        "maxAddsInProgressLimit": rng.choice((0, 0, 1, 20)),
        "maxReadsInProgressLimit": rng.choice((0, 0, 1, 20)),
        "diskCheckInterval": rng.choice((500, 10_000)),
    }
    if run.variant == "calm":  # no program fences a writer, and bursts outlast the add timeout on a throttled link
        run.kinds = subset(rng, CALM_FAULTS, 0.7) or CALM_FAULTS
        run.programs |= {"readers": 0, "deleters": 0}
        run.entries, run.total = 200, 1000
        run.client_settings = {"addEntryTimeoutSec": 3, "readEntryTimeoutSec": 5, "clientConnectTimeoutMillis": 5000}


def _add_load(rng: random.Random, run: Configuration) -> None:
    """Configure `run` to load the bookies with random reads and bursts of appends, and simulate their CPU time."""
    run.programs["samplers"] = rng.choice((0, 1, 1, 1, 2))
    # The heavy client's megabyte would outlast the time limits on a throttled link, or in a throttled repair.
    if (
        rng.random() < 0.9
        and run.variant not in ("calm", "failing")
        and run.settings.get("dataIntegrityRateByBytes", -1) < 0
    ):
        run.programs |= {"heavy": 1, "light": 1}
    run.settings["peerLoopSharePercent"] = rng.choice((1, 1, 1, 12))
    run.clock_step = rng.choice((0.0, 2e-6, 3e-5))


def _without_corruption(kinds: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(kind for kind in kinds if KINDS[kind].target is not Target.VICTIM)


def subset(rng: random.Random, names: Sequence[str], chance: float = 0.4) -> tuple[str, ...]:
    return tuple(name for name in names if rng.random() < chance)


def draw_index_settings(rng: random.Random) -> dict[str, Any]:
    """Choose random cache limits for Sorted and Interleaved storage, often small to force evictions and flushes."""
    return {
        "pageSize": rng.choice((64, 1024, 8192)),
        "pageLimit": rng.choice((1, 4, -1)),
        "openFileLimit": rng.choice((1, 3, 20_000)),
        "skipListSizeLimit": rng.choice((4 << 10, 64 << 20)),
    }


def _draw_settings(rng: random.Random) -> dict[str, Any]:
    """Choose random bookie settings. All guarantees must hold for any choice."""
    settings: dict[str, Any] = {
        "flushInterval": rng.choice((300, 1000, 5000)),
        "journalMaxGroupWaitMSec": rng.choice((0, 2, 20)),
        "journalMaxBackups": rng.choice((0, 1, 5)),
        "dbStorage_readAheadCacheBatchSize": rng.choice((0, 10, 100)),
        "logSizeLimit": rng.choice((8 << 10, 64 << 10, 1 << 20)),
        "ledgerHandleCacheSize": rng.choice((1, 100_000)),
        "maxBatchReadSize": rng.choice((500, 5 << 20)),
    }
    wait, minor, major = rng.choice(((700, 1, 2), (3000, 3, 4), (600_000, 3600, 86400)))
    settings |= {"gcWaitTime": wait, "minorCompactionInterval": minor, "majorCompactionInterval": major}
    if rng.random() < 0.2:
        settings |= {"journalDirectories": "/journal1,/journal2", "ledgerDirectories": "/ledgers1,/ledgers2"}
    return settings


def draw_client_settings(rng: random.Random) -> dict[str, Any]:
    """Choose random client settings. All guarantees must hold for any choice."""
    return {
        "protocol": rng.choice(("auto", "v2", "v3")),
        "addEntryTimeoutSec": rng.choice((1, 2, 5)),
        "readEntryTimeoutSec": rng.choice((1, 2, 5)),
        "clientConnectTimeoutMillis": rng.choice((500, 3000)),
        "delayEnsembleChange": rng.random() < 0.2,
        "recoveryReadBatchSize": rng.choice((1, 3, 16)),
        "speculativeReadTimeout": rng.choice((50, 500, 2000)),
        "explicitLacInterval": rng.choice((0, 100, 300)),
        "numChannelsPerBookie": rng.choice((1, 1, 2)),
        "batchReadEnabled": rng.random() < 0.7,
        "stickyReadSEnabled": rng.random() < 0.3,
        "readEntriesWindow": rng.choice((2, 1024)),
        "maxPendingAddEntries": rng.choice((3, 50_000)),
        "maxNumEnsembleChanges": rng.choice((2, 2**31 - 1, 2**31 - 1)),
    }
