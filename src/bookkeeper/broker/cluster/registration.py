"""Registers a broker in the metadata store under a node id, and keeps it registered (spec broker §6.1).

A registration is an ephemeral record, so it ends with the broker's metadata session. Kafka's clients keep one
connection per node id, so a stored table gives each address the same id again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from ... import Namespace
from ...errors import MetadataError
from ...metadata.transactions import MAX_ATTEMPTS
from ...metadata.tree import EphemeralNode
from ...runtime.tasks import first_completed
from ...topics.lists import LargeTable
from ...topics.members import LEVEL, Node, age_rank, brokers_directory, exclude_old_brokers
from ...topics.tables import NODE_IDS, Rows
from ..errors import StartConflictError
from .view import Cluster

log = logging.getLogger(__name__)

REMEMBERED_ADDRESSES = 2000
"""The most addresses of stopped brokers whose node ids are kept."""


class Registration:
    """This broker's registration. It sets `node_id`, `registration` and `lost_at` of the `cluster`.

    - `fixed_id`: the value of `node.id`, if that is set.
    - `tls_listeners`: the names of the listeners that use TLS.
    """

    def __init__(
        self,
        namespace: Namespace,
        cluster: Cluster,
        *,
        fixed_id: int | None,
        enforces_acls: bool,
        tls_listeners: Sequence[str],
    ) -> None:
        self.directory = brokers_directory(namespace.path)
        self._namespace = namespace
        self._cluster = cluster
        self._fixed_id = fixed_id
        self._enforces_acls = enforces_acls
        self._tls_listeners = list(tls_listeners)
        self._node_ids = LargeTable(namespace, NODE_IDS)

    async def register(self) -> None:
        """Join the running brokers under a node id. When this returns, the broker is active and may serve clients.

        Raises `StartConflictError` if it gets no node id, `OldBrokerError` if a broker of release 0.6.0 or earlier is
        running, and also `ConfigurationError` and `MetadataError`.
        """
        await exclude_old_brokers(self._namespace)  # also keeps such brokers from starting later
        # Clients may be served as soon as the registration exists, so load what they will be told first.
        await self._update_leader_epoch()
        await self._cluster.refresh_factors()  # the topics' replication factors
        for _ in range(MAX_ATTEMPTS):
            holds_node_id = await self._try_to_register()
            if holds_node_id:
                return
            await self.leave()  # another broker took the same id at the same time
        raise StartConflictError("could not get a node id: set node.id")

    async def _update_leader_epoch(self) -> None:
        """Learn the current record epoch, and bring this broker's epochs and the stored ones into agreement.

        The record epoch is defined as the high bits of a new ledger's id, which every metadata restore raises. To see
        those bits, this allocates an id, but creates no ledger.
        """
        leader_epoch = self._cluster.leader_epoch
        ledger_id = await self._namespace.context.ledgers.reserve_id()
        leader_epoch.advance_to_ledger(ledger_id)
        await leader_epoch.synchronise()  # raises whichever side is behind: this broker or the store

    async def _try_to_register(self) -> bool:
        """Choose a node id, and register under it. Return whether this broker then holds that id."""
        cluster = self._cluster
        await cluster.refresh()  # the choice must avoid the ids of the running brokers
        ids_by_address = await self._node_ids.update(self._with_own_id)
        cluster.node_id = ids_by_address[cluster.address]
        cluster.registration = await self._create_record()
        await cluster.refresh()  # to see the new registration, and any rival one with the same id
        # `refresh` notifies only if the view changes. A watch may have added the new record to the view before
        # `cluster.registration` was set, and nobody has then been told that `active` has changed.
        cluster.notify()
        return cluster.active

    async def leave(self) -> None:
        """Stop serving, and delete the registration if there is one."""
        registration = self._cluster.registration
        self._cluster.registration = None
        self._cluster.notify()
        if registration is not None:
            with suppress(MetadataError):  # it then ends with the session
                await registration.release()

    async def renew(self) -> None:
        """Wait until the registration ends, and register again as soon as the broker may serve.

        A broker may not serve while it has *withdrawn*, because it is cut off from the bookies or its machine is slow.
        """
        cluster = self._cluster
        if cluster.registration is not None:
            await self._leave_when_ended(cluster.registration)
        await cluster.until(lambda: not cluster.withdrawn)
        await self.register()
        log.info("registered again as broker %d", cluster.node_id)

    async def _leave_when_ended(self, registration: EphemeralNode) -> None:
        """Leave once the session is lost, the broker withdraws, or another broker takes its node id.

        If that other broker has this one's addresses too, also wait until it has left.
        """
        cluster = self._cluster
        stops_serving = cluster.until(lambda: cluster.withdrawn or not cluster.active)
        await first_completed([registration.lost.wait(), stops_serving])
        # Look up the holder now, because the view may change during `leave`. The holder may be this broker's own
        # registration, for which `_wait_if_duplicate` does not wait.
        holder_of_id = cluster.brokers.get(cluster.node_id)
        if not cluster.withdrawn:  # a withdrawal is deliberate
            log.warning("broker %d has lost its registration and serves nothing until it is back", cluster.node_id)
        # Unless the broker registers again soon, it resets the client connections that it had at this time.
        cluster.lost_at = self._namespace.context.runtime.now()
        await self.leave()
        if holder_of_id is not None:
            await self._wait_if_duplicate(holder_of_id, ended=registration)

    async def _wait_if_duplicate(self, holder: Node, *, ended: EphemeralNode) -> None:
        """If the `holder` of this broker's node id is a newer broker with the same addresses, wait until it has left.

        `ended` is the registration that this broker has just given up. Without the wait, each broker would mistake the
        other for its own previous run, and they would take the id from each other forever.
        """
        cluster = self._cluster
        is_newer = age_rank(holder.path) > age_rank(ended.path)  # the rank is the record's sequence number
        has_same_address = holder.endpoints == cluster.endpoints
        if is_newer and has_same_address:
            log.error("another broker advertises %s: give each broker its own address", holder.address)
            await cluster.until(lambda: cluster.brokers.get(cluster.node_id) != holder)

    async def _create_record(self) -> EphemeralNode:
        """Store the ephemeral record by which other brokers find this one and its capabilities."""
        node = Node(
            id=self._cluster.node_id,
            endpoints=self._cluster.endpoints,
            level=LEVEL,  # the broker level of this release
            acls=self._enforces_acls,
            tls=self._tls_listeners,
            machine=self._namespace.client.context.config.machineId or None,
        )

        def name_prefix(session_id: int) -> str:
            """Return the start of the record's name, to which the store appends a sequence number."""
            return f"broker-{session_id:x}-"

        return await self._namespace.context.tree.create_ephemeral(self.directory, name_prefix, node.encode())

    async def _with_own_id(self, stored: Rows) -> Rows:
        """Choose this broker's node id, and return what to store in place of the table of node ids by address.

        The table's rows are ordered. Those of running brokers move to the end, so that the first ones have been unused
        for the longest time, and are the first to be dropped.
        """
        cluster = self._cluster
        registered = {str(address): node.id for node in cluster.brokers.values() for address in node.endpoints.values()}
        # The registrations override the table, which after a restore may lack running brokers.
        own_id = self._choose_id({**stored, **registered})
        own = {str(address): own_id for address in cluster.endpoints.values()}
        running = registered | own
        return _stopped_rows(stored, running) | running

    def _choose_id(self, ids_by_address: Rows) -> int:
        """Return the configured node id, or else the one last used at this broker's address, or else a new one."""
        cluster = self._cluster
        # A registration with this broker's own addresses is taken for that of its previous run, whose id it may reuse.
        others = {node.id: node for node in cluster.brokers.values() if node.endpoints != cluster.endpoints}
        if self._fixed_id in others:
            raise StartConflictError(
                f"node.id {self._fixed_id} belongs to the broker at {others[self._fixed_id].address}: choose another "
                "id, or if that broker has died, wait for its metadata session to end"
            )
        if self._fixed_id is not None:
            return self._fixed_id
        for endpoint in cluster.endpoints.values():
            former_id = ids_by_address.get(str(endpoint))
            if former_id is not None and former_id not in others:
                return former_id
        return self._unused_id(taken={*ids_by_address.values(), *others})

    def _unused_id(self, taken: set[int]) -> int:
        """Return the broker's present node id if it is not `taken`, or else the lowest free one.

        The present id can be free because a restore of the metadata has removed its row from the table.
        """
        present_id = self._cluster.node_id
        has_had_an_id = present_id >= 0
        if has_had_an_id and present_id not in taken:
            return present_id
        node_id = 1
        while node_id in taken:
            node_id += 1
        return node_id


def _stopped_rows(stored: Rows, running: Rows) -> dict[str, int]:
    """Return the newest `REMEMBERED_ADDRESSES` of the `stored` rows whose address and node id are both unused."""
    stopped = []
    for address, node_id in stored.items():
        is_in_use = address in running or node_id in running.values()
        if not is_in_use:
            stopped.append((address, node_id))
    return dict(stopped[-REMEMBERED_ADDRESSES:])
