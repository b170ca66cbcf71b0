"""The format of `head`, the object that says which cluster owns a bucket (spec tiering §5). No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..errors import BucketUnavailable
from ..metadata.cluster_state.tier_config import Position, TierConfig
from ..record_format import RecordFormat, Style


@dataclass(frozen=True, slots=True)
class Point:
    """A recovery point: a cut, and a metadata backup that ended before it (spec sites §3)."""

    time_ms: int
    """Every entry that was acknowledged before this time, by the leader's clock, is in the cut."""
    position: Position
    """That of `head` before the cut."""
    manifest: str
    """The manifest's token."""
    manifest_size: int
    backup: str
    """The backup's token, which has the position of `head` before the backup."""
    backup_size: int
    id_block: int
    """The block of the ledger id counter after the cut."""


@dataclass(frozen=True, slots=True)
class Head:
    """The latest sign of life of the bucket's owner."""

    instance_id: str
    position: Position
    nonce: str
    """A random value. Copies of a cluster share their history, but not the values that they draw later."""
    time_ms: int
    disks: dict[str, str] = field(default_factory=dict)
    """The disk id of each of the owner's bookies. A cluster without any of these disks is another site. There are none
    between a takeover and the start of the new site."""
    abandoned: list[tuple[Position, Position]] = field(default_factory=list)
    """For each claim that overruled another cluster: the last shared position, and that cluster's last one."""
    point: Point | None = None
    access: str = ""
    """The token of the newest copy of the ACLs, users and quotas. It is at least as new as `point`."""
    site_generation: int = 0
    """The generation of the last takeover by a new site."""
    site_id_block: int = 0
    """The first block of ledger ids that this site was given."""

    def is_written_by(self, config: TierConfig) -> bool:
        """Return whether the cluster with this configuration, or an exact copy of it, has written this value."""
        return self.nonce in (config.nonce, config.pending)

    def has_abandoned(self, position: Position) -> bool:
        """Return whether an upload at this position was made by a cluster that a claim has overruled."""
        return any(shared < position <= last for shared, last in self.abandoned)


HEAD_FORMAT = RecordFormat(
    Head,
    "owner of the bucket",
    Style.CHECKSUMMED,
    error=BucketUnavailable,
    remedy="upgrade if a newer release wrote it, or else delete that object and run `bookkeeper tier claim --force`",
)
