"""The record that names a cluster's bucket, and says whether the cluster owns it (spec tiering §2).

    <cluster directory>/tier

A cluster without it has never had a bucket. It is never deleted once ledgers may have been uploaded, so that bookies
can still serve any tier record. A backup carries only the URL and the position.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from ...errors import MetadataError, RecordRefused
from ...record_format import RecordFormat
from ..tree import RecordTree
from ..values import Versioned

DAY_SECONDS = 86_400.0
MAX_CONFLICTS = 50


class TierState(StrEnum):
    """The stage of tiering in a cluster."""

    CHECKING = "checking"
    """`tier enable` is asking the servers whether they can use the bucket."""
    ENABLED = "enabled"
    DISABLING = "disabling"
    """Ledgers are being copied back to the bookies."""
    DISABLED = "disabled"


class Ownership(StrEnum):
    """A cluster's relation to its bucket. Only the owner uploads, evicts and deletes."""

    OWNER = "owner"
    UNCLAIMED = "unclaimed"
    """The metadata was restored, so this cluster may be a copy of another one."""
    LOST = "lost"
    """Another cluster with the same history has written `head`, without a claim."""
    TAKEN_OVER = "taken over"
    """Another cluster has claimed the bucket, so the bookies of this one are read-only."""
    DRILL = "drill"
    """This cluster was started from another one's bucket as a test. It only ever reads the bucket."""


class Position(NamedTuple):
    """A point in the history of `head`. A claim raises the generation, and every write the sequence number."""

    generation: int = 0
    sequence: int = 0


@dataclass(frozen=True, slots=True)
class Tuning:
    """The periods and sizes of tiering. They are stored so that all servers agree; only tests change them."""

    head_seconds: float = 60.0
    """The interval at which the leader writes `head`, and takes a cut."""
    backup_periods: int = 5
    """The shortest interval between the metadata backups in the bucket, in those periods."""
    pack_periods: int = 60
    """For how many of them an open ledger's entries stay in packs, before they get objects of their own."""
    round_seconds: float = 5.0
    """The shortest pause between a worker's searches for closed ledgers."""
    local_seconds: float = DAY_SECONDS
    """How long after its upload bookies evict a ledger by default."""
    sweep_seconds: float = DAY_SECONDS
    """The interval between sweeps, and the least time between the two that must agree on a deletion."""
    block_bytes: int = 1 << 20
    part_bytes: int = 32 << 20


@dataclass(frozen=True, slots=True)
class Recovery:
    """The origin of a cluster that was started from a bucket (spec sites §5)."""

    cut_ms: int
    """The time of the recovery point."""
    id_block: int
    """Every earlier site's ledger ids are in lower blocks."""
    machines: int
    """On how many machines bookies must run, before the ledgers are given to them."""
    is_drill: bool = False
    incomplete: tuple[int, ...] = ()
    """The first of the ledgers that may lack entries from before the cut."""


