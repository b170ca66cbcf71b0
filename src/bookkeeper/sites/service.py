"""Connects recovery points to autorecovery, without loading their code in a cluster that has no bucket."""

from __future__ import annotations

from functools import partial

from ..autorecovery.tiering.context import TierContext
from ..autorecovery.tiering.leader import NewPointKeeper, PointKeeper
from ..config import ServerConfiguration
from ..metadata.uri import configured_service_uri


def recovery_points(config: ServerConfiguration) -> NewPointKeeper:
    """Return what makes an autorecovery process with these settings take recovery points while it leads."""
    return partial(_new_keeper, configured_service_uri(config))


def _new_keeper(uri: str, tier: TierContext) -> PointKeeper:
    from .keeper import RecoveryPoints

    return RecoveryPoints(tier, uri)
