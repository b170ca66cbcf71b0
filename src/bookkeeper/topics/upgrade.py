"""Converts a namespace to formats that earlier releases cannot read (spec broker §2.7).

Each list is converted in one transaction, and both forms are readable, so any interruption leaves a working namespace.
The topic list comes first: from then on lists in parts are allowed, and any other list is converted by its next change.
"""

from __future__ import annotations

from typing import Any

from ..streams.features import Feature
from ..streams.operations import Streams
from .acls import AclList
from .credentials import Credentials
from .growth import Growths
from .lists import LargeTable, SharedList
from .members import exclude_old_brokers
from .tables import FACTORS, NODE_IDS
from .topic_list import TopicList


def lists_of(namespace: Streams) -> list[SharedList[Any]]:
    """Return all lists of a namespace that can be split, in the order of their conversion."""
    tables = LargeTable(namespace, FACTORS), LargeTable(namespace, NODE_IDS)
    return [TopicList(namespace), AclList(namespace), Credentials(namespace), Growths(namespace), *tables]


async def check_upgrade(namespace: Streams) -> None:
    """Raise `OldBrokerError` if an older broker is registered, and `StreamMetadataError` if a list is unreadable."""
    await exclude_old_brokers(namespace, Feature.CURRENT_FORMATS, dry_run=True)
    for each in lists_of(namespace):
        await each.read()


async def upgrade_namespace(namespace: Streams) -> bool:
    """Exclude older brokers and split all lists. Return whether a list was converted. Idempotent."""
    await exclude_old_brokers(namespace, Feature.CURRENT_FORMATS)
    converted = [await each.split() for each in lists_of(namespace)]
    return any(converted)


async def enable(namespace: Streams, feature: Feature) -> bool:
    """Exclude the brokers that lack a feature, or return False if the cluster is not upgraded for it. Raises
    `OldBrokerError`."""
    if allowed := await namespace.context.features.is_upgraded_for(feature):
        await exclude_old_brokers(namespace, feature)
    return allowed
