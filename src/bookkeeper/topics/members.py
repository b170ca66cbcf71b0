"""Lists the running brokers, and keeps those of earlier releases out (spec broker §6.1, §6.4)."""

from __future__ import annotations

from collections.abc import Mapping

from ..streams.brokers import FENCES, RELEASES, brokers_directory, registered_brokers
from ..streams.brokers import LEVEL as LEVEL
from ..streams.brokers import Endpoint as Endpoint
from ..streams.brokers import Node as Node
from ..streams.brokers import age_rank as age_rank
from ..streams.features import Feature
from ..streams.operations import Streams
from .errors import OldBrokerError


async def read_brokers(namespace: Streams, known: Mapping[int, Node] | None = None) -> dict[int, Node]:
    """Return the running brokers by node id, oldest first. Pass an earlier result as `known` to save reads."""
    return await registered_brokers(namespace.context.tree, namespace.path, known)


async def exclude_old_brokers(namespace: Streams, feature: Feature, *, dry_run: bool = False) -> None:
    """Permanently keep the brokers that lack a feature from starting, before it is enabled.

    Idempotent. Raises `OldBrokerError` while one is registered. With `dry_run`, only checks that.
    """
    features, level = namespace.context.features, feature.broker_level
    if not (old := await features.older_brokers(feature)) and not dry_run:
        await namespace.context.tree.make(f"{brokers_directory(namespace.path)}/{FENCES[level]}")
        old = await features.older_brokers(feature)  # one may have registered in between
    if old:
        releases = " or ".join(RELEASES[each] for each in sorted({node.level for node in old}))
        raise OldBrokerError(
            f"{feature.text} cannot be enabled while a broker of release {releases} is registered: upgrade or stop "
            + ", ".join(node.address for node in old)
        )
