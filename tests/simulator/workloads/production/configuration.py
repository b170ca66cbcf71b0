"""Draws the cluster and the plan of a production run."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.config import ServerConfiguration

from ...faults import lasting
from ...faults.plan import Fault
from ..options import Options

MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0

DISK_BYTES = 12 << 20
"""The size of a ledger disk. On a smaller one, the free space that an index demands would exceed 5%."""

SETTINGS: dict[str, Any] = {
    **{
        key: ServerConfiguration.model_fields[key].default
        for key in ("flushInterval", "zkTimeout", "diskFailurePolicy")
    },
    "logSizeLimit": DISK_BYTES // 32,
}
"""Changes to the simulated bookies' settings, after which only the sizes differ from defaults."""

PACKING_THRESHOLDS = (1, ServerConfiguration.model_fields["packedFencesThreshold"].default)
"""With these, a run's few ledgers are fenced like those of a large and of a small cluster."""

RENAME, MOVE, MOVE_PARTLY, REMOVE = "rename a bookie", "move a directory", "copy a directory partly", "remove a disk"
PROCEDURES = (RENAME, MOVE, MOVE_PARTLY, REMOVE)
"""The maintenance that a plan can hold besides faults."""

DURATIONS: dict[str, tuple[float, ...]] = {
    lasting.DISK_AWAY: (MINUTE, 5 * MINUTE, 5 * MINUTE, HOUR, DAY),
    lasting.DISK_FLAPS: (5 * MINUTE, 3 * HOUR),
    lasting.JOURNAL_ERRORS: (MINUTE,),
    lasting.BOOKIE_AWAY: (5 * MINUTE, HOUR, 2 * DAY),
}
DESTRUCTIVE = (lasting.BAD_SECTOR, lasting.DISK_DIES, lasting.MACHINE_DIES, MOVE_PARTLY)
BRIEF = (
    "kill bookie",
    "power off bookie",
    "power off all bookies",
    "stop bookie cleanly",
    "crash bookie in a disk call",
)
KINDS = (*DURATIONS, *DURATIONS, lasting.DISK_AWAY, lasting.BAD_SECTOR, *DESTRUCTIVE, RENAME, RENAME, MOVE, REMOVE)


@dataclass
class Deployment:
    """The cluster of one production run, and the habits of its users."""

    engines: tuple[str, ...]
    """The storage engine of each bookie."""
    disks: int
    """The number of ledger disks of each bookie."""
    quorums: tuple[int, int, int]
    usage: float
    """The share of each ledger disk that is in use when the faults begin."""
    own_share: float
    """How much of that the bookie's files take."""
    autorecovery: bool
    embedded: bool
    """Whether bookies count on autorecovery, as with `autoRecoveryDaemonEnabled`."""
    degraded: bool
    """Whether writers may start with an absent bookie, as those of streams do."""
    deletes: bool
    eager: bool
    """Whether the operator acts as soon as the faults have ended, instead of weeks later."""
    victims: int
    """The number of bookies that may lose data for good. With two, some entries may have no copy left."""

    @property
    def ledger_directories(self) -> str:
        return ",".join(f"/ledgers{number}" for number in range(1, self.disks + 1))

    def __str__(self) -> str:
        return "production: " + ", ".join(f"{key} {value}" for key, value in vars(self).items())


def draw_deployment(rng: random.Random, options: Options) -> Deployment:
    bookies, engine = rng.choice((3, 3, 4, 4, 4)), rng.choice(list(ENGINES))
    mixed = [rng.choice(list(ENGINES)) for _ in range(bookies)]
    engines = mixed if rng.random() < 0.2 else [engine] * bookies
    quorums, autorecovery = rng.choice(((3, 3, 2), (3, 3, 2), (3, 2, 2))), rng.random() < 0.6
    return Deployment(
        engines=tuple(options.engine or each for each in engines),
        disks=rng.choice((1, 2, 2)),
        quorums=options.quorums or quorums,
        usage=round(rng.triangular(0.3, 0.85, 0.75), 2),
        own_share=rng.choice((0.4, 0.7, 1.0, 1.0)),
        autorecovery=autorecovery,
        embedded=rng.random() < 0.5 and autorecovery,
        degraded=rng.random() < 0.6,
        deletes=rng.random() < 0.4,
        eager=rng.random() < 0.3,
        victims=2 if rng.random() < 0.1 else 1,
    )


def draw_incidents(rng: random.Random, options: Options, deployment: Deployment, names: list[str]) -> list[Fault]:
    """Plan a few faults and procedures. Each begins during the one before it, soon after it, or much later."""
    victims, count = rng.sample(names, deployment.victims), rng.choice((1, 1, 2, 2, 3))
    kinds = [rng.choice(options.faults or KINDS) for _ in range(count)]
    if deployment.victims > 1 and options.faults is None:
        kinds[1:] = rng.choices((lasting.DISK_DIES, lasting.MACHINE_DIES), k=2)
    if rng.random() < 0.4 and options.faults is None:
        kinds.insert(rng.randint(1, len(kinds)), rng.choice(BRIEF))
    plan, at = [], rng.uniform(1, 10)
    for number, kind in enumerate(kinds[: options.fault_count]):
        target = victims[number % len(victims)] if kind in DESTRUCTIVE else rng.choice(names)
        other = rng.choice([name for name in names if name != target])
        duration = rng.choice(DURATIONS.get(kind, (1.0,))) * rng.uniform(0.7, 1.3)
        plan.append(Fault(at, kind, target, other, duration, rng.randint(1, 60)))
        at += rng.choice((rng.random() * duration, duration + rng.uniform(0, 10), duration + rng.choice((HOUR, DAY))))
    return plan
