"""The format of `head`, the object that says which cluster owns a bucket (spec tiering §5). No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..errors import BucketUnavailable
from ..metadata.cluster_state.tier_config import Position, TierConfig
from ..record_format import RecordFormat, Style


@dataclass(frozen=True, slots=True)
class Head:
    """The latest sign of life of the bucket's owner."""

    instance_id: str
    position: Position
    nonce: str
    """A random value. Copies of a cluster share their history, but not the values that they draw later."""
    time_ms: int
    disks: dict[str, str] = field(default_factory=dict)
    """The disk id of each of the owner's bookies. A cluster without any of these disks is another site."""
    abandoned: list[tuple[Position, Position]] = field(default_factory=list)
    """For each claim that overruled another cluster: the last shared position, and that cluster's last one."""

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
