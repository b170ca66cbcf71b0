"""The public API for creating, reading and writing the streams of a namespace (spec streams §15.3).

    async with bookkeeper.open_namespace("distributedlog://zk1:2181/orders", create=True) as namespace:
        async with namespace.open_writer("clicks", create=True) as writer:
            position = await writer.append(b"hello")
        async with namespace.open_reader("clicks") as reader:
            async for record in reader:
                print(record.position, record.payload)

A namespace keeps its metadata in one metadata store and its ledgers in one cluster. Its readers and writers share its
session and client, and stop working when it closes. A segment left open is recovered by the stream's next writer. Any
call can be cancelled or limited with `asyncio.timeout`; metadata requests also time out after `metadataTimeoutSec`.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from ..streams.catalog import layout
from ..streams.guards import Guards
from ..streams.operations import Streams
from ..streams.restore_gate import RollForward

if TYPE_CHECKING:  # loaded on first use, so that programs without topics start sooner
    from ..topics.access_admin import AclAdmin, UserAdmin
    from ..topics.group_admin import GroupAdmin
    from ..topics.quota_admin import QuotaAdmin
    from ..topics.sweeping import ListSweeper
    from ..topics.topic_admin import TopicAdmin
    from ..topics.transactions.admin import TransactionAdmin


class Namespace(Streams):
    """A set of named streams and Kafka topics, returned by `open_namespace`. An async context manager."""

    def _roller(self) -> RollForward:
        async def roll() -> None:
            from ..restoring.roll_forward import roll_forward

            await roll_forward(self.context.client, passwords=[self.context.ledgers.replication.password])

        return roll

    async def _finish_transactions(self) -> None:
        if await self.context.tree.get(self.context.notices.root) is not None:
            from ..topics.transactions.admin import finish_unattended

            await finish_unattended(self)

    async def _sweep_topics(self) -> None:
        if await self.context.tree.get(layout.KAFKA.below(self.path)) is not None:
            await self._list_sweeper.sweep()

    @cached_property
    def _list_sweeper(self) -> ListSweeper:
        from ..topics.sweeping import ListSweeper

        return ListSweeper(self)

    @cached_property
    def _guards(self) -> Guards:
        from ..topics.guards import TopicGuards

        return TopicGuards(self)

    @cached_property
    def topics(self) -> TopicAdmin:
        """The Kafka topics."""
        from ..topics.topic_admin import TopicAdmin

        return TopicAdmin(self)

    @cached_property
    def groups(self) -> GroupAdmin:
        """The Kafka consumer groups."""
        from ..topics.group_admin import GroupAdmin

        return GroupAdmin(self)

    @cached_property
    def transactions(self) -> TransactionAdmin:
        """The unfinished Kafka transactions."""
        from ..topics.transactions.admin import TransactionAdmin

        return TransactionAdmin(self)

    @cached_property
    def acls(self) -> AclAdmin:
        """The ACLs that brokers enforce."""
        from ..topics.access_admin import AclAdmin

        return AclAdmin(self)

    @cached_property
    def users(self) -> UserAdmin:
        """The users that log in to brokers with a stored password."""
        from ..topics.access_admin import UserAdmin

        return UserAdmin(self)

    @cached_property
    def quotas(self) -> QuotaAdmin:
        """The limits on the rates of Kafka clients."""
        from ..topics.quota_admin import QuotaAdmin

        return QuotaAdmin(self)
