"""Gives a topic the copies that its replication factor and `min.insync.replicas` ask for (spec broker §2.3).

Values that the default quorums satisfy leave the quorums to the stream policy, so that they work on any cluster. A
higher value is *enforced* from the request that sets it. Releases up to 0.7.0 stored such values without any effect,
and the cluster may lack the bookies for them, so a stored value alone enforces nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from ..errors import NotEnoughBookiesError
from ..streams.ledgers import Replication
from ..streams.policies.quorums import MinQuorums
from ..streams.retention.policies import StreamPolicy
from ..types import Quorums
from .errors import InvalidReplicationFactorError, InvalidTopicConfigError
from .topic import Configs, Topic

if TYPE_CHECKING:
    from ..streams.context import NamespaceContext

MAX_REPLICAS = 16
MIN_INSYNC = "min.insync.replicas"

DEFAULT_COPIES = Replication().write_quorum
DEFAULT_ACKS = Replication().ack_quorum


def min_insync(configs: Configs) -> int:
    """Return a topic's `min.insync.replicas`."""
    text = configs.get(MIN_INSYNC) or ""
    return int(text) if text.isdecimal() else 1  # release 0.2.0 stored any text


def with_factor(topic: Topic, factor: int) -> Topic:
    """Return a topic that enforces this replication factor. Raises `InvalidReplicationFactorError`."""
    if not 1 <= factor <= MAX_REPLICAS:
        raise InvalidReplicationFactorError(f"the replication factor {factor} is invalid: expected 1 to {MAX_REPLICAS}")
    return replace(topic, enforced_factor=factor if factor > DEFAULT_COPIES else None)


def with_min_insync(topic: Topic) -> Topic:
    """Return a topic that enforces its `min.insync.replicas`. Raises `InvalidTopicConfigError`."""
    wanted = min_insync(topic.configs)
    if wanted > MAX_REPLICAS:
        raise InvalidTopicConfigError(f"{MIN_INSYNC}={wanted} is invalid: expected 1 to {MAX_REPLICAS}")
    return replace(topic, enforced_min_insync=wanted if wanted > DEFAULT_ACKS else None)


def min_quorums(topic: Topic) -> MinQuorums | None:
    """Return the smallest quorums that the topic's partitions may use, or None if the stream policy alone decides."""
    if topic.enforced_factor is None and topic.enforced_min_insync is None:
        return None
    acks = topic.enforced_min_insync or 1
    copies = max(topic.enforced_factor or 1, acks)
    # Recovery needs all bookies but `acks - 1`. With fewer acks than this, more copies would outlast no more outages.
    half = (copies + 1) // 2
    return MinQuorums(write_quorum=copies, ack_quorum=max(acks, half))


async def check_bookies(context: NamespaceContext, before: Topic | None, topic: Topic, policy: StreamPolicy) -> None:
    """Raise `InvalidTopicConfigError` if a topic now asks for more copies than `before`, and the writable bookies
    cannot provide them. `policy` is that of its first partition."""
    wanted = min_quorums(topic)
    previous = None if before is None else min_quorums(before)
    if wanted is None:
        return
    if previous is not None and wanted.write_quorum <= previous.write_quorum:
        return
    placement = context.client.context.placement
    await placement.refresh()
    quorums = Quorums(wanted.write_quorum, wanted.write_quorum, wanted.ack_quorum)
    try:
        placement.new_ensemble(quorums, policy.placement.metadata() if policy.placement else {})
    except NotEnoughBookiesError:
        problem = (
            f"needs {wanted.write_quorum} writable bookies on different machines, and too few of the "
            f"{len(placement.writable)} writable ones qualify: start or add bookies, or lower it"
        )
        if wanted.write_quorum == topic.enforced_factor:
            raise InvalidReplicationFactorError(f"the replication factor {topic.enforced_factor} {problem}") from None
        raise InvalidTopicConfigError(f"{MIN_INSYNC}={topic.enforced_min_insync} {problem}") from None


def unmet_values(topic: Topic, factor: int, actual: Replication) -> Iterator[str]:
    """Yield the topic's values that promise more than the `actual` quorums of its new segments."""
    if factor > max(DEFAULT_COPIES, actual.write_quorum):
        yield f"replication factor {factor}"
    wanted = min_insync(topic.configs)
    if wanted > max(DEFAULT_ACKS, actual.ack_quorum):
        yield f"{MIN_INSYNC}={wanted}"
