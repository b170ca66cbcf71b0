"""Decides whether a feature may be used yet, or could still meet an earlier release (spec broker §6.4).

There are two scales. Each running broker registers the *feature level* of its release (`brokers`). Other programs do
not register, so the cluster has a *format level*, which only an operator raises (`metadata.format_level`).
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING

from ..metadata.cluster_state.format_level import read_format_level
from ..metadata.tree import RecordTree
from .brokers import LEVEL, Node, registered_brokers
from .names.paths import KAFKA

if TYPE_CHECKING:
    from ..client.client import BookKeeper

HEAD = b'{"v":3,"parts":'
"""Begins the record of a list that is stored in parts."""


class Feature(Enum):
    """Each has its name in messages, the feature level that all brokers need, and the format level that it needs."""

    COMPACTION = "compaction", 1, 0
    ACLS = "ACLs", 1, 0
    LARGE_RECORDS = "records above 1 MiB", 1, 0
    RECORD_EPOCHS = "one leader epoch for all brokers", 1, 0
    GROWING_STREAMS = "adding partitions", 2, 0
    MERGING = "merging", 2, 0
    ADDRESS_RANGES = "address ranges in ACLs", 2, 0
    STORED_USERS = "stored users", 2, 0
    RISING_EPOCHS = "an epoch for each change of leader", 3, 0
    LISTS_IN_PARTS = "lists in parts", 3, 1
    TRANSACTIONS = "transactions", 3, 1
    CONSUMER_PROTOCOL = "group.protocol=consumer", 4, 2
    CURRENT_FORMATS = "this release's formats", 5, 3
    STORED_BATCHES = "storing producers' batches as they came", 5, 3
    PARTITION_EPOCHS = "an epoch for each partition", 5, 0
    DECISION_RECEIPTS = "a receipt for every client's decisions", 0, 2
    SWEEPING = "removing records that release 0.5.0 relies on", 0, 2
    PROFILE_ROLES = "roles and revocation of native profiles", 0, 2
    WRITER_ROLE = "the role write", 0, 3
    MOVING_MACHINES = "a new address for a machine", 0, 2

    def __init__(self, text: str, broker_level: int, format_level: int) -> None:
        self.text, self.broker_level, self.format_level = text, broker_level, format_level

    def suits_brokers(self, level: int) -> bool:
        return level >= self.broker_level

    def suits_format(self, level: int) -> bool:
        return level >= self.format_level


async def older_brokers(tree: RecordTree, namespace: str, feature: Feature) -> list[Node]:
    """Return the registered brokers that lack a feature."""
    brokers = await registered_brokers(tree, namespace) if feature.broker_level else {}
    return [node for node in brokers.values() if not feature.suits_brokers(node.level)]


class Features:
    """The features of one open namespace. Every answer is fresh. Calls raise `MetadataError`."""

    def __init__(self, client: BookKeeper, tree: RecordTree, namespace: str) -> None:
        self._client, self._tree, self._namespace = client, tree, namespace

    async def allows(self, feature: Feature) -> bool:
        """Return whether the format level and the registered brokers allow a feature.

        For format level 1, an existing topic list decides by its form, which a backup preserves.
        """
        if feature.format_level == 1:
            node = await self._tree.get(f"{self._namespace}/{KAFKA}/topics", fresh=True)
            if node is not None and node.data:
                return node.data.startswith(HEAD)
        return await self.is_upgraded_for(feature) and not await self.older_brokers(feature)

    async def is_upgraded_for(self, feature: Feature) -> bool:
        """Return whether the cluster's format level allows a feature."""
        store = self._client.context.driver
        level = await read_format_level(store.tree, await store.cluster_directory()) if feature.format_level else 0
        return feature.suits_format(level)

    async def older_brokers(self, feature: Feature) -> list[Node]:
        return await older_brokers(self._tree, self._namespace, feature)

    async def broker_level(self) -> int:
        """Return the feature level that all registered brokers have."""
        brokers = await registered_brokers(self._tree, self._namespace)
        return min((node.level for node in brokers.values()), default=LEVEL)
