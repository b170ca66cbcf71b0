"""Lists the running brokers, and keeps those of release 0.6.0 and earlier out (spec broker §6.1, §6.4)."""

from __future__ import annotations

from collections.abc import Mapping

from ..streams.brokers import EXCLUSION, registered_brokers
from ..streams.brokers import LEVEL as LEVEL
from ..streams.brokers import Endpoint as Endpoint
from ..streams.brokers import Node as Node
from ..streams.brokers import age_rank as age_rank
from ..streams.brokers import brokers_directory as brokers_directory
from ..streams.operations import Streams
from .errors import OldBrokerError


async def read_brokers(namespace: Streams, known: Mapping[int, Node] | None = None) -> dict[int, Node]:
    """Return the running brokers by node id, oldest first. Pass an earlier result as `known` to save reads."""
    return await registered_brokers(namespace.context.tree, namespace.path, known)


async def refuse_old_brokers(namespace: Streams) -> None:
    """Raise `OldBrokerError` while a broker of release 0.6.0 or earlier is registered."""
    brokers = await read_brokers(namespace)
    # Each broker registers a level for its release. All releases after 0.6.0 register `LEVEL`.
    old_brokers = [broker.address for broker in brokers.values() if broker.level < LEVEL]
    if old_brokers:
        raise OldBrokerError(
            f"a broker of release 0.6.0 or earlier cannot run beside this release: stop {', '.join(old_brokers)}"
        )


async def exclude_old_brokers(namespace: Streams) -> None:
    """Keep brokers of release 0.6.0 and earlier from ever starting. Raises `OldBrokerError` if one runs already."""
    # Store the record that stops them first, so that none can start after the check.
    await namespace.context.tree.make(f"{brokers_directory(namespace.path)}/{EXCLUSION}")
    await refuse_old_brokers(namespace)
