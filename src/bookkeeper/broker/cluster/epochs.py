"""Maintains the counters from which a namespace's Kafka leader epochs derive (spec broker §3.3).

The *record epoch* counts metadata restores, and is the high bits of a record's ledger id. An offset committed with a
lower epoch than the preceding records is taken to predate a restore, and is rewound. So before a broker serves a record
with a higher epoch, it raises the current one and stores it for the other brokers.

The *assignment epoch* also counts changes of leader. A partition's leader epoch is the value at which it got its
leader, but at least the *floor*. Clients use it to discard late metadata. No record or commit has it, so a change of
leader rewinds nobody.

Brokers of 0.5.0 and 0.6.0 announce the assignment epoch for every partition, and delete the floor when they start. All
brokers do the same until the controller has stored a new floor, so no epoch falls when such a broker leaves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import NamedTuple

from ... import Namespace
from ...errors import MetadataError, StreamMetadataError
from ...metadata.stores.id_blocks import LAST_INITIAL_BLOCK
from ...metadata.transactions import TreeTransaction
from ...record_format import RecordFormat
from ...runtime.tasks import first_completed
from ...topics.offsets import MAX_EPOCH, epoch_of
from ...topics.tables import Rows, SharedValue
from ...topics.topic import DIRECTORY, Topic

CHECK_SECONDS = 10.0
CATCH_UP_SECONDS = 2.0

ASSIGNMENTS_PER_EPOCH = 2048
"""A restore raises the record epoch by at least the hours since the last one. The assignment epoch skips this many
values for each, and thus those that were used after the backup."""


def first_assignment_epoch(record_epoch: int) -> int:
    return record_epoch if record_epoch <= LAST_INITIAL_BLOCK else min(record_epoch * ASSIGNMENTS_PER_EPOCH, MAX_EPOCH)


def following(epoch: int) -> int:
    return min(epoch + 1, MAX_EPOCH)


class AssignmentEpoch(NamedTuple):
    """The stored assignment epoch and its floor."""

    latest: int = -1
    """-1 until brokers up to release 0.4.0 are excluded."""
    floor: int | None = None
    """The lowest epoch of any partition. None while all partitions share `latest`."""

    def epoch_of(self, topic: Topic, partition: int) -> int:
        if self.floor is None or partition >= len(topic.leader_epochs):
            return self.latest
        own = min(topic.leader_epochs[partition], self.latest)  # a backup may have copied the topic later
        return max(own, self.floor)


class _Record(NamedTuple):
    v: int
    """2 if it has an assignment epoch. That keeps brokers of releases 0.3.0 and 0.4.0 from starting, but no tool."""
    rows: Rows


_FORMAT = RecordFormat(_Record, "leader epoch", error=StreamMetadataError, latest=2)


class _Epochs(SharedValue[Rows]):
    def _parse(self, data: bytes) -> Rows:
        return _FORMAT.decode(data, self.path).rows

    def _encode(self, value: Rows) -> bytes:
        return _FORMAT.encode(_Record(2 if "assignment" in value else 1, value))


class LeaderEpoch:
    """Tracks the highest epochs that this broker has seen. They never decrease, even after a metadata restore."""

    def __init__(self, namespace: Namespace) -> None:
        self.value = 0
        """The record epoch."""
        self.assignment = -1
        """The assignment epoch. -1 until older brokers are excluded."""
        self.stored = AssignmentEpoch()
        """As last read."""
        self._namespace = namespace
        self.path = f"{namespace.path}/{DIRECTORY}/epoch"
        self._table = _Epochs(namespace.context.tree, self.path, {})
        self._raised = asyncio.Event()
        self._reading = asyncio.Lock()
        self._reads_started = self._reads_done = 0

    def issued(self, ledger_id: int) -> int:
        """Return the leader epoch derived from a ledger id, and advance the broker's epoch to at least that value."""
        if (epoch := epoch_of(ledger_id)) > self.value:
            self.value = epoch
            self._raised.set()
        return epoch

    async def catch_up(self) -> None:
        """Advance this broker's leader epoch to at least that of the newest record that any broker has served.

        Gives up if the metadata store does not respond, so that consumers can commit offsets during a short outage.
        """
        needed = self._reads_started + 1
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_SECONDS), self._reading:
                if self._reads_done < needed:
                    self._reads_started += 1
                    self.issued(await self._namespace.client.context.driver.next_ledger_id())
                    self._reads_done = self._reads_started

    def _seen(self, stored: Rows) -> AssignmentEpoch:
        self.stored = AssignmentEpoch(stored.get("assignment", -1), stored.get("floor"))
        self.value = max(self.value, stored.get("epoch", 0))
        self.assignment = max(self.assignment, self.stored.latest)
        return self.stored

    async def read_assignment(self) -> AssignmentEpoch:
        return self._seen(await self._table.read())

    async def read_in(self, tx: TreeTransaction) -> int:
        """Return the assignment epoch, and make the transaction depend on it."""
        return self._seen(await self._table.read_in(tx)).latest

    async def advance_in(self, tx: TreeTransaction) -> None:
        """Raise the assignment epoch if it has started, in the transaction that stores new leaders."""
        if "assignment" in (stored := await self._table.read_in(tx)):
            self._table.write_in(tx, {**stored, "assignment": following(stored["assignment"])})

    async def synchronise(self, *, count_assignments: bool = False, shared: bool | None = None) -> None:
        """Advance this broker's epochs and the stored ones to the same values, and the record epoch to at least that of
        the next ledger id. After a restore, that raises the epoch of every partition.

        - `count_assignments`: start the assignment epoch, which excludes brokers up to release 0.4.0 for good.
        - `shared`: whether all partitions share one epoch from now on. By default, that does not change.
        """
        known = self.assignment

        async def change(stored: Rows) -> Rows:
            old = self._seen(stored)
            latest = following(known) if old.latest < known else old.latest  # the store was restored
            if latest < 0 and not count_assignments:
                return {"epoch": self.value} if self.value else stored
            latest = max(latest, first_assignment_epoch(self.value))
            rows = {"epoch": self.value, "assignment": latest}
            if old.floor is None if shared is None else shared:
                return rows
            return rows | {"floor": old.floor if old.floor is not None and latest == old.latest else latest}

        self.issued(await self._namespace.client.context.driver.next_ledger_id())
        self._seen(await self._table.update(change))

    async def publish(self) -> None:
        """Wait until this broker increases the leader epoch, then store the epoch for other brokers to read. Waits at
        most `CHECK_SECONDS`, because ledgers created by non-Kafka writers can also increase the epoch."""
        await first_completed([self._raised.wait(), asyncio.sleep(CHECK_SECONDS)])
        self._raised.clear()
        await self.synchronise()

    async def follow(self, on_change: Callable[[], Awaitable[None]]) -> None:
        async with aclosing(self._namespace.context.tree.watch(self.path)) as nodes:
            async for node in nodes:
                self._seen(self._table.decode(node))
                await on_change()
