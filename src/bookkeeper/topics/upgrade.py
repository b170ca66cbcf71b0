"""Converts a namespace of an earlier release to the current formats (spec broker §2.7).

Each list is converted in one transaction, and both forms are readable, so any interruption leaves a working namespace.
A list that this misses is converted by its next change.
"""

from __future__ import annotations

from typing import Any

from ..streams.operations import Streams
from .acls import AclList
from .credentials import Credentials
from .growth import Growths
from .lists import LargeTable, SharedList
from .members import exclude_old_brokers, refuse_old_brokers
from .tables import FACTORS, NODE_IDS
from .topic_list import TopicList


def lists_of(namespace: Streams) -> list[SharedList[Any]]:
    """Return the lists that an earlier release may have stored in one record, which the upgrade splits into parts.

    The quotas are not among them, because they have always been stored in parts.
    """
    return [
        TopicList(namespace),
        AclList(namespace),
        Credentials(namespace),
        Growths(namespace),
        LargeTable(namespace, FACTORS),  # the topics' replication factors
        LargeTable(namespace, NODE_IDS),  # the brokers' node ids
    ]


async def check_upgrade(namespace: Streams) -> None:
    """Raise `OldBrokerError` if an older broker is registered, and `StreamMetadataError` if a list is unreadable."""
    await refuse_old_brokers(namespace)
    for shared_list in lists_of(namespace):
        await shared_list.read()  # only to raise if it is unreadable


async def upgrade_namespace(namespace: Streams) -> bool:
    """Exclude older brokers and split all lists into parts. Return whether a list was converted. Idempotent."""
    await exclude_old_brokers(namespace)
    converted = [await shared_list.split() for shared_list in lists_of(namespace)]
    return any(converted)
