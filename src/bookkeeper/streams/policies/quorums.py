"""The lower bound that a topic sets on the quorums of its partitions (spec broker §2.3). No I/O.

It is stored in a stream's settings beside the policy, so that no change of the policy can lower it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from ...errors import StreamMetadataError
from ..ledgers import Replication

MIN_QUORUMS = "min_quorums"


class MinQuorums(NamedTuple):
    write_quorum: int
    ack_quorum: int

    def applied_to(self, replication: Replication) -> Replication:
        return replace(
            replication,
            ensemble_size=max(replication.ensemble_size, self.write_quorum),
            write_quorum=max(replication.write_quorum, self.write_quorum),
            ack_quorum=max(replication.ack_quorum, self.ack_quorum),
        )


def min_quorums_in(settings: Mapping[str, Any]) -> MinQuorums | None:
    """Return the bound in a stream's settings, if there is one. Raises `StreamMetadataError`."""
    match settings.get(MIN_QUORUMS):
        case None:
            return None
        case {"write_quorum": int(write), "ack_quorum": int(ack)} if write >= ack >= 1:
            return MinQuorums(write, ack)
        case other:
            raise StreamMetadataError(f"{MIN_QUORUMS}={other} is invalid: set the topic's min.insync.replicas again")
