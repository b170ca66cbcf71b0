"""Maintains the two counters from which a namespace's Kafka leader epochs derive (spec broker §3.3).

The *record epoch* counts metadata restores, and is the high bits of a record's ledger id. An offset committed with a
lower epoch than the preceding records is taken to predate a restore, and is rewound. So before a broker serves a record
with a higher epoch, it raises the current one and stores it for the other brokers.

The *assignment epoch* also counts changes of leader. A partition's leader epoch is the value at which it got its
leader, but at least the *floor*, which a restore raises. Clients use it to discard late metadata. No record or commit
has it, so a change of leader rewinds nobody.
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

UNKNOWN_EPOCH = -1
"""Kafka's value for an unknown epoch. The assignment epoch has it until the namespace's first broker registers."""


def first_assignment_epoch(record_epoch: int) -> int:
    """Return the lowest assignment epoch that belongs to a record epoch."""
    was_restored = record_epoch > LAST_INITIAL_BLOCK
    if not was_restored:
        return record_epoch
    return min(record_epoch * ASSIGNMENTS_PER_EPOCH, MAX_EPOCH)


def next_epoch(epoch: int) -> int:
    return min(epoch + 1, MAX_EPOCH)


class AssignmentEpoch(NamedTuple):
    """The stored assignment epoch and its floor."""

    latest: int = UNKNOWN_EPOCH
    floor: int = UNKNOWN_EPOCH
    """The lowest leader epoch of any partition."""

    def epoch_of(self, topic: Topic, partition: int) -> int:
        """Return a partition's leader epoch."""
        has_own_epoch = partition < len(topic.leader_epochs)  # false until the controller has stored one
        if not has_own_epoch:
            return self.latest
        own = min(topic.leader_epochs[partition], self.latest)  # a backup may have copied the topic after the counter
        return max(own, self.floor)


class _Record(NamedTuple):
    v: int
    """Version 1 has no assignment epoch."""
    rows: Rows
    """The record epoch as `epoch`, the assignment epoch as `assignment`, and `floor`."""


_FORMAT = RecordFormat(_Record, "leader epoch", error=StreamMetadataError, latest=2)


class _StoredEpochs(SharedValue[Rows]):
    def _parse(self, data: bytes) -> Rows:
        return _FORMAT.decode(data, self.path).rows

    def _encode(self, value: Rows) -> bytes:
        return _FORMAT.encode(_Record(v=2, rows=value))


class LeaderEpoch:
    """Tracks the highest epochs that this broker has seen. They never decrease, even after a metadata restore."""

    def __init__(self, namespace: Namespace) -> None:
        self.value = 0
        """The record epoch."""
        self.assignment = UNKNOWN_EPOCH
        """The assignment epoch."""
        self.stored = AssignmentEpoch()
        """The assignment epoch as last read from the store. A restore can lower it."""
        self.path = f"{namespace.path}/{DIRECTORY}/epoch"
        self._namespace = namespace
        self._record = _StoredEpochs(namespace.context.tree, self.path, {})
        self._raised = asyncio.Event()
        """Set when this broker has found a higher record epoch in a ledger id, which `publish` must store."""
        self._reading = asyncio.Lock()
        self._reads_started = 0
        self._reads_done = 0

    def issued(self, ledger_id: int) -> int:
        """Return the record epoch of a ledger id, and advance the broker's record epoch to at least that value."""
        epoch = epoch_of(ledger_id)
        if epoch > self.value:
            self.value = epoch
            self._raised.set()
        return epoch

    async def catch_up(self) -> None:
        """Advance this broker's record epoch to at least that of the newest record that any broker has served.

        Concurrent callers share one read. Gives up if the metadata store does not respond, so that consumers can commit
        offsets during a short outage.
        """
        first_read_after_call = self._reads_started + 1  # one that is in flight already may return an older value
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_SECONDS), self._reading:
                if self._reads_done >= first_read_after_call:
                    return  # another caller has made that read while this one waited for the lock
                self._reads_started += 1
                await self._advance_to_next_ledger()
                self._reads_done = self._reads_started

    async def read_assignment(self) -> AssignmentEpoch:
        return self._observe(await self._record.read())

    async def read_in(self, tx: TreeTransaction) -> int:
        """Return the assignment epoch, and make the transaction depend on it."""
        rows = await self._record.read_in(tx)
        return self._observe(rows).latest

    async def advance_in(self, tx: TreeTransaction) -> None:
        """Raise the assignment epoch, in the transaction that stores new leaders."""
        rows = await self._record.read_in(tx)
        if "assignment" not in rows:
            return  # an old backup was restored just now, and `synchronise` will start the counter again
        raised = next_epoch(rows["assignment"])
        self._record.write_in(tx, {**rows, "assignment": raised})

    async def synchronise(self) -> None:
        """Advance this broker's epochs and the stored ones to the same values, and store them if they are missing.

        After a restore, this raises the floor, and thus the leader epoch of every partition.
        """
        highest_seen = self.assignment

        async def advance(rows: Rows) -> Rows:
            """Return the epochs to store in place of `rows`."""
            stored = self._observe(rows)
            was_restored = stored.latest < highest_seen  # nothing else lowers the stored counter
            latest = next_epoch(highest_seen) if was_restored else stored.latest
            latest = max(latest, first_assignment_epoch(self.value))
            has_jumped = latest != stored.latest
            floor = latest if has_jumped else stored.floor  # a new floor makes every consumer validate its position
            return {"epoch": self.value, "assignment": latest, "floor": floor}

        await self._advance_to_next_ledger()
        updated = await self._record.update(advance)
        self._observe(updated)

    async def publish(self) -> None:
        """Wait until this broker raises the record epoch, and then store it for the other brokers.

        Waits at most `CHECK_SECONDS`, because the ledgers of writers other than brokers can also raise the epoch.
        """
        await first_completed([self._raised.wait(), asyncio.sleep(CHECK_SECONDS)])
        self._raised.clear()
        await self.synchronise()

    async def follow(self, on_change: Callable[[], Awaitable[None]]) -> None:
        """Adopt each change of the stored epochs and call `on_change`, until cancelled."""
        async with aclosing(self._namespace.context.tree.watch(self.path)) as nodes:
            async for node in nodes:
                self._observe(self._record.decode(node))
                await on_change()

    async def _advance_to_next_ledger(self) -> None:
        """Advance the record epoch to that of the next ledger that the cluster will create."""
        driver = self._namespace.client.context.driver
        self.issued(await driver.next_ledger_id())

    def _observe(self, rows: Rows) -> AssignmentEpoch:
        """Advance this broker's epochs to at least the stored ones, and return the stored assignment epoch."""
        latest = rows.get("assignment", UNKNOWN_EPOCH)
        floor = rows.get("floor", latest)  # up to release 0.6.0, all partitions had the latest epoch
        self.stored = AssignmentEpoch(latest, floor)
        self.value = max(self.value, rows.get("epoch", 0))
        self.assignment = max(self.assignment, latest)
        return self.stored