@dataclass(frozen=True, slots=True)
class TierConfig:
    """A cluster's bucket, and the cluster's view of the bucket's `head`."""

    url: str
    state: TierState
    ownership: Ownership = Ownership.UNCLAIMED
    position: Position = field(default_factory=Position)
    """That of the last `head` that this cluster is known to have written or imported."""
    nonce: str = ""
    """The random value in that `head`, if this cluster wrote it."""
    pending: str = ""
    """The random value of a `head` that this cluster may be writing."""
    contested: bool = False
    """Whether another cluster has recorded that it lost `head`. Nothing is deleted until a claim."""
    importing: bool = False
    """Whether the metadata was restored, and may lack uploads that the bucket has."""
    imported_hold_ms: int | None = None
    """The time of the garbage collection hold for which uploads were last imported."""
    abandoned: bool = False
    """Whether the operator has given the bucket up, so that disabling does not wait for its entries."""
    roll_call: int = 0
    """A counter that every server repeats in its report, which proves that it is running."""
    probe: str = ""
    """While checking, the name of the object that each server must be able to read."""
    scans: int = 0
    """A counter that makes the workers examine every ledger again."""
    swept_ms: int = 0
    """When the last complete sweep ended, or else when the bucket was first owned."""
    point_ms: int | None = None
    """The time of the last recovery point that this cluster has published, or else that it has started from."""
    incomplete_ledgers: int = 0
    """How many ledgers may lack acknowledged entries in it."""
    imported: Position = field(default_factory=Position)
    """That of `head` at the last import. A recovery point up to there may be of another history than this store's."""
    flushes: int = 0
    """A counter that asks for a new backup and a cut at once."""
    flushed: int = 0
    """Its value before the backup of the last complete recovery point."""
    access_ids: dict[str, int] = field(default_factory=dict, hash=False)
    """By path, the write id of each list of ACLs, users or quotas that the bucket has."""
    recovery: Recovery | None = None
    """Set from a start from the bucket until the next restore."""
    tuning: Tuning = field(default_factory=Tuning)

    @property
    def is_active(self) -> bool:
        """Whether the cluster may upload and evict, provided that `head` confirms its ownership."""
        return self.state is TierState.ENABLED and self.ownership is Ownership.OWNER and not self.importing

    def awaits_import(self, hold_ms: int | None) -> bool:
        """Return whether tier records may be missing, given the time of the hold after a restore, if there is one."""
        if self.abandoned or self.state in (TierState.CHECKING, TierState.DISABLED):
            return False
        return self.importing or (hold_ms is not None and hold_ms != self.imported_hold_ms)


def restored_config(url: str, position: Position, tuning: Tuning | None = None) -> TierConfig:
    """Return the configuration of a store that was restored to a time at which `head` had this position."""
    return TierConfig(url, TierState.ENABLED, position=position, importing=True, tuning=tuning or Tuning())


_FORMAT = RecordFormat(TierConfig, "configuration of the bucket")


class StoredTierConfig:
    """Reads and changes the configuration of the cluster with this directory. All calls raise `MetadataError`."""

    def __init__(self, tree: RecordTree, cluster_directory: str) -> None:
        self._tree = tree
        self._directory = cluster_directory
        self._path = f"{cluster_directory}/tier"

    async def read(self) -> TierConfig | None:
        """Return the current configuration, or None if the cluster has never had a bucket."""
        found = await self.read_versioned()
        return None if found is None else found.value

    async def read_versioned(self) -> Versioned[TierConfig] | None:
        node = await self._tree.get(self._path, fresh=True)
        return None if node is None else Versioned(_FORMAT.decode(node.data, self._path), node.version)

    async def watch(self) -> AsyncGenerator[TierConfig | None, None]:
        """Yield the configuration now and after each change."""
        async with aclosing(self._tree.watch(self._path)) as nodes:
            async for node in nodes:
                yield None if node is None else _FORMAT.decode(node.data, self._path)

    async def swap(self, old: Versioned[TierConfig] | None, new: TierConfig | None) -> bool:
        """Replace `old` by `new`, where None is no record. Return False if the record has changed since `old`."""
        try:
            if old is None and new is not None:
                await self._tree.make(self._directory)
                await self._tree.create(self._path, _FORMAT.encode(new))
            elif old is not None and new is None:
                await self._tree.delete(self._path, old.version)
            elif old is not None and new is not None:
                await self._tree.write(self._path, _FORMAT.encode(new), old.version)
        except RecordRefused:
            return False
        return True

    async def update(self, change: Callable[[TierConfig], TierConfig]) -> TierConfig:
        """Apply a pure function to the existing configuration atomically, and return the result."""
        for _ in range(MAX_CONFLICTS):
            old = await self.read_versioned()
            if old is None:
                raise MetadataError("the cluster has no bucket; set one with `bookkeeper tier enable URL`")
            new = change(old.value)
            if new == old.value or await self.swap(old, new):
                return new
        raise MetadataError("the configuration of the bucket has too many concurrent changes; try again")
